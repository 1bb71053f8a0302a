//! Adds and removes the rules by which iptables and ip6tables accept forwarded packets of pods.
//!
//! Five rules in FORWARD accept the packets from and to the bridge and the tunnel devices, and those to pods' ports.
//! The agent adds them only if a probe was dropped, marks them with a comment, and removes them in `weave reset` and
//! with `--forward-accept never`.
//!
//! They override only the chain's default, never a rule that denies certain packets ([`placement`]). The agent moves them
//! when such a rule is appended.

mod placement;

use std::{fmt, io};

use weave_kernel::{Netlink, nftables};
use weave_nftables::{Batch, Field, IpFamily, Object, Rule, TableFamily, kind};
use weave_proto::Names;
use weave_proto::names::USUAL;

use self::placement::{Role, right_place};
use super::elements::TUNNEL_PREFIX;
use super::foreign::ForeignChain;
use super::iptables::{
    COMMENT, IPTABLES_FORWARD, IPTABLES_TABLE, Operation, has_our_comment, legacy_program, nft_program, run,
};
use super::iptables_legacy;
use super::listed_rule::ListedRule;

/// Which chains get the accept rules.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// All, because a probe was dropped.
    Proven,
    /// Only those that have some of them. These can be in the wrong place, or fewer if another program has deleted some.
    IfPresent,
}

/// The result of [`insert_accept_rules`].
#[derive(Default)]
#[must_use]
pub(crate) struct Insertion {
    /// The texts of the added and moved rules. They stay in place after an error.
    pub(crate) added: Vec<String>,
    /// Why the other rules were not added.
    pub(crate) error: Option<io::Error>,
}

/// Completes the accept rules in FORWARD of `iptables-nft` and `iptables-legacy`, if they have this chain, and moves
/// them to their place. Stops at the first error.
pub(crate) fn insert_accept_rules(
    netfilter: &Netlink,
    names: &Names,
    family: IpFamily,
    chains: &[ForeignChain],
    need: Need,
) -> Insertion {
    let mut added = Vec::new();
    let mut forward_chains = chains.iter().filter(|chain| is_iptables_forward(chain, family));
    let result = forward_chains.try_for_each(|chain| {
        if chain.is_legacy() {
            insert_legacy(legacy_program(family), names, need, &mut added)
        } else {
            insert_nft(netfilter, names, family, need).map(|texts| added.extend(texts))
        }
    });
    Insertion { added, error: result.err() }
}

fn is_iptables_forward(chain: &ForeignChain, family: IpFamily) -> bool {
    chain.family == family && chain.chain == IPTABLES_FORWARD && chain.is_iptables()
}

/// Returns the rules of FORWARD before the right place of the accept rules, and those in it.
fn split_at_place<T>(rules: &[T], role: impl Fn(&T) -> Role) -> (&[T], &[T]) {
    let place = right_place(&Vec::from_iter(rules.iter().map(role)));
    rules.split_at(place.end).0.split_at(place.start)
}

/// Adds the missing accept rules in a form that `iptables-nft` lists, and returns their texts. The agent adds them by netlink,
/// because iptables refuses to change a chain with rules that it does not understand.
///
/// Deletes all other rules with the comment, such as the copies that a saved ruleset has brought back.
fn insert_nft(netfilter: &Netlink, names: &Names, family: IpFamily, need: Need) -> io::Result<Vec<String>> {
    let rules = forward_rules(netfilter, family)?;
    if need == Need::IfPresent && !rules.iter().any(contains_our_comment) {
        return Ok(Vec::new());
    }
    let (before, in_place) = split_at_place(&rules, Role::of_object);

    let mut batch = Batch::new();
    let mut changed = Vec::new();
    let mut surplus: Vec<_> = in_place.iter().collect();
    for devices in accepted_devices(names) {
        let mut rule = Rule::new();
        for device in &devices {
            rule = device.add_to(rule);
        }
        let rule =
            rule.iptables_accept().commented_object(family.into(), IPTABLES_TABLE, IPTABLES_FORWARD, COMMENT);
        if let Some(index) = surplus.iter().position(|found| rule.is_covered_by(found)) {
            surplus.remove(index);
            continue;
        }
        match before.last() {
            Some(previous) => batch.insert_rule_after(&rule, previous),
            None => batch.insert_rule(&rule),
        }
        changed.push(format!(
            "{} -I FORWARD {} {} -j ACCEPT",
            nft_program(family),
            before.len() + 1,
            as_arguments(&devices)
        ));
    }
    for obsolete in before.iter().chain(surplus).filter(|rule| contains_our_comment(rule)) {
        batch.delete_rule(obsolete);
    }

    if !batch.is_empty() {
        netfilter.transaction(&batch.finish())?;
    }
    Ok(changed)
}

/// A condition of iptables on the device by which a packet arrives (`-i`) or leaves (`-o`).
struct DeviceMatch {
    side: Side,
    is_negated: bool,
    pattern: DevicePattern,
}

#[derive(Clone, Copy)]
enum DevicePattern {
    Name(&'static str),
    /// The start of a name.
    Prefix(&'static str),
}

impl fmt::Display for DevicePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Prefix(prefix) => write!(f, "{prefix}+"),
        }
    }
}

enum Side {
    Input,
    Output,
}

impl DeviceMatch {
    fn input(pattern: DevicePattern) -> Self {
        Self { side: Side::Input, is_negated: false, pattern }
    }

    fn output(pattern: DevicePattern) -> Self {
        Self { side: Side::Output, is_negated: false, pattern }
    }

    fn negated(self) -> Self {
        Self { is_negated: true, ..self }
    }

    /// Returns the condition as arguments of iptables.
    fn arguments(&self) -> String {
        let negation = if self.is_negated { "! " } else { "" };
        let option = match self.side {
            Side::Input => "-i",
            Side::Output => "-o",
        };
        format!("{negation}{option} {}", self.pattern)
    }

    fn add_to(&self, rule: Rule) -> Rule {
        let field = match self.side {
            Side::Input => Field::INPUT_NAME,
            Side::Output => Field::OUTPUT_NAME,
        };
        match self.pattern {
            DevicePattern::Prefix(prefix) if self.is_negated => rule.lacks_prefix(field, prefix),
            DevicePattern::Prefix(prefix) => rule.has_prefix(field, prefix),
            // iptables compares a whole name with its terminating zero, and without further padding.
            DevicePattern::Name(name) if self.is_negated => rule.differs(field, format!("{name}\0")),
            DevicePattern::Name(name) => rule.equals(field, format!("{name}\0")),
        }
    }
}

fn as_arguments(devices: &[DeviceMatch]) -> String {
    devices.iter().map(DeviceMatch::arguments).collect::<Vec<_>>().join(" ")
}

/// Returns the conditions of each accept rule.
fn accepted_devices(names: &Names) -> [Vec<DeviceMatch>; 5] {
    let bridge = DevicePattern::Name(names.bridge);
    let ports = DevicePattern::Prefix(names.port_prefix);
    // Packets between other networks and the pods of other nodes pass only a tunnel device.
    let tunnels = DevicePattern::Prefix(TUNNEL_PREFIX);
    if !names.are_second() {
        return [
            vec![DeviceMatch::input(bridge)],
            vec![DeviceMatch::output(bridge)],
            vec![DeviceMatch::output(ports)],
            vec![DeviceMatch::input(tunnels)],
            vec![DeviceMatch::output(tunnels)],
        ];
    }
    // The agent uses its second set of device names while its predecessor, Weave Net, may have the usual ones.
    // Weave Net's own rules and policies decide on the packets of its bridge.
    let old = DevicePattern::Name(USUAL.bridge);
    [
        vec![DeviceMatch::input(bridge), DeviceMatch::output(old).negated()],
        vec![DeviceMatch::input(old).negated(), DeviceMatch::output(bridge)],
        vec![DeviceMatch::input(old).negated(), DeviceMatch::output(ports)],
        vec![DeviceMatch::input(tunnels), DeviceMatch::output(old).negated()],
        vec![DeviceMatch::input(old).negated(), DeviceMatch::output(tunnels)],
    ]
}

fn forward_rules(netfilter: &Netlink, family: IpFamily) -> io::Result<Vec<Object>> {
    nftables::list(netfilter, kind::RULE, family.into(), &[IPTABLES_TABLE, IPTABLES_FORWARD])
        .map_err(io::Error::other)
}

/// Returns the rules in FORWARD with the agent's comment.
fn our_rules(netfilter: &Netlink, family: IpFamily) -> io::Result<Vec<Object>> {
    let mut rules = forward_rules(netfilter, family)?;
    rules.retain(contains_our_comment);
    Ok(rules)
}

/// Searches all bytes of a rule for the comment, which the versions of iptables store in different ways.
fn contains_our_comment(rule: &Object) -> bool {
    rule.attributes.windows(COMMENT.len()).any(|bytes| bytes == COMMENT.as_bytes())
}

/// Adds the missing accept rules with a `program` like `iptables-legacy`, one by one, and notes them in `added`. Then
/// it deletes the misplaced ones, so that pods lose no packet.
fn insert_legacy(program: &str, names: &Names, need: Need, added: &mut Vec<String>) -> io::Result<()> {
    let listed = match run(program, Operation::ListChain(IPTABLES_FORWARD)) {
        // No packet is dropped, and the table may have only rules of other programs.
        Err(error) if need == Need::IfPresent => {
            tracing::debug!(%error, "cannot search iptables-legacy for accept rules");
            return Ok(());
        }
        result => result?,
    };
    let rules: Vec<_> = listed.lines().filter_map(ListedRule::parse).collect();
    if need == Need::IfPresent && !rules.iter().any(|rule| has_our_comment(rule.line)) {
        return Ok(());
    }
    let (before, in_place) = split_at_place(&rules, Role::of_listed);

    for devices in accepted_devices(names) {
        let options = format!("{} -m comment --comment {COMMENT} -j ACCEPT", as_arguments(&devices));
        let line = format!("-A {IPTABLES_FORWARD} {options}");
        if !in_place.iter().any(|rule| rule.line == line) {
            let rule = format!("{IPTABLES_FORWARD} {} {options}", before.len() + 1);
            run(program, Operation::Insert(&rule))?;
            added.push(format!("{program} -I {rule}"));
        }
    }
    for misplaced in before.iter().filter(|rule| has_our_comment(rule.line)) {
        run(program, Operation::Delete(misplaced.line.trim_start_matches("-A ")))?;
    }
    Ok(())
}

/// The result of [`remove_accepts`].
#[derive(Default)]
#[must_use]
pub(crate) struct Removal {
    /// Descriptions of the removed rules.
    pub(crate) removed: Vec<String>,
    /// Why other rules may remain. Further errors are in the log.
    pub(crate) first_error: Option<io::Error>,
}

impl Removal {
    fn add_error(&mut self, error: io::Error) {
        if self.first_error.is_none() {
            self.first_error = Some(error);
        } else {
            tracing::debug!(%error, "cannot remove further accept rules");
        }
    }
}

/// Removes the accept rules, and continues after an error. Skips `iptables-legacy` if its rules cannot be
/// listed.
pub(crate) fn remove_accepts(netfilter: &Netlink) -> Removal {
    let mut removal = Removal::default();
    for family in [IpFamily::V4, IpFamily::V6] {
        match remove_nft(netfilter, family) {
            Ok(description) => removal.removed.extend(description),
            Err(error) => removal.add_error(error),
        }

        let program = legacy_program(family);
        for rule in removable_legacy_rules(family) {
            match run(program, Operation::Delete(&rule)) {
                Ok(_) => removal.removed.push(format!("the rule {rule} of {program}")),
                Err(error) => removal.add_error(error),
            }
        }
    }
    removal
}

/// Removes the accept rules from the table of `iptables-nft`, and describes them. `None` if it has none.
fn remove_nft(netfilter: &Netlink, family: IpFamily) -> io::Result<Option<String>> {
    let rules = our_rules(netfilter, family)?;
    if rules.is_empty() {
        return Ok(None);
    }
    let mut batch = Batch::new();
    for rule in &rules {
        batch.delete_rule(rule);
    }
    netfilter.transaction(&batch.finish())?;

    let count = rules.len();
    let table_family = TableFamily::from(family).name();
    Ok(Some(format!("{count} rules with the comment {COMMENT} in {table_family} filter FORWARD")))
}

/// Returns the accept rules that `iptables-legacy` lists, as arguments for their deletion.
fn removable_legacy_rules(family: IpFamily) -> Vec<String> {
    if !iptables_legacy::tables(family).iter().any(|table| table == IPTABLES_TABLE) {
        return Vec::new();
    }
    let listed = match run(legacy_program(family), Operation::ListChain(IPTABLES_FORWARD)) {
        Ok(listed) => listed,
        // The program is not installed, so the agent has added no rules with it.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Vec::new(),
        // The table may have only rules of other programs, so this must not fail a reset.
        Err(error) => {
            tracing::debug!(%error, "cannot search iptables-legacy for accept rules");
            return Vec::new();
        }
    };

    let own_lines = listed.lines().filter(|line| has_our_comment(line));
    own_lines.map(|line| line.trim_start_matches("-A ").trim_end().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use weave_proto::names::SECOND;

    use super::*;

    #[test]
    fn accept_rules_of_second_names_leave_out_the_bridge_of_weave_net() {
        let shown = |names| accepted_devices(names).map(|devices| as_arguments(&devices));
        assert_eq!(shown(&USUAL), ["-i weave", "-o weave", "-o vethwe+", "-i weave-+", "-o weave-+"]);
        let second = [
            "-i weave2 ! -o weave",
            "! -i weave -o weave2",
            "! -i weave -o vethw2+",
            "-i weave-+ ! -o weave",
            "! -i weave -o weave-+",
        ];
        assert_eq!(shown(&SECOND), second);
    }
}
