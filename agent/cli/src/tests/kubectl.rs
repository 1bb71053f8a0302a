//! What the plugin `kubectl weave` passes to kubectl. `tests/k8s` runs it with a real cluster.

use super::*;

/// Lists three pods: the Node of one is deleted, and one crashes. For other commands, prints its arguments and its input.
const KUBECTL: &str = r#"#!/bin/sh
case $* in
    *'get pods'*go-template*) printf '\nnode3: CrashLoopBackOff\n  "INFO: starting\\nerror: wrong value\\n\\nTry --help.\\n\\n  note: its source\\n"' ;;
    *'get pods'*node3*) echo 'node3 crashing <none>' ;;
    *'get pods'*) echo node1 agent 12:00; echo node2 orphan 12:00; echo 'node3 crashing <none>' ;;
    *'get node node2'*) ;;
    *) printf '%s|' "$@"; cat ;;
esac"#;

/// Runs a line of a shell, and returns its output and its errors.
fn shell(line: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let path = format!("{}:{}/deploy:/usr/bin:/bin", dir.path().display(), documentation::root().display());
    let script = format!("printf %s \"$0\" > kubectl; chmod +x kubectl; {line} 2>&1");
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script, KUBECTL]).env_clear().env("PATH", path).current_dir(&dir);
    String::from_utf8(shell.output().unwrap().stdout).unwrap()
}

#[test]
fn options_of_kubectl_and_the_namespace_reach_kubectl() {
    assert_eq!(
        shell(
            "KUBECTL_WEAVE_NAMESPACE=net kubectl-weave --as 'A B' ps --as-group=a --as-group '*' --request-timeout 5s"
        ),
        "--as=A B|--as-group=a|--as-group=*|--request-timeout=5s|--namespace=net|exec|--stdin=false|agent|--container=weave|--|weave|ps|"
    );
}

#[test]
fn spellings_of_kubectl_become_those_of_weave() {
    for (typed, ending) in [
        ("flows -A -f -o json", "|weave|flows|-f|--json|"),
        ("flows -n shop", "|weave|flows|-n|shop|"),
        ("policy suggest -n shop", "|weave|policy|suggest|shop|"),
        ("policy suggest --namespace=shop", "|weave|policy|suggest|shop|"),
        ("status -o yaml", "the only format for -o is json\n"),
        ("status --as", "--as needs a value\n"),
    ] {
        let output = shell(&format!("kubectl-weave {typed}"));
        assert!(output.ends_with(ending), "{typed}: {output}");
    }
    let output = shell("echo text | kubectl-weave policy check -f -");
    assert!(output.ends_with("|check|--packed|/dev/stdin|given 5 -\ntext\nend\n"), "{output}");
}

#[test]
fn reset_is_refused_unless_it_leaves_the_agent_running() {
    for typed in ["reset", "--on node2 reset --force", "--run-dir /run/weave reset --force"] {
        let output = shell(&format!("kubectl-weave {typed} 2>&1; echo $?"));
        assert!(output.starts_with("kubectl weave: reset cannot run"), "{typed}: {output}");
        assert!(output.ends_with("\n2\n"), "{typed}: {output}");
    }
    for typed in ["reset --weave-net", "reset --dry-run --weave-net", "reset --help", "help reset"] {
        let output = shell(&format!("kubectl-weave {typed}"));
        assert!(output.ends_with(&format!("|weave|{}|", typed.replace(' ', "|"))), "{typed}: {output}");
    }
}

#[test]
fn agent_that_crashes_is_named_with_its_last_error() {
    let output = shell("kubectl-weave --on node3 status 2>&1; echo $?");
    assert!(output.starts_with("kubectl weave: no agent runs on the node node3"), "{output}");
    let end = "\nnode3: CrashLoopBackOff\n  error: wrong value\n  Try --help.\n  note: its source\n3\n";
    assert!(output.ends_with(end), "{output}");
}

#[test]
fn uninstall_refuses_one_node_and_unknown_options() {
    for typed in ["uninstall --yes --on node2", "uninstall --dry-run"] {
        let output = shell(&format!("kubectl-weave {typed} 2>&1; echo $?"));
        assert!(output.starts_with("kubectl weave: ") && output.ends_with("\n2\n"), "{typed}: {output}");
    }
}
