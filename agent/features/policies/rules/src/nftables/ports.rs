//! Translates the conditions on ports, which the rules for pods and those for multicast groups share.

use weave_nftables::{Field, Rule};

use super::elements::{port_set_name, protocols};
use super::{PORT, PROTOCOLS};
use crate::{Condition, Ruleset};

/// Adds the conditions on ports to a rule. Returns a copy for each protocol that can meet them, or only the rule if there are
/// no such conditions.
pub(super) fn on_ports(rule: &Rule, conditions: &[Condition], ruleset: &Ruleset) -> Vec<Rule> {
    let sets: Vec<&String> = conditions
        .iter()
        .filter_map(|condition| if let Condition::Port(set) = condition { Some(set) } else { None })
        .collect();
    if sets.is_empty() {
        return vec![rule.clone()];
    }

    let mut rules = Vec::new();
    for (protocol, number) in PROTOCOLS {
        // The rule for an unknown set stays, so that the kernel refuses it.
        if sets
            .iter()
            .filter_map(|&name| ruleset.sets.get(name))
            .all(|set| protocols(set).contains(&protocol))
        {
            let of_protocol = rule.clone().equals(Field::PROTOCOL, [number]);
            rules.push(sets.iter().fold(of_protocol, |rule, name| {
                rule.within([Field::SOURCE_PORT, PORT], &port_set_name(name, protocol))
            }));
        }
    }
    rules
}
