use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;

/// Creates a container runtime that executes `script`, and returns its path.
fn runtime(dir: &Path, name: &str, script: &str) -> String {
    let path = dir.join(name);
    fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path.display().to_string()
}

#[test]
fn second_runtime_is_asked_if_the_first_does_not_know_the_container() {
    let dir = tempfile::tempdir().unwrap();
    let podman = runtime(dir.path(), "podman", "echo 'no such container' >&2; exit 125");
    let docker = runtime(
        dir.path(),
        "docker",
        &format!(
            "[ \"$*\" = 'container inspect --format {INSPECT_FORMAT} -- web' ] && echo 4f2a 4711 /web shop.weave.local && echo '{{\"app\": \"a b\"}}'"
        ),
    );
    let stopped = runtime(dir.path(), "stopped", "echo 4f2a 0");
    let found = inspect("web", &["/nowhere/podman", &podman, &docker]).unwrap();
    assert_eq!((found.id.as_str(), found.netns.to_str().unwrap()), ("4f2a", "/proc/4711/ns/net"));
    assert_eq!(found.names, ["web", "shop.weave.local."]);
    assert_eq!(found.labels["app"], "a b");
    let error = |runtimes: &[&str]| inspect("web", runtimes).err().unwrap().to_string();
    assert_eq!(
        error(&[&podman]),
        format!("there is no network namespace, process or container \"web\"; {podman}: no such container")
    );
    // Only an unknown name may be tried as that of a workload.
    let is_unknown =
        |runtime: &str| matches!(inspect("web", &[runtime]), Err(CommandError::NoSuchContainer(_)));
    assert!(is_unknown(&podman) && !is_unknown(&stopped) && !is_unknown("/dev/null"));
    assert!(error(&[&stopped]).starts_with("the container web is not running"));
}

#[test]
fn null_means_no_labels_and_malformed_labels_are_an_error() {
    let parse = |labels: &str| parse_answer("web", &format!("4f2a 4711 /web shop\n{labels}\n"));
    assert!(parse("null").unwrap().unwrap().labels.is_empty());
    for labels in ["", r#"{"app": "#, r#"{"app": 1}"#, "[]"] {
        let error = parse(labels).err().expect(labels).to_string();
        assert!(error.starts_with("cannot read the labels of the container web"), "{error}");
    }
}

#[test]
fn process_id_that_is_no_number_is_an_error() {
    let error = parse_answer("web", "4f2a self /web shop\nnull\n").err().unwrap().to_string();
    assert!(error.starts_with("cannot read the process ID \"self\""), "{error}");
}

#[test]
fn container_without_host_name_has_only_its_name() {
    let container = parse_answer("web", "4f2a 4711 /web \nnull\n").unwrap().unwrap();
    assert_eq!(container.names, ["web"]);
}

#[test]
fn runtime_that_hangs_is_given_up() {
    let mut command = Command::new("sleep");
    command.arg("60");
    assert_eq!(output_within(command, Duration::from_millis(50)).unwrap_err().kind(), ErrorKind::TimedOut);
}

#[test]
fn answer_may_be_larger_than_a_pipe() {
    let mut command = Command::new("sh");
    command.args(["-c", "head -c 2000000 /dev/zero; head -c 2000000 /dev/zero >&2"]);
    let output = output_within(command, INSPECT_TIMEOUT).unwrap();
    assert_eq!((output.stdout.len(), output.stderr.len()), (2_000_000, 2_000_000));
}

#[test]
fn labels_with_the_value_of_the_image_count_as_inherited() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"[ $1 = image ] && echo '{"Labels": {"a": "1", "b": "1"}}' && exit
        echo 4f2a 4711 /web shop; echo '{"a": "1", "b": "2", "c": "3"}'; echo sha256:1f"#;
    let found = inspect("web", &[&runtime(dir.path(), "docker", script)]).unwrap();
    assert_eq!(Vec::from_iter(found.labels_of_image), ["a"]);
}
