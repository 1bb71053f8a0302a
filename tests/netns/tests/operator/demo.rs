//! Runs the program of `make demo`, and compares its output with the excerpt in the README.

use weave_netns::command;
use weave_netns::tutorial::is_same_output;

const README: &str = include_str!("../../../../README.md");

#[test]
#[ignore = "needs root: make test"]
fn demo_prints_the_lines_that_the_readme_shows() {
    let mut demo = std::process::Command::new(env!("CARGO_BIN_EXE_demo"));
    demo.env_remove("KEEP");
    let printed = command::succeed(demo, "").unwrap();

    let (_, rest) = README.split_once("prints lines like these:\n\n```text\n").unwrap();
    let (excerpt, _) = rest.split_once("```").unwrap();
    let mut lines = printed.lines();
    for shown in excerpt.lines().filter(|line| !line.is_empty()) {
        assert!(lines.any(|line| is_same_output(shown, line)), "{shown:?} is missing in:\n{printed}");
    }
}
