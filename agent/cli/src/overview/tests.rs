use weave_status::samples::{sample, share};

use super::*;

const PLAIN: Screen = Screen { width: 100, has_colours: false };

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
