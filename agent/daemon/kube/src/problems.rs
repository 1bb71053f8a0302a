//! Shows the agent's problems as Kubernetes does: by reason. `report` writes them as Events and in the
//! condition `WeaveReady`.

use weave_reporting::notes::ProblemKind;
use weave_status::problems::Problems;

use super::condition::Condition;

/// A reason, and the texts of all problems that have it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ReasonMessage {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// Returns the problems that the Node shows, the most important first.
pub(super) fn by_reason(problems: &Problems) -> Vec<ReasonMessage> {
    let mut sorted = Vec::from_iter(problems.iter());
    // `ProblemKind` is ordered by importance.
    sorted.sort_by_key(|problem| problem.kind);

    let mut groups: Vec<(&'static str, Vec<_>)> = Vec::new();
    for problem in sorted {
        let Some(reason) = problem.kind.node_reason() else { continue };
        match groups.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, group)) => group.push(problem),
            None => groups.push((reason, vec![problem])),
        }
    }

    let mut messages = Vec::new();
    for (reason, group) in groups {
        let sentences: Vec<_> = group.iter().flat_map(|problem| problem.sentences()).collect();
        messages.push(ReasonMessage { reason, message: sentences.join("; ") });
    }
    messages
}

/// Returns the condition `WeaveReady`: whether new pods get a working network, and the most important
/// problem.
pub(super) fn ready_condition(problems: &Problems) -> Condition {
    let is_blocked = problems.blocking().next().is_some();
    let is_cut_off = problems.iter().any(|problem| problem.kind == ProblemKind::CutOff);
    let mut reasons = by_reason(problems).into_iter();
    // Other agents look for the reason of `CutOff` (see `cut_off`), so only a blocking problem may replace
    // it.
    let first = if is_cut_off && !is_blocked {
        reasons.find(|problem| Some(problem.reason) == ProblemKind::CutOff.node_reason())
    } else {
        reasons.next()
    };
    let ReasonMessage { reason, message } = first
        .unwrap_or_else(|| ReasonMessage { reason: "WeaveIsUp", message: "pods can be attached".to_owned() });
    Condition { is_true: !is_blocked && !is_cut_off, reason, message }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use weave_proto::local::status::{RemovalState, RemovedStatus, Status};

    use super::*;
    use weave_status::problems::{Problem, ProblemTracker};
    use weave_status::samples::{peer, sample};

    /// Returns the condition after these kinds were raised, each with its name as the text.
    fn condition(status: &mut Status, kinds: &[ProblemKind]) -> Condition {
        let raised = kinds.iter().map(|&kind| Problem::new(kind, format!("{kind:?}"))).collect();
        ready_condition(&ProblemTracker::default().update(status, raised, 0))
    }

    #[test]
    fn lost_peer_outage_or_bad_policy_leaves_the_node_up() {
        let expected =
            Condition { is_true: true, reason: "WeaveIsUp", message: "pods can be attached".to_owned() };
        assert_eq!(
            condition(&mut sample(), &[ProblemKind::ApiServer, ProblemKind::NetworkPolicies]),
            expected
        );
    }

    #[test]
    fn allocator_states_have_different_reasons() {
        let mut status = sample();
        let ipam = status.ipam.as_mut().unwrap();
        (ipam.ready, ipam.state) = (false, "no address".to_owned());
        let expected = |reason| Condition { is_true: false, reason, message: "no address".to_owned() };
        assert_eq!(condition(&mut status, &[]), expected("WeaveNoQuorum"));
        status.ipam.as_mut().unwrap().shares.retain(|share| share.reachable);
        assert_eq!(condition(&mut status, &[]), expected("WeaveRangeExhausted"));
        status.ipam.as_mut().unwrap().entries.clear();
        assert_eq!(condition(&mut status, &[]), expected("WeaveNoQuorum"));
        status.ipam.as_mut().unwrap().removed =
            vec![RemovedStatus { peer: peer(1), heir: peer(2), state: RemovalState::Acknowledged }];
        assert_eq!(condition(&mut status, &[]), expected("WeavePeerRemoved"));
    }

    #[test]
    fn ready_node_reports_peer_with_another_secret() {
        let mut status = sample();
        status.router.connections[2].other_secret = true;
        let Condition { is_true, reason, message } = condition(&mut status, &[]);
        assert!(is_true && reason == "WeaveSecretMismatch" && message.contains("10.0.0.9"), "{message}");
        assert_eq!(status.problems.len(), sample().problems.len(), "the status names the connection once");
    }

    #[test]
    fn condition_names_all_problems_of_the_most_important_reason() {
        let mut status = sample();
        status.node.warnings = vec!["a firewall".to_owned()];
        for (kinds, is_true, reason, message) in [
            (&[ProblemKind::Ipv6Mtu][..], true, "WeaveNodeWarning", "a firewall"),
            (&[ProblemKind::OtherNetwork], true, "WeaveOtherNetwork", "OtherNetwork"),
            (&[ProblemKind::FullBridge, ProblemKind::Store], false, "WeaveStore", "Store"),
            (
                &[ProblemKind::PolicyAccess, ProblemKind::FirstSplit],
                true,
                "WeaveClusterObjects",
                "FirstSplit; PolicyAccess",
            ),
        ] {
            assert_eq!(
                condition(&mut status, kinds),
                Condition { is_true, reason, message: message.to_owned() }
            );
        }
    }

    #[test]
    fn status_readiness_and_condition_agree_on_every_kind() {
        for &kind in ProblemKind::ALL {
            let mut status = sample();
            let Condition { is_true, reason, .. } = condition(&mut status, &[kind]);
            assert_eq!(status.is_ready(), !kind.category().blocks_pods(), "{kind:?}");
            assert_eq!(is_true, status.is_ready() && kind != ProblemKind::CutOff, "{kind:?}");
            assert_eq!(reason, kind.node_reason().unwrap_or("WeaveIsUp"));
            assert!(is_true || kind.node_reason().is_some(), "{kind:?} blocks pods, so it needs a reason");
            assert!(status.problems.iter().any(|line| line.category == kind.category()), "{kind:?}");
        }
    }

    #[test]
    fn manual_lists_exactly_the_reasons_of_the_kinds() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/tasks/kubernetes/troubleshooting.md");
        let page = std::fs::read_to_string(page).unwrap();
        let first_cells = page.lines().filter_map(|line| line.split('|').nth(1)).map(str::trim);
        let listed =
            BTreeSet::from_iter(first_cells.filter(|cell| cell.starts_with("Weave") && !cell.contains(' ')));
        assert_eq!(
            listed,
            BTreeSet::from_iter(ProblemKind::ALL.iter().filter_map(|kind| kind.node_reason()))
        );
    }
}
