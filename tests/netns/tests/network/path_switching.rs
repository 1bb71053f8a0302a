//! Connections survive many changes of the path between nodes.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::cni::INTERFACE;
use weave_netns::lab::{BRIDGE, GATEWAY, OUTSIDE, others};
use weave_netns::pair::{BLOCK_SLEEVE, PASSWORD};
use weave_netns::probe::{self, FLOW_MARKER, Flow, PORT, Server};
use weave_netns::recording::{self, Recording};
use weave_netns::rules::{self, Service};
use weave_netns::wait::throughout;
use weave_netns::{AgentOptions, Host, Lab, Pod, eventually, run_in_lab};

/// Time between two packets of a flow.
const INTERVAL: Duration = Duration::from_millis(20);
/// How often a method is blocked and unblocked.
const ROUNDS: usize = 2;
/// Each node selects its own path to each other node, so six nodes make 30 switches per change.
const NODES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const UNIVERSE: &str = "10.32.0.0/12";
const CLUSTER: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, 1), 80);
const NODE_PORT: u16 = 30080;
const HOST_PORT: u16 = 8080;

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_hundred_switches_between_fastdp_and_sleeve_break_no_connection() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&NODES)?;
        let pods = Pods::new(&hosts)?;
        let mut flows = pods.flows()?;
        let services = Services::new(lab, &hosts, &pods)?;
        flows.extend(services.flows(lab, &hosts, &pods)?);
        let switches = switch(lab, &hosts, &flows, ["fastdp", "sleeve"], "udp dport 6784 drop")?;
        ensure!(switches >= 100, "only {switches} switches");
        for (name, flow) in flows {
            flow.finish_without_loss(21).with_context(|| format!("the flow {name}"))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_hundred_switches_between_encrypted_methods_send_no_unencrypted_packet() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&NODES, |options| options.flag(PASSWORD))?;
        let pods = Pods::new(&hosts)?;
        // Except packets that do not cross the overlay: to external hosts and to host ports. ICMP errors also quote such packets.
        let between = format!("not (host {GATEWAY} or host {OUTSIDE} or tcp port {HOST_PORT})");
        let wire = Recording::start(lab.underlay(), BRIDGE, &between, &lab.scratch().join("wire.pcap"))?;
        let inside = Recording::start(pods.pods[0].ns(), INTERFACE, "", &lab.scratch().join("pod.pcap"))?;
        let mut flows = pods.flows()?;
        let services = Services::new(lab, &hosts, &pods)?;
        flows.extend(services.flows(lab, &hosts, &pods)?);
        let udp_flow = Flow::udp(pods.pods[0].ns(), pods.pods[1].service(), INTERVAL)?;
        let switches = switch(lab, &hosts, &flows, ["sleeve", "quic"], BLOCK_SLEEVE)?;
        ensure!(switches >= 100, "only {switches} switches");
        // The kernel deletes the routes of a device with the device.
        hosts[0].ns()?.ip("link del weave-tun")?;
        wait_everywhere(&hosts, "sleeve")?;
        for (name, flow) in flows {
            flow.finish_without_loss(51).with_context(|| format!("the flow {name}"))?;
        }
        let report = udp_flow.finish()?;
        ensure!(report.sent > 100 && report.lost < report.sent / 2, "{report:?}");
        let seen = recording::count(&inside.finish()?, FLOW_MARKER);
        ensure!(seen > 100, "only {seen} packets of the pod contain the mark");
        let seen = recording::count(&wire.finish()?, FLOW_MARKER);
        ensure!(seen == 0, "{seen} packets of pods are readable");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn settings_that_change_node_by_node_break_no_connection() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b"], |options| options.flag(PASSWORD))?;
        let pods = Pods::new(&hosts)?;
        let flows = pods.flows()?;
        wait_everywhere(&hosts, "sleeve")?;
        // The password stays the cluster secret, without which the others refuse a node.
        let secret = PASSWORD.trim_start_matches("--password=");
        let updates: [(&[&str], &str); 4] = [
            (&["--encrypt=auto"], "fastdp"),
            (&["--encrypt"], "sleeve"),
            (&["--encrypt", "--trusted-subnets=172.30.0.0/24", "--mtu=1300"], "fastdp"),
            (&["--encrypt=auto", "--methods=sleeve,quic", "--conn-limit=1"], "sleeve"),
        ];
        for (flags, method) in updates {
            for host in &hosts {
                host.stop_agent()?;
                let options = AgentOptions::founder(2, &others(&hosts, host)).secret(secret);
                host.launch(&flags.iter().fold(options, |options, flag| options.flag(flag)))?;
                host.wait_ready()?;
                eventually("the pods connect", || probe::ping(pods.pods[0].ns(), pods.pods[1].address()))?;
            }
            wait_everywhere(&hosts, method).with_context(|| format!("after {flags:?}"))?;
            wait_resumed(&flows)?;
        }
        for (name, flow) in flows {
            flow.finish_without_loss(51).with_context(|| format!("the flow {name}"))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_stopping_agent_leaves_packets_to_the_kernel() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let pods = Pods::new(&hosts)?;
        lab.add_rules("block", "udp dport 6784 drop")?;
        wait_everywhere(&hosts, "sleeve")?;
        let flow = Flow::udp(pods.pods[0].ns(), pods.pods[1].service(), INTERVAL)?;
        lab.remove_rules("block")?;
        hosts[0].stop_agent()?;
        throughout(Duration::from_secs(4), "the pods connect", || {
            probe::ping(pods.pods[0].ns(), pods.pods[1].address())
        })?;
        let report = flow.finish()?;
        ensure!(report.sent > 100 && report.lost <= 5, "{report:?}");
        Ok(())
    });
}

/// Blocks the method `first` and unblocks it, [`ROUNDS`] times. Returns the number of switches.
fn switch(
    lab: &Lab,
    hosts: &[Arc<Host>],
    flows: &[(String, Flow)],
    [first, second]: [&str; 2],
    block: &str,
) -> Result<usize> {
    let mut switches = 0;
    wait_everywhere(hosts, first)?;
    for _ in 0..ROUNDS {
        lab.add_rules("block", block)?;
        switches += wait_everywhere(hosts, second)?;
        lab.remove_rules("block")?;
        switches += wait_everywhere(hosts, first)?;
        wait_resumed(flows)?;
    }
    Ok(switches)
}

/// Waits until all flows receive echoes. Otherwise the next outage could drop their next retransmission, and double
/// TCP's timeout again.
fn wait_resumed(flows: &[(String, Flow)]) -> Result<()> {
    for (name, flow) in flows {
        flow.wait_echoes(1).with_context(|| format!("the flow {name}"))?;
    }
    // All flows run now, so the slowest of them also gets about this many echoes.
    flows.iter().take(1).try_for_each(|(_, flow)| flow.wait_echoes(40))
}

/// Waits until each node uses this method for each other node. Returns the number of paths.
fn wait_everywhere(hosts: &[Arc<Host>], method: &str) -> Result<usize> {
    let mut paths = 0;
    for host in hosts {
        let peers = others(hosts, host);
        eventually(&format!("{} uses {method} only", host.name()), || {
            let connections = host.status(&["connections"])?;
            let used = connections.as_array().into_iter().flatten();
            let used = used.filter(|one| one["method"]["name"] == method).count();
            ensure!(used == peers.len(), "{connections}");
            Ok(())
        })?;
        paths += peers.len();
    }
    Ok(paths)
}

/// A pod with a server on each node.
struct Pods {
    pods: Vec<Pod>,
    _servers: Vec<Server>,
}

impl Pods {
    fn new(hosts: &[Arc<Host>]) -> Result<Self> {
        let pods: Vec<Pod> = hosts.iter().map(|host| host.pod("pod")).collect::<Result<_>>()?;
        let servers = pods.iter().map(Pod::serve).collect::<Result<_>>()?;
        Ok(Self { pods, _servers: servers })
    }

    /// Opens a connection from each pod to each other pod.
    fn flows(&self) -> Result<Vec<(String, Flow)>> {
        let mut flows = Vec::new();
        for (number, from) in self.pods.iter().enumerate() {
            for (other, to) in self.pods.iter().enumerate().filter(|(other, _)| *other != number) {
                let name = format!("{} to {}", NODES[number], NODES[other]);
                eventually(&name, || probe::ask_tcp(from.ns(), to.service()))?;
                flows.push((name, Flow::tcp(from.ns(), to.service(), INTERVAL)?));
            }
        }
        Ok(flows)
    }
}

/// Connections to other targets than pods: a Service with a node port and a host port, both of the pod on node b, and
/// an external server.
struct Services {
    _external: Server,
}

impl Services {
    fn new(lab: &Lab, hosts: &[Arc<Host>], pods: &Pods) -> Result<Self> {
        let endpoint = SocketAddrV4::new(pods.pods[1].address(), PORT);
        let service = Service { cluster: CLUSTER, node_port: NODE_PORT, endpoint };
        for host in &hosts[..2] {
            rules::kube_proxy(&*host.ns()?, UNIVERSE, &[service])?;
        }
        hosts[1].ns()?.nft(&format!(
            "table ip hostport {{\n chain prerouting {{\n type nat hook prerouting priority dstnat;\n\
             ip daddr {} tcp dport {HOST_PORT} dnat to {endpoint}\n }}\n}}\n",
            hosts[1].address()
        ))?;
        Ok(Self { _external: Server::start_at(lab.underlay(), "external", external())? })
    }

    fn flows(&self, lab: &Lab, hosts: &[Arc<Host>], pods: &Pods) -> Result<Vec<(String, Flow)>> {
        let node = hosts[0].ns()?;
        let (client, pod) = (lab.underlay(), pods.pods[0].ns());
        let node_port = SocketAddr::from((hosts[0].address(), NODE_PORT));
        let host_port = SocketAddr::from((hosts[1].address(), HOST_PORT));
        let wanted = [
            ("from an external client to the node port", client, node_port),
            ("from an external client to the host port", client, host_port),
            ("from a pod to the host port", pod, host_port),
            ("from a pod to the Service", pod, CLUSTER.into()),
            ("from a node to the Service", &*node, CLUSTER.into()),
            ("from a pod to the external server", pod, external()),
        ];
        let start = |(name, from, to): (&str, _, SocketAddr)| {
            eventually(name, || probe::ask_tcp(from, to))?;
            Ok((name.to_owned(), Flow::tcp(from, to, INTERVAL)?))
        };
        wanted.into_iter().map(start).collect()
    }
}

fn external() -> SocketAddr {
    SocketAddr::from((OUTSIDE.parse().unwrap_or(Ipv4Addr::UNSPECIFIED), PORT))
}
