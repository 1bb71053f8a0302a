//! Weave on a cluster of three nodes. Starting it is expensive, so each test checks several things.

mod secret_change;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use weave_k8s::cluster::{self, PROXY_MODES, container, join};
use weave_k8s::http_client::{HTTP_PORT, http_get_from_host};
use weave_k8s::node::ProxyMode;
use weave_k8s::wait::{eventually, timeout_option};
use weave_k8s::{Cluster, image};
use weave_netns::command::ChildGuard;
use weave_netns::fingerprint::difference;
use weave_netns::ns::Netns;
use weave_netns::probe::{self, Flow, Probe, Server};
use weave_netns::program::Version;
use weave_netns::wait::deadline;
use weave_netns::{Lab, run_in_lab};

/// Host port of the web pods.
const HOST_PORT: u16 = 8888;
const NODES: [&str; 3] = ["node1", "node2", "node3"];
/// The interval of flows.
const INTERVAL: Duration = Duration::from_millis(10);
const ONLY_CLIENT: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: only-client},
    spec: {podSelector: {matchLabels: {app: server}}, ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]}}";

/// The nodes have the image of `make image`, and run kube-proxy in different modes.
#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn one_apply_makes_all_nodes_ready_and_pods_and_services_work() {
    run_in_lab(|lab| {
        let cluster = Cluster::start(lab)?;
        cluster.install_dns()?;
        check_logs_and_status(&cluster)?;
        check_page_through_port_forward(&cluster)?;
        let pods = create_web(&cluster)?;
        check_all_pods_reach_each_other(&cluster, &pods)?;
        check_service(&cluster, &pods)?;
        check_service_by_name(&cluster, &pods)?;
        check_pod_reaches_itself_through_its_service(&cluster)?;
        check_trace_to_services(&cluster)?;
        check_host_ports(&cluster)?;
        check_exec_and_logs(&cluster, &pods)?;
        check_network_policies(&cluster, &pods)
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn pods_outlast_upgrade_rollback_and_restarts_and_a_deleted_node_is_reclaimed() {
    run_in_lab(|lab| {
        let (cluster, released_manifest) = Cluster::with_release(lab, &NODES)?;
        cluster.kubectl().apply(&released_manifest)?;
        cluster.wait_ready()?;
        cluster.create_pod("server", "node2")?;
        cluster.create_pod("client", "node1")?;
        check_upgrade_and_rollback(&cluster, &released_manifest).with_context(|| cluster.diagnosis())?;
        check_flow_cache(&cluster)?;
        check_restarts_of_kubelet_and_node(lab, &cluster)?;
        check_deleted_node_is_reclaimed(&cluster)
    });
}

/// Upgrades the last release, rolls back, and upgrades again. Only what an operator can see is checked.
fn check_upgrade_and_rollback(cluster: &Cluster, released_manifest: &str) -> Result<()> {
    let kubectl = cluster.kubectl();
    let mut stranger = cluster::pod("stranger", "node3");
    stranger["spec"]["containers"][0]["ports"][0]["hostPort"] = json!(HOST_PORT);
    kubectl.apply(&stranger.to_string())?;
    kubectl.run(&["expose", "pod", "server", "--name=web", "--port=8080"])?;
    kubectl.apply(ONLY_CLIENT)?;
    let (client, _) = enter_pod(cluster, "client", "node1")?;
    let (server, at_server) = enter_pod(cluster, "server", "node2")?;
    let (stranger, at_stranger) = enter_pod(cluster, "stranger", "node3")?;
    let _servers =
        [Server::start(&server, "server", probe::PORT)?, Server::start(&stranger, "stranger", probe::PORT)?];
    let (service, node3) =
        (cluster.service_address("web")?, cluster.node("node3")?.host().address().to_string());
    let check = || {
        cluster.responding_pod("client", &service, HTTP_PORT).context("the Service")?;
        http_get_from_host(cluster.plane().host(), &node3, HOST_PORT, "hostname").context("hostPort")?;
        Probe::tcp(&client, at_stranger).reply()?;
        Probe::tcp(&stranger, at_server).with_control(Probe::tcp(&client, at_server)).ensure_dropped()
    };
    eventually("the Service, the hostPort and the policy work", check)?;

    // These flows also cover the time in which the nodes have different versions.
    let mut allowed = Vec::new();
    for to in [at_server, at_stranger] {
        allowed.extend([Flow::tcp(&client, to, INTERVAL)?, Flow::udp(&client, to, INTERVAL)?]);
    }
    let denied = Flow::udp(&stranger, at_server, INTERVAL)?;
    for (step, version) in [Version::Today, Version::Released, Version::Today].into_iter().enumerate() {
        match version {
            // The default is ten minutes.
            Version::Today => cluster.install_with(&[("WEAVE_RECLAIM_AFTER", "10")])?,
            Version::Released => drop(kubectl.apply(released_manifest)?),
        }
        wait_for_rollout(cluster, version)?;
        check().with_context(|| format!("after rollout {step}, of {}", version.number()))?;
        let name = format!("new{step}");
        let address = cluster.create_pod(&name, "node1")?;
        cluster.responding_pod("stranger", &address, HTTP_PORT)?;
        allowed.iter().try_for_each(|flow| flow.wait_echoes(2))?;
        ensure!(denied.echoes() == 0, "the policy has lapsed in rollout {step}, of {}", version.number());
    }
    drop(denied);
    allowed.into_iter().try_for_each(|flow| flow.finish_without_loss(1))?;
    kubectl.run(&["delete", "networkpolicy/only-client", "pod/stranger"]).map(drop)
}

/// Waits for a pod. Returns its network namespace, and the address for a server in it.
fn enter_pod(cluster: &Cluster, name: &str, node: &str) -> Result<(Netns, SocketAddr)> {
    let address = cluster.pod_address(name)?;
    Ok((cluster.node(node)?.pod_namespace(&address)?, SocketAddr::new(address.parse()?, probe::PORT)))
}

fn wait_for_rollout(cluster: &Cluster, version: Version) -> Result<()> {
    cluster.kubectl().run(&[
        "-n",
        "kube-system",
        "rollout",
        "status",
        "daemonset/weave-net",
        &timeout_option(),
    ])?;
    cluster.wait_ready()?;
    for node in NODES {
        let shown = cluster.weave(node, &["version"])?;
        ensure!(shown.contains(&format!("agent {}", version.number())), "{node}: {shown}");
    }
    Ok(())
}

fn check_restarts_of_kubelet_and_node(lab: &Lab, cluster: &Cluster) -> Result<()> {
    let (client, server) = (cluster.pod_address("client")?, cluster.pod_address("server")?);
    let node = cluster.node("node2")?;
    node.restart_kubelet()?;
    cluster.wait_ready()?;
    ensure!(cluster.pod_address("server")? == server, "a restart of the kubelet changed a pod's address");
    cluster.responding_pod("client", &server, HTTP_PORT)?;

    let machine = secret_change::join_machine(lab, cluster)?;
    node.power_off()?;
    secret_change::change_while_node2_is_down(cluster, &machine)?;
    node.power_on()?;
    cluster.wait_ready()?;
    eventually("the pod of the restarted node responds", || {
        cluster.responding_pod("client", &cluster.pod_address("server")?, HTTP_PORT)?;
        cluster.responding_pod("server", &client, HTTP_PORT).map(drop)
    })
    .with_context(|| cluster.diagnosis())?;
    secret_change::check_all_agents_have_it(cluster, &machine)
}

fn check_deleted_node_is_reclaimed(cluster: &Cluster) -> Result<()> {
    ensure!(cluster.weave("node1", &["status", "ipam"])?.contains("(node3)"), "node3 owns nothing");
    cluster.node("node3")?.power_off()?;
    cluster.kubectl().run(&["delete", "node", "node3"])?;
    eventually("the others own all addresses", || {
        let shares = cluster.weave("node1", &["status", "ipam"])?;
        ensure!(!shares.contains("(node3)") && !shares.contains("unreachable"), "{shares}");
        Ok(())
    })
    .with_context(|| cluster.diagnosis())?;
    cluster.create_pod("one", "node1")?;
    let two = cluster.create_pod("two", "node2")?;
    cluster.responding_pod("one", &two, HTTP_PORT).map(drop)
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_killed_agents_leave_nothing_and_the_manifest_can_be_reinstalled() {
    run_in_lab(|lab| {
        let cluster = Cluster::without_weave(lab, &NODES)?;
        // Fingerprints use the machine's nft. Before 1.1.2, it crashes when it lists the sets that the node's nft writes.
        let node = cluster.node("node2")?;
        node.restart_proxy(ProxyMode::Iptables, &[])?;
        eventually("the mode has changed", || node.check_proxy_mode(ProxyMode::Iptables))?;
        let initial = fingerprints(&cluster)?;
        cluster.install()?;
        cluster.wait_ready()?;
        create_and_delete_pods(&cluster)?;
        let (_, two) = (cluster.create_pod("one", "node1")?, cluster.create_pod("two", "node2")?);
        let before = object_contents(&cluster)?;
        cluster.uninstall()?;
        cluster.responding_pod("one", &two, HTTP_PORT).context("pods without an agent")?;
        cluster.install()?;
        cluster.wait_ready()?;
        eventually("secret and first split are the same as before", || {
            let found = object_contents(&cluster)?;
            ensure!(found == before, "{found:?} instead of {before:?}");
            Ok(())
        })?;
        cluster.install()?;
        ensure!(
            object_contents(&cluster)? == before,
            "applying the manifest to a running cluster changes them"
        );
        cluster.responding_pod("one", &two, HTTP_PORT)?;
        let three = cluster.create_pod("three", "node2")?;
        ensure!(three != two, "two pods have the same address");
        cluster.responding_pod("one", &three, HTTP_PORT)?;
        check_removal(&cluster, &initial)
    });
}

/// Returns the data that the agents have written into the Secret and the ConfigMap.
fn object_contents(cluster: &Cluster) -> Result<[serde_json::Value; 2]> {
    let data = |kind, name| -> Result<serde_json::Value> {
        let data = cluster.kubectl().get(&["-n", "kube-system", kind, name])?["data"].clone();
        ensure!(data.is_object(), "{name} is empty");
        Ok(data)
    };
    Ok([data("secret", "weave-net-secret")?, data("configmap", "weave-net-universe")?])
}

/// Removes weave as in docs/start/kubernetes.md, and checks that nothing is left in the cluster or on a node.
fn check_removal(cluster: &Cluster, initial: &[BTreeSet<String>]) -> Result<()> {
    let kubectl = cluster.kubectl();
    kubectl.run(&["delete", "pods", "--all", "--wait"])?;
    // These pods have no grace period, so the kubelets stop them later. A DEL after the reset would leave a file.
    for node in NODES {
        eventually("the pods are detached", || check_no_address_is_left(cluster, node))?;
    }
    let unconfirmed = kubectl.finish(&["weave", "uninstall"])?;
    ensure!(unconfirmed.stderr.contains("nothing was changed"), "{}", unconfirmed.output());
    kubectl.run(&["weave", "uninstall", "--yes"]).with_context(|| cluster.diagnosis())?;
    let nodes = kubectl.run(&["get", "nodes", "--output=jsonpath={..annotations}{..conditions}"])?;
    ensure!(!nodes.to_lowercase().contains("weave"), "left at the Nodes: {nodes}");
    for (node, initial) in cluster.nodes().iter().zip(initial) {
        let after = node.host().fingerprint()?;
        let left: Vec<_> = after.difference(initial).filter(|line| line.contains("weave")).collect();
        ensure!(left.is_empty(), "left on {}: {left:?}", node.name());
        let files =
            node.run("bash", &["-c", "ls -d /var/lib/weave/* /etc/cni/net.d/* /opt/cni/bin/weave* || true"])?;
        ensure!(files.is_empty(), "left on {}: {files}", node.name());
    }
    const KINDS: &str = "daemonsets,pods,secrets,configmaps,serviceaccounts,roles,rolebindings,clusterroles,clusterrolebindings,\
        validatingadmissionpolicies,validatingadmissionpolicybindings";
    let all = kubectl.run(&["get", KINDS, "--all-namespaces", "--output=name"])?;
    let left: Vec<_> = all.lines().filter(|line| line.contains("weave")).collect();
    ensure!(left.is_empty(), "left in the cluster: {left:?}");
    Ok(())
}

/// Creates a web server with a host port on every node, and a Service. Returns the pods' names and addresses.
fn create_web(cluster: &Cluster) -> Result<Vec<(String, String)>> {
    let mut container = container();
    container["ports"][0]["hostPort"] = json!(HOST_PORT);
    let set = json!({
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": "web"},
        "spec": {
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"terminationGracePeriodSeconds": 0, "containers": [container]},
            },
        },
    });
    let service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": "web"},
        "spec": {"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": HTTP_PORT, "nodePort": 30080}]},
    });
    cluster.kubectl().apply(&set.to_string())?;
    cluster.kubectl().apply(&service.to_string())?;
    cluster
        .kubectl()
        .run(&["rollout", "status", "daemonset/web", &timeout_option()])
        .with_context(|| cluster.diagnosis())?;
    let pods = cluster.kubectl().list(&["pods", "-l", "app=web"])?;
    ensure!(pods.len() == NODES.len(), "{} web pods", pods.len());
    let name_and_address = |pod: &serde_json::Value| {
        (cluster::name(pod).to_owned(), pod["status"]["podIP"].as_str().unwrap_or_default().to_owned())
    };
    Ok(pods.iter().map(name_and_address).collect())
}

fn check_logs_and_status(cluster: &Cluster) -> Result<()> {
    let logs = ["logs", "-n", "kube-system", "-l", "name=weave-net", "-c", "weave", "--tail=-1"];
    let log = cluster.kubectl().run(&logs)?;
    ensure!(log.contains("[ipalloc]"), "no log of the allocator in {log}");
    eventually("all Nodes have a network", || {
        for node in cluster.kubectl().list(&["nodes"])? {
            let unavailable = cluster::condition(&node, "NetworkUnavailable");
            ensure!(
                unavailable == Some("False"),
                "{}: NetworkUnavailable is {unavailable:?}",
                cluster::name(&node)
            );
        }
        Ok(())
    })?;
    ensure!(cluster.weave("node1", &["status", "ipam"])?.contains("of total"), "no shares");
    Ok(())
}

/// Runs the command that `weave ui` prints, and requests the page and its data.
fn check_page_through_port_forward(cluster: &Cluster) -> Result<()> {
    let printed = cluster.weave("node1", &["ui"])?;
    let (_, line) = printed.split_once("kubectl ").context("no command is printed")?;
    let line = line.replace("POD", cluster::name(&cluster.agents()?[0]));
    let kubectl = cluster.kubectl();
    let _forward =
        ChildGuard(kubectl.netns().start(kubectl.command(&line.split_whitespace().collect::<Vec<_>>()))?);
    for path in ["ui", "report"] {
        let get = format!("curl -fsS -m 5 http://127.0.0.1:6784/{path}");
        eventually("the port is forwarded", || kubectl.netns().run(&get))?;
    }
    Ok(())
}

fn check_all_pods_reach_each_other(cluster: &Cluster, pods: &[(String, String)]) -> Result<()> {
    for (from, _) in pods {
        for (to, address) in pods {
            let shown = cluster.responding_pod(from, address, HTTP_PORT)?;
            ensure!(&shown == to, "{from} reached {shown} instead of {to} at {address}");
            let seen = cluster.source_address(from, address, HTTP_PORT)?;
            let own = pods.iter().find(|(name, _)| name == from).map(|(_, address)| address.as_str());
            ensure!(Some(seen.as_str()) == own, "{to} saw {from} as {seen}");
        }
    }
    Ok(())
}

fn check_service(cluster: &Cluster, pods: &[(String, String)]) -> Result<()> {
    let address = cluster.service_address("web")?;
    for (from, _) in pods {
        eventually("the Service responds to a pod", || cluster.responding_pod(from, &address, 80))?;
    }
    for node in cluster.nodes() {
        for (_, pod) in pods {
            eventually("a pod responds to a node", || {
                http_get_from_host(node.host(), pod, HTTP_PORT, "hostname")
            })?;
        }
        eventually("the Service responds to a node", || {
            http_get_from_host(node.host(), &address, 80, "hostname")
        })?;
        let own = node.host().address().to_string();
        eventually("the node port responds", || {
            http_get_from_host(cluster.plane().host(), &own, 30080, "hostname")
        })?;
    }
    Ok(())
}

/// Checks that each pod reaches the pods of all nodes by the name of their Service, in both modes of kube-proxy.
fn check_service_by_name(cluster: &Cluster, pods: &[(String, String)]) -> Result<()> {
    let requests = "for i in $(busybox seq 30); do web get web.default.svc.cluster.local:80 / || exit; done";
    let expected: BTreeSet<_> = pods.iter().map(|(name, _)| name.as_str()).collect();
    for from in &expected {
        eventually("all pods of the Service respond to its name", || {
            let responses = cluster.shell(from, requests)?;
            ensure!(responses.lines().collect::<BTreeSet<_>>() == expected, "{from} reached {responses}");
            Ok(())
        })
        .with_context(|| cluster.diagnosis())?;
    }
    cluster.nodes().iter().zip(PROXY_MODES).try_for_each(|(node, mode)| node.check_proxy_mode(mode))
}

fn check_pod_reaches_itself_through_its_service(cluster: &Cluster) -> Result<()> {
    cluster.create_pod("alone", "node1")?;
    cluster.kubectl().run(&["expose", "pod", "alone", "--port=80", &format!("--target-port={HTTP_PORT}")])?;
    let address = cluster.service_address("alone")?;
    eventually("a pod reaches itself through its Service", || {
        let shown = cluster.responding_pod("alone", &address, 80)?;
        ensure!(shown == "alone", "{shown} responded");
        Ok(())
    })
}

/// Checks `weave trace` with kube-proxy's real rules, and with the rights of the agent's pod.
fn check_trace_to_services(cluster: &Cluster) -> Result<()> {
    cluster.kubectl().run(&["create", "service", "clusterip", "empty", "--tcp=80"])?;
    for (to, text) in [
        ("web.default.svc", "The packet arrives"),
        ("alone.default.svc.cluster.local:80", "The packet arrives"),
        ("web.default.svc:81", "has only these ports: TCP 80"),
        ("none.default.svc", "it does not exist"),
        ("empty.default.svc", "the Service has no ready pod"),
    ] {
        eventually("the trace has the result", || {
            let output = cluster
                .weave("node1", &["trace", "default/alone", to])
                .unwrap_or_else(|error| format!("{error:#}"));
            ensure!(output.contains(text), "{to}: {output}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Isolates all pods, then allows clients by pod, by namespace and by address. Nodes always reach their own pods.
fn check_network_policies(cluster: &Cluster, pods: &[(String, String)]) -> Result<()> {
    let [(friend, block), (server, address), (stranger, _)] = pods else { bail!("{} web pods", pods.len()) };
    create_guest(cluster)?;
    cluster.shell(server, "nc -ll -p 9000 -e cat < /dev/null > /dev/null 2>&1 &")?;
    let (web, other) = (&*format!("{address}:{HTTP_PORT}"), &*format!("{address}:9000"));
    let service = &*format!("{}:80", cluster.service_address("web")?);
    expect_connections(cluster, &[("default/alone", other, true), ("guests/guest", web, true)])?;

    let set = |name: &str, spec| {
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec,
        });
        cluster.kubectl().apply(&policy.to_string())
    };
    let allow = |from| {
        let ingress = json!([{"from": from, "ports": [{"port": "http"}]}]);
        set("web", json!({"podSelector": {"matchLabels": {"app": "web"}}, "ingress": ingress}))
    };
    let (friend, stranger) = (&*format!("default/{friend}"), &*format!("default/{stranger}"));
    set("closed", json!({"podSelector": {}}))?;
    let clients = ["default/alone", "guests/guest", friend, stranger];
    expect_connections(cluster, &clients.map(|client| (client, web, false)))?;
    expect_connections(cluster, &[("default/alone", service, false), ("guests/guest", service, false)])?;
    let pod = json!({"podSelector": {"matchLabels": {"app": "alone"}}});
    let namespace = json!({"namespaceSelector": {"matchLabels": {"access": "web"}}});
    allow(json!([pod, namespace, {"ipBlock": {"cidr": format!("{block}/32")}}]))?;
    let mut expected = vec![("default/alone", service, true), ("default/alone", other, false)];
    expected.extend([("guests/guest", service, true), (friend, web, true), (stranger, web, false)]);
    expect_connections(cluster, &expected)?;
    check_only_own_node_connects(cluster, server, web.parse()?)?;

    std::thread::scope(|scope| {
        let flow = scope.spawn(|| request_until_end(cluster, "alone", service));
        let checked = restart_agents_during_flow(cluster)
            .and_then(|()| allow(json!([pod])))
            .and_then(|_| expect_connections(cluster, &[(friend, web, false)]));
        cluster.shell("alone", "> /tmp/end")?;
        let lasted = join(flow).context("an allowed connection while the agents restart");
        checked.and(lasted)
    })
}

fn check_only_own_node_connects(cluster: &Cluster, pod: &str, address: SocketAddr) -> Result<()> {
    let object = cluster.kubectl().get(&["pod", pod])?;
    let name = object["spec"]["nodeName"].as_str().context("no node")?;
    let own = cluster.node(name)?.host().ns()?;
    for other in cluster.nodes().iter().filter(|node| node.name() != name) {
        let other = other.host().ns()?;
        Probe::connect(&other, address).with_control(Probe::connect(&own, address)).ensure_dropped()?;
    }
    Ok(())
}

/// Kills all agents as soon as the pod `alone` has received responses, and waits until they run again.
fn restart_agents_during_flow(cluster: &Cluster) -> Result<()> {
    eventually("the connection has responses", || cluster.shell("alone", "[ -s /tmp/responses ]"))?;
    NODES.iter().try_for_each(|node| cluster.kill_agent(node))?;
    eventually("the agents have restarted", || {
        NODES.iter().try_for_each(|node| cluster.weave(node, &["status"]).map(drop))
    })
}

/// Starts the pod `guest` in a namespace with the label `access: web`.
fn create_guest(cluster: &Cluster) -> Result<()> {
    let metadata = json!({"name": "guests", "labels": {"access": "web"}});
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
    cluster.kubectl().apply(&namespace.to_string())?;
    let mut guest = cluster::pod("guest", "node2");
    guest["metadata"]["namespace"] = json!("guests");
    eventually("the namespace has an account for pods", || {
        cluster.kubectl().apply(&guest.to_string()).map(drop)
    })
}

/// Waits until pods can or cannot connect. An item has the client's namespace and name, the destination, and whether it is allowed.
fn expect_connections(cluster: &Cluster, expected: &[(&str, &str, bool)]) -> Result<()> {
    eventually("the policies are in force", || {
        expected.iter().try_for_each(|&(client, server, is_allowed)| {
            let (namespace, pod) = client.split_once('/').context("no namespace")?;
            let connect = ["exec", "-n", namespace, pod, "--", "web", "connect", server];
            let result = cluster.kubectl().finish(&connect)?;
            let is_expected = if is_allowed { result.success() } else { result.stderr.contains("timed out") };
            ensure!(is_expected, "{client} to {server}, allowed: {is_allowed}, result: {}", result.stderr);
            Ok(())
        })
    })
}

/// Sends HTTP requests on one connection until the pod has the file `/tmp/end`. The responses are in `/tmp/responses`.
///
/// # Errors
/// Returns an error if the connection ends earlier.
fn request_until_end(cluster: &Cluster, pod: &str, server: &str) -> Result<()> {
    let script = format!(
        "until [ -e /tmp/end ]; do printf 'GET /hostname HTTP/1.1\\r\\nHost: web\\r\\n\\r\\n'; sleep 0.1; done | \
         busybox timeout {} nc {} > /tmp/responses && [ -e /tmp/end ]",
        deadline().as_secs(),
        server.replace(':', " ")
    );
    cluster.shell(pod, &script).map(drop)
}

fn check_host_ports(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        let own = node.host().address().to_string();
        http_get_from_host(cluster.plane().host(), &own, HOST_PORT, "hostname").context("hostPort")?;
    }
    Ok(())
}

fn check_exec_and_logs(cluster: &Cluster, pods: &[(String, String)]) -> Result<()> {
    for (pod, _) in pods {
        ensure!(cluster.shell(pod, "hostname")?.trim() == pod, "exec reached another pod");
        ensure!(!cluster.kubectl().run(&["logs", pod])?.is_empty(), "{pod} has no log");
    }
    Ok(())
}

/// Sends streams through a Service to the echo server, until both nodes have cached packets.
fn check_flow_cache(cluster: &Cluster) -> Result<()> {
    let kubectl = cluster.kubectl();
    cluster.shell("server", "nc -ll -p 9000 -e cat < /dev/null > /dev/null 2>&1 &")?;
    kubectl.run(&["label", "pod", "server", "role=echo"])?;
    kubectl.run(&["expose", "pod", "server", "--port=90", "--target-port=9000"])?;
    let service = kubectl.get(&["service", "server"])?;
    let address = service["spec"]["clusterIP"].as_str().context("no address")?;
    let script = format!(
        "busybox seq 2000000 > /tmp/sent; busybox timeout {} nc {address} 90 < /tmp/sent | busybox cmp - /tmp/sent",
        deadline().as_secs()
    );
    eventually("the flow cache works with the rights of the manifest", || {
        cluster.shell("client", &script)?;
        for node in ["node1", "node2"] {
            let status: serde_json::Value =
                serde_json::from_str(&cluster.weave(node, &["status", "--json"])?)?;
            let cache = &status["node"]["flow_cache"];
            ensure!(cache["packets"].as_u64() > Some(0), "{node}: {cache}");
        }
        Ok(())
    })
}

/// Creates and deletes many pods while agents are killed. Checks that nothing of the pods is left.
fn create_and_delete_pods(cluster: &Cluster) -> Result<()> {
    const PODS: u32 = 30;
    let kubectl = cluster.kubectl();
    let set = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "many"},
        "spec": {
            "replicas": 0,
            "selector": {"matchLabels": {"app": "many"}},
            "template": {
                "metadata": {"labels": {"app": "many"}},
                "spec": {"terminationGracePeriodSeconds": 0, "containers": [{
                    "name": "sleep", "image": image::TOOLS, "imagePullPolicy": "Never",
                    "command": ["/bin/sleep", "1000000"],
                }]},
            },
        },
    });
    kubectl.apply(&set.to_string())?;
    let before = settled_fingerprints(cluster)?;
    for node in NODES {
        kubectl.run(&["scale", "deployment/many", &format!("--replicas={PODS}")])?;
        eventually("a third of the pods run", || check_running(cluster, PODS / 3))?;
        cluster.kill_agent(node)?;
        eventually("all pods run", || check_running(cluster, PODS)).with_context(|| cluster.diagnosis())?;
        kubectl.run(&["scale", "deployment/many", "--replicas=0"])?;
        eventually("no pod is left", || {
            let left = kubectl.list(&["pods", "-l", "app=many"])?.len();
            ensure!(left == 0, "{left} are left");
            Ok(())
        })?;
    }
    cluster.wait_ready()?;
    // The API server forgets these pods before the kubelets have stopped them, and those collect garbage only once a minute.
    for (node, before) in NODES.iter().zip(&before) {
        eventually("nothing of the pods is left", || {
            check_no_address_is_left(cluster, node)?;
            let after = cluster.node(node)?.host().fingerprint()?;
            ensure!(*before == after, "{node} has changed:\n{}", difference(before, &after));
            Ok(())
        })?;
    }
    Ok(())
}

/// Returns the fingerprints once all nodes use VXLAN to each other. An agent is ready before it has paths to its peers.
fn settled_fingerprints(cluster: &Cluster) -> Result<Vec<BTreeSet<String>>> {
    for node in NODES {
        eventually("VXLAN has replied to probes", || {
            let status: serde_json::Value = serde_json::from_str(&cluster.weave(node, &["report"])?)?;
            let methods =
                status["router"]["peers"].as_array().into_iter().flatten().map(|peer| &peer["method"]);
            let proven = methods.filter(|it| it["name"] == "fastdp" && it["round_trip_us"].is_number());
            ensure!(proven.count() == NODES.len() - 1, "{}", status["router"]["peers"]);
            Ok(())
        })?;
    }
    cluster.nodes().iter().map(|node| node.host().wait_unchanged()).collect()
}

/// Returns the links, addresses, routes, forwarding entries and rules of each node.
fn fingerprints(cluster: &Cluster) -> Result<Vec<BTreeSet<String>>> {
    cluster.nodes().iter().map(|node| node.host().fingerprint()).collect()
}

fn check_running(cluster: &Cluster, expected: u32) -> Result<()> {
    let pods = cluster.kubectl().list(&["pods", "-l", "app=many"])?;
    let running = pods.iter().filter(|pod| pod["status"]["phase"] == "Running");
    let addresses: BTreeSet<_> = running.clone().map(|pod| pod["status"]["podIP"].to_string()).collect();
    let running = running.count();
    ensure!(running >= expected as usize, "{running} of {expected} run");
    ensure!(addresses.len() == running, "{running} pods have {} addresses", addresses.len());
    Ok(())
}

fn check_no_address_is_left(cluster: &Cluster, node: &str) -> Result<()> {
    let containers = cluster.weave(node, &["ps"])?;
    let left: Vec<_> = containers.lines().filter(|line| !line.starts_with("weave:expose")).collect();
    ensure!(left.is_empty(), "addresses are left on {node}: {left:?}");
    Ok(())
}
