//! The rules of the table `inet weave`, which sees routed packets.
//!
//! A *block* is one of 256 equal parts of the mesh's range (`sources.rs`).
//!
//! - VXLAN packets are accepted only from peers, before connection tracking. So other hosts can neither
//!   inject packets nor fill the table of connections. VXLAN packets are not tracked, which saves time
//!   and entries.
//! - Pods cannot reach the agents' ports: `input` drops their packets to this node, and `to_other_agents`
//!   those to other nodes. Both hooks see the packet after DNAT, so no Service or hostPort of this node leads
//!   there. A Service that leads to an agent can still be reached through another node's port, because that
//!   node forwards the packet with its own address. `to_other_agents` recognises pods of other nodes by their
//!   source address, because the VXLAN device's own packets have the same input device. The HTTP ports are
//!   closed on loopback addresses only. If the operator chooses another address, pods can reach it. A TCP
//!   port for links is closed only at its agent's addresses, because other servers use the same port.
//! - `input` and `to_other_agents` are nat chains, which see only the first packet of a connection. So VXLAN
//!   and established connections cost nothing. Connections from before these rules are deleted
//!   (`conntrack.rs`). If the administrator exempts pods' packets from connection tracking, pods can reach
//!   the agents.
//! - A pod can answer a client that has an agent's port number as its source port. The exception is a client
//!   with a peer's address: the answer could reach the peer's agent as if this node had sent it. A pod could
//!   cause this, because kube-proxy gives its connections random source ports. So such connections to pods
//!   are dropped.
//! - The source address of a VXLAN packet's inner packet must belong to the sending peer, which is known by
//!   its MAC address. Packets from other devices must not have a source address of the mesh's range.
//!   Otherwise any host on the underlay could pose as a pod.
//! - A packet from a tunnel must have a destination in the mesh's range. Otherwise any peer could send into
//!   this node's other networks, with this node's address. The check comes before NAT. So the packet can
//!   still leave the overlay if this node translates its destination: for a Service, a published port, or a
//!   reply to an outside client.
//! - A packet to the mesh's range may leave only by a device of the overlay. `postrouting` checks this for
//!   forwarded and local packets. `output` would be too early: a local packet to a Service gets its
//!   destination and its new route only there.
//! - Every packet of the node passes these chains. The cost depends less on the number of comparisons than on
//!   the number of chains, because each chain is in different memory. So rules in the first chain accept the
//!   common cases. They match devices by group, which is one number. Other packets pass further rules, which
//!   match devices by name. So if another program changes a device's group, packets take longer, but no other
//!   packets are accepted.
//! - Packets that enter the overlay from outside get the node's overlay address as their source, because
//!   peers have a route back to it. This happens before kube-proxy's MASQUERADE (priority 100), also for
//!   packets that kube-proxy has marked for it. MASQUERADE can choose the underlay's address, and the kernel
//!   deletes masqueraded connections when their output device changes, as it does with the path. The same
//!   applies to packets to the node's own pods, because their ports have no address for MASQUERADE.
//! - Pods and other hosts cannot connect to the node's loopback addresses (CVE-2020-8558). The rule is needed
//!   because the bridge has `route_localnet`, which lets a hostPort answer on 127.0.0.1. It is in a nat
//!   chain, which sees only the first packet of a connection, before DNAT. So replies to the node's own
//!   connections do not pass it.
//! - Packets from pods arrive by the bridge, after the guard. If a port is removed from the bridge, packets
//!   that arrive directly by that port are dropped.
//! - TCP segments that leave the overlay announce no larger MSS than their pod can receive. A container
//!   inside a pod assumes an MTU of 1,500, and many servers never get the ICMP error about their large
//!   packets.
//! - A pod's ICMP errors must be about packets that were sent to it ([`icmp`]).
//! - Packets from pods to addresses outside the overlay are masqueraded, after priority 100. So rules of the
//!   administrator or of other plugins come first.

use std::net::Ipv6Addr;

use weave_kernel::names::{BRIDGE_GROUP, DEVICE_PREFIX, PROBE_ETHERTYPE, TUN, TUNNEL_GROUP};
use weave_kernel::uapi::ARPHRD_ETHER;
use weave_nftables::{BaseHook, Chain, Field, Hook, Icmpv6, Layer, Rule};
use weave_proto::{Cidr, Names};

use super::common::{
    BEFORE_DNAT, DESTINATION, DESTINATION6, DSTNAT, EMBEDDED_SOURCE, FRAME_FROM, ICMP_TYPE, INTO_OVERLAY,
    LOCAL, MASQUERADE_MARK, PORT, REDIRECT, SOURCE, SOURCE_PORT, SOURCE6, SRCNAT, TO_HOST, TUNNEL_PREFIX,
    base_chain, chain, count_and_drop, differs_network, equals_network, equals_prefix, except_devices,
    leaving_overlay, rule, to_agent_port, to_vxlan,
};
use super::inputs::{PodFamily, SkeletonInputs};
use super::{icmp, masquerade};
use crate::firewall::drop_reason::DropReason;
use crate::firewall::elements::{Set, device};
use crate::firewall::sources::{block_netmask, host_mask, source_prefixes};

/// Matches the device groups of the bridge, the VXLAN devices and the pods' ports. They differ in the last
/// two bits.
const GROUPS_MASK: u32 = !3;
/// The priority `raw`: before connection tracking.
const RAW: i32 = -300;
/// Before all translations of source addresses, including the agent's.
const BEFORE_SNAT: i32 = SRCNAT - 20;
/// A frame's source and type as one value.
const FRAME_SENDER: Field = Field::payload(Layer::Link, 6, 8);
/// The type of the frame in a VXLAN packet, after the headers of UDP and VXLAN and two MAC addresses.
const INNER_TYPE: Field = Field::payload(Layer::Transport, 28, 2);
/// The addresses to which neighbour solicitations go (RFC 4291 section 2.7.1).
const SOLICITED_NODE: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0);
const SOLICITED_NODE_PREFIX: u8 = 104;

impl SkeletonInputs {
    pub(super) fn routed_chains(&self) -> Vec<Chain> {
        let mut chains = vec![self.arriving()];
        chains.extend(self.by_origin());
        chains.extend([
            outgoing(self.names, self.ipv6.is_some()),
            redirects(self.names),
            incoming(self.names),
            self.to_agent(),
        ]);
        chains.extend([self.containment(), self.to_other_agents(), loopback()]);
        chains.extend(self.entering_overlay());
        chains.extend(masquerade::chains(self));
        chains
    }

    /// Returns the first chain of each arriving packet. It accepts the common cases, and sorts the others by
    /// their device.
    fn arriving(&self) -> Chain {
        let block = SOURCE.masked(block_netmask(self.mesh_range).octets());
        let our_groups = Field::INPUT_GROUP.masked(GROUPS_MASK.to_ne_bytes());
        let unicast_from_bridge = from_group(BRIDGE_GROUP).equals(Field::PACKET_TYPE, TO_HOST);
        let from_port = rule().equals(Field::INPUT_NAME, self.names.port_prefix);
        let tunnel_to_pods = equals_network(from_group(TUNNEL_GROUP), DESTINATION, self.mesh_range);
        // Inner packets come first, because most outer ones take the flow cache's shortcut.
        let mut rules = vec![
            icmp::is_other_protocol(unicast_from_bridge, self.ipv6.is_some()).accept(),
            // Sender and type are one value, as in the guard. So this accepts only IPv4.
            tunnel_to_pods.within([FRAME_SENDER, block], Set::Blocks.name()).accept(),
            to_vxlan(self.names, rule().differs(our_groups, BRIDGE_GROUP.to_ne_bytes()))
                .ipv4()
                .within([SOURCE], Set::Peers4.name())
                .untrack()
                .accept(),
        ];

        for PodFamily { ip, range, .. } in self.families() {
            let from_tunnel = rule().equals(Field::INPUT_NAME, TUNNEL_PREFIX).ip(ip);
            let to_other_network = differs_network(from_tunnel, ip.destination(), range);
            rules.push(count_and_drop(to_other_network, DropReason::OutsideRange));
        }
        rules.extend([
            from_group(BRIDGE_GROUP).goto("from_bridge"),
            from_group(TUNNEL_GROUP).goto("from_tunnel"),
            rule().map(Field::INPUT_NAME, Set::Origins.name()),
            // The kernel sends reports of multicast groups by itself, also before a port has joined the
            // bridge.
            count_and_drop(from_port.clone().differs(Field::PACKET_TYPE, TO_HOST), DropReason::NotUnicast),
            count_and_drop(from_port, DropReason::ForgedSource),
        ]);

        for family in self.families() {
            let from_outside =
                except_devices(family.sent_from_range(rule()), Field::INPUT_NAME, &["lo", TUN]);
            rules.push(count_and_drop(from_outside, DropReason::ForgedSource));
        }

        // A packet from the TUN device can be a reply to a translated port. `to_agent` drops the others.
        let vxlan = to_vxlan(self.names, rule()).differs(Field::INPUT_NAME, device(TUN));
        rules.push(vxlan.equals(Field::DESTINATION_TYPE, LOCAL.to_ne_bytes()).goto("vxlan_in"));
        base_chain("prerouting", BaseHook::filter(Hook::Prerouting, RAW), rules)
    }

    /// Returns the chains for packets from the bridge, from VXLAN devices, and for VXLAN packets themselves.
    fn by_origin(&self) -> Vec<Chain> {
        let mut from_bridge = Vec::new();
        let mut from_tunnel = Vec::new();
        let mut ipv6_chains = Vec::new();
        if let Some(range) = self.ipv6 {
            let to_solicited_node =
                equals_prefix(rule().ipv6(), DESTINATION6, SOLICITED_NODE, SOLICITED_NODE_PREFIX);
            from_bridge.push(to_solicited_node.icmpv6(Icmpv6::NeighbourSolicitation).accept());
            from_tunnel.push(equals_network(rule().ipv6(), SOURCE6, range.cidr()).goto("from_tunnel6"));
            ipv6_chains.push(from_tunnel6(self.mesh_range));
        }

        from_bridge.push(count_and_drop(rule().differs(Field::PACKET_TYPE, TO_HOST), DropReason::NotUnicast));
        let (icmp_rules, icmp_chains) = icmp::from_pods(self.ipv6);
        from_bridge.extend(icmp_rules);
        from_tunnel.extend(source_checks(self.mesh_range, &SOURCE, Set::Sources));

        let mut chains =
            vec![chain("from_bridge", from_bridge), chain("from_tunnel", from_tunnel), vxlan_in()];
        chains.extend(ipv6_chains);
        chains.extend(icmp_chains);
        chains
    }

    /// Drops packets from pods to the agent of this node, and to a hidden node's address.
    fn to_agent(&self) -> Chain {
        let mut rules = vec![count_and_drop(to_agent_port(rule()), DropReason::PodToAgent)];
        if let Some(port) = self.tcp_port {
            let to_tcp_port = rule().tcp().equals(PORT, port.to_be_bytes());
            rules.push(count_and_drop(to_tcp_port, DropReason::PodToAgent));
        }

        for PodFamily { ip, loopback, hidden, nodes, .. } in self.families() {
            if !self.http_ports.is_empty() {
                let to_loopback =
                    equals_prefix(rule().ip(ip), ip.destination(), loopback.first, loopback.bits);
                let http = to_loopback.tcp().within([PORT], Set::HttpPorts.name());
                rules.push(count_and_drop(http, DropReason::PodToAgent));
            }
            let to_hidden = rule().ip(ip).within([ip.destination()], hidden.name());
            let from_pod = to_hidden.outside([ip.source()], nodes.name());
            rules.push(count_and_drop(from_pod, DropReason::ToHiddenNode));
        }
        chain("to_agent", rules)
    }

    /// Drops packets to the mesh's range that would leave by another device than the overlay's, and pods'
    /// errors about the MTU between nodes. Lowers the MSS.
    fn containment(&self) -> Chain {
        let ours = Field::OUTPUT_GROUP.masked(GROUPS_MASK.to_ne_bytes());
        let mut rules = vec![
            rule().equals(ours, BRIDGE_GROUP.to_ne_bytes()).accept(),
            rule().equals(Field::INPUT_NAME, DEVICE_PREFIX).clamp_mss(),
        ];
        for family in self.families() {
            let around_overlay = leaving_overlay(self.names, family.sent_to_range(rule()));
            rules.push(count_and_drop(around_overlay, DropReason::AroundOverlay));
            rules.push(icmp::too_big_to_peers(&family));
        }
        rules.push(masquerade::check_invalid());
        base_chain("postrouting", BaseHook::filter(Hook::Postrouting, RAW), rules)
    }

    /// Drops packets from pods to the agents of other nodes, which would arrive there with this node's
    /// address.
    fn to_other_agents(&self) -> Chain {
        let families = self.families();
        // Matches external pods.
        let from_bridge = rule().equals(Field::INPUT_NAME, device(self.names.bridge));
        let mut rules = Vec::new();

        // TCP: the addresses and ports at which agents listen.
        for family in &families {
            for from_pod in [family.sent_from_range(rule()), from_bridge.clone().ip(family.ip)] {
                let to_listener =
                    from_pod.tcp().within([family.ip.destination(), PORT], family.listeners.name());
                rules.push(count_and_drop(to_listener, DropReason::PodToAgent));
            }
        }
        rules.push(rule().tcp().accept());

        // UDP: the agents' ports at any address outside the overlay.
        let from_range = families.iter().map(|family| family.sent_from_range(rule()));
        for from_pod in from_range.chain([from_bridge]) {
            let to_agent = leaving_overlay(self.names, to_agent_port(from_pod));
            rules.push(count_and_drop(to_agent, DropReason::PodToAgent));
        }

        // A pod's replies to these clients would reach a peer's agent.
        for PodFamily { ip, peers, .. } in families {
            for prefix in [DEVICE_PREFIX, self.names.port_prefix] {
                let from_peer =
                    rule().equals(Field::OUTPUT_NAME, prefix).ip(ip).within([ip.source()], peers.name());
                let from_agent_port = from_peer.udp().within([SOURCE_PORT], Set::AgentPorts.name());
                rules.push(count_and_drop(from_agent_port, DropReason::PodToAgent));
            }
        }

        base_chain("to_other_agents", BaseHook::nat(Hook::Postrouting, BEFORE_SNAT), rules)
    }

    /// Gives packets that enter the overlay the node's address. `None` if the node has none.
    fn entering_overlay(&self) -> Option<Chain> {
        let mark = MASQUERADE_MARK.to_ne_bytes();
        let mut rules = Vec::new();
        for family in self.families() {
            let address = family.address?;
            // Packets of pods keep their address, unless kube-proxy has marked them.
            rules.push(family.sent_from_range(rule()).equals(Field::MARK.masked(mark), [0; 4]).accept());
            let to_tunnel = family.sent_to_range(rule().equals(Field::OUTPUT_NAME, TUNNEL_PREFIX));
            rules.push(from_outside(to_tunnel.clone(), &family).source_nat(address));
            rules.push(marked_for_masquerade(to_tunnel).source_nat(address));
            let to_bridge = rule().equals(Field::OUTPUT_NAME, device(self.names.bridge));
            let to_port = rule().equals(Field::OUTPUT_NAME, self.names.port_prefix);
            for to_device in [to_bridge, to_port] {
                let to_local_pod = family.sent_to_range(to_device);
                if !self.keep_client_addresses {
                    rules.push(from_outside(to_local_pod.clone(), &family).source_nat(address));
                }
                rules.push(marked_for_masquerade(to_local_pod).source_nat(address));
            }
        }
        Some(base_chain(INTO_OVERLAY, BaseHook::nat(Hook::Postrouting, SRCNAT - 10), rules))
    }
}

/// Matches packets whose source is outside the mesh's range.
fn from_outside(rule: Rule, family: &PodFamily) -> Rule {
    differs_network(rule, family.ip.source(), family.range)
}

/// Matches packets that kube-proxy has marked for masquerading.
fn marked_for_masquerade(rule: Rule) -> Rule {
    let mark = MASQUERADE_MARK.to_ne_bytes();
    rule.equals(Field::MARK.masked(mark), mark)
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

    // The lookup counts the packet for its peer.
    let frame = rule().equals(Field::INPUT_TYPE, ARPHRD_ETHER.to_ne_bytes());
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

/// Sends packets from the overlay to `to_agent`. The rules match names, because another program may have
/// changed the device groups.
fn incoming(names: &Names) -> Chain {
    let from = |prefix: &str| rule().equals(Field::INPUT_NAME, prefix).goto("to_agent");
    base_chain(
        "input",
        BaseHook::nat(Hook::Input, BEFORE_SNAT),
        vec![from(DEVICE_PREFIX), from(names.port_prefix)],
    )
}

/// Exempts the node's own VXLAN packets from connection tracking, and drops its redirects to pods.
fn outgoing(names: &Names, has_ipv6: bool) -> Chain {
    // Pods of one node must send to each other through the bridge's address; see the sysctl `send_redirects`.
    let redirect = rule().ipv4().icmp().equals(ICMP_TYPE, [REDIRECT]);
    let mut rules = vec![
        to_vxlan(names, rule()).ipv4().within([DESTINATION], Set::Peers4.name()).untrack().accept(),
        to_vxlan(names, rule()).ipv6().within([DESTINATION6], Set::Peers6.name()).untrack().accept(),
        redirect.goto("redirects"),
    ];
    if has_ipv6 {
        let redirect6 = rule().ipv6().icmpv6(Icmpv6::Redirect);
        rules.push(redirect6.equals(Field::OUTPUT_NAME, device(names.bridge)).drop());
        // The kernel reports its multicast groups on each device. No tunnel leads to a multicast address.
        let (group, value) = DESTINATION6.leading(&[0xff], 8);
        rules.push(rule().ipv6().equals(group, value).equals(Field::OUTPUT_NAME, TUNNEL_PREFIX).drop());
    }
    // The flow log must see which packets other programs exempt from tracking, so this chain follows theirs.
    base_chain("output", BaseHook::filter(Hook::Output, RAW + 1), rules)
}

fn redirects(names: &Names) -> Chain {
    let rules = vec![
        rule().equals(Field::OUTPUT_NAME, device(names.bridge)).drop(),
        rule().equals(Field::OUTPUT_NAME, names.port_prefix).drop(),
    ];
    chain("redirects", rules)
}

/// Drops connections from other hosts and pods to 127.0.0.0/8, before other programs translate their
/// destination.
fn loopback() -> Chain {
    let from_outside =
        equals_prefix(rule().ipv4(), DESTINATION, [127, 0, 0, 0], 8).differs(Field::INPUT_NAME, device("lo"));
    let rules = vec![count_and_drop(from_outside, DropReason::ToLoopback)];
    base_chain(BEFORE_DNAT, BaseHook::nat(Hook::Prerouting, DSTNAT - 10), rules)
}
