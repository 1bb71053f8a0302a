//! Names the variants of iptables, their table and chains, and runs them.

use std::io;
use std::process::{Command, Output, Stdio};

use weave_nftables::IpFamily;

/// The comment of the agent's rules, by which it finds them again. `iptables -S` does not quote a single
/// word.
pub(super) const COMMENT: &str = "weave-forward-accept";
/// The table of `iptables-legacy` and `iptables-nft`, and its chains for forwarded packets and for packets to
/// this node.
pub(super) const IPTABLES_TABLE: &str = "filter";
pub(super) const IPTABLES_FORWARD: &str = "FORWARD";
pub(super) const IPTABLES_INPUT: &str = "INPUT";
/// Seconds that iptables waits for another iptables process.
const LOCK_TIMEOUT: &str = "5";

/// What iptables does in its filter table. A rule is the name of its chain and its options, separated by spaces.
#[derive(Clone, Copy)]
pub(super) enum Operation<'a> {
    /// Prints the rules of all chains.
    ListAll,
    ListChain(&'a str),
    /// Fails unless the rule exists.
    Check(&'a str),
    /// Adds the rule at the start of its chain.
    Insert(&'a str),
    Delete(&'a str),
}

impl Operation<'_> {
    fn add_to(self, process: &mut Command) {
        match self {
            Self::ListAll => process.arg("-S"),
            Self::ListChain(chain) => process.args(["-S", chain]),
            Self::Check(rule) => process.arg("-C").args(rule.split_whitespace()),
            Self::Insert(rule) => process.arg("-I").args(rule.split_whitespace()),
            Self::Delete(rule) => process.arg("-D").args(rule.split_whitespace()),
        };
    }
}

/// Returns the program for iptables rules outside nf_tables.
pub const fn legacy_program(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "iptables-legacy",
        IpFamily::V6 => "ip6tables-legacy",
    }
}

/// Returns the program for iptables rules in nf_tables.
pub const fn nft_program(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "iptables-nft",
        IpFamily::V6 => "ip6tables-nft",
    }
}

/// Returns whether FORWARD of `iptables-legacy` accepts all packets: by its policy, and with no rules but the
/// agent's.
pub fn legacy_accepts_all(family: IpFamily) -> bool {
    let is_harmless = |line: &str| line == "-P FORWARD ACCEPT" || has_our_comment(line);
    run(legacy_program(family), Operation::ListChain(IPTABLES_FORWARD))
        .is_ok_and(|rules| rules.lines().all(is_harmless))
}

/// Returns whether a line of `iptables -S` is a rule of the agent.
pub(super) fn has_our_comment(line: &str) -> bool {
    line.split_whitespace().any(|word| word == COMMENT)
}

/// Runs a command of iptables. The rules of `iptables-legacy` cannot be changed by netlink. Returns its
/// output, or its error message.
pub(super) fn run(program: &str, operation: Operation<'_>) -> io::Result<String> {
    let mut process = Command::new(program);
    process.args(["-w", LOCK_TIMEOUT]).stdin(Stdio::null());
    operation.add_to(&mut process);
    let Output { status, stdout, stderr } = process.output()?;
    if !status.success() {
        return Err(io::Error::other(format!("{program}: {}", String::from_utf8_lossy(&stderr).trim_end())));
    }
    Ok(String::from_utf8_lossy(&stdout).trim_end().to_owned())
}
