//! Finds a rule of the operator that would deny packets of pods, if the agent's accept rules did not precede
//! it.
//!
//! The input is the output of `iptables -S`. The search starts behind the agent's rules in FORWARD, and
//! follows jumps. It skips the chains that other programs write for themselves, and rules that deny
//! everything: the agent's rules exist to override these.

use std::collections::BTreeSet;

use weave_kernel::names::routed_devices;
use weave_proto::names::USUAL;
use weave_proto::{Cidr, Names};

use super::iptables::{IPTABLES_FORWARD, has_our_comment};
use super::programs::operators_chain;

/// The options that select certain packets.
const SELECTORS: [&str; 6] = ["-s", "-d", "-i", "-o", "-p", "--match-set"];

/// Which packets a rule applies to, together with the jumps to its chain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    AllPackets,
    SelectedPackets,
}

/// Returns a rule that would deny packets of pods without the agent's accept rules. `range` has the addresses of pods.
pub(crate) fn overridden_rule<'a>(listing: &'a str, names: &Names, range: Cidr) -> Option<&'a str> {
    let mut pending = Vec::new();
    for rule in rules_of(listing, IPTABLES_FORWARD).skip_while(|rule| !has_our_comment(rule)) {
        pending.push((rule, Reach::AllPackets));
    }

    let mut visited = BTreeSet::new();
    while let Some((rule, mut reach)) = pending.pop() {
        if !can_match_pods(rule, names, range) {
            continue;
        }
        if SELECTORS.iter().any(|option| value(rule, option).is_some()) {
            reach = Reach::SelectedPackets;
        }

        let Some(target) = value(rule, "-j").or_else(|| value(rule, "-g")) else { continue };
        let is_denial = matches!(target, "DROP" | "REJECT");
        if is_denial && reach == Reach::SelectedPackets {
            return Some(rule);
        }

        // A target that is no chain, such as ACCEPT, has no rules.
        let Some(chain) = operators_chain(target) else { continue };
        let is_new = visited.insert((chain, reach));
        if is_new {
            pending.extend(rules_of(listing, chain).map(|rule| (rule, reach)));
        }
    }
    None
}

fn rules_of<'a>(listing: &'a str, chain: &'a str) -> impl Iterator<Item = &'a str> {
    listing.lines().filter(move |rule| value(rule, "-A") == Some(chain))
}

/// Returns the word after an option. Skips comments, which are in quotes.
fn value<'a>(rule: &'a str, option: &str) -> Option<&'a str> {
    let unquoted = rule.split('"').step_by(2);
    let words = unquoted.flat_map(str::split_whitespace);
    words.skip_while(|word| *word != option).nth(1)
}

fn is_negated(rule: &str, option: &str) -> bool {
    rule.contains(&format!("! {option} "))
}

/// Returns whether an address of `range` can meet the rule's condition `-s` or `-d`.
fn fits_address(rule: &str, option: &str, range: Cidr) -> bool {
    match value(rule, option).and_then(|text| text.parse::<Cidr>().ok()) {
        Some(network) if is_negated(rule, option) => {
            !(network.contains(range.first()) && network.contains(range.last()))
        }
        Some(network) => network.overlaps(range),
        None => true,
    }
}

/// Returns whether a device of the agent can meet the rule's condition `-i` or `-o`.
fn fits_device(rule: &str, option: &str, names: &Names) -> bool {
    let Some(pattern) = value(rule, option) else { return true };
    let is_ours = names.is_port(pattern)
        || matches_device(pattern, names.port_prefix)
        || routed_devices(names).into_iter().any(|device| matches_device(pattern, device));
    is_ours != is_negated(rule, option)
}

/// Compares a device's name with a pattern of iptables, in which a final `+` stands for any rest.
fn matches_device(pattern: &str, device: &str) -> bool {
    match pattern.strip_suffix('+') {
        Some(prefix) => device.starts_with(prefix),
        None => device == pattern,
    }
}

/// Returns whether a pod can be the sender or the receiver of a packet that the rule matches.
fn can_match_pods(rule: &str, names: &Names, range: Cidr) -> bool {
    // With second names, the agent's rules leave out the bridge of Weave Net.
    let names_weave_net = value(rule, "-i") == Some(USUAL.bridge) || value(rule, "-o") == Some(USUAL.bridge);
    if names.are_second() && names_weave_net {
        return false;
    }

    let fits_sender = fits_address(rule, "-s", range) && fits_device(rule, "-i", names);
    let fits_receiver = fits_address(rule, "-d", range) && fits_device(rule, "-o", names);
    fits_sender || fits_receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: &str = "-A FORWARD -i weave -m comment --comment weave-forward-accept -j ACCEPT";

    fn find(listing: &str) -> Option<&str> {
        overridden_rule(listing, &USUAL, "10.32.0.0/12".parse().unwrap())
    }

    #[test]
    fn denials_for_pods_are_found_only_behind_the_accept_rules() {
        for rules in [
            "-A FORWARD -d 203.0.113.2/32 -j DROP",
            "-A FORWARD -i eth0 -o veth+ -j REJECT --reject-with icmp-port-unreachable",
            "-A FORWARD -j DOCKER-USER\n-A DOCKER-USER -p tcp -m comment --comment \"no -j ACCEPT\" -j DROP",
            "-A FORWARD -s 10.0.0.0/8 -g office\n-A office -j DROP",
            "-A FORWARD -j ufw-before-forward\n-A ufw-user-forward -s 10.32.0.5/32 -o eth0 -j DROP",
        ] {
            assert_eq!(find(&format!("{OURS}\n{rules}")), rules.lines().last());
            assert_eq!(find(&format!("{rules}\n{OURS}")), None);
            assert_eq!(find(rules), None);
        }
    }

    #[test]
    fn defaults_and_denials_for_other_packets_are_ignored() {
        for rules in [
            "-A FORWARD -j REJECT --reject-with icmp-host-prohibited",
            "-A FORWARD -m conntrack --ctstate INVALID -j DROP",
            "-A FORWARD -i docker0 -o docker0 -j DROP",
            "-A FORWARD -s 192.168.0.0/16 -o eth0 -j DROP",
            "-A FORWARD ! -s 10.0.0.0/8 -d 203.0.113.2/32 -j DROP",
            "-A FORWARD -j DOCKER\n-A DOCKER ! -i docker0 -o docker0 -j DROP",
            "-A FORWARD -j KUBE-SERVICES\n-A KUBE-SERVICES -d 10.96.0.9/32 -j REJECT",
            "-A FORWARD -j ufw-before-forward\n-A ufw-user-input -p tcp -j DROP",
        ] {
            assert_eq!(find(&format!("{OURS}\n{rules}")), None);
        }
    }
}
