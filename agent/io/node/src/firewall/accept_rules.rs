//! Adds and removes the rules by which iptables and ip6tables accept forwarded packets of pods.
//!
//! There are three rules at the start of FORWARD. They accept packets from the bridge, to the bridge and to
//! pods' ports. The agent adds them only if a probe was dropped, marks them with a comment, and removes them
//! in `weave reset` and with `--forward-accept never`.

use std::{fmt, io};

use weave_kernel::{Netlink, nftables};
use weave_nftables::{Batch, Field, IpFamily, Object, Rule, TableFamily, kind};
use weave_proto::Names;
use weave_proto::names::USUAL;

use super::foreign::{Backend, ForeignChain};
use super::iptables::{
    COMMENT, IPTABLES_FORWARD, IPTABLES_TABLE, Operation, has_our_comment, has_rule, legacy_program,
    nft_program, run,
};
use super::iptables_legacy;

/// The result of [`insert_accept_rules`].
#[derive(Default)]
#[must_use]
pub(crate) struct Insertion {
    /// The texts of the added rules. They stay in place after an error.
    pub(crate) added: Vec<String>,
    /// Why the other rules were not added.
    pub(crate) error: Option<io::Error>,
}

/// Adds the accept rules to FORWARD of `iptables-nft` and `iptables-legacy`, if they have this chain. Stops
/// at the first error.
pub(crate) fn insert_accept_rules(
    netfilter: &Netlink,
    names: &Names,
    family: IpFamily,
    chains: &[ForeignChain],
) -> Insertion {
    let mut insertion = Insertion::default();
    let forward_chains = || chains.iter().filter(|chain| is_iptables_forward(chain, family));
    if forward_chains().any(|chain| chain.backend == Backend::Nftables(family.into())) {
        match insert_nft(netfilter, names, family) {
            Ok(added) => insertion.added = added,
            Err(error) => return Insertion { added: Vec::new(), error: Some(error) },
        }
    }
    if forward_chains().any(ForeignChain::is_legacy) {
        let legacy = insert_legacy(legacy_program(family), names);
        insertion.added.extend(legacy.added);
        insertion.error = legacy.error;
    }
    insertion
}

fn is_iptables_forward(chain: &ForeignChain, family: IpFamily) -> bool {
    chain.family == family && chain.table == IPTABLES_TABLE && chain.chain == IPTABLES_FORWARD
}

/// Adds the missing accept rules as `iptables-nft` 1.8.9 to 1.8.13 writes them, and returns their texts. The
/// agent adds them by netlink, because iptables refuses to change a chain with rules that it does not
/// understand.
fn insert_nft(netfilter: &Netlink, names: &Names, family: IpFamily) -> io::Result<Vec<String>> {
    let existing = our_rules(netfilter, family)?;
    let mut batch = Batch::new();
    let mut changed = Vec::new();
    for devices in accepted_devices(names) {
        let mut rule = Rule::new();
        for device in &devices {
            rule = device.add_to(rule);
        }
        let rule = rule.iptables_accept(COMMENT).object(family.into(), IPTABLES_TABLE, IPTABLES_FORWARD);
        if !existing.iter().any(|found| rule.is_covered_by(found)) {
            batch.insert_rule(&rule);
            changed.push(format!("{} -I FORWARD {} -j ACCEPT", nft_program(family), as_arguments(&devices)));
        }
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
fn accepted_devices(names: &Names) -> [Vec<DeviceMatch>; 3] {
    let bridge = DevicePattern::Name(names.bridge);
    let ports = DevicePattern::Prefix(names.port_prefix);
    if !names.are_second() {
        return [
            vec![DeviceMatch::input(bridge)],
            vec![DeviceMatch::output(bridge)],
            vec![DeviceMatch::output(ports)],
        ];
    }
    // The agent uses its second set of device names while its predecessor, Weave Net, may have the usual ones.
    // Weave Net's own rules and policies decide on the packets of its bridge.
    let old = DevicePattern::Name(USUAL.bridge);
    [
        vec![DeviceMatch::input(bridge), DeviceMatch::output(old).negated()],
        vec![DeviceMatch::input(old).negated(), DeviceMatch::output(bridge)],
        vec![DeviceMatch::input(old).negated(), DeviceMatch::output(ports)],
    ]
}

/// Returns the rules in FORWARD with the agent's comment.
fn our_rules(netfilter: &Netlink, family: IpFamily) -> io::Result<Vec<Object>> {
    let mut rules = nftables::list(netfilter, kind::RULE, family.into(), &[IPTABLES_TABLE, IPTABLES_FORWARD])
        .map_err(io::Error::other)?;
    rules.retain(contains_our_comment);
    Ok(rules)
}

/// Searches all bytes of a rule for the comment, so that the rule's expressions need not be decoded.
fn contains_our_comment(rule: &Object) -> bool {
    rule.attributes.windows(COMMENT.len()).any(|bytes| bytes == COMMENT.as_bytes())
}

/// Adds the missing accept rules with a `program` like `iptables-legacy`, one by one. Stops at the first error.
fn insert_legacy(program: &str, names: &Names) -> Insertion {
    let mut added = Vec::new();
    for devices in accepted_devices(names) {
        let rule =
            format!("{IPTABLES_FORWARD} {} -m comment --comment {COMMENT} -j ACCEPT", as_arguments(&devices));
        match has_rule(program, &rule) {
            Ok(true) => continue,
            Ok(false) => {}
            // Insert it anyway. A missing rule cuts pods off, while a duplicate is harmless.
            Err(error) => tracing::debug!(%error, "cannot check whether an accept rule exists"),
        }
        if let Err(error) = run(program, Operation::Insert(&rule)) {
            return Insertion { added, error: Some(error) };
        }
        added.push(format!("{program} -I {rule}"));
    }
    Insertion { added, error: None }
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
    if !iptables_legacy::has_filter_table(family) {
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

/// Returns the output of `iptables -S`, if the chain may have the agent's accept rules.
pub(crate) fn list_if_has_accepts(netfilter: &Netlink, chain: &ForeignChain) -> io::Result<Option<String>> {
    if !chain.is_iptables() {
        return Ok(None);
    }
    // Netlink shows the rules of `iptables-nft`, which saves starting that program for nothing.
    let lacks_accepts = !chain.is_legacy() && our_rules(netfilter, chain.family)?.is_empty();
    if lacks_accepts {
        return Ok(None);
    }
    run(chain.program(), Operation::ListAll).map(Some)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use weave_proto::names::SECOND;

    use super::*;

    #[test]
    fn accept_rules_of_second_names_leave_out_the_bridge_of_weave_net() {
        let shown = |names| accepted_devices(names).map(|devices| as_arguments(&devices));
        assert_eq!(shown(&USUAL), ["-i weave", "-o weave", "-o vethwe+"]);
        assert_eq!(shown(&SECOND), ["-i weave2 ! -o weave", "! -i weave -o weave2", "! -i weave -o vethw2+"]);
    }

    #[test]
    fn legacy_rule_is_inserted_unless_its_check_finds_it() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("iptables").display().to_string();
        // iptables exits with 1 if the rule is missing, and with 4 if another process keeps its lock.
        for (check_code, expected) in [(0, 0), (1, 3), (4, 3)] {
            let script = format!("#!/bin/sh\ncase \"$*\" in *' -C '*) exit {check_code} ;; esac");
            // If this process wrote the file, another test's child could inherit it, and execve(2) would fail.
            let write = r#"echo "$1" > "$0" && chmod +x "$0""#;
            assert!(Command::new("sh").args(["-c", write, &program, &script]).status().unwrap().success());

            let Insertion { added, error } = insert_legacy(&program, &USUAL);
            assert!(error.is_none(), "exit code {check_code}: {error:?}");
            assert_eq!(added.len(), expected, "exit code {check_code}");
        }
    }
}
