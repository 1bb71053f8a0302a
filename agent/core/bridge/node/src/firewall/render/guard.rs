//! The *guard*, an anti-spoofing filter at the pods' ports: the rules of the table `bridge weave`.
//!
//! The guard accepts two kinds of frames from a pod:
//!
//! - IPv4 packets to the bridge's MAC address, from the pod's own MAC and IP address. One lookup in the set
//!   `frames` compares the port, the whole Ethernet header and the source address.
//! - ARP messages to the bridge or to the broadcast address, if all their sender fields are the pod's.
//!
//! If pods have IPv6, it also accepts IPv6 packets to the bridge's MAC address and neighbour solicitations,
//! both from the pod's own MAC and IPv6 address. The node's neighbour entries are permanent, so it needs no
//! other message of neighbour discovery. Network policies know no link-local and no multicast addresses, so
//! no other packet may have one.
//!
//! It drops all other frames and counts them by reason. Valid IPv4 packets skip the rules that find the
//! reason. Frames with a VLAN tag are dropped, too.
//!
//! Before it drops a frame with a wrong source address, the guard notes the port for the status. It also
//! notes the source of an ARP message with the pod's IP address and a new MAC address, which the agent then
//! may accept. And it notes an IP address that a pod announces in addition to its own, because other pods
//! cannot reach that address.
//!
//! The guard runs in the bridge's `prerouting` hook before br_netfilter (priority 0), which passes frames to
//! the IP hooks. A `netdev` chain per port would be slightly faster, but needs a transaction on the whole
//! table for each ADD.
//!
//! Other programs' devices on the bridge can reach neither the node nor pods. `prerouting` drops their frames
//! to the bridge's MAC address, `forward` drops those to pods, and the table `inet weave` drops their
//! broadcasts.
//!
//! Not every kernel can match the name of the bridge in this table family. So the rules recognise the agent's
//! bridge by its MAC address and its ports' names.

use std::net::{Ipv4Addr, Ipv6Addr};

use weave_kernel::names::Mac;
use weave_nftables::{Chain, Field, Icmpv6, Layer, Rule, packet_path};
use weave_proto::Names;

use super::common::{
    DESTINATION6, FRAME_FROM, FRAME_TYPE, FixedChain, SOURCE, SOURCE6, chain, count_and_drop, differs_prefix,
    equals_prefix, rule,
};
use crate::firewall::drop_reason::DropReason;
use crate::firewall::dynamic_sets::DynamicSet;
use crate::firewall::elements::{IPV4, IPV6, Set};

/// The port by which a frame arrives.
const INPUT_PORT: Field = Field::INPUT_NAME;
/// The destination of a frame, and the whole header as one value.
pub(super) const FRAME_TO: Field = Field::payload(Layer::Link, 0, 6);
const FRAME_HEADER: Field = Field::payload(Layer::Link, 0, 14);
/// The flags and the fragment offset of an IPv4 packet, and the bits of them that are zero unless it is a
/// fragment.
const FRAGMENT: Field = Field::payload(Layer::Network, 6, 2);
const FRAGMENT_BITS: [u8; 2] = [0x3f, 0xff];
/// The type of the header that follows the IPv6 header, and the type of a fragment header.
const NEXT_HEADER: Field = Field::payload(Layer::Network, 6, 1);
const FRAGMENT_HEADER: [u8; 1] = [libc::IPPROTO_FRAGMENT as u8];
/// The bit of a MAC address that marks multicast and broadcast.
pub(super) const GROUP_BIT: [u8; 6] = [1, 0, 0, 0, 0, 0];
/// The sender of an ARP message.
const ARP_MAC: Field = Field::payload(Layer::Network, 8, 6);
const ARP_ADDRESS: Field = Field::payload(Layer::Network, 14, 4);
/// The type of frames with ARP (RFC 7042).
pub(super) const ARP: [u8; 2] = [8, 6];
/// How the MAC addresses of IPv6 multicast begin (RFC 2464), and those to which neighbour solicitations go.
const MULTICAST6: [u8; 2] = [0x33, 0x33];
const SOLICITED_NODE: [u8; 3] = [0x33, 0x33, 0xff];
/// The first link-local address (fe80::/10), and the first multicast address (ff00::/8).
const LINK_LOCAL6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0);
const LINK_LOCAL6_BITS: u8 = 10;
const GROUPS6: Ipv6Addr = Ipv6Addr::new(0xff00, 0, 0, 0, 0, 0, 0, 0);
const GROUPS6_BITS: u8 = 8;
/// The link-local addresses of IPv4 (RFC 3927).
const LINK_LOCAL4: [u8; 4] = [169, 254, 0, 0];
const LINK_LOCAL4_BITS: u8 = 16;

/// Returns the guard's chains. `gateway` is the bridge's MAC address.
pub(super) fn chains(names: &Names, gateway: Mac, has_ipv6: bool) -> Vec<Chain> {
    let fragments = rule().differs(FRAGMENT.masked(FRAGMENT_BITS), [0, 0]).equals(FRAME_TYPE, IPV4);
    let fragments6 = rule().equals(NEXT_HEADER, FRAGMENT_HEADER).equals(FRAME_TYPE, IPV6);
    let mut prerouting = vec![
        note_fragment(names, fragments),
        // The whole Ethernet header is one value. This costs half as much as separate comparisons.
        rule().within([INPUT_PORT, FRAME_HEADER, SOURCE], Set::Frames.name()).accept(),
    ];
    if has_ipv6 {
        prerouting.push(note_fragment(names, fragments6));
    }
    prerouting.extend([
        rule().has_prefix(INPUT_PORT, names.port_prefix).goto(FixedChain::GuardPod.name()),
        count_and_drop(rule().equals(FRAME_TO, gateway.0), DropReason::UnknownPort),
    ]);

    let from_elsewhere =
        rule().has_prefix(Field::OUTPUT_NAME, names.port_prefix).lacks_prefix(INPUT_PORT, names.port_prefix);
    let forward = vec![count_and_drop(from_elsewhere, DropReason::UnknownPort)];

    vec![
        packet_path::GUARD.chain(prerouting),
        chain(FixedChain::GuardPod.name(), pod_rules(gateway, has_ipv6)),
        packet_path::GUARD_FORWARD.chain(forward),
    ]
}

/// Returns the rules for all frames of pods except valid IPv4 packets.
fn pod_rules(gateway: Mac, has_ipv6: bool) -> Vec<Rule> {
    let receivers = Set::Receivers.name();
    let mut rules = vec![
        of_type(ARP)
            .within([FRAME_TO], receivers)
            .within([INPUT_PORT, FRAME_FROM, ARP_ADDRESS], Set::Pods.name())
            .within([INPUT_PORT, ARP_MAC, ARP_ADDRESS], Set::Pods.name())
            .accept(),
    ];
    if has_ipv6 {
        rules.extend(ipv6_rules(gateway));
    } else {
        rules.push(count_and_drop(of_type(IPV6), DropReason::PodIpv6));
    }
    rules.extend([
        count_and_drop(rule().outside([INPUT_PORT], Set::Ports.name()), DropReason::UnknownPort),
        // One announcement per pod is normal. So it counts as `ForgedArp`, before the rule below can count it
        // as `ForgedMac`, which the status reports as a problem.
        count_and_drop(note_announcement(), DropReason::ForgedArp),
        note_claim(arp_claim(), ARP_ADDRESS, DynamicSet::Claims),
        // If the set is full, adding fails and the rest of the rule is skipped. So the drop needs a rule of
        // its own.
        from_other_mac(rule()).add_to_set([INPUT_PORT], DynamicSet::ForgedMacPorts.name()),
        count_and_drop(from_other_mac(rule()), DropReason::ForgedMac),
        count_and_drop(of_type(ARP).within([FRAME_TO], receivers), DropReason::ForgedArp),
        count_and_drop(rule().equals(FRAME_TO.masked(GROUP_BIT), GROUP_BIT), DropReason::Multicast),
        count_and_drop(rule().differs(FRAME_TO, gateway.0), DropReason::ToNeighbour),
    ]);

    let ip_types: &[[u8; 2]] = if has_ipv6 { &[IPV4, IPV6] } else { &[IPV4] };
    for &kind in ip_types {
        rules.push(of_type(kind).add_to_set([INPUT_PORT], DynamicSet::ForgedAddressPorts.name()));
        rules.push(count_and_drop(of_type(kind), DropReason::ForgedAddress));
    }
    rules.push(count_and_drop(rule(), DropReason::OtherProtocol));
    rules
}

/// Matches and notes an *announcement*: ARP with the pod's IP address from a new MAC address. While one is noted
/// for a port, the rule matches no further ones.
fn note_announcement() -> Rule {
    let ports = DynamicSet::NewMacPorts.name();
    let own_address = of_type(ARP).within([INPUT_PORT, ARP_ADDRESS], Set::PortAddresses.name());
    from_other_mac(own_address)
        .outside([INPUT_PORT], ports)
        .add_to_set([INPUT_PORT], ports)
        .add_to_set([INPUT_PORT, FRAME_FROM], DynamicSet::NewMacs.name())
}

/// Matches a *claim*: ARP from an IP address that is not the pod's.
fn arp_claim() -> Rule {
    let other_address = of_type(ARP).outside([INPUT_PORT, ARP_ADDRESS], Set::PortAddresses.name());
    // Probes for a duplicate address have no sender.
    let with_sender = other_address.differs(ARP_ADDRESS, Ipv4Addr::UNSPECIFIED.octets());
    // Link-local addresses are not meant for other pods.
    differs_prefix(with_sender, ARP_ADDRESS, LINK_LOCAL4, LINK_LOCAL4_BITS)
}

/// Returns the rules that accept valid IPv6 packets, and drop what the kernel of a pod sends to its link by
/// itself.
fn ipv6_rules(gateway: Mac) -> Vec<Rule> {
    use Icmpv6::{
        NeighbourAdvertisement, NeighbourSolicitation, Redirect, RouterAdvertisement, RouterSolicitation,
    };

    let claim =
        differs_prefix(of_type(IPV6).icmpv6(NeighbourAdvertisement), SOURCE6, LINK_LOCAL6, LINK_LOCAL6_BITS)
            .within([INPUT_PORT, FRAME_FROM], Set::PortMacs.name())
            .outside([INPUT_PORT, FRAME_FROM, SOURCE6], Set::Pods6.name());
    vec![
        note_claim(claim, SOURCE6, DynamicSet::Claims6),
        drop_ipv6(of_type(IPV6).icmpv6(RouterSolicitation)),
        drop_ipv6(of_type(IPV6).icmpv6(RouterAdvertisement)),
        drop_ipv6(of_type(IPV6).icmpv6(NeighbourAdvertisement)),
        drop_ipv6(of_type(IPV6).icmpv6(Redirect)),
        accept_ipv6_from_pod(ipv6_to_mac(&gateway.0).icmpv6(NeighbourSolicitation)),
        accept_ipv6_from_pod(ipv6_to_mac(&SOLICITED_NODE).icmpv6(NeighbourSolicitation)),
        drop_ipv6(equals_prefix(of_type(IPV6), DESTINATION6, LINK_LOCAL6, LINK_LOCAL6_BITS)),
        drop_ipv6(equals_prefix(of_type(IPV6), DESTINATION6, GROUPS6, GROUPS6_BITS)),
        accept_ipv6_from_pod(ipv6_to_mac(&gateway.0)),
        drop_ipv6(ipv6_to_mac(&MULTICAST6)),
        // Docker leaves a container its link-local address, from which the kernel probes the gateway.
        drop_ipv6(equals_prefix(of_type(IPV6), SOURCE6, LINK_LOCAL6, LINK_LOCAL6_BITS)),
    ]
}

/// Matches IPv6 frames whose destination begins with `start`, which has at most the six bytes of a MAC address.
fn ipv6_to_mac(start: &[u8]) -> Rule {
    let (field, value) = FRAME_TO.leading(start, 8 * start.len() as u8);
    rule().equals(field, value).equals(FRAME_TYPE, IPV6)
}

/// Accepts a matching frame if its MAC and IPv6 source addresses belong to its port.
fn accept_ipv6_from_pod(rule: Rule) -> Rule {
    rule.within([INPUT_PORT, FRAME_FROM, SOURCE6], Set::Pods6.name()).accept()
}

fn drop_ipv6(rule: Rule) -> Rule {
    count_and_drop(rule, DropReason::PodIpv6)
}

/// Matches frames whose source MAC address does not belong to their port.
fn from_other_mac(rule: Rule) -> Rule {
    rule.outside([INPUT_PORT, FRAME_FROM], Set::PortMacs.name())
}

/// Notes the port of a fragment. If fragments fill the node's memory for them, the status names their
/// senders. Later hooks see only whole packets.
fn note_fragment(names: &Names, fragments: Rule) -> Rule {
    fragments
        .has_prefix(INPUT_PORT, names.port_prefix)
        .add_to_set([INPUT_PORT], DynamicSet::FragmentingPorts.name())
}

/// Notes the address that a matching frame announces, unless one is noted for the port already.
fn note_claim(rule: Rule, address: Field, set: DynamicSet) -> Rule {
    let ports = DynamicSet::ClaimingPorts.name();
    rule.outside([INPUT_PORT], ports)
        .add_to_set([INPUT_PORT], ports)
        .add_to_set([INPUT_PORT, address], set.name())
}

fn of_type(kind: [u8; 2]) -> Rule {
    rule().equals(FRAME_TYPE, kind)
}
