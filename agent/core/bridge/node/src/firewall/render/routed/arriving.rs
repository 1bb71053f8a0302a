//! The chains that check arriving packets, before connection tracking and NAT.
//!
//! - VXLAN packets are accepted only from peers. So other hosts can neither inject packets nor fill the table of
//!   connections. VXLAN packets are not tracked, which saves time and entries.
//! - The source address of a VXLAN packet's inner packet must belong to the sending peer, which is known by its
//!   MAC address. Packets from other devices must not have a source address of the mesh's range. Otherwise any
//!   host on the underlay could pose as a pod.
//! - A packet from a tunnel must have a destination in the mesh's range. Otherwise any peer could send into this
//!   node's other networks, with this node's address. The packet can still leave the overlay if this node
//!   translates its destination later: for a Service, a published port, or a reply to an outside client.
//!   An exit node also accepts the destinations of its routes, which the table `inet weave_routes` has marked.
//! - Packets from pods arrive by the bridge, after the guard (the anti-spoofing filter). If a port is removed from
//!   the bridge, packets that arrive directly by that port are dropped.
//! - A pod's ICMP errors must be about packets that were sent to it ([`icmp`]).
//!
//! A *block* is one of 256 equal parts of the mesh's range ([`crate::firewall::sources`]).

use std::net::Ipv6Addr;

use weave_kernel::names::{BRIDGE_GROUP, PROBE_ETHERTYPE, TUN, TUNNEL_GROUP};
use weave_nftables::uapi::{PACKET_HOST, RTN_LOCAL};
use weave_nftables::{Chain, Field, Icmpv6, Layer, Rule, packet_path};
use weave_proto::Cidr;

use super::GROUPS_MASK;
use crate::firewall::drop_reason::DropReason;
use crate::firewall::elements::{Set, device};
use crate::firewall::render::common::{
    DESTINATION, DESTINATION6, EMBEDDED_SOURCE, FRAME_FROM, FixedChain, SOURCE, SOURCE6, TUNNEL_PREFIX,
    chain, count_and_drop, differs_network, equals_network, equals_prefix, except_devices, from_ethernet,
    rule, to_vxlan,
};
use crate::firewall::render::exits::Mark;
use crate::firewall::render::icmp;
use crate::firewall::render::inputs::{PodFamily, SkeletonInputs};
use crate::firewall::sources::{block_netmask, host_mask, source_prefixes};

/// A frame's source and type as one value.
const FRAME_SENDER: Field = Field::payload(Layer::Link, 6, 8);
/// The type of the frame in a VXLAN packet, after the headers of UDP and VXLAN and two MAC addresses.
const INNER_TYPE: Field = Field::payload(Layer::Transport, 28, 2);
/// The addresses to which neighbour solicitations go (RFC 4291 section 2.7.1).
const SOLICITED_NODE: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
const SOLICITED_NODE_PREFIX: u8 = 104;

/// Returns the first chain of each arriving packet. It accepts the common cases, and sorts the others by
/// their device.
pub(super) fn first_chain(inputs: &SkeletonInputs) -> Chain {
    let block = SOURCE.masked(block_netmask(inputs.mesh_range).octets());
    let our_groups = Field::INPUT_GROUP.masked(GROUPS_MASK.to_ne_bytes());
    let unicast_from_bridge = from_group(BRIDGE_GROUP).equals(Field::PACKET_TYPE, [PACKET_HOST]);
    let from_port = rule().has_prefix(Field::INPUT_NAME, inputs.names.port_prefix);
    let tunnel_to_pods = equals_network(from_group(TUNNEL_GROUP), DESTINATION, inputs.mesh_range);
    // The rules for pods' packets precede the one for VXLAN packets, most of which the eBPF fast path takes
    // before they reach this chain.
    let mut rules = vec![
        icmp::except_icmp(unicast_from_bridge, inputs.ipv6.is_some()).accept(),
        // The set's keys include the EtherType, so this accepts only IPv4.
        tunnel_to_pods.within([FRAME_SENDER, block], Set::Blocks.name()).accept(),
        // VXLAN from a peer. With the mask, all device groups of the overlay equal `BRIDGE_GROUP`.
        to_vxlan(inputs.names, rule().differs(our_groups, BRIDGE_GROUP.to_ne_bytes()))
            .ipv4()
            .within([SOURCE], Set::Peers4.name())
            .untrack()
            .accept(),
    ];

    for PodFamily { ip, range, .. } in inputs.families() {
        let from_tunnel = rule().has_prefix(Field::INPUT_NAME, TUNNEL_PREFIX).ip(ip);
        let mut to_other_network = differs_network(from_tunnel, ip.destination(), range);
        if inputs.has_routes {
            to_other_network = Mark::DIRECT.differs(to_other_network);
        }
        rules.push(count_and_drop(to_other_network, DropReason::OutsideRange));
    }
    rules.extend([
        from_group(BRIDGE_GROUP).goto(FixedChain::FromBridge.name()),
        from_group(TUNNEL_GROUP).goto(FixedChain::FromTunnel.name()),
        rule().map(Field::INPUT_NAME, Set::Origins.name()),
        // The kernel sends reports of multicast groups by itself, also before a port has joined the
        // bridge.
        count_and_drop(from_port.clone().differs(Field::PACKET_TYPE, [PACKET_HOST]), DropReason::NotUnicast),
        count_and_drop(from_port, DropReason::ForgedSource),
    ]);

    for family in inputs.families() {
        let from_outside = except_devices(family.sent_from_range(rule()), Field::INPUT_NAME, &["lo", TUN]);
        rules.push(count_and_drop(from_outside, DropReason::ForgedSource));
    }

    // A packet from the TUN device can be a reply to a translated port. `to_agent` drops the others.
    let vxlan = to_vxlan(inputs.names, rule()).differs(Field::INPUT_NAME, device(TUN));
    rules.push(vxlan.equals(Field::DESTINATION_TYPE, RTN_LOCAL.to_ne_bytes()).goto("vxlan_in"));
    packet_path::SOURCE_CHECK.chain(rules)
}

/// Returns the chains for packets from the bridge, from VXLAN devices, and for VXLAN packets themselves.
pub(super) fn by_origin(inputs: &SkeletonInputs) -> Vec<Chain> {
    let mut from_bridge = Vec::new();
    let mut from_tunnel = Vec::new();
    let mut ipv6_chains = Vec::new();
    if let Some(range) = inputs.ipv6 {
        let to_solicited_node =
            equals_prefix(rule().ipv6(), DESTINATION6, SOLICITED_NODE, SOLICITED_NODE_PREFIX);
        from_bridge.push(to_solicited_node.icmpv6(Icmpv6::NeighbourSolicitation).accept());
        from_tunnel.push(equals_network(rule().ipv6(), SOURCE6, range.cidr()).goto("from_tunnel6"));
        ipv6_chains.push(from_tunnel6(inputs.mesh_range));
    }

    from_bridge
        .push(count_and_drop(rule().differs(Field::PACKET_TYPE, [PACKET_HOST]), DropReason::NotUnicast));
    let (icmp_rules, icmp_chains) = icmp::from_pods(inputs.ipv6);
    from_bridge.extend(icmp_rules);
    from_tunnel.extend(source_checks(inputs.mesh_range, &SOURCE, Set::Sources));

    let mut chains = vec![
        chain(FixedChain::FromBridge.name(), from_bridge),
        chain(FixedChain::FromTunnel.name(), from_tunnel),
        vxlan_in(),
    ];
    chains.extend(ipv6_chains);
    chains.extend(icmp_chains);
    chains
}

/// Returns the chain that checks the IPv6 source of a packet from a VXLAN device.
fn from_tunnel6(mesh_range: Cidr) -> Chain {
    let block = EMBEDDED_SOURCE.masked(block_netmask(mesh_range).octets());
    let mut rules = vec![rule().within([FRAME_SENDER, block], Set::Blocks6.name()).accept()];
    rules.extend(source_checks(mesh_range, &EMBEDDED_SOURCE, Set::Sources6));
    chain("from_tunnel6", rules)
}

/// Returns the rules that accept a VXLAN packet if its sender has `source` in a set like [`Set::Sources`],
/// and drop the others.
fn source_checks(mesh_range: Cidr, source: &Field, set: Set) -> Vec<Rule> {
    let mut rules = Vec::new();
    // One rule per prefix length: it looks up the first and last address of the network of that length around
    // `source`.
    for prefix in source_prefixes(mesh_range) {
        let mut first = source.clone();
        let mut last = source.clone();
        if prefix < 32 {
            let hosts = host_mask(prefix);
            first = first.masked((!hosts).octets());
            last = last.filled(&hosts.octets());
        }
        rules.push(rule().within([FRAME_SENDER, first, last], set.name()).accept());
    }

    // Both rules drop. The lookup in the first also counts the packet for its peer, if that is known.
    let frame = from_ethernet(rule());
    rules.push(count_and_drop(frame.within([FRAME_FROM], Set::Senders.name()), DropReason::ForgedSource));
    rules.push(count_and_drop(rule(), DropReason::ForgedSource));
    rules
}

/// Matches packets that arrive by a device of this group.
fn from_group(group: u32) -> Rule {
    rule().equals(Field::INPUT_GROUP, group.to_ne_bytes())
}

/// Returns the chain for VXLAN packets themselves.
fn vxlan_in() -> Chain {
    let rules = vec![
        rule().ipv4().within([SOURCE], Set::Peers4.name()).untrack().accept(),
        rule().ipv6().within([SOURCE6], Set::Peers6.name()).untrack().accept(),
        // A new peer may send probes before this node knows it. Do not count them as forged.
        rule().equals(INNER_TYPE, PROBE_ETHERTYPE.to_be_bytes()).drop(),
        count_and_drop(rule(), DropReason::ForgedVxlan),
    ];
    chain("vxlan_in", rules)
}
