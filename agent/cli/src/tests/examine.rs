//! `weave doctor`.

use weave_diagnose::doctor::{ConfigFile, Finding, Fix, Severity};

use super::*;

pub(super) fn finding(check: &'static str, severity: Severity) -> Finding {
    let remedy = (severity != Severity::Ok).then(|| "run `this`".to_owned());
    Finding { check, severity, text: format!("{check} was examined"), remedy, fix: None }
}

pub(super) fn doctor(findings: Vec<Finding>, flags: &[&str]) -> Output {
    let backend = FakeBackend { findings, ..FakeBackend::default() };
    weave(&backend, &[&["--run-dir=/nowhere", "doctor"], flags].concat())
}

#[test]
fn problems_come_first_and_set_the_exit_status() {
    let found = vec![finding("disk", Severity::Ok), finding("tun", Severity::Warning)];
    let done = doctor(found.clone(), &[]);
    assert_eq!(done.exit, Exit::Done, "{}", done.err);
    let done = doctor([found, vec![finding("cni", Severity::Problem)]].concat(), &[]);
    assert_eq!(done.exit, Exit::Failed);
    let expected = "\
problem  cni: cni was examined
         next: run `this`
warning  tun: tun was examined
         next: run `this`
ok       disk: disk was examined

Problems: 1, warnings: 1.
";
    assert_eq!(done.out, expected);
}

#[test]
fn only_fix_writes_files() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("new/weave.conf");
    let fix = Some(Fix::NewFile(ConfigFile {
        path: path.clone(),
        content: "text".to_owned(),
        reload: "reload it",
    }));
    let found = vec![Finding { fix, ..finding("tun", Severity::Warning) }];
    let done = doctor(found.clone(), &[]);
    assert!(done.out.ends_with("`weave doctor --fix` repairs 1 of them.\n"), "{}", done.out);
    assert!(!path.exists());
    let done = doctor(found, &["--fix"]);
    assert_eq!(fs::read_to_string(&path).unwrap(), "text");
    assert!(done.err.ends_with("weave.conf: now run `reload it`\n"), "{}", done.err);
}
