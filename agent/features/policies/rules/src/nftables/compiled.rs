//! Translates the compiled sets and chains of a ruleset into those of the kernel, for each family.
//!
//! A kernel set has addresses of only one family. So with IPv6, each set of addresses gets a second one, its
//! *twin*.
//!
//! No set with ranges has the protocol in its key. nft 1.0.6 adds a byte swap to such a lookup, which newer kernels refuse, so
//! it could not load a saved ruleset. A set of ports therefore becomes one set and one rule per protocol.

use weave_nftables::{Chain, Element, Field, IpFamily, KeyField, Rule, Set, TableFamily, Verdict};

use super::elements::{SetEncoder, port_set_name, protocols};
use super::ports::on_ports;
use super::{ITSELF, PORT, deny_chain, families, multicast, set_name};
use crate::{ChainRule, ChainVerdict, Condition, Direction, Elements, Ruleset};

/// Returns the names and elements of the kernel's sets for a compiled one.
pub(super) fn compiled_elements(
    ruleset: &Ruleset,
    table_family: TableFamily,
    name: &str,
    set: &Elements,
) -> Vec<(String, Vec<Element>)> {
    let encoder = SetEncoder { ruleset, table_family };
    let mut sets = encoder.encode(name, set);
    if has_twin(ruleset, set) {
        sets.push((set_name(name, IpFamily::V6), encoder.encode_twin(set, ruleset.ipv6_ranges(name))));
    }
    sets
}

pub(super) const fn has_twin(ruleset: &Ruleset, set: &Elements) -> bool {
    ruleset.ipv6.is_some() && !matches!(set, Elements::Ports(_))
}

/// Returns the kernel's sets for a compiled one: one per family, or one per protocol if it has only ports.
pub(super) fn kernel_sets(name: &str, set: &Elements, families: &[IpFamily]) -> Vec<Set> {
    use KeyField::{Port, Protocol};
    let per_family = |key: fn(KeyField) -> Vec<KeyField>| -> Vec<Set> {
        let of_family = |&family| Set::new(set_name(name, family), key(KeyField::address(family)));
        families.iter().map(of_family).collect()
    };
    // The kernel stores ranges in another way if a key has only one field. So these keys have a further port, which may have
    // any value.
    let sets = match set {
        Elements::Addresses(_) => per_family(|address| vec![address]),
        Elements::Ports(_) => {
            let names = protocols(set).into_iter().map(|protocol| port_set_name(name, protocol));
            names.map(|name| Set::new(name, vec![Port, Port])).collect()
        }
        Elements::PodPorts(_) => per_family(|address| vec![address, Protocol, Port]),
        Elements::Blocks(_) => per_family(|address| vec![address, Port]),
        // A pod's address, and one that it has resolved.
        Elements::Domains(_) => per_family(|address| vec![address, address]),
    };
    let has_ranges = matches!(set, Elements::Ports(_) | Elements::Blocks(_));
    sets.into_iter().map(|set| Set { has_ranges, ..set }).collect()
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
        rules.extend(kernel_rules(rule, chain.direction, ruleset));
        if table_family == TableFamily::Bridge && chain.direction == Direction::Egress {
            rules.extend(multicast::rules_for_groups(rule, ruleset));
        }
    }
    Chain { name: name.to_owned().into(), hook: None, rules }
}

/// Returns the kernel's rules for a compiled one: one per protocol of its ports, and per family if it compares addresses.
fn kernel_rules(compiled: &ChainRule, direction: Direction, ruleset: &Ruleset) -> Vec<Rule> {
    let verdict = match &compiled.verdict {
        // An accept would skip the policies of the connection's other end.
        ChainVerdict::Allow => Verdict::Return,
        ChainVerdict::Deny => Verdict::Goto(deny_chain(direction).to_owned()),
        ChainVerdict::Goto(chain) => Verdict::Goto(chain.clone()),
    };
    let conditions = &compiled.conditions;
    let mut rules = on_ports(&Rule::new(), conditions, ruleset);
    if !conditions.iter().all(|condition| matches!(condition, Condition::Port(_))) {
        let of_family = |&family| {
            rules.iter().map(move |rule| on_addresses(rule.clone(), conditions, direction, family, ruleset))
        };
        rules = families(ruleset).iter().flat_map(of_family).collect();
    }
    rules.into_iter().map(|rule| rule.verdict(verdict.clone())).collect()
}

/// Adds all conditions to a rule that [`on_ports`] does not.
fn on_addresses(
    mut rule: Rule,
    conditions: &[Condition],
    direction: Direction,
    family: IpFamily,
    ruleset: &Ruleset,
) -> Rule {
    let peer = match direction {
        Direction::Egress => family.destination(),
        Direction::Ingress => family.source(),
    };

    let mut checks_family = false;
    for condition in conditions {
        let (fields, set) = match condition {
            Condition::Port(_) => continue,
            Condition::Peer(set) | Condition::OtherPeer(set) => (vec![peer.clone()], set.as_str()),
            Condition::PeerAndPort(set) => match ruleset.sets.get(set) {
                Some(Elements::Blocks(_)) => (vec![peer.clone(), PORT], set.as_str()),
                _ => (vec![peer.clone(), Field::PROTOCOL, PORT], set.as_str()),
            },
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
