//! Tests the scripts that select the tests of a target, and that check and fetch its prerequisites.

#![expect(clippy::unwrap_used, reason = "tests stop at the first error")]

use std::process::{Command, Output};

/// Runs a script of bash in the root of the repository, with `argument` as `$0`.
fn bash(script: &str, argument: &str) -> Output {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    Command::new("bash").args(["-c", script, argument]).env_remove("ONLY").current_dir(root).output().unwrap()
}

fn select(target: &str, stage: &str, tests: &str) -> Output {
    bash(&format!("echo \"$0\" | awk -f tests/select.awk -v target={target} -v stage={stage}"), tests)
}

#[test]
fn each_test_is_selected_by_exactly_one_command() {
    for (test, expected) in [
        ("a\tpure\t", "test short"),
        ("a\tkernel\tignored, needs root: make test", "test short"),
        ("a\tb::long_mesh\tignored, needs time: make test STAGE=long", "test long"),
        ("a\tdocker\tignored, needs Docker: make test-system", "test-system short"),
        ("a\tlong_cluster\tignored, needs Kubernetes: make k8s-test STAGE=long", "k8s-test long"),
    ] {
        let mut commands = Vec::new();
        for target in ["test", "test-system", "k8s-test", "test-vm"] {
            for stage in ["short", "long"] {
                if select(target, stage, test).stdout.starts_with(b"default binary_id(=a)") {
                    commands.push(format!("{target} {stage}"));
                }
            }
        }
        assert_eq!(commands, [expected], "{test}");
    }
}

#[test]
fn test_that_no_command_would_run_is_refused() {
    for test in [
        "a\tlost\tignored",
        "a\tlost\tignored, flaky",
        "a\tlost\tignored, needs root: make tests",
        "a\tlost\tignored, needs root: make test STAGE=long",
        "a\tlong_lost\t",
    ] {
        let output = select("test", "short", test);
        assert!(!output.status.success(), "{test}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("lost"), "{output:?}");
    }
}

#[test]
fn all_missing_prerequisites_are_named_and_nothing_is_installed() {
    // The copy is like a tarball, and a script stands for an old cargo.
    let script = "work=$(mktemp -d); trap 'rm -r $work' EXIT
        mkdir -p $work/bin $work/tests/netns $work/tests/releases/0.7.0
        cp --parents Cargo.toml tests/*.sh tests/netns/debian.sh tests/releases/0.7.0/commit.txt $work
        printf '#!/bin/sh\\necho cargo 1.9.0' > $work/bin/cargo; chmod +x $work/bin/cargo
        SUDO_UID=0 XDG_CACHE_HOME=$work PATH=$work/bin:$PATH $work/tests/prerequisites.sh $0";
    let output = bash(script, "rust disk=99999999 release=0.7.0 missing-tool:its-package");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
    for text in ["and not 1.9.0", "disk space", "git history", "missing-tool", "its-package"] {
        assert!(errors.contains(text), "{text} is not in: {errors}");
    }
}

#[test]
fn wrong_values_are_named_before_anything_is_compiled() {
    // The typing error is built from two parts, because the script also searches this file.
    let script = "STAGE='short x' ONLY=\"guard::gau$0\" WEAVE_BIN_DIR=/missing KEEP=yes BASE=no-commit SUDO_UID=0 \\
        tests/prerequisites.sh selection keep base";
    let output = bash(script, "rd_xq");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{output:?}");
    for text in ["not 'short x'", "rd_xq'", "not '/missing'", "not 'yes'", "not 'no-commit'"] {
        assert!(errors.contains(text), "{text} is not in: {errors}");
    }
    assert!(!errors.contains("'guard'"), "{errors}");
}

#[test]
fn other_output_directory_of_cargo_is_refused() {
    // Under sudo, cargo may not be on the PATH.
    let script =
        "PATH=$(dirname \"$0\"):$PATH SUDO_UID=0 CARGO_TARGET_DIR=/elsewhere tests/prerequisites.sh rust";
    let output = bash(script, env!("CARGO"));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains("and not /elsewhere"), "{output:?}");
}

#[test]
#[ignore = "needs apt: make test-system"]
fn downloads_of_debian_packages_can_run_side_by_side() {
    // The mirror is a folder with one package. A hook starts the second download while the first holds its locks.
    let script = r#"set -e; export work=$(mktemp -d); trap 'rm -r $work' EXIT
        lists=$work/mirror/dists/suite/main/binary-$(dpkg --print-architecture)
        mkdir -p $work/package/DEBIAN $lists; echo unpacked > $work/package/file
        printf 'Package: sample\nVersion: 1\nArchitecture: all\n' | tee $work/package/DEBIAN/control > $lists/Packages
        dpkg-deb --build $work/package $work/mirror/sample.deb > /dev/null 2>&1
        stat -c $'Filename: sample.deb\nSize: %s' $work/mirror/sample.deb >> $lists/Packages
        echo SHA256: $(sha256sum $work/mirror/sample.deb | cut -d' ' -f1) >> $lists/Packages
        echo '. tests/netns/debian.sh; mirror() { echo copy:$work/mirror; }; unpack suite $work/$1 sample' > $work/fetch
        echo 'Acquire::AllowInsecureRepositories true; APT::Get::AllowUnauthenticated true;' | tee $work/first.conf > $work/second.conf
        echo "APT::Install::Pre-Invoke { \"cd '$PWD' && APT_CONFIG=$work/second.conf bash $work/fetch second\"; };" >> $work/first.conf
        APT_CONFIG=$work/first.conf bash $work/fetch first
        cat $work/{first,second}/root/file"#;
    let output = bash(script, "test");
    assert!(output.status.success() && output.stdout == b"unpacked\nunpacked\n", "{output:?}");
}

/// Runs `.github/free-disk.sh` for a target that needs 10 GiB, and prints how many SDKs remain. A script stands
/// for `df`: it reports `free_gib`, and 2 GiB more for each removed SDK.
fn free_disk(runner: &str, free_gib: u32) -> Output {
    let script = format!(
        r#"export work=$(mktemp -d); trap 'rm -r $work' EXIT
        mkdir -p $work/bin $work/usr/{{local/lib/android,local/.ghcup,share/dotnet,share/swift}}/sdk
        printf '#!/bin/sh\necho 7' > $work/bin/make
        echo '#!/bin/sh
            echo; echo 0 0 0 $((({free_gib} + 2 * (4 - $(find $work/usr -name sdk | wc -l))) << 20))' > $work/bin/df
        chmod +x $work/bin/*
        RUNNER_ENVIRONMENT=$0 PATH=$work/bin:$PATH .github/free-disk.sh $work/usr test > /dev/null
        status=$?; find $work/usr -name sdk | wc -l; exit $status"#
    );
    bash(&script, runner)
}

#[test]
fn runner_loses_only_as_many_sdks_as_needed() {
    for (free_gib, remaining) in [(10, "4\n"), (9, "3\n"), (2, "0\n")] {
        let output = free_disk("github-hosted", free_gib);
        assert!(output.status.success() && output.stdout == remaining.as_bytes(), "{output:?}");
    }
}

#[test]
fn job_that_cannot_fit_fails_before_it_builds() {
    let output = free_disk("github-hosted", 1);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && errors.contains("needs 10 GiB, but only 9 GiB"), "{output:?}");
}

#[test]
fn other_machine_keeps_its_sdks() {
    let output = free_disk("self-hosted", 1);
    assert!(!output.status.success() && output.stdout == b"4\n", "{output:?}");
}
