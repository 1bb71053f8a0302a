//! Services with a real kube-proxy: for DNS, for an ingress controller, and for clients outside of the cluster. Starting a
//! cluster takes a minute, so one test checks everything, and then uses the cluster for the flow log ([`shop`]).

mod shop;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_k8s::cluster::{container, pod};
use weave_k8s::http_client::{HTTP_PORT, http_get_from_host};
use weave_k8s::node::ProxyMode;
use weave_k8s::wait::eventually;
use weave_k8s::{Cluster, image};
use weave_netns::dns::IPV4_HOSTS;
use weave_netns::probe::{PORT, Probe, Server};
use weave_netns::{Lab, run_in_lab};

const NODES: [&str; 2] = ["node1", "node2"];
/// Node ports of Services with the traffic policies Cluster and Local, and of an ingress proxy.
const CLUSTER_PORT: u16 = 30080;
const LOCAL_PORT: u16 = 30081;
const INGRESS_PORT: u16 = 30090;
/// Host port of the ingress proxy.
const INGRESS_HOST_PORT: u16 = 8888;

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_services_work_for_pods_nodes_and_external_clients() {
    run_in_lab(|lab| {
        let mut cluster = Cluster::without_weave(lab, &NODES)?;
        cluster.install()?;
        cluster.wait_ready()?;
        cluster.install_dns()?;
        let server = cluster.create_pod("server", "node1")?;
        let (client, neighbor) =
            (cluster.create_pod("client", "node2")?, cluster.create_pod("neighbor", "node1")?);
        for (name, policy, port) in [("server", "Cluster", CLUSTER_PORT), ("local", "Local", LOCAL_PORT)] {
            cluster.kubectl().apply(&node_port(name, policy, port).to_string())?;
        }
        let addresses = [("client", client.as_str()), ("neighbor", neighbor.as_str())];
        for mode in [ProxyMode::Iptables, ProxyMode::OldIptables, ProxyMode::Nftables] {
            cluster.nodes().iter().try_for_each(|node| node.restart_proxy(mode, &[]))?;
            eventually(&format!("Services work with {mode:?}"), || {
                cluster.nodes().iter().try_for_each(|node| node.check_proxy_mode(mode))?;
                check_services(&cluster, &addresses)
            })
            .with_context(|| cluster.diagnosis())?;
        }
        check_doctor(&cluster, &client, ProxyMode::Nftables)?;
        check_doctor(&cluster, &client, ProxyMode::Iptables)?;
        check_dns_service(&cluster)?;
        check_ingress_proxy(&cluster)?;
        check_bandwidth_annotations(&cluster)?;
        ensure!(cluster.pod_address("server")? == server, "the server's pod was replaced");
        shop::check_policies_from_traffic(lab, &mut cluster)?;
        check_policy_with_domain_names(lab, &cluster)
    });
}

fn node_port(name: &str, policy: &str, port: u16) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {
            "type": "NodePort",
            "externalTrafficPolicy": policy,
            "selector": {"app": "server"},
            "ports": [{"port": 80, "targetPort": HTTP_PORT, "nodePort": port}],
        },
    })
}

fn check_services(cluster: &Cluster, pods: &[(&str, &str)]) -> Result<()> {
    let (service, external) = (cluster.service_address("server")?, cluster.plane().host());
    for (pod, address) in pods {
        let seen = cluster.source_address(pod, &service, 80)?;
        ensure!(seen == *address, "{pod} has {address}, but a Service sees {seen}");
    }
    ensure!(
        cluster.responding_pod("server", &service, 80)? == "server",
        "a pod does not reach itself through its Service"
    );
    for node in cluster.nodes() {
        http_get_from_host(node.host(), &service, 80, "hostname").context("from a node to a Service")?;
        let own = node.host().address().to_string();
        http_get_from_host(external, &own, CLUSTER_PORT, "hostname")
            .context("from an external client to a node port")?;
    }
    let at = |node: usize| cluster.nodes()[node].host().address().to_string();
    let (seen, own) =
        (http_get_from_host(external, &at(0), LOCAL_PORT, "clientip")?, external.address().to_string());
    ensure!(seen == own, "the policy Local hides the client's address: {seen}");
    let client = external.ns()?;
    let [with_pod, without_pod] = [0, 1]
        .map(|node| Probe::connect(&client, (cluster.nodes()[node].host().address(), LOCAL_PORT).into()));
    without_pod.with_control(with_pod).ensure_blocked()?;
    // An external client may have a route to the Service. kube-proxy recognises it by cluster-cidr and masquerades it.
    let router = at(1);
    client.ip(&format!("route replace {service}/32 via {router}"))?;
    let seen = http_get_from_host(external, &service, 80, "clientip")
        .context("from an external client to a Service")?;
    ensure!(seen != own, "an external client is not masqueraded");
    Ok(())
}

/// Checks that `weave doctor` reports kube-proxy exactly while it hides the address of the pod `client`.
fn check_doctor(cluster: &Cluster, client: &str, mode: ProxyMode) -> Result<()> {
    let service = cluster.service_address("server")?;
    for (options, finding) in [
        (&[("masquerade-all", "true")][..], "kube-proxy: masqueradeAll hides"),
        (&[("cluster-cidr", "10.244.0.0/16")], "kube-proxy: clusterCIDR is 10.244.0.0/16"),
        (&[], "kube-proxy: its settings suit"),
    ] {
        cluster.node("node2")?.restart_proxy(mode, options)?;
        eventually(finding, || {
            cluster.node("node2")?.check_proxy_mode(mode)?;
            let seen = cluster.source_address("client", &service, 80)?;
            ensure!((seen == client) == options.is_empty(), "the Service sees {client} as {seen}");
            // With a problem, the command fails, and the error has its output.
            let shown = cluster.weave("node2", &["doctor"]).unwrap_or_else(|error| format!("{error:#}"));
            ensure!(shown.contains(finding) && shown.contains("kernel: it has the devices"), "{shown}");
            Ok(())
        })?;
        eventually("the check fails exactly for a wrong clusterCIDR", || {
            let is_wrong = finding.contains("clusterCIDR");
            match cluster.weave("node1", &["check"]) {
                Ok(output) => ensure!(!is_wrong, "{output}"),
                Err(error) => {
                    ensure!(is_wrong && format!("{error:#}").contains("10.244.0.0/16"), "{error:#}")
                }
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Resolves names with CoreDNS, through its Service over UDP and TCP.
fn check_dns_service(cluster: &Cluster) -> Result<()> {
    // The C library uses TCP only with this option.
    let mut by_tcp = pod("by-tcp", "node2");
    by_tcp["spec"]["dnsConfig"] = json!({"options": [{"name": "use-vc"}]});
    cluster.kubectl().apply(&by_tcp.to_string())?;
    cluster.pod_address("by-tcp")?;
    for pod in ["client", "neighbor", "by-tcp"] {
        eventually(&format!("{pod} resolves a name"), || {
            let shown = cluster.responding_pod(pod, "server", 80)?;
            ensure!(shown == "server", "{shown} responded");
            Ok(())
        })?;
    }
    Ok(())
}

/// Confines the pods `client` and `by-tcp` to some names. Checks them before, while and after their agent is stopped.
fn check_policy_with_domain_names(lab: &Lab, cluster: &Cluster) -> Result<()> {
    lab.underlay().ip(&format!("route add local {IPV4_HOSTS} dev lo"))?;
    let _outside = Server::start(lab.underlay(), "outside", PORT)?;
    let annotations = json!({"weave-net/egress-domains": format!("*.example.test:{PORT}")});
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "confine", "annotations": annotations},
        "spec": {
            "podSelector": {"matchExpressions": [{"key": "app", "operator": "In", "values": ["client", "by-tcp"]}]},
            "policyTypes": ["Egress"],
            "egress": [{"ports": [{"port": 53, "protocol": "UDP"}, {"port": 53}]}],
        },
    });
    cluster.kubectl().apply(&policy.to_string())?;
    // The C library first tries each name with the search domains.
    let expect = |pod: &str, reached: &[&str], denied: &[&str]| {
        let hosts = [reached, denied].concat().join(" ");
        let script = format!(
            "for host in {hosts}; do echo $host $(nc -w 2 $host {PORT} </dev/null 2>&1) & done; wait"
        );
        let output = cluster.shell(pod, &script)?;
        let shows =
            |host: &str, text| output.lines().any(|line| line.starts_with(host) && line.contains(text));
        let is_expected = reached.iter().all(|host| shows(host, "outside"))
            && denied.iter().all(|host| shows(host, "timed out"));
        ensure!(is_expected, "{pod} should reach only {reached:?}:\n{output}");
        Ok(())
    };
    eventually("the policy is in force", || expect("client", &["api.example.test"], &["other.test"]))?;
    expect("by-tcp", &["www.example.test"], &["198.18.0.1"])?;

    let select_nodes = |label: Value| {
        let patch =
            json!({"spec": {"template": {"spec": {"nodeSelector": {"kubernetes.io/hostname": label}}}}});
        cluster.kubectl().run(&[
            "-n",
            "kube-system",
            "patch",
            "daemonset",
            "weave-net",
            "-p",
            &patch.to_string(),
        ])
    };
    select_nodes("none".into())?;
    eventually("the agents have ended", || {
        let pods = cluster.kubectl().list(&["pods", "-n", "kube-system", "-l", "name=weave-net"])?;
        ensure!(pods.is_empty(), "{} are left", pods.len());
        Ok(())
    })?;
    expect("client", &["api.example.test"], &["www.example.test", "other.test"])?;
    select_nodes(Value::Null)?;
    eventually("the new agent opens new addresses", || {
        expect("client", &["198.18.0.1", "www.example.test"], &["other.test"])
    })
}

/// Reaches a Service through a proxy with a host port and a node port, as with an ingress controller.
fn check_ingress_proxy(cluster: &Cluster) -> Result<()> {
    let mut ingress = pod("ingress", "node2");
    let command = format!("exec nc -ll -p {HTTP_PORT} -e nc {} 80", cluster.service_address("server")?);
    ingress["spec"]["containers"][0] = json!({
        "name": "proxy", "image": image::TOOLS, "imagePullPolicy": "Never",
        "command": ["/bin/sh", "-c", command],
        "ports": [{"containerPort": HTTP_PORT, "hostPort": INGRESS_HOST_PORT}],
    });
    let mut service = node_port("ingress", "Cluster", INGRESS_PORT);
    service["spec"]["selector"] = json!({"app": "ingress"});
    for document in [&ingress, &service] {
        cluster.kubectl().apply(&document.to_string())?;
    }
    cluster.pod_address("ingress")?;
    let [one, two] = [0, 1].map(|node| cluster.nodes()[node].host().address().to_string());
    for (address, port) in [(&two, INGRESS_HOST_PORT), (&one, INGRESS_PORT), (&two, INGRESS_PORT)] {
        eventually("the proxy forwards to the server", || {
            let shown = http_get_from_host(cluster.plane().host(), address, port, "hostname")?;
            ensure!(shown == "server", "{shown} responded at {address}:{port}");
            Ok(())
        })?;
    }
    Ok(())
}

fn check_bandwidth_annotations(cluster: &Cluster) -> Result<()> {
    let mut slow = pod("slow", "node1");
    slow["metadata"]["annotations"] =
        json!({"kubernetes.io/ingress-bandwidth": "8M", "kubernetes.io/egress-bandwidth": "16M"});
    slow["spec"]["containers"] = json!([container()]);
    cluster.kubectl().apply(&slow.to_string())?;
    cluster.pod_address("slow")?;
    let limits = cluster.node("node1")?.host().ns()?.run("tc qdisc show")?;
    for rate in ["rate 8Mbit", "rate 16Mbit"] {
        ensure!(limits.lines().any(|line| line.contains("tbf") && line.contains(rate)), "{limits}");
    }
    ensure!(
        cluster.responding_pod("client", &cluster.pod_address("slow")?, HTTP_PORT)? == "slow",
        "it does not respond"
    );
    Ok(())
}
