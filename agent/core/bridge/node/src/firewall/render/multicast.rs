//! The rules that `--multicast` adds to both tables. The crate `weave-multicast` shows the way of a packet.
//!
//! A *group* is a multicast address. *Queries* and *reports* are the IGMP and MLD messages that ask for and
//! announce membership. `weave-mc` is the VXLAN device, a port of the bridge, that carries multicast between
//! nodes.
//!
//! | chain of `bridge weave` | sees | decides |
//! |---|---|---|
//! | `pod_group`, `pod_rate` | a pod's packets to groups, with its own source | the rate. Queries are dropped: only the bridge asks |
//! | `from_nodes` | frames of `weave-mc` | only packets from the range to groups pass |
//! | `copies` | each copy that the bridge makes | it goes to another pod, or from a pod to the other nodes |
//! | `link_only` | frames of these two chains and of `from_node`, except UDP | messages about groups and neighbours stay on their link |
//! | `input`, `to_node` | frames to the node | the node is no member of groups |
//! | `output`, `from_node` | the node's own frames to other nodes | only packets from the range to groups pass |

use std::num::NonZeroU32;

use weave_kernel::names::{LINK_LOCAL_GROUPS, MULTICAST_VXLAN, MULTICAST_VXLAN_ID, MULTICAST_VXLAN_TTL};
use weave_nftables::uapi::{IPPROTO_ICMPV6, IPPROTO_UDP, PACKET_HOST, RTN_LOCAL};
use weave_nftables::{Field, Icmpv6, IpFamily, Layer, Rule, Table, Verdict, octets, packet_path};
use weave_proto::Names;

use super::common::{
    DESTINATION, FRAME_FROM, FRAME_TYPE, FixedChain, ICMP_TYPE, TUNNEL_PREFIX, chain, count_and_drop,
    equals_network, equals_prefix, prepend, rule, to_vxlan,
};
use super::guard::{ARP, FRAME_TO, GROUP_BIT};
use super::inputs::{PodFamily, SkeletonInputs};
use crate::firewall::drop_reason::DropReason;
use crate::firewall::dynamic_sets::DynamicSet;
use crate::firewall::elements::{Set, device};

// The chains that this module adds to `bridge weave`.
const POD_GROUP: &str = "pod_group";
const POD_RATE: &str = "pod_rate";
const TOO_FAST: &str = "too_fast";
const FROM_PEERS: &str = "from_nodes";
const COPIES: &str = "copies";
const LINK_ONLY: &str = "link_only";
const TO_THIS_NODE: &str = "to_node";
const FROM_THIS_NODE: &str = "from_node";

const IGMP: [u8; 1] = [libc::IPPROTO_IGMP as u8];
const UDP: [u8; 1] = [IPPROTO_UDP];
const ICMPV6: [u8; 1] = [IPPROTO_ICMPV6];
const IGMP_TYPE: Field = Field::payload(Layer::Transport, 0, 1);
/// The types of reports and leave messages of IGMP (RFC 2236, RFC 3376) and of MLD (RFC 2710, RFC 3810).
const IGMP_REPORTS: [u8; 4] = [0x12, 0x16, 0x17, 0x22];
const MLD_REPORTS: [u8; 3] = [131, 132, 143];
const BROADCAST: [u8; 4] = [0xff; 4];
const BROADCAST_MAC: [u8; 6] = [0xff; 6];
/// The type of an ICMPv6 echo request. That of the reply differs in the last bit, which the mask clears.
const ECHO_REQUEST: [u8; 1] = [128];
const ECHO_MASK: [u8; 1] = [0xfe];
const TTL: Field = Field::payload(Layer::Network, 8, 1);
/// The network identifier in a VXLAN packet, after the UDP header and the flags.
const VXLAN_ID: Field = Field::payload(Layer::Transport, 12, 3);

/// Lets multicast pass the table `inet weave`.
///
/// With br_netfilter, bridged frames pass its hooks. And encrypted multicast is VXLAN between the nodes' own
/// addresses, which the tunnels carry. Pods and other hosts cannot forge such VXLAN: their packets are
/// forwarded on the way, which lowers the TTL.
pub(super) fn extend_routed(table: &mut Table, inputs: &SkeletonInputs) {
    let arriving = vxlan(inputs.names, rule().has_prefix(Field::INPUT_NAME, TUNNEL_PREFIX))
        .equals(Field::DESTINATION_TYPE, RTN_LOCAL.to_ne_bytes());
    prepend(table, FixedChain::Prerouting, [arriving.untrack().accept()]);

    // An old forwarding entry must not send unencrypted packets to a peer that encrypts now.
    let in_overlay =
        equals_network(vxlan(inputs.names, rule()), DESTINATION, inputs.mesh_range).untrack().accept();
    let to_others = vxlan(inputs.names, rule()).outside([DESTINATION], Set::Peers4.name()).drop();
    prepend(table, FixedChain::Output, [in_overlay, to_others]);

    let mut from_bridge = Vec::new();
    for family in inputs.families() {
        for to_group in to_groups(rule().differs(Field::PACKET_TYPE, [PACKET_HOST]), &family) {
            from_bridge.push(to_group.untrack().accept());
        }
    }
    prepend(table, FixedChain::FromBridge, from_bridge);
}

/// Matches VXLAN packets with multicast that no host has forwarded.
fn vxlan(names: &Names, rule: Rule) -> Rule {
    let [_, id @ ..] = MULTICAST_VXLAN_ID.to_be_bytes();
    to_vxlan(names, rule).ipv4().equals(TTL, [MULTICAST_VXLAN_TTL]).equals(VXLAN_ID, id)
}

/// Lets multicast pass the table `bridge weave`.
pub(super) fn extend_guard(table: &mut Table, inputs: &SkeletonInputs, rate: NonZeroU32) {
    let from_pods = rule().has_prefix(Field::INPUT_NAME, inputs.names.port_prefix);
    let from_peers = rule().equals(Field::INPUT_NAME, device(MULTICAST_VXLAN));
    let to_peers = rule().equals(Field::OUTPUT_NAME, device(MULTICAST_VXLAN));

    prepend(table, FixedChain::Prerouting, [from_peers.clone().goto(FROM_PEERS)]);
    prepend(table, FixedChain::GuardPod, pod_rules(inputs));
    let forward = [
        with_group_bit(from_pods.clone()).goto(COPIES),
        with_group_bit(from_peers.clone()).goto(COPIES),
        to_peers.clone().drop(),
    ];
    prepend(table, FixedChain::GuardForward, forward);

    let input = vec![from_pods.goto(TO_THIS_NODE), from_peers.drop()];
    table.chains.extend([
        chain(POD_GROUP, pod_group_rules()),
        chain(POD_RATE, rate_rules(rate)),
        chain(TOO_FAST, too_fast_rules()),
        chain(FROM_PEERS, from_peers_rules(inputs)),
        chain(COPIES, copy_rules(inputs.names, &to_peers)),
        chain(LINK_ONLY, control_messages().into_iter().map(Rule::drop).collect()),
        chain(TO_THIS_NODE, to_this_node_rules()),
        chain(FROM_THIS_NODE, from_this_node_rules(inputs)),
        packet_path::GUARD_INPUT.chain(input),
        packet_path::GUARD_OUTPUT.chain(vec![to_peers.goto(FROM_THIS_NODE)]),
    ]);

    table.sets.extend(DynamicSet::OF_MULTICAST.map(DynamicSet::description));
    table.counters.push(DropReason::MulticastRate.name());
}

/// Returns the rules that pass on a pod's MLD reports, and its packets to groups if they have its own source.
fn pod_rules(inputs: &SkeletonInputs) -> Vec<Rule> {
    let mut rules = Vec::new();
    if inputs.ipv6.is_some() {
        // The kernel sends reports from no address or a link-local one.
        let from_port =
            with_group_bit(rule()).ipv6().within([Field::INPUT_NAME, FRAME_FROM], Set::PortMacs.name());
        let icmpv6 = from_port.equals(Field::PROTOCOL, ICMPV6);
        for kind in MLD_REPORTS {
            rules.push(icmpv6.clone().equals(ICMP_TYPE, [kind]).goto(POD_RATE));
        }
    }
    for family in inputs.families() {
        let pods = if family.ip == IpFamily::V4 { Set::Pods } else { Set::Pods6 };
        for to_group in to_groups(with_group_bit(rule()), &family) {
            let sender = [Field::INPUT_NAME, FRAME_FROM, family.ip.source()];
            rules.push(to_group.within(sender, pods.name()).goto(POD_GROUP));
        }
    }
    rules
}

/// Returns the rules for frames that arrive from other nodes.
fn from_peers_rules(inputs: &SkeletonInputs) -> Vec<Rule> {
    let mut rules = vec![check_link_only()];
    rules.extend(accept_from_range(inputs));
    rules.push(count_and_drop(rule(), DropReason::Multicast));
    rules
}

/// Returns the rules for the frames that this node itself sends to other nodes.
fn from_this_node_rules(inputs: &SkeletonInputs) -> Vec<Rule> {
    let mut rules = vec![check_link_only()];
    rules.extend(link_local_rules());
    rules.extend(accept_from_range(inputs));
    rules.push(rule().drop());
    rules
}

/// Returns the rules that accept packets from the mesh's range to groups.
fn accept_from_range(inputs: &SkeletonInputs) -> Vec<Rule> {
    let mut rules = Vec::new();
    for family in inputs.families() {
        for to_group in to_groups(with_group_bit(rule()), &family) {
            rules.push(equals_network(to_group, family.ip.source(), family.range).accept());
        }
    }
    rules
}

/// Returns the rules that refuse a pod's queries, and send its reports and data to the rate limit.
fn pod_group_rules() -> Vec<Rule> {
    // Nearly all packets are UDP.
    let mut rules = vec![rule().udp().goto(POD_RATE)];
    for kind in IGMP_REPORTS {
        rules.push(igmp().equals(IGMP_TYPE, [kind]).goto(POD_RATE));
    }
    rules.push(rule().ipv6().icmpv6(Icmpv6::NeighbourSolicitation).accept());
    for message in control_messages() {
        rules.push(count_and_drop(message, DropReason::Multicast));
    }
    rules.push(rule().goto(POD_RATE));
    rules
}

/// Returns the rules that limit each pod to `rate` packets per second. It may send those of a second at once.
fn rate_rules(rate: NonZeroU32) -> Vec<Rule> {
    let burst = rate.get();
    vec![
        rule()
            .rate_above(Field::INPUT_NAME, DynamicSet::MulticastRates.name(), rate.get(), burst)
            .goto(TOO_FAST),
        rule().accept(),
    ]
}

fn too_fast_rules() -> Vec<Rule> {
    vec![
        rule().add_to_set([Field::INPUT_NAME], DynamicSet::FastPorts.name()),
        count_and_drop(rule(), DropReason::MulticastRate),
    ]
}

/// Returns the rules for each copy to a pod or to the other nodes.
fn copy_rules(names: &Names, to_peers: &Rule) -> Vec<Rule> {
    // In hairpin mode, the bridge also makes a copy for the sender.
    let to_sender = rule().within([Field::OUTPUT_NAME, FRAME_FROM], Set::PortMacs.name());
    let mut rules = vec![
        to_sender.drop(),
        rule().equals(FRAME_TYPE, ARP).drop(),
        check_link_only(),
        rule().within([Field::OUTPUT_NAME], Set::Ports.name()).accept(),
    ];
    rules.extend(link_local_rules());
    rules.extend([to_peers.clone().has_prefix(Field::INPUT_NAME, names.port_prefix).accept(), rule().drop()]);
    rules
}

/// Returns the rules that let link-local groups use the forwarding entry for broadcasts, because no node
/// lists them.
fn link_local_rules() -> Vec<Rule> {
    let mut rules = Vec::new();
    for (first, prefix) in LINK_LOCAL_GROUPS {
        let family = IpFamily::of(first);
        let to_group = equals_prefix(rule().ip(family), family.destination(), first, prefix);
        rules.push(to_group.set_frame_destination(BROADCAST_MAC));
    }
    rules
}

/// Returns the rules for frames from pods to the node. Of multicast, it needs only what finds the gateway.
fn to_this_node_rules() -> Vec<Rule> {
    vec![
        rule().equals(FRAME_TO.masked(GROUP_BIT), [0; 6]).accept(),
        rule().equals(FRAME_TYPE, ARP).accept(),
        rule().ipv6().icmpv6(Icmpv6::NeighbourSolicitation).accept(),
        rule().drop(),
    ]
}

fn check_link_only() -> Rule {
    rule().differs(Field::PROTOCOL, UDP).verdict(Verdict::Jump(LINK_ONLY.to_owned()))
}

/// Matches IGMP, and all messages of ICMPv6 except echoes: errors, MLD, neighbour discovery, and those of
/// routers.
fn control_messages() -> [Rule; 2] {
    let icmpv6 = rule().ipv6().equals(Field::PROTOCOL, ICMPV6);
    [igmp(), icmpv6.differs(ICMP_TYPE.masked(ECHO_MASK), ECHO_REQUEST)]
}

fn igmp() -> Rule {
    rule().ipv4().equals(Field::PROTOCOL, IGMP)
}

/// Matches packets to the groups of a family, and to the broadcast addresses: the limited one, and that of
/// the range.
fn to_groups(rule: Rule, family: &PodFamily) -> Vec<Rule> {
    let rule = rule.ip(family.ip);
    let groups = family.multicast;
    let mut rules = vec![equals_prefix(rule.clone(), family.ip.destination(), groups.first, groups.bits)];
    if family.ip == IpFamily::V4 {
        rules.push(rule.clone().equals(DESTINATION, BROADCAST));
        rules.push(rule.equals(DESTINATION, octets(family.range.last())));
    }
    rules
}

fn with_group_bit(rule: Rule) -> Rule {
    rule.equals(FRAME_TO.masked(GROUP_BIT), GROUP_BIT)
}
