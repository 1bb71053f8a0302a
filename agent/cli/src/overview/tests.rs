use weave_status::samples::{peer, sample, share};

use super::*;

const PLAIN: Screen = Screen { width: 100, has_colours: false };

/// Renders the status of a node that has asked no other.
fn render(status: &Status, screen: Screen, now: u64) -> String {
    super::render(status.clone(), OtherNodes::default(), screen, now)
}

#[test]
fn only_new_problems_of_other_nodes_change_the_verdict() {
    let mut status = sample();
    let with_other_node = |status: &Status| {
        let other = NodeHealth::Answered { version: "0.6.0".to_owned(), problems: sample().problems };
        let others = OtherNodes { health: [(peer(2), other)].into(), gap: None };
        super::render(status.clone(), others, PLAIN, 0)
    };
    assert_eq!(with_other_node(&status), render(&status, PLAIN, 0));

    status.problems.clear();
    let printed = with_other_node(&status);
    assert!(printed.starts_with("Ready: yes, with 1 warning."), "{printed}");
    assert!(printed.contains("PROBLEMS") && printed.contains("other nodes report warnings"), "{printed}");
}

#[test]
fn overview_is_the_one_in_the_manual() {
    let mut status = sample();
    status.router.peers[1].method = status.router.connections[0].method.clone();
    status.problems.truncate(1);
    let printed = render(&status, PLAIN, 0);
    let page = include_str!("../../../../docs/reference/cli.md");
    assert!(page.contains(&format!("# weave status\n{printed}```")), "{printed}");
}

#[test]
fn verdict_has_the_colour_of_the_worst_problem() {
    let screen = Screen { has_colours: true, ..PLAIN };
    let mut status = sample();
    assert!(render(&status, screen, 0).starts_with("\x1b[33mReady: yes, with 2 warnings."));
    status.problems[0].severity = Severity::Error;
    assert!(render(&status, screen, 0).starts_with("\x1b[31mReady: yes, with 1 error and 1 warning."));
    status.problems.clear();
    assert!(render(&status, screen, 0).starts_with("\x1b[32mReady: yes.\x1b[0m No problems:"));
    status.waiting_for.push("the disk is full".to_owned());
    assert!(render(&status, screen, 0).starts_with("\x1b[31mReady: no,\x1b[0m the disk is full\n"));
}

#[test]
fn large_mesh_is_abridged() {
    let mut status = sample();
    status.ipam.as_mut().unwrap().shares.extend((4..=40).map(|number| share(number, 1, None, false)));
    let printed = render(&status, PLAIN, 0);
    assert!(printed.contains("this node") && printed.contains("… and 28 more:"), "{printed}");
    assert!(printed.lines().all(|line| line.chars().count() <= 100), "{printed}");
}
