use serde_json::json;
use weave_proto::local::control::FailureCode;
use weave_proto::names::USUAL;
use weave_status::samples::large::name;
use weave_status::samples::peer;

use super::*;
use crate::check::plan::Coverage;

fn finding(number: u8, problem: PathProblem, reason: &str) -> Finding {
    Finding { peer: peer(number), problem, reason: reason.to_owned(), probes_lost: false }
}

/// Creates the result of a check of `nodes` nodes, of which some have findings.
fn summary(nodes: u8, findings: &[(u8, Finding)], failures: &[(u8, Failure)]) -> Summary {
    let report = |number| CheckReport {
        tested: usize::from(nodes) - 1,
        encrypted: 0,
        ipv6: 0,
        limited: Vec::new(),
        firewall: Some(FirewallCheck::default()),
        findings: findings.iter().filter(|(from, _)| *from == number).map(|(_, it)| it.clone()).collect(),
    };
    let answer = |number| {
        let failure = failures.iter().find(|(failed, _)| *failed == number);
        (peer(number), failure.map_or_else(|| Ok(report(number)), |(_, failure)| Err(failure.clone())))
    };
    Summary {
        routes: BTreeMap::new(),
        screen: None,
        plaintext: None,
        health: MeshHealth::new(),
        ports: &USUAL,
        is_locked: false,
        labels: (1..=nodes).map(|number| (peer(number), format!("node{number}"))).collect(),
        answers: (1..=nodes).map(answer).collect(),
        plan: CheckPlan { groups: vec![(1..=nodes).map(peer).collect()], ..CheckPlan::default() },
    }
}

#[test]
fn node_that_has_not_tested_its_firewall_is_named() {
    let mut summary = summary(2, &[], &[]);
    summary.answers.insert(peer(2), Ok(CheckReport::default()));
    assert!(
        summary.is_ok() && summary.to_string().contains("The agents of node2 could not test"),
        "{summary}"
    );
    assert!(summary.to_string().ends_with("it is unknown whether pods can use them.\n"), "{summary}");
}

fn unreachable(number: u8) -> (u8, Failure) {
    (number, Failure::new(FailureCode::Unreachable, "no link leads to it"))
}

#[test]
fn healthy_mesh_gets_no_table() {
    let mut summary = summary(3, &[], &[]);
    assert_eq!(
        summary.to_string(),
        "3 of 3 nodes tested 6 paths.\nAll is well: pods on these nodes can reach each other.\n"
    );
    for report in summary.answers.values_mut().flatten() {
        report.encrypted = 2;
    }
    let text = summary.to_string();
    assert!(text.contains("6 paths must be encrypted, and no test packet on them was readable.\n"), "{text}");
    assert!(summary.is_ok());
}

#[test]
fn single_path_is_counted_in_the_singular() {
    let mut summary = summary(2, &[], &[]);
    let report = CheckReport { tested: 1, encrypted: 1, ipv6: 1, ..CheckReport::default() };
    summary.answers.insert(peer(1), Ok(report));
    let text = summary.to_string();
    assert!(text.contains("\n1 path was also tested with IPv6.\n"), "{text}");
    assert!(text.contains("\n1 path must be encrypted, and no test packet on it was readable.\n"), "{text}");
    assert!(text.contains("\n1 path does not require encryption. It starts at node2.\n"), "{text}");

    summary.answers.insert(peer(2), Err(unreachable(2).1));
    assert!(summary.to_string().contains("1 of 2 nodes tested 1 path.\n"), "{summary}");
}

#[test]
fn problem_on_all_paths_of_a_node_is_one_line() {
    let lost = |from, to| (from, finding(to, PathProblem::NoReply, "by fastdp (no reply for 9 s)"));
    let large = (4, finding(5, PathProblem::LargePacketsLost, "packets of 1450 bytes are lost"));
    let findings =
        [lost(1, 3), lost(2, 3), lost(3, 1), lost(3, 2), lost(3, 4), lost(3, 5), lost(1, 2), large];
    let summary = summary(5, &findings, &[]);

    let text = summary.to_string();
    let rows: Vec<&str> = text.lines().filter(|line| line.starts_with("FAILED")).collect();
    assert_eq!(rows.len(), 3, "{text}");
    assert!(rows[0].contains("node3 <-> all others no packet arrives"), "{text}");
    assert!(rows[0].ends_with("`weave trace node1 node3` finds where they are lost"), "{text}");
    assert!(rows[1].contains("node1 <-> node2 "), "{text}");
    assert!(rows[2].contains("node4 <-> node5 "), "{text}");
    assert!(text.ends_with("The check has failed.\n") && !summary.is_ok(), "{text}");
}

#[test]
fn ports_are_blamed_only_if_the_probes_are_lost() {
    let lost = Finding { probes_lost: true, ..finding(2, PathProblem::NoReply, "by none") };
    let text = summary(2, &[(1, lost)], &[]).to_string();
    assert!(text.contains("open UDP 6783, 6784 and 6785 between the nodes"), "{text}");
}

#[test]
fn failure_is_red_on_a_terminal() {
    let mut summary = summary(2, &[(1, finding(2, PathProblem::NoReply, "by fastdp"))], &[]);
    summary.screen = Some(Screen { width: 100, has_colours: true });
    assert!(summary.to_string().contains("\n\x1b[31mFAILED\x1b[0m"), "{summary}");
}

#[test]
fn stopped_agent_and_missing_node_are_told_apart() {
    let failures = [unreachable(3), unreachable(4)];
    let lost = |from| (from, finding(4, PathProblem::NoReply, "by fastdp"));
    let untested = |from| (from, finding(3, PathProblem::NotTested, "no link leads to it"));
    let text = summary(4, &[lost(1), lost(2), untested(1), untested(2)], &failures).to_string();

    let rows: Vec<&str> = text.lines().filter(|line| line.starts_with("FAILED")).collect();
    assert_eq!(rows.len(), 2, "{text}");
    assert!(rows[0].contains("node3 no answer from its agent "), "{text}");
    assert!(rows[0].ends_with("its pods may still be connected"), "{text}");
    assert!(rows[1].contains("node4 no answer from node and agent "), "{text}");
    assert!(rows[1].contains("only if the node is gone for good, run `weave rmpeer`"), "{text}");
    assert!(text.contains("2 of 4 nodes tested 6 paths"), "{text}");
}

#[test]
fn locked_mesh_gets_commands_for_the_admin_node() {
    let large = (1, finding(2, PathProblem::LargePacketsLost, "packets of 1450 bytes are lost"));
    let lost = |from| (from, finding(3, PathProblem::NoReply, "by fastdp"));
    let mut summary = summary(3, &[large, lost(1), lost(2)], &[unreachable(3)]);
    summary.is_locked = true;
    let text = summary.to_string();
    assert!(text.contains("`weave set mtu=BYTES`") && !text.contains("--mtu"), "{text}");
    assert!(text.contains("`weave revoke`") && !text.contains("rmpeer"), "{text}");
}

#[test]
fn nodes_are_not_called_silent_if_no_other_has_tested_them() {
    let other = "its agent is testing for another `weave check`";
    let refused = |number| (number, Failure::new(FailureCode::Refused, other));
    let text = summary(3, &[], &[refused(1), refused(2), refused(3)]).to_string();
    let row = format!("node1, node2, node3 not tested by its agent {other} check again in a minute");
    assert!(text.contains(&row), "{text}");
}

#[test]
fn check_of_chosen_nodes_is_silent_about_others_that_are_off() {
    let lost = (2, finding(3, PathProblem::NoReply, "by fastdp"));
    let mut summary = summary(3, &[lost], &[unreachable(3)]);
    summary.plan.chosen = [peer(2)].into();
    assert!(summary.is_ok(), "{summary}");
    summary.plan.chosen = [peer(3)].into();
    assert!(!summary.is_ok(), "{summary}");
}

#[test]
fn many_old_agents_are_one_line_and_a_slow_path_is_a_warning() {
    let old = |number| (number, Failure::new(FailureCode::Unsupported, "its agent is older"));
    let text = summary(9, &[], &(3..=9).map(old).collect::<Vec<_>>()).to_string();
    assert!(text.contains("FAILED node3, node4, node5, node6, 3 more not tested by its agent"), "{text}");

    let slow = summary(3, &[(1, finding(2, PathProblem::SlowMethod, "packets take quic"))], &[]);
    assert!(slow.is_ok());
    assert!(slow.to_string().starts_with("        NODES"), "{slow}");
    assert!(slow.to_string().contains("\nwarning node1 <-> node2 slow method"), "{slow}");
}

#[test]
fn json_has_the_lines_and_the_reports() {
    let summary = summary(2, &[(1, finding(2, PathProblem::NoReply, "by fastdp"))], &[unreachable(2)]);
    let json = summary.to_json().unwrap();
    assert_eq!((&json["ok"], &json["problems"][0]["nodes"]), (&false.into(), &"node2".into()));
    assert_eq!(json["reports"][peer(1).to_string()]["findings"][0]["problem"], "no-reply");
    assert_eq!(json["reports"][peer(2).to_string()]["failed"]["code"], "unreachable");
}

#[test]
fn released_fields_of_a_check_exist() {
    let summary = summary(3, &[(1, finding(2, PathProblem::NoReply, "by fastdp"))], &[unreachable(3)]);
    weave_lab::releases::assert_kept("json check", weave_lab::releases::fields(&summary.to_json().unwrap()));
}

#[test]
fn problem_on_all_paths_of_a_large_sample_has_few_lines() {
    let nodes: Vec<_> = (0..5000).map(name).collect();
    let plan = CheckPlan::new(&nodes, BTreeSet::new(), Coverage::SampleIfLarge).unwrap();
    let mut answers = Answers::new();
    for group in &plan.groups {
        for &from in group {
            let lost = |&peer| Finding { peer, ..finding(1, PathProblem::NoReply, "") };
            let findings = group.iter().filter(|to| **to != from).map(lost).collect();
            answers.insert(from, Ok(CheckReport { findings, ..CheckReport::default() }));
        }
    }
    answers.insert(name(7), Err(unreachable(7).1));
    let labels = nodes.iter().map(|&peer| (peer, peer.to_string())).collect();
    let lines = Summary {
        routes: BTreeMap::new(),
        screen: None,
        labels,
        answers,
        health: MeshHealth::new(),
        plan,
        plaintext: None,
        ports: &USUAL,
        is_locked: false,
    }
    .lines();
    assert_eq!(lines.len(), 1 + MAX_LINES + 1);
    assert_eq!(lines[0].problem, "no answer from node and agent", "only its group has tested the node");
    assert_eq!(lines[MAX_LINES + 1].nodes, "36945 more pairs");
}

#[test]
fn error_of_a_node_fails_the_check_and_silence_warns() {
    use weave_status::answers::health::NodeHealth;

    let mut summary = summary(3, &[], &[]);
    summary.health.insert(peer(1), NodeHealth::from_answer(Err(unreachable(1).1)));
    assert!(summary.is_ok() && summary.to_string().contains("has not sent its status"), "{summary}");
    let answer = serde_json::from_value(json!({ "waiting_for": ["the disk\nis full"] }));
    let full = NodeHealth::from_answer(Ok(answer));
    summary.health.extend([(peer(2), full.clone()), (peer(3), full)]);
    let line = "FAILED  node2, node3 its status has a problem no pod can be attached: the disk is full";
    assert!(!summary.is_ok() && summary.to_string().contains(line), "{summary}");
}

#[test]
fn firewall_fault_in_test_and_status_is_one_line() {
    use weave_status::answers::health::NodeHealth;

    let reason = "forwarded packets of pods, in the chain ip filter FORWARD";
    let mut status = weave_status::samples::sample();
    status.node.warnings = vec![format!("another firewall drops {reason}: accept them")];
    weave_status::problems::ProblemTracker::new(&USUAL).update(&mut status, Vec::new(), 0);
    let mut problems = status.problems;
    problems.retain(|problem| problem.summary.contains(reason));
    let health = NodeHealth::Answered { version: "0.6.0".to_owned(), problems };

    let mut summary = summary(2, &[], &[]);
    summary.health.extend([(peer(1), health.clone()), (peer(2), health)]);
    let dropped =
        FirewallDrop { separates_pods: true, reason: reason.to_owned(), help: "accept them".to_owned() };
    let firewall = FirewallCheck { closes_node: false, drops: vec![dropped] };
    summary.answers.insert(peer(1), Ok(CheckReport { firewall: Some(firewall), ..CheckReport::default() }));

    let lines = summary.lines();
    let shown = Vec::from_iter(lines.iter().map(|line| (line.nodes.as_str(), line.problem)));
    assert_eq!(shown, [("node1", "its firewall drops"), ("node2", "its status has a problem")]);
}

#[test]
fn loss_in_a_status_is_dated_because_it_may_have_ended() {
    use weave_status::answers::health::NodeHealth;

    let problem =
        json!({ "severity": "warning", "kind": "packet_loss", "summary": "packet loss", "since": 0 });
    let problems = vec![serde_json::from_value(problem).unwrap()];
    let mut summary = summary(2, &[], &[]);
    summary.health.insert(peer(1), NodeHealth::Answered { version: "0.6.0".to_owned(), problems });
    assert!(summary.to_string().contains("its agent saw packet loss in the last two minutes"), "{summary}");
}

#[test]
fn loss_at_one_end_explains_the_unanswered_connection_of_the_other() {
    let unanswered = (2, finding(1, PathProblem::NodeFirewall, "no answer within 3 s"));
    let lossy = (1, finding(2, PathProblem::PacketLoss, "6 % of the pings are lost"));
    assert!(summary(2, std::slice::from_ref(&unanswered), &[]).to_string().contains("drops connections"));
    let text = summary(2, &[unanswered, lossy], &[]).to_string();
    assert!(text.contains("packet loss") && !text.contains("drops connections"), "{text}");
}
