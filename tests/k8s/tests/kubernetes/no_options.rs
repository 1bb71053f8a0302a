//! Starts each kind of mesh without an option, and tries the ways into it: from a neighbour in a node's LAN, from another
//! node's container, and on the wire.
//!
//! Each mesh has two nodes in one LAN, and one across the internet.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_k8s::agents::{Agents, join_from_outside};
use weave_k8s::wait::eventually;
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::probe::{self, FLOW_MARKER, Flow, PORT, Probe, Server};
use weave_netns::site::public_node;
use weave_netns::{AgentOptions, Host, Lab, Pod, run_in_lab};

const VXLAN_PORT: u16 = 6784;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Hosts,
    Locked,
    /// The second node of the LAN is an external node.
    Kubernetes,
}

/// A node with a pod. Both have a server.
struct Member {
    host: Arc<Host>,
    pod: Pod,
    /// The node's own server, at its address in the pod CIDR.
    own_server: SocketAddr,
    _servers: [Server; 2],
}

impl Member {
    fn new(host: &Arc<Host>) -> Result<Self> {
        host.wait_ready()?;
        let pod = host.pod(&format!("on-{}", host.name()))?;
        let address: Ipv4Addr =
            host.status(&[])?["node"]["address"].as_str().context("no address")?.parse()?;
        let servers = [pod.serve()?, Server::start(&*host.ns()?, host.name(), PORT)?];
        Ok(Self { host: Arc::clone(host), pod, own_server: (address, PORT).into(), _servers: servers })
    }
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn no_kind_of_mesh_has_a_way_in() {
    for kind in [Kind::Hosts, Kind::Locked, Kind::Kubernetes] {
        run_in_lab(|lab| check(lab, kind).with_context(|| format!("{kind:?}")));
    }
}

fn check(lab: &Lab, kind: Kind) -> Result<()> {
    let (far, near) = (public_node(lab, "far")?, lab.host("near")?);
    let (first, _cluster) = start(lab, kind, &near, &far)?;
    let members = [Member::new(&first)?, Member::new(&near)?, Member::new(&far)?];
    for from in &members {
        for to in &members {
            eventually("pods reach each other", || {
                probe::reach(from.pod.ns(), to.pod.service(), to.pod.name())
            })?;
            eventually("nodes reach each other", || {
                probe::reach(&*from.host.ns()?, to.own_server, to.host.name())
            })?;
        }
    }

    let [first, near, far] = &members;
    let neighbour = lab.host("neighbour")?;
    for door in [first, near] {
        check_neighbour(&neighbour, &door.host, &members)
            .with_context(|| format!("through {}", door.host.name()))?;
    }
    for to in &members {
        // Pods reach the Nodes of a cluster, for example for the kubelet's metrics.
        if kind != Kind::Kubernetes || to.host.name() == near.host.name() {
            check_own_programs(to, &members)?;
        }
    }
    ensure!(!is_readable(far, first)?, "packets cross the internet unencrypted");
    ensure!(!is_readable(far, near)?, "packets to the second node cross the internet unencrypted");
    ensure!(is_readable(near, first)? == (kind != Kind::Locked), "only a locked mesh encrypts in its LAN");
    Ok(())
}

/// Starts the three agents. Returns the first node, and the cluster if there is one.
fn start(lab: &Lab, kind: Kind, near: &Host, far: &Arc<Host>) -> Result<(Arc<Host>, Option<Agents>)> {
    if kind == Kind::Kubernetes {
        let mut cluster = Agents::start(lab, &["first"])?;
        cluster.hosts.push(Arc::clone(far));
        cluster.launch_all()?;
        join_from_outside(near, &cluster.hosts[0].weave(&["token"])?)?;
        return Ok((Arc::clone(&cluster.hosts[0]), Some(cluster)));
    }

    let first = lab.host("first")?;
    let is_locked = kind == Kind::Locked;
    first.launch(&AgentOptions::secured().flags(if is_locked { &["--locked"] } else { &[] }))?;
    first.wait_ready()?;
    for host in [near, far] {
        host.join(&if is_locked { first.invite(&[])? } else { first.token()? }, &[])?;
    }
    Ok((first, None))
}

/// The neighbour routes the pod CIDR through `door`, and sends VXLAN to it.
fn check_neighbour(neighbour: &Host, door: &Host, members: &[Member]) -> Result<()> {
    let (outside, node) = (neighbour.ns()?, door.ns()?);
    outside.ip(&format!("route replace 10.32.0.0/12 via {}", door.address()))?;
    let mut probes = Vec::new();
    for server in members.iter().flat_map(|member| [member.pod.service(), member.own_server]) {
        probes.extend([
            Probe::tcp(&outside, server).with_control(Probe::tcp(&node, server)),
            Probe::udp(&outside, server).with_control(Probe::udp(&node, server)),
            Probe::ping(&outside, server.ip()).with_control(Probe::ping(&node, server.ip())),
        ]);
    }
    probe::ensure_all_dropped(&probes)?;
    wait_named(door, &neighbour.address().to_string())?;

    let before = door.drops("forged_vxlan")?;
    eventually("VXLAN from the neighbour is dropped", || {
        probe::send_udp(&outside, (door.address(), VXLAN_PORT), &[0; 64])?;
        ensure!(door.drops("forged_vxlan")? > before);
        Ok(())
    })
}

/// Only the node's own pod reaches its server, until the operator exposes the node.
fn check_own_programs(to: &Member, members: &[Member]) -> Result<()> {
    let others = Vec::from_iter(members.iter().filter(|member| member.own_server != to.own_server));
    let (local, server) = (to.pod.ns(), to.own_server);
    let mut probes = Vec::new();
    for from in &others {
        probes.extend([
            Probe::tcp(from.pod.ns(), server).with_control(Probe::tcp(local, server)),
            Probe::udp(from.pod.ns(), server).with_control(Probe::udp(local, server)),
        ]);
    }
    probe::ensure_all_dropped(&probes)?;
    wait_named(&to.host, "weave expose")?;

    to.host.weave(&["expose"])?;
    eventually("the exposed node is open", || probe::reach(others[0].pod.ns(), server, to.host.name()))
        .map(drop)
}

/// Waits until the status says this about a refusal.
fn wait_named(host: &Host, text: &str) -> Result<()> {
    eventually(&format!("the status of {} has {text:?}", host.name()), || {
        let status = host.try_weave(&["status"])?.output();
        ensure!(status.contains(text), "{status}");
        Ok(())
    })
}

/// Returns whether a capture at the first node's uplink shows what its pod sends to the other's.
fn is_readable(from: &Member, to: &Member) -> Result<bool> {
    let capture = Capture::contents(&*from.host.ns()?, UPLINK, "ip")?;
    let flow = Flow::udp(from.pod.ns(), to.pod.service(), Duration::from_millis(5))?;
    flow.wait_echoes(20)?;
    flow.finish()?;
    capture.wait()?;
    Ok(capture.finish()?.concat().contains(std::str::from_utf8(FLOW_MARKER)?))
}
