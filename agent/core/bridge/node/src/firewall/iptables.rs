//! Names the variants of iptables, their table and chains, and runs them.

use std::io;
use std::process::{Command, Stdio};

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
    /// Adds the rule at the position that follows the name of its chain, from 1.
    Insert(&'a str),
    /// Deletes the first rule that equals this one.
    Delete(&'a str),
}

impl Operation<'_> {
    fn add_to(self, process: &mut Command) {
        match self {
            Self::ListAll => process.arg("-S"),
            Self::ListChain(chain) => process.args(["-S", chain]),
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

/// Returns whether FORWARD of `iptables-legacy` is known to accept all packets: by its policy, and with no
/// rules but the agent's. A chain that cannot be listed may drop any packet.
pub fn legacy_accepts_all(family: IpFamily) -> bool {
    let is_harmless = |line: &str| line == "-P FORWARD ACCEPT" || has_our_comment(line);
    match run(legacy_program(family), Operation::ListChain(IPTABLES_FORWARD)) {
        Ok(rules) => rules.lines().all(is_harmless),
        Err(error) => {
            tracing::debug!(%error, "cannot list the rules of iptables-legacy");
            false
        }
    }
}

/// Returns whether a line of `iptables -S` is a rule of the agent.
pub(super) fn has_our_comment(line: &str) -> bool {
    line.split_whitespace().any(|word| word == COMMENT)
}

/// Runs a variant of iptables, and returns its output.
///
/// # Errors
/// Returns `NotFound` if the program is not installed, and the program's own message if it fails.
pub(super) fn run(program: &str, operation: Operation<'_>) -> io::Result<String> {
    let mut command = Command::new(program);
    command.args(["-w", LOCK_TIMEOUT]).stdin(Stdio::null());
    operation.add_to(&mut command);
    let output = command.output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!(
            "{program}: {}",
            String::from_utf8_lossy(&output.stderr).trim_end()
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}
