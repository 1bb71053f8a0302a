//! The chains of `inet weave_policy` whose names are constants: the base chains, which send a packet to the
//! chains of its pods, and those that count and drop denied packets.
//!
//! The table for multicast repeats some of them.

use weave_nftables::flow_counters::{self, CounterSet, Packets};
use weave_nftables::uapi::{IFNAMSIZ, PACKET_HOST};
use weave_nftables::{Chain, Field, Icmpv6, IpFamily, Rule, Verdict, octets, packet_path};
use weave_proto::Ipv6Range;

use super::{
    EGRESS, FORBIDDEN, INGRESS, PORT, PROTOCOLS_WITH_PORTS, denials_set, deny_chain, families, set_name,
};
use crate::{Direction, Ruleset};

/// The bits `NF_CT_STATE_BIT(IP_CT_ESTABLISHED)` and `NF_CT_STATE_BIT(IP_CT_RELATED)`.
const ESTABLISHED_OR_RELATED: u32 = (1 << 1) | (1 << 2);
/// The chain that drops IPv6 packets of pods whose address is outside the ruleset's range.
const UNCOVERED_IPV6: &str = "uncovered_ipv6";
const NOTE_UNTRACKED: &str = "note_untracked";

/// Returns the fixed chains of the table `inet`, without those for domain names.
pub(super) fn inet_chains(ruleset: &Ruleset) -> Vec<Chain> {
    let families = families(ruleset);
    let mut chains = vec![
        forward_chain(ruleset),
        input_chain(ruleset),
        count_and_deny(Direction::Egress, families),
        count_and_deny(Direction::Ingress, families),
        drop_uncovered_ipv6(ruleset),
        note_untracked(ruleset),
        // No packet comes here. The kernel reserves room for labels only while a rule sets them.
        Chain { name: "reserve_labels".into(), hook: None, rules: vec![Rule::new().set_labels(FORBIDDEN)] },
    ];
    chains.extend(flow_counters::chains(families, Packets::Dropped));
    chains
}

/// Returns the rules with which both base chains begin. Only the first packet of a connection gets past them.
fn rules_for_open_connections() -> Vec<Rule> {
    let state = Field::CONNECTION_STATE.masked(ESTABLISHED_OR_RELATED.to_ne_bytes());
    vec![
        Rule::new().differs(Field::CONNECTION_LABELS.masked(FORBIDDEN), [0; 16]).drop(),
        Rule::new().ipv6().verdict(Verdict::Jump(UNCOVERED_IPV6.to_owned())),
        Rule::new().differs(state, [0; 4]).accept(),
    ]
}

/// Returns the base chain that applies the policies of both ends to routed packets.
pub(super) fn forward_chain(ruleset: &Ruleset) -> Chain {
    let note_untracked = flow_counters::untracked().verdict(Verdict::Jump(NOTE_UNTRACKED.to_owned()));
    if !ruleset.restricts_pods() {
        return packet_path::POLICIES.chain(vec![note_untracked]);
    }

    let mut rules = rules_for_open_connections();
    rules.push(note_untracked);
    for &family in families(ruleset) {
        rules.push(jump_to_sender(family));
        rules.push(Rule::new().ip(family).map(family.destination(), &set_name(INGRESS, family)));
    }
    packet_path::POLICIES.chain(rules)
}

/// Returns the base chain that applies the sender's policies to packets for the node itself.
pub(super) fn input_chain(ruleset: &Ruleset) -> Chain {
    if !ruleset.restricts_pods() {
        return packet_path::POLICIES_TO_NODE.chain(Vec::new());
    }

    let mut rules = rules_for_open_connections();
    for &family in families(ruleset) {
        if family == IpFamily::V6 {
            // A pod may always find its gateway, as it may with ARP.
            rules.push(Rule::new().ipv6().icmpv6(Icmpv6::NeighbourSolicitation).accept());
        }
        rules.push(jump_to_sender(family));
    }
    packet_path::POLICIES_TO_NODE.chain(rules)
}

/// Returns the chain [`deny_chain`], which first counts the connection for the flow log.
fn count_and_deny(direction: Direction, families: &[IpFamily]) -> Chain {
    let mut chain = list_and_drop(direction, families);
    chain.rules.insert(0, Rule::new().verdict(Verdict::Jump(flow_counters::CHAIN.to_owned())));
    chain
}

/// Returns the chain that lists the pods with untracked packets, which the flow log misses. While policies
/// apply, `forward` accepts established connections first, so the check does not slow them down.
fn note_untracked(ruleset: &Ruleset) -> Chain {
    let padded_bridge = padded_name(ruleset.names.bridge);
    let from_pod =
        Rule::new().equals(Field::INPUT_NAME, padded_bridge).equals(Field::PACKET_TYPE, [PACKET_HOST]);
    let to_pod = Rule::new().has_prefix(Field::OUTPUT_NAME, ruleset.names.port_prefix);
    let mut rules = Vec::new();
    for &family in families(ruleset) {
        let set = CounterSet::Untracked.name(family);
        rules.push(from_pod.clone().ip(family).add_to_set([family.source()], &set));
        rules.push(to_pod.clone().ip(family).add_to_set([family.destination()], &set));
    }
    Chain { name: NOTE_UNTRACKED.into(), hook: None, rules }
}

/// Pads the name of a device with zeros. A comparison without them would match every name that begins with
/// it. A name that is too long for a device is cut. It then lacks the final zero, and matches no device.
pub(super) fn padded_name(device: &str) -> Vec<u8> {
    let mut name = device.as_bytes().to_vec();
    name.resize(IFNAMSIZ, 0);
    name
}

/// Returns the rule that sends a packet to the chain of its sender's policies.
pub(super) fn jump_to_sender(family: IpFamily) -> Rule {
    Rule::new().ip(family).map(family.source(), &set_name(EGRESS, family))
}

/// Returns the chain that drops IPv6 packets from and to the bridge, unless the pod's address is in the
/// ruleset's range.
///
/// The maps have only addresses in that range, so other addresses would escape all policies. The
/// anti-spoofing filter at the pod's port normally drops such packets first. But it is in another table,
/// which keeps an earlier IPv6 prefix if the kernel refuses a change. Only IPv6 packets jump to this chain.
fn drop_uncovered_ipv6(ruleset: &Ruleset) -> Chain {
    let mut rules = Vec::new();
    if ruleset.multicast_range.is_some() {
        // With br_netfilter, multicast (ff00::/8) comes here after the table for multicast has judged it.
        let (field, groups) = Field::IPV6_DESTINATION.leading(&[0xff], 8);
        rules.push(Rule::new().ipv6().equals(field, groups).verdict(Verdict::Return));
    }
    let padded_bridge = padded_name(ruleset.names.bridge);
    let pod_ends = [(Field::INPUT_NAME, Field::IPV6_SOURCE), (Field::OUTPUT_NAME, Field::IPV6_DESTINATION)];
    for (device, address) in pod_ends {
        let mut rule = Rule::new().equals(device, &padded_bridge);
        if let Some(range) = ruleset.ipv6 {
            let (field, prefix) = ipv6_prefix(address, range);
            rule = rule.ipv6().differs(field, prefix);
        }
        rules.push(rule.drop());
    }
    Chain { name: UNCOVERED_IPV6.into(), hook: None, rules }
}

/// Returns the leading bits of the field `address`, and the value that they have in the addresses of pods.
pub(super) fn ipv6_prefix(address: Field, range: Ipv6Range) -> (Field, Vec<u8>) {
    address.leading(&octets(range.cidr().first()), range.cidr().prefix())
}

/// Returns the chain [`deny_chain`], which adds the connection to [`denials_set`] and drops the packet.
pub(super) fn list_and_drop(direction: Direction, families: &[IpFamily]) -> Chain {
    let mut rules = Vec::new();
    for &family in families {
        let denials = set_name(denials_set(direction), family);
        let key = |port| [family.source(), family.destination(), Field::PROTOCOL, port];
        let has_ports = Rule::new().within([Field::PROTOCOL], PROTOCOLS_WITH_PORTS);
        rules.push(has_ports.ip(family).add_to_set(key(PORT), &denials).drop());
        rules.push(Rule::new().ip(family).add_to_set(key(Field::NO_PORT), &denials).drop());
    }
    // If the set is full, the rules above end before their verdict.
    rules.push(Rule::new().drop());
    Chain { name: deny_chain(direction).into(), hook: None, rules }
}
