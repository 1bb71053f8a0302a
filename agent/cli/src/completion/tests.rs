use weave_status::samples::sample;

use super::*;

#[test]
fn words_before_the_cursor_decide_what_is_completed() {
    let mut parser = crate::args::command();
    parser.build();
    for (line, expected) in [
        ("weave", None),
        ("weave status", None),
        ("weave status policy", Some(Subject::Container)),
        ("weave --run-dir /run/a revoke", Some(Subject::Node)),
        ("weave check node1 --json", Some(Subject::Node)),
        ("weave report --node", Some(Subject::Node)),
        ("weave report --bundle", None),
        ("weave trace web", Some(Subject::Endpoint)),
        ("weave policy why", Some(Subject::Endpoint)),
        ("weave set mtu=1400", Some(Subject::Setting)),
    ] {
        let words = Vec::from_iter(line.split(' ').map(str::to_owned));
        assert_eq!(subject(&parser, &words), expected, "{line}");
    }
}

#[test]
fn names_come_from_the_status_and_the_table() {
    assert_eq!(Vec::from_iter(names(&sample(), Subject::Node)), ["node1", "node2", "node3"]);
    assert!(names(&sample(), Subject::Container).contains("default/web-1"));
    assert!(setting_keys().contains("mtu=") && !setting_keys().contains("ipalloc-range="));
}

#[test]
fn names_that_a_shell_would_interpret_are_left_out() {
    assert!(is_plain("shop/web-1.a"));
    assert!(!["$(id)", "a b", "--yes", "a\x1b"].into_iter().any(is_plain));
}

#[test]
fn missing_agent_gives_no_names() {
    assert_eq!(quick_status(&AgentClient::at(tempfile::tempdir().unwrap().path())), None);
}

#[test]
fn scripts_ask_for_names() {
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        assert!(script(shell, &mut crate::args::command()).contains(&format!(" completion {shell} -- ")));
    }
}
