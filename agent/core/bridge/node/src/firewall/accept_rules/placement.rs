//! Decides where in FORWARD the accept rules belong: after every rule that can deny a packet, and before a final catch-all.
//!
//! ```text
//!   Docker's jumps, ufw's rules, the operator's rules │ accept rules │ logging, a catch-all DROP or REJECT, the policy
//! ```
//! So they replace only the chain's default.

use std::ops::Range;

use weave_nftables::uapi::{
    NF_ACCEPT, NF_DROP, NFTA_DATA_VERDICT, NFTA_EXPR_DATA, NFTA_EXPR_NAME, NFTA_IMMEDIATE_DATA,
    NFTA_MATCH_NAME, NFTA_RULE_EXPRESSIONS, NFTA_TARGET_NAME, NFTA_VERDICT_CHAIN, NFTA_VERDICT_CODE,
};
use weave_nftables::{Object, attribute, attributes};

use super::contains_our_comment;
use crate::firewall::foreign::{read_number, read_text};
use crate::firewall::iptables::has_our_comment;
use crate::firewall::listed_rule::ListedRule;
use crate::firewall::programs::is_default_of_ufw;

/// What a rule of FORWARD means for the place of the accept rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It is one of them.
    Own,
    /// It denies all packets.
    CatchAll,
    /// It denies certain packets, leads to another chain, or is not understood.
    MayDeny,
    /// Its order does not matter, or it belongs to the chain's default.
    Other,
}

impl Role {
    fn new(target: Option<&str>, has_conditions: bool) -> Self {
        match target {
            Some("DROP" | "REJECT") if !has_conditions => Self::CatchAll,
            Some("ACCEPT" | "LOG" | "NFLOG") => Self::Other,
            Some(chain) if is_default_of_ufw(chain) => Self::Other,
            Some(_) | None => Self::MayDeny,
        }
    }

    /// Reads a line of `iptables -S`.
    pub(super) fn of_listed(rule: &ListedRule<'_>) -> Self {
        if has_our_comment(rule.line) { Self::Own } else { Self::new(rule.target(), rule.has_conditions()) }
    }

    /// Reads a rule that `iptables-nft` or `nft` has written.
    pub(super) fn of_object(rule: &Object) -> Self {
        if contains_our_comment(rule) {
            return Self::Own;
        }
        let (mut target, mut has_conditions) = (None, false);
        for (_, expression) in attributes(rule.value(NFTA_RULE_EXPRESSIONS).unwrap_or_default()) {
            let data = attribute(expression, NFTA_EXPR_DATA).unwrap_or_default();
            match read_text(expression, NFTA_EXPR_NAME).unwrap_or_default().as_str() {
                "counter" => {}
                "match" if read_text(data, NFTA_MATCH_NAME).as_deref() == Some("comment") => {}
                "target" => target = read_text(data, NFTA_TARGET_NAME),
                "immediate" => target = verdict_name(data),
                "log" => target = Some("LOG".to_owned()),
                "reject" => target = Some("REJECT".to_owned()),
                _ => (target, has_conditions) = (None, true),
            }
        }
        Self::new(target.as_deref(), has_conditions)
    }
}

/// Returns what iptables calls the verdict of an expression `immediate`.
fn verdict_name(data: &[u8]) -> Option<String> {
    let verdict = attribute(attribute(data, NFTA_IMMEDIATE_DATA)?, NFTA_DATA_VERDICT)?;
    match read_number(verdict, NFTA_VERDICT_CODE)? {
        NF_ACCEPT => Some("ACCEPT".to_owned()),
        NF_DROP => Some("DROP".to_owned()),
        _ => read_text(verdict, NFTA_VERDICT_CHAIN),
    }
}

/// Returns the indices at which accept rules are in the right place. Missing ones belong at its start.
///
/// A catch-all is the chain's default if it follows the accept rules, or ends a chain that has none yet. Any other one is
/// meant to stop everything, as after `iptables -I FORWARD -j DROP`.
pub(super) fn right_place(roles: &[Role]) -> Range<usize> {
    let end = match roles.iter().position(|&role| role == Role::Own) {
        Some(own) => own + roles.iter().skip(own).take_while(|&&role| role != Role::CatchAll).count(),
        None => roles.len() - roles.iter().rev().take_while(|&&role| role == Role::CatchAll).count(),
    };
    let last_denial = roles.iter().take(end).rposition(|role| matches!(role, Role::MayDeny | Role::CatchAll));
    last_denial.map_or(0, |index| index + 1)..end
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: &str = "-i weave -m comment --comment weave-forward-accept -j ACCEPT";
    const DENIAL: &str = "-d 203.0.113.2/32 -j DROP";
    const CATCH_ALL: &str =
        "-m comment --comment \"not -d here\" -j REJECT --reject-with icmp-host-prohibited";

    fn place(rules: &[&str]) -> Range<usize> {
        let role = |rule| Role::of_listed(&ListedRule::parse(&format!("-A FORWARD {rule}")).unwrap());
        right_place(&Vec::from_iter(rules.iter().map(role)))
    }

    #[test]
    fn accept_rules_follow_denials_and_precede_the_default() {
        assert_eq!(place(&[]), 0..0);
        assert_eq!(place(&[DENIAL, "-j office", "-m limit --limit 3/min -j LOG", CATCH_ALL]), 2..3);
        assert_eq!(place(&[OWN, DENIAL, "-o eth0 -j ACCEPT", CATCH_ALL]), 2..3);
        assert_eq!(
            place(&["-j ufw-after-forward", "-j ufw-after-logging-forward", "-j ufw-reject-forward"]),
            1..3
        );
    }

    #[test]
    fn rule_behind_the_default_moves_nothing() {
        assert_eq!(place(&[OWN, CATCH_ALL, DENIAL]), 0..1);
    }

    #[test]
    fn catch_all_before_other_rules_is_not_overridden() {
        assert_eq!(place(&[CATCH_ALL, OWN]), 1..2);
        assert_eq!(place(&[CATCH_ALL, "-j DOCKER-USER"]), 2..2);
    }
}
