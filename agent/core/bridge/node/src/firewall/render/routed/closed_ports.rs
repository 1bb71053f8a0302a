//! The chains that close the agents' ports and the node's loopback addresses to pods.
//!
//! These rules are in nat chains, which see only the first packet of a connection. So VXLAN and established
//! connections cost nothing. Connections from before these rules are deleted ([`weave_kernel::conntrack`]). If the
//! administrator exempts pods' packets from connection tracking, pods can reach the agents.
//!
//! The chains for the agents' ports see the packet after DNAT, so no Service or hostPort of this node leads there.
//! A Service that leads to an agent can still be reached through another node's port, because that node forwards
//! the packet with its own address.

use weave_kernel::names::DEVICE_PREFIX;
use weave_nftables::{Chain, Field, Verdict, packet_path};
use weave_proto::Names;

use crate::firewall::drop_reason::DropReason;
use crate::firewall::elements::{Set, device};
use crate::firewall::render::common::{
    DESTINATION, DESTINATION_PORT, FixedChain, SOURCE_PORT, chain, count_and_drop, equals_prefix,
    leaving_overlay, rule, to_agent_port,
};
use crate::firewall::render::inputs::{PodFamily, SkeletonInputs};

/// Sends packets from the overlay to `to_agent`. The rules match names, because another program may have
/// changed the device groups.
pub(super) fn incoming(names: &Names) -> Chain {
    let from = |prefix: &str| rule().has_prefix(Field::INPUT_NAME, prefix).goto("to_agent");
    packet_path::OWN_PORTS.chain(vec![from(DEVICE_PREFIX), from(names.port_prefix)])
}

/// Drops packets from pods to the agent of this node, and after `weave hide` to the node's overlay address.
///
/// The HTTP ports are closed on loopback addresses only. If the operator chooses another address, pods can reach it.
pub(super) fn to_agent(inputs: &SkeletonInputs) -> Chain {
    let mut rules = vec![count_and_drop(to_agent_port(rule()), DropReason::PodToAgent)];
    if let Some(port) = inputs.tcp_port {
        let to_tcp_port = rule().tcp().equals(DESTINATION_PORT, port.to_be_bytes());
        rules.push(count_and_drop(to_tcp_port, DropReason::PodToAgent));
    }

    for PodFamily { ip, loopback, hidden, nodes, .. } in inputs.families() {
        if !inputs.http_ports.is_empty() {
            let to_loopback = equals_prefix(rule().ip(ip), ip.destination(), loopback.first, loopback.bits);
            let http = to_loopback.tcp().within([DESTINATION_PORT], Set::HttpPorts.name());
            rules.push(count_and_drop(http, DropReason::PodToAgent));
        }
        let to_hidden = rule().ip(ip).within([ip.destination()], hidden.name());
        let from_pod = to_hidden.outside([ip.source()], nodes.name());
        rules.push(count_and_drop(from_pod, DropReason::ToHiddenNode));
    }
    chain("to_agent", rules)
}

/// Drops packets from pods to the agents of other nodes, which would arrive there with this node's
/// address.
///
/// Pods of other nodes are recognised by their source address, because the VXLAN device's own packets have the same
/// input device.
pub(super) fn to_other_agents(inputs: &SkeletonInputs) -> Chain {
    let families = inputs.families();
    // Some local pods have an address outside the mesh's range. Only their device identifies them.
    let from_bridge = rule().equals(Field::INPUT_NAME, device(inputs.names.bridge));
    let mut rules = Vec::new();

    // TCP: only the addresses at which agents listen, because pods must reach other servers on the same port.
    for family in &families {
        for from_pod in [family.sent_from_range(rule()), from_bridge.clone().ip(family.ip)] {
            let to_listener =
                from_pod.tcp().within([family.ip.destination(), DESTINATION_PORT], family.listeners.name());
            rules.push(count_and_drop(to_listener, DropReason::PodToAgent));
        }
    }
    rules.push(rule().tcp().verdict(Verdict::Return));

    // UDP: the agents' ports at any address outside the overlay.
    let from_range = families.iter().map(|family| family.sent_from_range(rule()));
    for from_pod in from_range.chain([from_bridge]) {
        let to_agent = leaving_overlay(inputs.names, to_agent_port(from_pod));
        rules.push(count_and_drop(to_agent, DropReason::PodToAgent));
    }

    // A pod can answer a client whose source port is that of an agent. If the client has a peer's address, the
    // answer would reach the peer's agent as if this node had sent it. A pod could cause this, because kube-proxy
    // gives its connections random source ports.
    for PodFamily { ip, peers, .. } in families {
        for prefix in [DEVICE_PREFIX, inputs.names.port_prefix] {
            let from_peer =
                rule().has_prefix(Field::OUTPUT_NAME, prefix).ip(ip).within([ip.source()], peers.name());
            let from_agent_port = from_peer.udp().within([SOURCE_PORT], Set::AgentPorts.name());
            rules.push(count_and_drop(from_agent_port, DropReason::PodToAgent));
        }
    }

    chain(FixedChain::ToOtherAgents.name(), rules)
}

/// Drops connections from other hosts and pods to 127.0.0.0/8, before other programs translate their
/// destination (CVE-2020-8558).
///
/// The bridge has `route_localnet`, which lets a hostPort answer on 127.0.0.1. These answers do not pass the chain.
pub(super) fn loopback() -> Chain {
    let from_outside =
        equals_prefix(rule().ipv4(), DESTINATION, [127, 0, 0, 0], 8).differs(Field::INPUT_NAME, device("lo"));
    let rules = vec![count_and_drop(from_outside, DropReason::ToLoopback)];
    packet_path::BEFORE_DNAT.chain(rules)
}
