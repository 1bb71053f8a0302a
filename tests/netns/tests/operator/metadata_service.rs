//! The rules of the cloud-init example keep containers from the metadata service. A server in the lab's own
//! namespace stands for that service.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Context as _;
use weave_netns::probe::{Probe, Server, ask_tcp};
use weave_netns::{AgentOptions, eventually, run_in_lab};

const EXAMPLE: &str = include_str!("../../../../deploy/examples/cloud-init/user-data.yaml");
const SERVICE: Ipv4Addr = Ipv4Addr::new(169, 254, 169, 254);

#[test]
#[ignore = "needs root: make test"]
fn only_the_node_reaches_the_metadata_service() {
    run_in_lab(|lab| {
        lab.underlay().ip(&format!("route add local {SERVICE} dev lo"))?;
        let [http, dns] = [80, 53].map(|port| SocketAddr::from((SERVICE, port)));
        let _servers =
            [Server::start(lab.underlay(), "http", 80)?, Server::start(lab.underlay(), "dns", 53)?];
        let host = lab.host("node")?;
        host.launch(&AgentOptions::founder(1, &[]))?;
        host.wait_ready()?;
        let (node, pod) = (host.ns()?, host.pod("pod")?);
        eventually("the container reaches the service", || ask_tcp(pod.ns(), http))?;

        let (_, rest) = EXAMPLE.split_once("content: |\n").context("the example writes no file")?;
        let (rules, _) = rest.split_once("\n  - path:").context("the rules do not end")?;
        // Each start of the agent loads them.
        node.nft(rules)?;
        node.nft(rules)?;

        Probe::tcp(pod.ns(), http).with_control(Probe::tcp(&node, http)).ensure_dropped()?;
        ask_tcp(pod.ns(), dns).map(drop)
    });
}
