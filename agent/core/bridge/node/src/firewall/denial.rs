//! Finds the operator's rule of iptables that has dropped the agent's test packets.
//!
//! The search follows such a packet through the output of `iptables -S`. It skips the chains that other programs write for
//! themselves, and the rules with a condition that it does not know.

use std::net::IpAddr;

use weave_nftables::IpFamily;
use weave_proto::Cidr;

use super::advice::{Blockage, Denial, Traffic};
use super::foreign::Manager;
use super::hook_counters::outside_address;
use super::iptables::{IPTABLES_FORWARD, Operation, run};
use super::listed_rule::{ListedRule, RuleOption};
use super::programs::operators_chain;

/// The kernel refuses loops, so this only bounds the search in a listing that is misread.
const MAX_JUMPS: usize = 16;

/// Returns the rule that causes a blockage of forwarded packets. `None` if no such rule is found.
pub(crate) fn find(blockage: &Blockage) -> Option<Denial> {
    // firewalld forgets changes to its chains, and has commands of its own.
    let chains = blockage.suspects.iter().filter(|chain| chain.manager() != Some(Manager::Firewalld));
    chains.filter(|chain| chain.is_iptables()).find_map(|chain| {
        let listing = run(chain.program(), Operation::ListAll)
            .inspect_err(|error| tracing::debug!(%error, "cannot list the rules of iptables"))
            .ok()?;
        find_in(&listing, chain.program(), blockage)
    })
}

fn find_in(listing: &str, program: &'static str, blockage: &Blockage) -> Option<Denial> {
    let rules: Vec<_> = listing.lines().filter_map(ListedRule::parse).collect();
    match (Search { rules, blockage }).follow(IPTABLES_FORWARD, 0)? {
        End::Accepted => None,
        End::Denied { rule, position } => {
            Some(Denial { program, rule: rule.line.to_owned(), chain: rule.chain.to_owned(), position })
        }
    }
}

enum End<'a> {
    Accepted,
    Denied { rule: &'a ListedRule<'a>, position: usize },
}

struct Search<'a> {
    rules: Vec<ListedRule<'a>>,
    blockage: &'a Blockage,
}

impl Search<'_> {
    /// Returns `None` if the packet returns from the chain.
    fn follow(&self, chain: &str, jumps: usize) -> Option<End<'_>> {
        for (rule, position) in self.rules.iter().filter(|rule| rule.chain == chain).zip(1..) {
            if !rule.conditions().all(|condition| self.meets(condition)) {
                continue;
            }
            match rule.target() {
                Some("ACCEPT") => return Some(End::Accepted),
                Some("DROP" | "REJECT") => return Some(End::Denied { rule, position }),
                Some("RETURN") => return None,
                // A target that is no chain, such as LOG, has no rules.
                target => {
                    let next = target.and_then(operators_chain).filter(|_| jumps < MAX_JUMPS);
                    if let Some(end) = next.and_then(|next| self.follow(next, jumps + 1)) {
                        return Some(end);
                    }
                }
            }
        }
        None
    }

    /// Returns whether the first packet of a local pod's connection is known to meet the condition.
    fn meets(&self, condition: &RuleOption<'_>) -> bool {
        let Blockage { traffic, range, names, .. } = *self.blockage;
        let is_in_network =
            |address: IpAddr| condition.value.parse::<Cidr>().is_ok_and(|it| it.contains(address));
        let covers_pods = is_in_network(range.first()) && is_in_network(range.last());
        let matches = match condition.name {
            "-m" => return matches!(condition.value, "conntrack" | "state"),
            "-s" => covers_pods,
            "-d" if traffic == Traffic::BetweenPods => covers_pods,
            "-d" => is_in_network(outside_address(IpFamily::of(range.first()))),
            "-i" => matches_device(condition.value, names.bridge),
            "--ctstate" | "--state" => condition.value.split(',').any(|state| state == "NEW"),
            _ => return false,
        };
        matches != condition.is_negated
    }
}

/// Compares a device's name with a pattern of iptables, in which a final `+` stands for any rest.
fn matches_device(pattern: &str, device: &str) -> bool {
    match pattern.strip_suffix('+') {
        Some(prefix) => device.starts_with(prefix),
        None => device == pattern,
    }
}

#[cfg(test)]
mod tests {
    use weave_proto::names::USUAL;

    use super::*;
    use crate::firewall::foreign::FilterHook;

    const OURS: &str = "-A FORWARD -i weave -m comment --comment weave-forward-accept -j ACCEPT";

    fn find(listing: &str) -> Option<String> {
        let range = "10.32.0.0/12".parse().unwrap();
        let blockage = Blockage {
            traffic: Traffic::Forwarded,
            range,
            names: &USUAL,
            hook: FilterHook::Forward,
            suspects: Vec::new(),
            cause: None,
        };
        find_in(listing, "iptables", &blockage).map(|denial| denial.rule)
    }

    #[test]
    fn denial_is_found_only_before_the_accept_rules() {
        for rules in [
            "-A FORWARD -s 10.0.0.0/8 -m comment --comment \"not ! -s here\" -j DROP",
            "-A FORWARD ! -i eth0 -m conntrack --ctstate NEW -j REJECT --reject-with icmp-port-unreachable",
            "-A FORWARD -j DOCKER-USER\n-A DOCKER-USER -d 203.0.113.2/32 -j DROP\n-A DOCKER-USER -j DROP",
            "-A FORWARD -s 10.0.0.0/8 -g office\n-A office -j LOG\n-A office -j DROP",
            "-A FORWARD -j ufw-before-forward\n-A ufw-user-forward -s 10.32.0.0/12 -j DROP",
        ] {
            assert_eq!(find(&format!("{rules}\n{OURS}")).as_deref(), rules.lines().last());
            assert_eq!(find(&format!("{OURS}\n{rules}")), None);
        }
    }

    #[test]
    fn denials_of_other_packets_are_not_blamed() {
        for rules in [
            "-A FORWARD -d 203.0.113.2/32 -j DROP",
            "-A FORWARD -p tcp -m tcp --dport 25 -j DROP",
            "-A FORWARD -m conntrack --ctstate INVALID -j DROP",
            "-A FORWARD -i docker0 -o docker0 -j DROP",
            "-A FORWARD ! -s 10.0.0.0/8 -j DROP",
            "-A FORWARD -j DOCKER-USER\n-A DOCKER-USER -s 10.32.0.0/12 -j RETURN\n-A DOCKER-USER -j DROP",
        ] {
            assert_eq!(find(rules), None, "{rules}");
        }
    }
}
