//! The guard: the rules of the table `bridge weave`.
//!
//! The guard accepts two kinds of frames from a pod:
//!
//! - IPv4 packets to the bridge's MAC address, from the pod's own MAC and IP address. One lookup in the set `frames`
//!   compares the port, the whole Ethernet header and the source address.
//! - ARP messages to the bridge or to the broadcast address, if all their sender fields are the pod's.
//!
//! It drops all others and counts them by reason. Only these frames pass the rules that find the reason. IPv6 is
//! dropped because the overlay has no IPv6: with link-local addresses, pods could bypass network policies. Frames with
//! a VLAN tag are dropped, too.
//!
//! Before it drops a frame with a wrong source address, the guard records the port for the status. It also records the
//! source of an ARP message with the pod's IP address and a new MAC address, which the agent then may accept.
//!
//! The guard runs in the bridge's `prerouting` hook before br_netfilter (priority 0), which passes frames to the IP
//! hooks. A `netdev` chain per port would be slightly faster, but needs a transaction on the whole table for each ADD.
//!
//! Other programs' devices on the bridge can reach neither the node nor pods. Their unicast frames are dropped by the
//! bridge's MAC address, their broadcasts in `inet`, and frames to pods in the bridge's `forward` hook. Not every
//! kernel can match the name of the bridge in this family. The rules recognise the agent's bridge by its MAC address
//! and its ports' names.

use weave_kernel::names::{Mac, PORT_PREFIX};
use weave_nftables::{BaseHook, Chain, Field, Hook, Layer, Rule};

use super::{DropReason, FRAME_FROM, FRAME_TYPE, IP, SOURCE, base, chain, count_and_drop, rule};
use crate::firewall::Set;
use crate::firewall::recorded::RecordedSet;

/// Before br_netfilter passes frames to the IP hooks.
const PRIORITY: i32 = -250;

/// The port by which a frame arrives.
const PORT: Field = Field::INPUT_NAME;
/// The destination of a frame, and the whole header as one value.
const FRAME_TO: Field = Field::payload(Layer::Link, 0, 6);
const FRAME_HEADER: Field = Field::payload(Layer::Link, 0, 14);
/// The sender of an ARP message.
const ARP_MAC: Field = Field::payload(Layer::Network, 8, 6);
const ARP_ADDRESS: Field = Field::payload(Layer::Network, 14, 4);
/// Types of frames (RFC 7042).
const IP6: [u8; 2] = [0x86, 0xdd];
const ARP: [u8; 2] = [8, 6];

/// Returns the guard's chains. `gateway` is the bridge's MAC address.
pub(super) fn chains(gateway: Mac) -> Vec<Chain> {
    let prerouting = vec![
        // The whole Ethernet header is one value. This costs half as much as separate comparisons.
        rule().within([PORT, FRAME_HEADER, SOURCE], Set::Frames.name()).accept(),
        rule().equals(PORT, PORT_PREFIX).goto("pod"),
        count_and_drop(rule().equals(FRAME_TO, gateway.0), DropReason::UnknownPort),
    ];
    let from_elsewhere = rule().equals(Field::OUTPUT_NAME, PORT_PREFIX).differs(PORT, PORT_PREFIX);
    let between = vec![count_and_drop(from_elsewhere, DropReason::UnknownPort)];
    vec![
        base("prerouting", BaseHook::filter(Hook::Prerouting, PRIORITY), prerouting),
        chain("pod", pod_rules(gateway)),
        base("forward", BaseHook::filter(Hook::Forward, PRIORITY), between),
    ]
}

/// Returns the rules for all frames of pods except valid IPv4 packets.
fn pod_rules(gateway: Mac) -> Vec<Rule> {
    let (receivers, group) = (Set::Receivers.name(), [1, 0, 0, 0, 0, 0]);
    let of_type = |kind: [u8; 2]| rule().equals(FRAME_TYPE, kind);
    let other_mac = |rule: Rule| rule.outside([PORT, FRAME_FROM], Set::PortMacs.name());
    let announcement = other_mac(of_type(ARP).within([PORT, ARP_ADDRESS], Set::PortAddresses.name()))
        .outside([PORT], RecordedSet::NewMacPorts.name())
        .record([PORT], RecordedSet::NewMacPorts.name())
        .record([PORT, FRAME_FROM], RecordedSet::NewMacs.name());
    vec![
        rule()
            .within([FRAME_TO], receivers)
            .equals(FRAME_TYPE, ARP)
            .within([PORT, FRAME_FROM, ARP_ADDRESS], Set::Pods.name())
            .within([PORT, ARP_MAC, ARP_ADDRESS], Set::Pods.name())
            .accept(),
        count_and_drop(of_type(IP6), DropReason::PodIpv6),
        count_and_drop(rule().outside([PORT], Set::Ports.name()), DropReason::UnknownPort),
        // The status reports `ForgedMac` as a problem, but one announcement per pod is normal.
        count_and_drop(announcement, DropReason::ForgedArp),
        // A full set ends the rule, so the drop needs a rule of its own.
        other_mac(rule()).record([PORT], RecordedSet::ForgedMacPorts.name()),
        count_and_drop(other_mac(rule()), DropReason::ForgedMac),
        count_and_drop(of_type(ARP).within([FRAME_TO], receivers), DropReason::ForgedArp),
        count_and_drop(rule().equals(FRAME_TO.masked(group), group), DropReason::Multicast),
        count_and_drop(rule().differs(FRAME_TO, gateway.0), DropReason::ToNeighbour),
        of_type(IP).record([PORT], RecordedSet::ForgedAddressPorts.name()),
        count_and_drop(of_type(IP), DropReason::ForgedAddress),
        count_and_drop(rule(), DropReason::OtherProtocol),
    ]
}
