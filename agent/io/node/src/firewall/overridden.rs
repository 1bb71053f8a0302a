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

// The options of iptables.
const APPEND_TO: &str = "-A";
const JUMP: &str = "-j";
const GOTO: &str = "-g";
const SOURCE: &str = "-s";
const DESTINATION: &str = "-d";
const INPUT_DEVICE: &str = "-i";
const OUTPUT_DEVICE: &str = "-o";
const PROTOCOL: &str = "-p";
const IN_SET: &str = "--match-set";
/// The options that select certain packets.
const SELECTORS: [&str; 6] = [SOURCE, DESTINATION, INPUT_DEVICE, OUTPUT_DEVICE, PROTOCOL, IN_SET];

/// Which packets a rule applies to, together with the jumps to its chain.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    AllPackets,
    SelectedPackets,
}

/// Returns a rule that would deny packets of pods without the agent's accept rules. `range` has the addresses of pods.
pub(crate) fn overridden_rule<'a>(listing: &'a str, names: &Names, range: Cidr) -> Option<&'a str> {
    let mut pending = Vec::new();
    for rule in rules_of(listing, IPTABLES_FORWARD).skip_while(|rule| !has_our_comment(rule.line)) {
        pending.push((rule, Reach::AllPackets));
    }

    let mut visited = BTreeSet::new();
    while let Some((rule, reach_of_chain)) = pending.pop() {
        if !rule.can_match_pods(names, range) {
            continue;
        }
        let reach = if rule.selects_packets() { Reach::SelectedPackets } else { reach_of_chain };
        if rule.is_denial() && reach == Reach::SelectedPackets {
            return Some(rule.line);
        }

        // A target that is no chain, such as ACCEPT, has no rules.
        let Some(chain) = rule.target().and_then(operators_chain) else { continue };
        let is_new = visited.insert((chain, reach));
        if is_new {
            pending.extend(rules_of(listing, chain).map(|rule| (rule, reach)));
        }
    }
    None
}

fn rules_of<'a>(listing: &'a str, chain: &'a str) -> impl Iterator<Item = ListedRule<'a>> {
    listing.lines().map(|line| ListedRule { line }).filter(move |rule| rule.value(APPEND_TO) == Some(chain))
}

/// A line of `iptables -S`, such as `-A FORWARD ! -s 10.0.0.0/8 -j DROP`.
#[derive(Clone, Copy)]
struct ListedRule<'a> {
    line: &'a str,
}

impl<'a> ListedRule<'a> {
    /// Returns the words outside of comments, which are in quotes.
    fn words(self) -> impl Iterator<Item = &'a str> {
        let unquoted = self.line.split('"').step_by(2);
        unquoted.flat_map(str::split_whitespace)
    }

    /// Returns the word after an option.
    fn value(self, option: &str) -> Option<&'a str> {
        self.words().skip_while(|word| *word != option).nth(1)
    }

    fn is_negated(self, option: &str) -> bool {
        self.words().zip(self.words().skip(1)).any(|pair| pair == ("!", option))
    }

    /// Returns the verdict, or the chain in which a matching packet continues.
    fn target(self) -> Option<&'a str> {
        self.value(JUMP).or_else(|| self.value(GOTO))
    }

    fn is_denial(self) -> bool {
        matches!(self.target(), Some("DROP" | "REJECT"))
    }

    fn selects_packets(self) -> bool {
        SELECTORS.iter().any(|option| self.value(option).is_some())
    }

    /// Returns whether a pod can be the sender or the receiver of a packet that the rule matches.
    fn can_match_pods(self, names: &Names, range: Cidr) -> bool {
        // The agent uses its second set of device names next to Weave Net. Its rules then leave out Weave Net's bridge.
        let devices = [self.value(INPUT_DEVICE), self.value(OUTPUT_DEVICE)];
        if names.are_second() && devices.contains(&Some(USUAL.bridge)) {
            return false;
        }

        let fits_sender = self.fits_address(SOURCE, range) && self.fits_device(INPUT_DEVICE, names);
        let fits_receiver = self.fits_address(DESTINATION, range) && self.fits_device(OUTPUT_DEVICE, names);
        fits_sender || fits_receiver
    }

    /// Returns whether an address of `range` can meet the rule's condition on the source or the destination.
    fn fits_address(self, option: &str, range: Cidr) -> bool {
        // A condition that is no prefix, such as a mask with gaps, may fit any address.
        let Some(Ok(network)) = self.value(option).map(str::parse::<Cidr>) else { return true };
        if self.is_negated(option) {
            let covers_range = network.contains(range.first()) && network.contains(range.last());
            !covers_range
        } else {
            network.overlaps(range)
        }
    }

    /// Returns whether a device of the agent can meet the rule's condition on the input or the output device.
    fn fits_device(self, option: &str, names: &Names) -> bool {
        let Some(pattern) = self.value(option) else { return true };
        let is_ours = names.is_port(pattern)
            || matches_device(pattern, names.port_prefix)
            || routed_devices(names).into_iter().any(|device| matches_device(pattern, device));
        if self.is_negated(option) { !is_ours } else { is_ours }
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
    use super::*;

    const OURS: &str = "-A FORWARD -i weave -m comment --comment weave-forward-accept -j ACCEPT";

    fn find(listing: &str) -> Option<&str> {
        overridden_rule(listing, &USUAL, "10.32.0.0/12".parse().unwrap())
    }

    #[test]
    fn denials_for_pods_are_found_only_behind_the_accept_rules() {
        for rules in [
            "-A FORWARD -d 203.0.113.2/32 -j DROP",
            "-A FORWARD -s 10.0.0.0/8 -o eth0 -m comment --comment \"not ! -s here\" -j DROP",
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
