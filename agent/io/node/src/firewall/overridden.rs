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
    let rules: Vec<_> = listing.lines().filter_map(ListedRule::parse).collect();
    let mut pending = Vec::new();
    for rule in rules_of(&rules, IPTABLES_FORWARD).skip_while(|rule| !has_our_comment(rule.line)) {
        pending.push((rule, Reach::AllPackets));
    }

    let mut visited = BTreeSet::new();
    while let Some((rule, reach_of_chain)) = pending.pop() {
        if !rule.can_match_pods(names, range) {
            continue;
        }
        let reach = if rule.selects_packets { Reach::SelectedPackets } else { reach_of_chain };
        if rule.is_denial() && reach == Reach::SelectedPackets {
            return Some(rule.line);
        }

        // A target that is no chain, such as ACCEPT, has no rules.
        let Some(chain) = rule.target.and_then(operators_chain) else { continue };
        let is_new = visited.insert((chain, reach));
        if is_new {
            pending.extend(rules_of(&rules, chain).map(|rule| (rule, reach)));
        }
    }
    None
}

fn rules_of<'a>(rules: &[ListedRule<'a>], chain: &str) -> impl Iterator<Item = ListedRule<'a>> {
    rules.iter().copied().filter(move |rule| rule.chain == chain)
}

/// A line of `iptables -S`, such as `-A FORWARD ! -s 10.0.0.0/8 -j DROP`.
#[derive(Clone, Copy)]
struct ListedRule<'a> {
    line: &'a str,
    chain: &'a str,
    /// The verdict, or the chain in which a matching packet continues. `None` if the rule only counts.
    target: Option<&'a str>,
    source: AddressCondition,
    destination: AddressCondition,
    input_device: DeviceCondition<'a>,
    output_device: DeviceCondition<'a>,
    /// Whether it has one of the [`SELECTORS`].
    selects_packets: bool,
}

impl<'a> ListedRule<'a> {
    /// Returns `None` if the line is no rule, but declares a chain or its policy.
    fn parse(line: &'a str) -> Option<Self> {
        let words = Words::new(line);
        Some(Self {
            line,
            chain: words.value(APPEND_TO)?,
            target: words.value(JUMP).or_else(|| words.value(GOTO)),
            source: AddressCondition::new(&words, SOURCE),
            destination: AddressCondition::new(&words, DESTINATION),
            input_device: DeviceCondition::new(&words, INPUT_DEVICE),
            output_device: DeviceCondition::new(&words, OUTPUT_DEVICE),
            selects_packets: SELECTORS.iter().any(|option| words.value(option).is_some()),
        })
    }

    fn is_denial(&self) -> bool {
        matches!(self.target, Some("DROP" | "REJECT"))
    }

    /// Returns whether a pod can be the sender or the receiver of a packet that the rule matches.
    fn can_match_pods(&self, names: &Names, range: Cidr) -> bool {
        // The agent uses its second set of device names next to its predecessor, Weave Net. Its rules then
        // leave out Weave Net's bridge.
        let is_about_usual_bridge =
            self.input_device.mentions(USUAL.bridge) || self.output_device.mentions(USUAL.bridge);
        if names.are_second() && is_about_usual_bridge {
            return false;
        }

        let fits_sender = self.source.fits(range) && self.input_device.fits(names);
        let fits_receiver = self.destination.fits(range) && self.output_device.fits(names);
        fits_sender || fits_receiver
    }
}

/// A rule's condition on the source or the destination address.
#[derive(Clone, Copy)]
enum AddressCondition {
    /// The rule has none, or one that is no prefix, such as a mask with gaps. Any address may meet it.
    Any,
    Within(Cidr),
    Outside(Cidr),
}

impl AddressCondition {
    fn new(words: &Words<'_>, option: &str) -> Self {
        match words.value(option).map(str::parse::<Cidr>) {
            Some(Ok(network)) if words.is_negated(option) => Self::Outside(network),
            Some(Ok(network)) => Self::Within(network),
            Some(Err(_)) | None => Self::Any,
        }
    }

    /// Returns whether an address of `range` can meet the condition.
    fn fits(self, range: Cidr) -> bool {
        match self {
            Self::Any => true,
            Self::Within(network) => network.overlaps(range),
            Self::Outside(network) => !network.contains(range.first()) || !network.contains(range.last()),
        }
    }
}

/// A rule's condition on the input or the output device, with a pattern for [`matches_device`].
#[derive(Clone, Copy)]
enum DeviceCondition<'a> {
    Any,
    Matches(&'a str),
    Differs(&'a str),
}

impl<'a> DeviceCondition<'a> {
    fn new(words: &Words<'a>, option: &str) -> Self {
        match words.value(option) {
            Some(pattern) if words.is_negated(option) => Self::Differs(pattern),
            Some(pattern) => Self::Matches(pattern),
            None => Self::Any,
        }
    }

    fn mentions(self, device: &str) -> bool {
        matches!(self, Self::Matches(pattern) | Self::Differs(pattern) if pattern == device)
    }

    /// Returns whether a device of the agent can meet the condition.
    fn fits(self, names: &Names) -> bool {
        match self {
            Self::Any => true,
            Self::Matches(pattern) => matches_own_device(pattern, names),
            Self::Differs(pattern) => !matches_own_device(pattern, names),
        }
    }
}

/// The words of a line outside of its comments, which are in quotes.
struct Words<'a>(Vec<&'a str>);

impl<'a> Words<'a> {
    fn new(line: &'a str) -> Self {
        let unquoted = line.split('"').step_by(2);
        Self(unquoted.flat_map(str::split_whitespace).collect())
    }

    /// Returns the word after an option.
    fn value(&self, option: &str) -> Option<&'a str> {
        let position = self.0.iter().position(|&word| word == option)?;
        self.0.get(position + 1).copied()
    }

    fn is_negated(&self, option: &str) -> bool {
        self.0.windows(2).any(|pair| pair == ["!", option])
    }
}

fn matches_own_device(pattern: &str, names: &Names) -> bool {
    names.is_port(pattern)
        || matches_device(pattern, names.port_prefix)
        || routed_devices(names).into_iter().any(|device| matches_device(pattern, device))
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
            "-A FORWARD -j office\n-A office -p tcp -m comment --comment \"no -j ACCEPT\" -j DROP",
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
