//! Sends single datagrams to the containers, and finds out which ones arrive and which are readable on the underlay.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::Result;

use super::schedule::{GUARDED_PORTS, HUB, NODES};
use crate::ns::Netns;
use crate::wait::pause;
use crate::{Host, Lab, Pod};

/// The port that every policy leaves open.
pub(super) const OPEN_PORT: u16 = 7000;
/// As a sender, the position of a host in the hub's network that is no node.
pub(super) const NEIGHBOUR: usize = NODES.len();
/// A probe's payload is this number plus the position of its sender.
const MARKER: u64 = 0x7072_6f62_6573_2000;
/// The bits before a probe's payload in VXLAN: the headers of UDP, VXLAN, Ethernet, IPv4 and UDP.
const PAYLOAD_OFFSET: usize = (8 + 8 + 14 + 20 + 8) * 8;
/// How long the probes may travel.
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);

/// A pod that listens on the open port and on the guarded ones.
pub(super) struct Container {
    pod: Pod,
    sockets: Vec<(u16, UdpSocket)>,
}

/// A probe between two positions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Probe {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) port: u16,
}

pub(super) struct ProbeResults {
    pub(super) arrived: BTreeSet<Probe>,
    /// The nodes that have sent a probe without encryption.
    pub(super) plaintext_senders: Vec<usize>,
}

impl Container {
    pub(super) fn start(host: &Host) -> Result<Self> {
        let pod = host.pod(&format!("{}-app", host.name()))?;
        let mut sockets = Vec::new();
        for port in [OPEN_PORT].into_iter().chain(GUARDED_PORTS) {
            let socket = bind(pod.ns(), port)?;
            sockets.push((port, socket));
        }
        Ok(Self { pod, sockets })
    }

    /// Returns the probes that have arrived since the last call. `to` is this container's position.
    fn receive(&self, to: usize) -> Vec<Probe> {
        let mut probes = Vec::new();
        let mut payload = [0; 8];
        for (port, socket) in &self.sockets {
            while socket.recv(&mut payload).is_ok() {
                probes.push(Probe { from: payload[7].into(), to, port: *port });
            }
        }
        probes
    }

    fn probe_from(&self, socket: &UdpSocket, from: usize) {
        for (port, _) in &self.sockets {
            // A probe that cannot be sent counts as lost.
            let _ = socket.send_to(&payload(from).to_be_bytes(), (self.pod.address(), *port));
        }
    }
}

/// Lets the underlay count each node's readable probes.
pub(super) fn count_plaintext(lab: &Lab) -> Result<()> {
    let rule = |node| format!("meta l4proto udp @th,{PAYLOAD_OFFSET},64 {} counter", payload(node));
    let rules = Vec::from_iter((0..NODES.len()).map(rule)).join("\n");
    let chain = format!("chain sent {{\n type filter hook prerouting priority 0;\n{rules}\n}}");
    lab.underlay().nft(&format!("table bridge plaintext {{\n{chain}\n}}\n")).map(drop)
}

/// Probes each container from all others, and that of the hub also from its neighbour.
pub(super) fn send(lab: &Lab, hub: &Host, containers: &[(usize, &Container)]) -> Result<ProbeResults> {
    let receive =
        || BTreeSet::from_iter(containers.iter().flat_map(|(to, container)| container.receive(*to)));
    let before = plaintext_counters(lab)?;
    // Late probes of an earlier call say nothing about the present policies.
    receive();
    for (position, container) in containers {
        let socket = bind(container.pod.ns(), 0)?;
        // The container of a revoked node can have the address of a newer one.
        for (_, receiver) in containers.iter().filter(|(_, it)| it.pod.address() != container.pod.address()) {
            receiver.probe_from(&socket, *position);
        }
        if *position == HUB {
            lab.underlay().ip(&format!("route replace {} via {}", container.pod.address(), hub.address()))?;
            container.probe_from(&bind(lab.underlay(), 0)?, NEIGHBOUR);
        }
    }
    pause(PROBE_TIMEOUT);
    let after = plaintext_counters(lab)?;
    let plaintext_senders = (0..NODES.len()).filter(|node| before[*node] != after[*node]).collect();
    Ok(ProbeResults { arrived: receive(), plaintext_senders })
}

/// Returns the rule of each node, with its counter.
fn plaintext_counters(lab: &Lab) -> Result<Vec<String>> {
    let table = lab.underlay().run("nft list table bridge plaintext")?;
    Ok(table.lines().filter(|line| line.contains("counter")).map(str::to_owned).collect())
}

const fn payload(sender: usize) -> u64 {
    MARKER + sender as u64
}

fn bind(namespace: &Netns, port: u16) -> Result<UdpSocket> {
    let socket = namespace.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))??;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
