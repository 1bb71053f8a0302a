//! Clusters with both families, and with only IPv6. The two nodes run kube-proxy in different modes. Starting a cluster is
//! expensive, so each test checks everything.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_k8s::Cluster;
use weave_k8s::agents::cluster_policy_definition;
use weave_k8s::cluster::pod;
use weave_k8s::control_plane::Families;
use weave_k8s::http_client::{HTTP_PORT, http_get_from_host, with_port};
use weave_k8s::node::IPV6_PREFIX;
use weave_k8s::wait::eventually;
use weave_netns::run_in_lab;

const HOST_PORT: u16 = 8888;
const NODE_PORT: u16 = 30080;
/// Each pod and its node.
const PODS: [(&str, &str); 3] = [("server", "node1"), ("near", "node1"), ("far", "node2")];

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_pods_services_and_policies_work_in_both_families() {
    check_cluster(Families::Ipv6First);
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_pods_services_and_policies_work_without_ipv4() {
    check_cluster(Families::Ipv6);
}

fn check_cluster(families: Families) {
    run_in_lab(|lab| {
        let cluster = Cluster::with_families(lab, &["node1", "node2"], families)?;
        cluster.kubectl().apply(&cluster_policy_definition().to_string())?;
        let is_ipv6_only = (families == Families::Ipv6).to_string();
        cluster.install_with(&[("WEAVE_IPV6_PREFIX", IPV6_PREFIX), ("WEAVE_IPV6_ONLY", &is_ipv6_only)])?;
        cluster.wait_ready()?;
        for (name, node) in PODS {
            let mut pod = pod(name, node);
            if name != "near" {
                pod["spec"]["containers"][0]["ports"][0]["hostPort"] = HOST_PORT.into();
            }
            cluster.kubectl().apply(&pod.to_string())?;
        }
        let services = create_services(&cluster)?;
        let pods = PODS.iter().map(|(name, _)| pod_addresses(&cluster, name)).collect::<Result<Vec<_>>>()?;
        eventually("Services and ports work", || {
            check_from_pods(&cluster, &pods, &services)?;
            check_from_hosts(&cluster, &services)
        })
        .with_context(|| cluster.diagnosis())?;
        check_policy(&cluster, &pods)?;
        check_tools(&cluster)
    });
}

fn texts(list: &Value) -> Vec<String> {
    let items = list.as_array().into_iter().flatten();
    items.filter_map(|it| Some(it.get("ip").unwrap_or(it).as_str()?.to_owned())).collect()
}

/// Returns a pod's addresses, IPv6 first.
fn pod_addresses(cluster: &Cluster, name: &str) -> Result<Vec<String>> {
    let first = cluster.pod_address(name)?;
    let all = texts(&cluster.kubectl().get(&["pod", name])?["status"]["podIPs"]);
    let starts = cluster.plane().families().select("10.", "fd00:6::");
    let is_in_order =
        all.len() == starts.len() && all.iter().zip(starts).all(|(it, start)| it.starts_with(start));
    ensure!(is_in_order && all[0] == first, "{name} has {all:?}");
    Ok(all)
}

/// Creates Services of `server` with each policy and order of families. Returns all their addresses.
fn create_services(cluster: &Cluster) -> Result<Vec<String>> {
    let (mut addresses, reversed) = (Vec::new(), cluster.plane().families().select("IPv4", "IPv6"));
    let reversed: Vec<_> = reversed.into_iter().rev().collect();
    let both = if reversed.len() == 2 { "RequireDualStack" } else { "SingleStack" };
    for (name, policy, families, expected) in [
        ("ipv6", "SingleStack", json!(null), 1),
        ("last", "SingleStack", json!(reversed[..1]), 1),
        ("preferred", "PreferDualStack", json!(null), reversed.len()),
        ("required", both, json!(reversed), reversed.len()),
    ] {
        let mut spec = json!({
            "ipFamilyPolicy": policy, "ipFamilies": families, "selector": {"app": "server"},
            "ports": [{"port": 80, "targetPort": HTTP_PORT}],
        });
        if name == "required" {
            (spec["type"], spec["ports"][0]["nodePort"]) = ("NodePort".into(), NODE_PORT.into());
        }
        let service =
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
        let found = texts(
            &cluster.kubectl().post("/api/v1/namespaces/default/services", &service)?["spec"]["clusterIPs"],
        );
        ensure!(found.len() == expected, "{name} has {found:?}");
        addresses.extend(found);
    }
    Ok(addresses)
}

/// Checks that pods keep their address towards the server and its Services, and that the server reaches itself.
fn check_from_pods(cluster: &Cluster, pods: &[Vec<String>], services: &[String]) -> Result<()> {
    let direct = pods[0].iter().map(|address| (address, HTTP_PORT));
    let targets: Vec<_> = direct.chain(services.iter().map(|address| (address, 80))).collect();
    let requests = |path: &str| -> String {
        let get = |(address, port): &(&String, u16)| format!("web get {} {path}", with_port(address, *port));
        targets.iter().map(get).collect::<Vec<_>>().join(" && ")
    };
    for ((name, _), own) in PODS.iter().zip(pods).skip(1) {
        let seen = cluster.shell(name, &requests("/clientip"))?;
        let expected = targets.iter().map(|(to, _)| &own[usize::from(!to.contains(':'))]);
        ensure!(seen.lines().eq(expected), "{targets:?} see {name} as {seen}");
    }
    cluster.shell("server", &requests("/hostname")).map(drop)
}

/// Checks Services from the nodes, and node ports and host ports from the nodes and from an external client.
fn check_from_hosts(cluster: &Cluster, services: &[String]) -> Result<()> {
    for (node, pod) in cluster.nodes().iter().zip(["server", "far"]) {
        for service in services {
            http_get_from_host(node.host(), service, 80, "hostname")?;
        }
        for address in cluster.plane().families().addresses(node.host()) {
            for client in [cluster.plane().host(), node.host()] {
                for (port, expected) in [(NODE_PORT, "server"), (HOST_PORT, pod)] {
                    let shown = http_get_from_host(client, &address.to_string(), port, "hostname")?;
                    ensure!(shown == expected, "{shown} responded at port {port} of {address}");
                }
            }
        }
    }
    Ok(())
}

/// Denies all connections to the server. Then allows `far` by its label, and `near` only by its IPv6 address. At last, a
/// ClusterNetworkPolicy denies `far` the server's IPv6 address.
fn check_policy(cluster: &Cluster, pods: &[Vec<String>]) -> Result<()> {
    let far = json!({"podSelector": {"matchLabels": {"app": "far"}}});
    let near = json!({"ipBlock": {"cidr": format!("{}/128", pods[1][0])}});
    let connect = |address: &String| {
        let connect = format!("error=$(web connect {} 2>&1)", with_port(address, HTTP_PORT));
        format!("{connect} && echo yes || case $error in *'timed out'*) echo no;; *) echo $error;; esac")
    };
    let script = pods[0].iter().map(connect).collect::<Vec<_>>().join("; ");
    let answers = |ipv4, ipv6| cluster.plane().families().select(ipv4, ipv6).concat();
    let (none, ipv6, all) = (answers("no\n", "no\n"), answers("no\n", "yes\n"), answers("yes\n", "yes\n"));
    let policy = |rules| {
        json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "server"},
            "spec": {"podSelector": {"matchLabels": {"app": "server"}}, "ingress": rules},
        })
    };
    let cluster_policy = |action| {
        let subject = json!({"pods": {"namespaceSelector": {}, "podSelector": far["podSelector"]}});
        let rule = json!({"action": action, "to": [{"networks": [format!("{}/128", pods[0][0])]}]});
        json!({
            "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy", "metadata": {"name": "far"},
            "spec": {"tier": "Admin", "priority": 1, "subject": subject, "egress": [rule]},
        })
    };
    for (policy, expected) in [
        (policy(json!([])), [&none, &none]),
        (policy(json!([{"from": [far, near]}])), [&ipv6, &all]),
        (cluster_policy("Deny"), [&ipv6, &answers("yes\n", "no\n")]),
        (cluster_policy("Pass"), [&ipv6, &all]),
    ] {
        cluster.kubectl().apply(&policy.to_string())?;
        eventually("the policy is in force", || {
            let found = [cluster.shell("near", &script)?, cluster.shell("far", &script)?];
            ensure!(found.each_ref() == expected, "near and far connect {found:?}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Checks the commands that ask the API server or kube-proxy.
fn check_tools(cluster: &Cluster) -> Result<()> {
    let why = cluster
        .plane()
        .families()
        .select("By IPv6 it is allowed", "8080 is allowed")
        .pop()
        .unwrap_or_default();
    for (command, expected) in [
        ("trace default/far ipv6.default.svc", "is translated to fd00:6::"),
        ("trace -6 default/near required.default.svc", "ingress: allowed by NetworkPolicy default/server"),
        ("policy why near server 8080", why),
        ("doctor", "kube-proxy: its settings suit"),
        ("check", "2 paths were also tested with IPv6"),
    ] {
        let node = if command.contains("far") { "node2" } else { "node1" };
        let shown = match cluster.weave(node, &command.split(' ').collect::<Vec<_>>()) {
            // The connection is denied by IPv4. The error has the output.
            Err(error) if command.starts_with("policy") => format!("{error:#}"),
            shown => shown?,
        };
        ensure!(shown.contains(expected) && !shown.contains("FAILED"), "{command}: {shown}");
    }
    Ok(())
}
