//! The table `bridge weave_policy`, which applies the policies to multicast and broadcast.
//!
//! The bridge makes one copy per receiver, and only its own hook knows the receiver's port. So this table
//! repeats the chains and sets of `inet weave_policy`. It judges each copy without connection tracking: the
//! sender's chain sees the group as the destination, and the receiver's chain sees the sender.

use std::time::Duration;

use weave_nftables::uapi::IPPROTO_FRAGMENT;
use weave_nftables::{
    Chain, Element, Field, IpFamily, KeyField, Layer, Rule, Set, Table, TableFamily, Verdict, packet_path,
};
use weave_proto::{Ipv6Range, Names};

use super::chains::{ipv6_prefix, jump_to_sender, list_and_drop, padded_name};
use super::multicast_blocks::covers_groups;
use super::ports::on_ports;
use super::{deny_chain, elements, families, new_table, set_name};
use crate::{ChainRule, ChainVerdict, Condition, Direction, Elements, Ruleset};

/// The map from a pod's port to its chain for ingress.
pub(super) const RECEIVERS: &str = "receivers";
/// The set of each receiver's bridge port and sender's address between which a first fragment has passed.
const FRAGMENTED: &str = "fragmented";
const MAX_FRAGMENTED: u32 = 65_536;
/// How long an element stays in [`FRAGMENTED`]. The fragments of a packet follow each other at once.
const FRAGMENTS_LIFETIME: Duration = Duration::from_secs(1);
/// The chain that judges each copy of a packet.
const COPIES: &str = "copies";
/// The port of the bridge that carries multicast between nodes. Without the final zero, the name would match as
/// a prefix.
const VXLAN_PORT: &str = "weave-mc\0";
/// The bit of a MAC address that marks multicast and broadcast.
const GROUP_BIT: [u8; 6] = [1, 0, 0, 0, 0, 0];
/// Where the IPv4 header has its flags and the fragment offset (RFC 791).
const IPV4_FRAGMENT_AT: u32 = 6;
const IPV4_MORE_FRAGMENTS: u16 = 0x2000;
const IPV4_OFFSET_MASK: u16 = 0x1fff;
/// Where the IPv6 header has the type of the next header (RFC 8200).
const IPV6_NEXT_HEADER_AT: u32 = 6;
/// Where IPv6 has the fragment offset and the flags: at byte 2 of the header after the 40 fixed bytes.
const IPV6_FRAGMENT_AT: u32 = 40 + 2;
const IPV6_OFFSET_MASK: u16 = 0xfff8;
const IPV6_MORE_FRAGMENTS: u16 = 0x0001;

/// Returns the fixed sets that only this table has.
pub(super) fn fixed_sets(families: &[IpFamily]) -> Vec<Set> {
    let mut sets = Vec::new();
    for &family in families {
        let set = Set::new(set_name(FRAGMENTED, family), vec![KeyField::Device, KeyField::address(family)]);
        sets.push(Set { size: Some(MAX_FRAGMENTED), lifetime: Some(FRAGMENTS_LIFETIME), ..set });
    }
    sets.push(Set::verdict_map(RECEIVERS, vec![KeyField::Device]));
    sets
}

/// Returns the chains that do not depend on the policies.
pub(super) fn fixed_chains(ruleset: &Ruleset) -> Vec<Chain> {
    let families = families(ruleset);
    vec![
        base_chain(ruleset.names, &Verdict::Goto(COPIES.to_owned())),
        copies_chain(families, ruleset.ipv6),
        list_and_drop(Direction::Egress, families),
        list_and_drop(Direction::Ingress, families),
    ]
}

/// Returns the chain [`COPIES`].
fn copies_chain(families: &[IpFamily], ipv6: Option<Ipv6Range>) -> Chain {
    let receiver_and_sender = |family: IpFamily| [Field::OUTPUT_NAME, family.source()];
    let mut rules = Vec::new();
    // Only the first fragment has the ports. The others pass if a first fragment has just passed between the
    // same pods.
    for &family in families {
        let is_later = fragments(family, FragmentField::Offset);
        rules.push(is_later.within(receiver_and_sender(family), &set_name(FRAGMENTED, family)).accept());
    }
    rules.extend(families.iter().map(|&family| jump_to_sender(family)));
    rules.push(drop_uncovered_sender(ipv6));
    rules.push(Rule::new().map(Field::OUTPUT_NAME, RECEIVERS));

    // Both ends have allowed a packet that gets this far.
    for &family in families {
        let has_more = fragments(family, FragmentField::MoreFragments);
        rules.push(has_more.add_to_set(receiver_and_sender(family), &set_name(FRAGMENTED, family)));
    }
    Chain { name: COPIES.into(), hook: None, rules }
}

/// Returns the rule that drops IPv6 packets from outside the range of pods. No policy would apply to their
/// sender.
fn drop_uncovered_sender(ipv6: Option<Ipv6Range>) -> Rule {
    let mut rule = Rule::new().ipv6();
    if let Some(range) = ipv6 {
        let (source, prefix) = ipv6_prefix(Field::IPV6_SOURCE, range);
        rule = rule.differs(source, prefix);
    }
    rule.drop()
}

/// The parts of the two header bytes that describe a fragment.
enum FragmentField {
    Offset,
    MoreFragments,
}

/// Matches fragments in which `part` is not zero.
fn fragments(family: IpFamily, part: FragmentField) -> Rule {
    let (ipv4_mask, ipv6_mask) = match part {
        FragmentField::Offset => (IPV4_OFFSET_MASK, IPV6_OFFSET_MASK),
        FragmentField::MoreFragments => (IPV4_MORE_FRAGMENTS, IPV6_MORE_FRAGMENTS),
    };
    match family {
        IpFamily::V4 => {
            let bits = Field::payload(Layer::Network, IPV4_FRAGMENT_AT, 2).masked(ipv4_mask.to_be_bytes());
            Rule::new().ipv4().differs(bits, [0; 2])
        }
        IpFamily::V6 => {
            let next_header = Field::payload(Layer::Network, IPV6_NEXT_HEADER_AT, 1);
            let bits = Field::payload(Layer::Network, IPV6_FRAGMENT_AT, 2).masked(ipv6_mask.to_be_bytes());
            Rule::new().ipv6().equals(next_header, [IPPROTO_FRAGMENT]).differs(bits, [0; 2])
        }
    }
}

/// Returns the additional rules that this table has after a rule of an egress chain.
///
/// The sender's node does not know which pods on other nodes receive a group. So a rule with the action Deny
/// or Pass for some pods must apply to every group. The additional rules repeat it without its condition on
/// the destination.
pub(super) fn rules_for_groups(rule: &ChainRule, ruleset: &Ruleset) -> Vec<Rule> {
    let verdict = match &rule.verdict {
        ChainVerdict::Allow => return Vec::new(),
        ChainVerdict::Deny => Verdict::Goto(deny_chain(Direction::Egress).to_owned()),
        // If that chain allows the packet, the next rules decide for the other receivers.
        ChainVerdict::Goto(chain) => Verdict::Jump(chain.clone()),
    };
    // A rule for containers without labels precedes one for selected pods, which already applies to every
    // group.
    if rule.conditions.iter().any(|condition| matches!(condition, Condition::OtherPeer(_))) {
        return Vec::new();
    }

    let matches = affected_groups(rule, ruleset).into_iter();
    let matches = matches.flat_map(|groups| on_ports(&groups, &rule.conditions, ruleset));
    matches.map(|packets| packets.verdict(verdict.clone())).collect()
}

/// Returns rules without a verdict that match the groups to which a Deny or Pass must apply. Selected pods
/// and nodes affect both families, and blocks only their own.
fn affected_groups(rule: &ChainRule, ruleset: &Ruleset) -> Vec<Rule> {
    let peers = rule.conditions.iter().find_map(|condition| match condition {
        Condition::Peer(set) | Condition::PeerAndPort(set) => ruleset.sets.get_key_value(set),
        Condition::OtherPeer(_)
        | Condition::Port(_)
        | Condition::Domain(_)
        | Condition::Itself
        | Condition::Published => None,
    });
    // A rule without a condition on the destination already matches groups.
    let Some((name, peers)) = peers else { return Vec::new() };
    // Selected pods or nodes may receive any group, and an empty rule matches all of them.
    let Elements::Blocks(ipv4) = peers else { return vec![Rule::new()] };

    let mut rules = Vec::new();
    if ipv4.iter().any(|&(first, last)| covers_groups(first.into(), last.into(), ruleset.multicast_range)) {
        rules.push(Rule::new().ipv4());
    }
    let ipv6_pods = ruleset.ipv6.map(Ipv6Range::cidr);
    if ruleset.ipv6_ranges(name).any(|&(first, last)| covers_groups(first.into(), last.into(), ipv6_pods)) {
        rules.push(Rule::new().ipv6());
    }
    rules
}

/// Returns a table that drops all multicast, for the time until the policies are known.
pub(super) fn dropping_table(names: &Names) -> Table {
    new_table(TableFamily::Bridge, Vec::new(), vec![base_chain(names, &Verdict::Drop)])
}

/// Returns the chain that applies `verdict` to all multicast and broadcast that the bridge forwards.
fn base_chain(names: &Names, verdict: &Verdict) -> Chain {
    let destination_mac = Field::payload(Layer::Link, 0, 6);
    let to_group = Rule::new().equals(destination_mac.masked(GROUP_BIT), GROUP_BIT);
    // Multicast comes from the ports of pods, and from the one that leads to other nodes.
    let from_pod = to_group.clone().has_prefix(Field::INPUT_NAME, names.port_prefix);
    let from_node = to_group.equals(Field::INPUT_NAME, VXLAN_PORT);
    let rules = vec![from_pod.verdict(verdict.clone()), from_node.verdict(verdict.clone())];
    packet_path::MULTICAST_POLICIES.chain(rules)
}

/// Returns the elements of [`RECEIVERS`].
pub(super) fn receivers(ruleset: &Ruleset) -> Vec<Element> {
    let mut receivers = Vec::new();
    for (address, port) in &ruleset.ports {
        if let Some(chain) = ruleset.ingress.get(address) {
            receivers.push(elements::jump(padded_name(port), chain));
        }
    }
    receivers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlong_port_name_is_cut_to_the_key_length() {
        let pod = std::net::Ipv4Addr::new(10, 32, 0, 2);
        let ruleset = Ruleset {
            ports: [(pod, "p".repeat(70_000))].into(),
            ingress: [(pod, "chain".to_owned())].into(),
            ..Ruleset::default()
        };
        assert_eq!(receivers(&ruleset), [elements::jump(vec![b'p'; 16], "chain")]);
    }

    #[test]
    fn denied_block_applies_to_groups_if_it_has_pods_or_reaches_them() {
        for (block, applies) in [
            ("10.40.0.0/16", true),
            ("10.0.0.0/8", true),
            ("128.0.0.0/1", true),
            ("192.0.2.0/24", false),
            ("239.1.0.0/16", false),
        ] {
            let block: ipnetwork::Ipv4Network = block.parse().unwrap();
            let ranges = std::sync::Arc::new([(block.network(), block.broadcast())].into());
            let ruleset = Ruleset {
                sets: [("blocks".to_owned(), Elements::Blocks(ranges))].into(),
                multicast_range: "10.32.0.0/12".parse().ok(),
                ..Ruleset::default()
            };
            let conditions = vec![Condition::PeerAndPort("blocks".to_owned())];
            let added = rules_for_groups(&ChainRule { conditions, verdict: ChainVerdict::Deny }, &ruleset);
            assert_eq!(
                added,
                Vec::from_iter(applies.then(|| Rule::new().ipv4().goto("deny_egress"))),
                "{block}"
            );
        }
    }

    #[test]
    fn rule_that_denies_or_passes_pods_also_applies_to_groups() {
        let ports = [crate::PortRange { protocol: crate::Protocol::Udp, first: 53, last: 53 }];
        let ruleset = Ruleset {
            sets: [
                ("pods".to_owned(), Elements::Addresses(std::sync::Arc::default())),
                ("ports".to_owned(), Elements::Ports(std::sync::Arc::new(ports.into()))),
            ]
            .into(),
            ..Ruleset::default()
        };
        let conditions = vec![Condition::Peer("pods".to_owned()), Condition::Port("ports".to_owned())];
        let added =
            |verdict| rules_for_groups(&ChainRule { conditions: conditions.clone(), verdict }, &ruleset);
        let on_ports =
            || Rule::new().udp().within([Field::SOURCE_PORT, Field::DESTINATION_PORT], "ports_udp");

        assert_eq!(added(ChainVerdict::Allow), []);
        assert_eq!(added(ChainVerdict::Deny), [on_ports().goto("deny_egress")]);
        assert_eq!(
            added(ChainVerdict::Goto("next".to_owned())),
            [on_ports().verdict(Verdict::Jump("next".to_owned()))]
        );
    }
}
