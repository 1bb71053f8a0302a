//! Clients outside the cluster reach pods by a host port, and by the address of a load balancer.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_k8s::Cluster;
use weave_k8s::cluster::pod;
use weave_k8s::http_client::{HTTP_PORT, http_get_from_host};
use weave_k8s::node::ProxyMode;
use weave_k8s::wait::eventually;
use weave_netns::probe::Probe;
use weave_netns::{Host, run_in_lab};

const HOST_PORT: u16 = 8888;
const BALANCER: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 10);
/// Leaves a node without the standard CNI plugins and without iptables.
const STRIP_NODE: &str = "rm /opt/cni/bin/*
for program in /usr/sbin/xtables-*-multi; do mount --bind /dev/null $program; done
! iptables --version";

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_host_port_and_load_balancer_work_on_a_node_without_portmap_and_iptables() {
    run_in_lab(|lab| {
        let cluster = Cluster::without_weave(lab, &["node1", "node2"])?;
        let bare = cluster.node("node2")?;
        bare.restart_proxy(ProxyMode::Nftables, &[])?;
        bare.run("bash", &["-ec", STRIP_NODE])?;
        cluster.install()?;
        cluster.wait_ready()?;
        let clients = [lab.host("client")?, lab.host("stranger")?];
        check_host_port(&cluster, &clients[0]).with_context(|| cluster.diagnosis())?;
        check_load_balancer(&cluster, &clients[0], &clients[1]).with_context(|| cluster.diagnosis())
    });
}

fn check_host_port(cluster: &Cluster, client: &Host) -> Result<()> {
    let node = cluster.node("node2")?;
    let address = node.host().address().to_string();
    for name in ["first", "second"] {
        let mut document = pod(name, "node2");
        document["spec"]["containers"][0]["ports"][0]["hostPort"] = json!(HOST_PORT);
        cluster.kubectl().apply(&document.to_string())?;
        cluster.pod_address(name)?;
        let seen = eventually("the host port responds", || {
            http_get_from_host(client, &address, HOST_PORT, "clientip")
        })?;
        ensure!(seen == client.address().to_string(), "the pod sees the client as {seen}");
        ensure!(
            http_get_from_host(node.host(), "127.0.0.1", HOST_PORT, "hostname")? == name,
            "another pod responds"
        );
        ensure!(cluster.responding_pod(name, &address, HOST_PORT)? == name, "another pod responds");
        let conditions = cluster.kubectl().get(&["node", "node2"])?["status"]["conditions"].to_string();
        ensure!(!conditions.contains("WeaveMissingPlugin"), "{conditions}");

        cluster.kubectl().run(&["delete", "pod", name])?;
        eventually("the rules have ended with the pod", || {
            let tables = node.run("nft", &["list", "tables"])?;
            ensure!(!tables.contains("weave_ports"), "{tables}");
            Ok(())
        })?;
    }
    let plugins = node.run("ls", &["/opt/cni/bin"])?;
    ensure!(!plugins.contains("portmap"), "{plugins}");
    Ok(())
}

/// Does what MetalLB does in L2 mode: it writes an address into the Service, and has clients send its packets to
/// one node. Then checks which addresses a policy must name, as docs/reference/policies.md says.
fn check_load_balancer(cluster: &Cluster, client: &Host, stranger: &Host) -> Result<()> {
    let kubectl = cluster.kubectl();
    cluster.create_pod("server", "node2")?;
    let announce = |node: &str, traffic_policy: &str| {
        let spec = json!({
            "type": "LoadBalancer", "externalTrafficPolicy": traffic_policy,
            "selector": {"app": "server"}, "ports": [{"port": 80, "targetPort": HTTP_PORT}],
        });
        kubectl.apply(
            &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec})
                .to_string(),
        )?;
        let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": BALANCER}]}}}).to_string();
        kubectl.run(&[
            "patch",
            "service",
            "web",
            "--subresource=status",
            "--type=merge",
            "--patch",
            &status,
        ])?;
        let route = format!("route replace {BALANCER} via {}", cluster.node(node)?.host().address());
        [client, stranger].iter().try_for_each(|host| host.ns()?.ip(&route).map(drop))
    };
    let admit = |cidr: &str| {
        let spec = json!({"podSelector": {}, "ingress": [{"from": [{"ipBlock": {"cidr": cidr}}]}]});
        let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "web"}, "spec": spec});
        kubectl.apply(&policy.to_string())
    };
    let seen_as = |host: &Host| {
        eventually("the load balancer responds", || {
            http_get_from_host(host, &BALANCER.to_string(), 80, "clientip")
        })
    };
    let namespaces = [client.ns()?, stranger.ns()?];
    let [from_client, from_stranger] =
        namespaces.each_ref().map(|from| Probe::connect(from, SocketAddr::from((BALANCER, 80))));

    announce("node2", "Local")?;
    ensure!(seen_as(client)? == client.address().to_string(), "Local hides the client's address");
    from_stranger.reply()?;
    admit(&format!("{}/32", client.address()))?;
    eventually("the policy denies the stranger", || from_stranger.ensure_dropped())?;
    from_client.reply()?;

    // Now both come from the announcing node's address in the pod network.
    announce("node1", "Cluster")?;
    admit("10.32.0.0/12")?;
    let seen = seen_as(client)?;
    let status = cluster.weave("node1", &["status", "--verbose"])?;
    ensure!(
        status.lines().any(|line| line.contains("Address") && line.contains(&seen)),
        "{seen} is not in {status}"
    );
    from_stranger.reply()?;
    admit(&format!("{}/24", Ipv4Addr::from_bits(client.address().to_bits() & !0xff)))?;
    eventually("the network of the clients and the nodes does not suffice", || from_client.ensure_dropped())
}
