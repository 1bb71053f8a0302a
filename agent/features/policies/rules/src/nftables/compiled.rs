//! Translates the compiled sets and chains of a ruleset into those of the kernel, for each family.
//!
//! A kernel set has addresses of only one family. So with IPv6, each set of addresses gets a second one, its
//! *twin*.

use weave_nftables::{Chain, Element, Field, IpFamily, KeyField, Rule, Set, TableFamily, Verdict};

use super::elements::SetEncoder;
use super::{ITSELF, PORT, deny_chain, families, multicast, set_name};
use crate::{ChainRule, ChainVerdict, Condition, Direction, Elements, Ruleset};

/// Returns the name and the elements of a compiled set, and then those of its twin if it has one.
pub(super) fn compiled_elements(
    ruleset: &Ruleset,
    table_family: TableFamily,
    name: &str,
    set: &Elements,
) -> Vec<(String, Vec<Element>)> {
    let encoder = SetEncoder { ruleset, table_family };
    let mut sets = vec![(name.to_owned(), encoder.encode(set))];
    if has_twin(ruleset, set) {
        sets.push((set_name(name, IpFamily::V6), encoder.encode_twin(set, ruleset.ipv6_ranges(name))));
    }
    sets
}

pub(super) const fn has_twin(ruleset: &Ruleset, set: &Elements) -> bool {
    ruleset.ipv6.is_some() && has_addresses(set)
}

const fn has_addresses(set: &Elements) -> bool {
    !matches!(set, Elements::Ports(_))
}

/// Returns the kernel's sets for a compiled one: one per family, or only one if it has no addresses.
pub(super) fn kernel_sets(name: &str, set: &Elements, families: &[IpFamily]) -> Vec<Set> {
    if has_addresses(set) {
        families.iter().map(|&family| kernel_set(name, set, family)).collect()
    } else {
        // Both families share the set. `V4` gives it the name without a suffix.
        vec![kernel_set(name, set, IpFamily::V4)]
    }
}

fn kernel_set(name: &str, set: &Elements, family: IpFamily) -> Set {
    let address = KeyField::address(family);
    let key = match set {
        Elements::Addresses(_) => vec![address],
        Elements::Ports(_) => vec![KeyField::Protocol, KeyField::Port],
        Elements::PodPorts(_) | Elements::Blocks(_) => vec![address, KeyField::Protocol, KeyField::Port],
        // A pod's address, and one that it has resolved.
        Elements::Domains(_) => vec![address, address],
    };
    let has_ranges = matches!(set, Elements::Ports(_) | Elements::Blocks(_));
    Set { has_ranges, ..Set::new(set_name(name, family), key) }
}

/// Returns the kernel's chain for a compiled one.
pub(super) fn kernel_chain(
    name: &str,
    chain: &crate::Chain,
    ruleset: &Ruleset,
    table_family: TableFamily,
) -> Chain {
    let mut rules = Vec::new();
    for rule in &chain.rules {
        // Multicast is never translated, and this table has no connection tracking.
        if table_family == TableFamily::Bridge && rule.conditions.contains(&Condition::Published) {
            continue;
        }
        rules.extend(kernel_rules(rule, chain.direction, families(ruleset)));
        if table_family == TableFamily::Bridge && chain.direction == Direction::Egress {
            rules.extend(multicast::rules_for_groups(rule, ruleset));
        }
    }
    Chain { name: name.to_owned().into(), hook: None, rules }
}

/// Returns the kernel's rules for a compiled one: one per family, or only one if it compares no addresses.
fn kernel_rules(compiled: &ChainRule, direction: Direction, families: &[IpFamily]) -> Vec<Rule> {
    let verdict = match &compiled.verdict {
        // An accept would skip the policies of the connection's other end.
        ChainVerdict::Allow => Verdict::Return,
        ChainVerdict::Deny => Verdict::Goto(deny_chain(direction).to_owned()),
        ChainVerdict::Goto(chain) => Verdict::Goto(chain.clone()),
    };
    if let Some(rule) = matching_only_ports(&compiled.conditions) {
        return vec![rule.verdict(verdict)];
    }

    let mut rules = Vec::new();
    for &family in families {
        rules.push(matching(&compiled.conditions, direction, family).verdict(verdict.clone()));
    }
    rules
}

/// Like [`matching`], but for both families at once. `None` if a condition compares an address.
fn matching_only_ports(conditions: &[Condition]) -> Option<Rule> {
    let mut rule = Rule::new();
    for condition in conditions {
        let Condition::Port(set) = condition else { return None };
        rule = rule.within([Field::PROTOCOL, PORT], set);
    }
    Some(rule)
}

/// Returns a rule without a verdict that matches the packets which meet all conditions.
fn matching(conditions: &[Condition], direction: Direction, family: IpFamily) -> Rule {
    let peer = match direction {
        Direction::Egress => family.destination(),
        Direction::Ingress => family.source(),
    };

    let mut rule = Rule::new();
    let mut checks_family = false;
    for condition in conditions {
        let (fields, set) = match condition {
            Condition::Port(set) => {
                rule = rule.within([Field::PROTOCOL, PORT], set);
                continue;
            }
            Condition::Peer(set) | Condition::OtherPeer(set) => (vec![peer.clone()], set.as_str()),
            Condition::PeerAndPort(set) => (vec![peer.clone(), Field::PROTOCOL, PORT], set.as_str()),
            Condition::Domain(set) => (vec![family.source(), family.destination()], set.as_str()),
            Condition::Itself => (vec![family.source(), family.destination()], ITSELF),
            // That set has the address of each restricted pod twice.
            Condition::Published => (vec![original_destination(family); 2], ITSELF),
        };

        // The place of an address in the packet depends on the family. So the rule checks that before its
        // first address.
        if !checks_family {
            rule = rule.ip(family);
            checks_family = true;
        }
        let set = set_name(set, family);
        let is_negated = matches!(condition, Condition::OtherPeer(_) | Condition::Published);
        rule = if is_negated { rule.outside(fields, &set) } else { rule.within(fields, &set) };
    }
    rule
}

const fn original_destination(family: IpFamily) -> Field {
    match family {
        IpFamily::V4 => Field::ORIGINAL_IPV4_DESTINATION,
        IpFamily::V6 => Field::ORIGINAL_IPV6_DESTINATION,
    }
}
