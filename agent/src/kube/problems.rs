//! Derives the problems of this Node from the agent's status, which also feeds `weave status` and the metrics.
//!
//! `report` writes them to Kubernetes, as Events and in the condition `WeaveReady`. The first in the order of `Reason` is the
//! most important one.

use std::collections::BTreeMap;

use weave_base::notes::{Reason, Severity, Topic};
use weave_proto::local::status::Status;

use super::condition::Condition;

/// Returns all problems, each with a text that names the remedy. `notes` are the warnings of the status, by topic.
pub(super) fn find_problems(status: &Status, notes: &BTreeMap<Topic, String>) -> BTreeMap<Reason, String> {
    let mut found = BTreeMap::new();
    if let Some(ipam) = status.ipam.as_ref().filter(|ipam| !ipam.ready) {
        let lacks_an_owner = ipam.shares.iter().any(|share| share.addresses > 0 && !share.reachable);
        let problem = if ipam.removed.iter().any(|removed| removed.peer == status.name) {
            Reason::Removed
        } else if ipam.entries.is_empty() || lacks_an_owner {
            Reason::NoQuorum
        } else {
            Reason::RangeExhausted
        };
        found.insert(problem, ipam.state.clone());
    }
    let with_other_secret = status.router.connections.iter().filter(|connection| connection.other_secret);
    let mismatches: Vec<_> =
        with_other_secret.map(|it| format!("{}: {}", it.address.ip(), it.info)).collect();
    if !mismatches.is_empty() {
        found.insert(Reason::SecretMismatch, mismatches.join("; "));
    }
    let ipam_ready = status.ipam.as_ref().is_some_and(|ipam| ipam.ready);
    if ipam_ready && !status.is_ready() {
        found.insert(Reason::NodeNotReady, status.waiting_for.join("; "));
    }
    for (topic, note) in notes {
        let problem = match topic.severity() {
            // Notes with `NodeNotReady` are in `waiting_for`, which is used above. Those about the cluster are not this Node's.
            Severity::Blocking(Reason::NodeNotReady) | Severity::Cluster => continue,
            Severity::Blocking(reason) | Severity::Warning(reason) => reason,
        };
        found.entry(problem).and_modify(|text| *text += &format!("; {note}")).or_insert_with(|| note.clone());
    }
    if !status.node.warnings.is_empty() {
        found.insert(Reason::NodeWarning, status.node.warnings.join("; "));
    }
    found
}

/// Returns the condition `WeaveReady`: whether pods can be attached, and the most important problem.
pub(super) fn ready_condition(status: &Status, problems: &BTreeMap<Reason, String>) -> Condition {
    let is_true = status.is_ready();
    let (reason, message) = match problems.first_key_value() {
        Some((problem, message)) => (problem.as_str(), message.clone()),
        None if is_true => ("WeaveIsUp", "pods can be attached".to_owned()),
        None => (Reason::NodeNotReady.as_str(), status.waiting_for.join("; ")),
    };
    Condition { is_true, reason, message }
}

#[cfg(test)]
mod tests {
    use weave_proto::local::status::{
        ConnectionState, ConnectionStatus, IpamStatus, RemovalState, RemovedStatus,
    };
    use weave_proto::{Nickname, PeerName, PeerUid};

    use super::*;

    fn peer(number: u8) -> PeerName {
        PeerName::from_bits([2, 0, 0, 0, 0, number])
    }

    fn status(ready: bool, state: &str) -> Status {
        let mut status = Status::starting(peer(1), Nickname::lossy("n1"), PeerUid(1));
        status.ipam = Some(IpamStatus {
            state: state.to_owned(),
            ready,
            range: "10.32.0.0/12".parse().unwrap(),
            universe: None,
            shares: Vec::new(),
            entries: Vec::new(),
            allocations: Vec::new(),
            lost: Vec::new(),
            free: None,
            quarantined: 0,
            pending: Vec::new(),
            pending_claims: None,
            refused: Vec::new(),
            removed: Vec::new(),
            checkpoint_number: 0,
            voters: Vec::new(),
        });
        status.waiting_for = if ready { Vec::new() } else { vec![state.to_owned()] };
        status
    }

    fn reasons(status: &Status) -> Vec<&'static str> {
        find_problems(status, &BTreeMap::new()).keys().map(|problem| problem.as_str()).collect()
    }

    fn found_condition(status: &Status) -> Condition {
        ready_condition(status, &find_problems(status, &BTreeMap::new()))
    }

    #[test]
    fn ready_node_has_no_problem() {
        let status = status(true, "ready");
        assert!(reasons(&status).is_empty());
        let expected =
            Condition { is_true: true, reason: "WeaveIsUp", message: "pods can be attached".to_owned() };
        assert_eq!(found_condition(&status), expected);
    }

    #[test]
    fn allocator_states_have_different_reasons() {
        let waiting = status(false, "waiting for a majority of the founders");
        assert_eq!(reasons(&waiting), ["WeaveNoQuorum"]);
        let mut exhausted = status(false, "every address of the range is taken: free some");
        let span =
            weave_proto::AddressRange::new("10.32.0.0".parse().unwrap(), "10.47.255.255".parse().unwrap())
                .unwrap();
        exhausted.ipam.as_mut().unwrap().entries =
            vec![weave_proto::local::status::RingEntryStatus { span, owner: peer(1), version: 1 }];
        let condition = found_condition(&exhausted);
        assert_eq!(condition.reason, "WeaveRangeExhausted");
        assert!(condition.message.contains("free some"));
        exhausted.ipam.as_mut().unwrap().removed =
            vec![RemovedStatus { peer: peer(1), heir: peer(2), state: RemovalState::Acknowledged }];
        assert_eq!(reasons(&exhausted), ["WeavePeerRemoved"]);
    }

    #[test]
    fn ready_node_reports_peer_with_another_secret() {
        let mut status = status(true, "ready");
        status.router.connections = vec![ConnectionStatus {
            tcp: false,
            address: "10.0.0.7:6783".parse().unwrap(),
            outbound: true,
            state: ConnectionState::Retrying,
            peer: None,
            nickname: None,
            info: "the other side holds another cluster secret".to_owned(),
            other_secret: true,
            unanswered: false,
            retry_in_seconds: None,
            method: None,
        }];
        let Condition { is_true, reason, message } = found_condition(&status);
        assert!(is_true && reason == "WeaveSecretMismatch" && message.contains("10.0.0.7"), "{message}");
    }

    #[test]
    fn ready_node_reports_warnings() {
        let mut status = status(true, "ready");
        status.node.warnings = vec!["the route 10.40.0.0/16 takes packets away".to_owned()];
        let Condition { is_true, reason, message } = found_condition(&status);
        assert!(is_true && reason == "WeaveNodeWarning" && message.contains("10.40.0.0/16"), "{message}");
    }

    #[test]
    fn unwritable_store_is_the_reason_before_a_firewall() {
        let mut status = status(true, "ready");
        status.waiting_for = vec!["the disk is full".to_owned()];
        status.node.warnings = vec!["a firewall".to_owned()];
        let problems = find_problems(&status, &[(Topic::Store, status.waiting_for[0].clone())].into());
        let Condition { is_true, reason, .. } = ready_condition(&status, &problems);
        assert_eq!((is_true, reason), (false, "WeaveStore"));
    }

    #[test]
    fn warning_has_the_reason_of_its_topic() {
        let status = status(true, "ready");
        for (topic, reason) in [
            (Topic::Ipv6Mtu, "WeaveIpv6"),
            (Topic::MulticastGroups, "WeaveMulticast"),
            (Topic::FirstSplit, "WeaveClusterObjects"),
        ] {
            let problems = find_problems(&status, &BTreeMap::from([(topic, "text".to_owned())]));
            assert_eq!(ready_condition(&status, &problems).reason, reason);
        }
    }

    #[test]
    fn another_network_is_a_problem_but_an_outage_or_a_policy_is_not() {
        let status = status(true, "ready");
        let notes = BTreeMap::from([
            (Topic::OtherNetwork, "flannel".to_owned()),
            (Topic::ApiServer, "away".to_owned()),
            (Topic::NetworkPolicies, "port 0".to_owned()),
        ]);
        let problems = find_problems(&status, &notes);
        assert_eq!(problems, BTreeMap::from([(Reason::OtherNetwork, "flannel".to_owned())]));
        let expected =
            Condition { is_true: true, reason: "WeaveOtherNetwork", message: "flannel".to_owned() };
        assert_eq!(ready_condition(&status, &problems), expected);
    }
}
