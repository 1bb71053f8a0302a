//! The checks of `weave doctor` for the node's network: ports, routes, NAT and iptables.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, UdpSocket};

use weave_kernel::{Netlink, names};
use weave_nftables::IpFamily;
use weave_node::firewall::foreign::{self, ForeignChain};
use weave_node::net;
use weave_node::net::overlap::{self, AssessedOverlap, Overlap};
use weave_proto::local::status::NatStatus;

use super::{Finding, Node, or_ok};

/// The most relayed peers that the check `nat` lists. `weave status connections` has all.
const MAX_RELAYED: usize = 5;

pub(super) fn ports(node: &Node) -> Vec<Finding> {
    const CHECK: &str = "ports";
    if node.agent.is_running() {
        return vec![Finding::ok(CHECK, "the agent uses them")];
    }
    let devices = match net::device_names() {
        Ok(devices) => devices,
        Err(error) => return vec![Finding::from_error(CHECK, error.to_string())],
    };
    let has_own_vxlan = devices.iter().any(|device| device == names::VXLAN);

    let mut found = Vec::new();
    for port in node.ports().into_iter().flatten() {
        // The agent's own VXLAN device stays when the agent stops, and keeps its port.
        let is_own = has_own_vxlan && port == node.names.vxlan_port;
        if is_own {
            continue;
        }
        match UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)) {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                found.push(taken_port_finding(CHECK, node, port))
            }
            Err(error) => {
                found.push(Finding::from_error(CHECK, format!("cannot test UDP port {port}: {error}")))
            }
        }
    }
    or_ok(found, CHECK, format!("UDP {} are free", node.port_list()))
}

fn taken_port_finding(check: &'static str, node: &Node, port: u16) -> Finding {
    let text = format!("another program uses UDP port {port}, which the agent needs");
    let other_port = if port == node.control_port { ", or choose another port with --port" } else { "" };
    let remedy = format!(
        "`ss --udp --listening --processes 'sport = :{port}'` shows the program, and \
         `ip -d link show type vxlan` a device of the kernel. Stop it{other_port}"
    );
    Finding::problem(check, text, remedy)
}

pub(super) fn range(node: &Node) -> Vec<Finding> {
    const CHECK: &str = "range";
    let mut found = Vec::new();
    for range in node.ranges() {
        match overlap::assess_all(node.names, range) {
            Ok(routes) if routes.is_empty() => {
                found.push(Finding::ok(CHECK, format!("no route overlaps {range}, the range of pods")));
            }
            Ok(routes) => found.extend(routes.iter().map(|route| overlap_finding(CHECK, node, route))),
            Err(error) => found.push(Finding::from_error(CHECK, error.to_string())),
        }
    }
    found
}

/// Describes a route that overlaps the pod CIDR, and how to delete it.
fn overlap_finding(check: &'static str, node: &Node, route: &AssessedOverlap) -> Finding {
    let Overlap { mesh_range, destination, device, table, .. } = &route.overlap;
    if route.is_harmless() || (route.overlap.is_aggregate && node.agent.status().is_none()) {
        let text = format!("pods take {mesh_range} out of the wider route {destination}");
        if node.agent.status().is_some() {
            return Finding::ok(check, text);
        }
        let remedy =
            "set --ipalloc-range, even to its default, to addresses that no host behind that route has";
        return Finding::warning(check, text, remedy);
    }

    let device = device.as_ref().map(|device| format!(" dev {device}")).unwrap_or_default();
    let remedy = if route.overlap.is_of_runtime() {
        "change that network's subnet, or remove the network if no container needs it".to_owned()
    } else {
        format!(
            "if the node does not need the route, run `ip route delete {destination}{device} table {table}`"
        )
    };

    if node.agent.status().is_none() {
        // Without a running agent, any other overlap is a problem, because a new agent refuses to start with it.
        Finding::problem(check, route.overlap.to_string(), remedy)
    } else if route.is_sample_diverted {
        Finding::problem(check, route.to_string(), remedy)
    } else {
        Finding::warning(check, route.to_string(), remedy)
    }
}

/// Says which NAT the node is behind, and why peers are relayed. Neither is a fault.
pub(super) fn nat(node: &Node) -> Vec<Finding> {
    const CHECK: &str = "nat";
    let Some(status) = node.agent.status() else {
        return vec![Finding::skipped(CHECK, "only other nodes can see whether this one is behind NAT")];
    };
    let own = match status.router.nat {
        Some(NatStatus { kind, address }) => {
            format!("this node is behind {kind}, and others see it at {address}")
        }
        None => "no other node sees this one at a translated address".to_owned(),
    };

    let mut relayed = Vec::new();
    for peer in &status.router.peers {
        if let Some(path) = &peer.method
            && path.via.is_some()
            && path.obstacle.is_some()
        {
            relayed.push(format!("packets to {} take a relay: {}", peer.nickname, path.reason));
        }
    }

    let mut found = vec![Finding::ok(CHECK, own)];
    found.extend(relayed.into_iter().take(MAX_RELAYED).map(|text| Finding::ok(CHECK, text)));
    found
}

pub(super) fn iptables(node: &Node) -> Vec<Finding> {
    node.ranges().into_iter().map(|range| iptables_variants(IpFamily::of(range.first()))).collect()
}

fn iptables_variants(family: IpFamily) -> Finding {
    const CHECK: &str = "iptables";
    let chains =
        match Netlink::open_netfilter().and_then(|netfilter| foreign::forward_chains(&netfilter, family)) {
            Ok(chains) => chains,
            Err(error) => return Finding::from_error(CHECK, error.to_string()),
        };

    let (of_legacy, of_nft): (Vec<_>, Vec<_>) =
        chains.into_iter().filter(ForeignChain::is_iptables).partition(ForeignChain::is_legacy);
    let can_drop = |chains: &[ForeignChain]| chains.iter().any(ForeignChain::can_drop);
    let legacy = foreign::legacy_program(family);
    let nft = foreign::nft_program(family);
    if can_drop(&of_legacy) && can_drop(&of_nft) && !foreign::legacy_accepts_all(family) {
        let text =
            format!("both {legacy} and {nft} have rules for forwarded packets, and a packet must pass both");
        let remedy = format!(
            "select {nft} with `update-alternatives --config {}`, and restart the programs that write rules. When {nft} has \
             all rules that you need, remove the old ones: `{legacy} -P FORWARD ACCEPT`, `{legacy} -F FORWARD`",
            nft.trim_end_matches("-nft")
        );
        return Finding::warning(CHECK, text, remedy);
    }
    Finding::ok(CHECK, format!("at most one of {legacy} and {nft} has rules for forwarded packets"))
}
