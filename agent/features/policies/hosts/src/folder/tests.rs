//! Writes files as people, editors and tools do.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, utimensat};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

use super::*;

fn policy(name: &str) -> String {
    format!(
        "---\napiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: {name}}}\nspec:\n  podSelector: {{}}\n"
    )
}

/// A folder whose file `all.yaml` has the policies `a` and `b`, with a clock of its own.
struct Lab {
    data: tempfile::TempDir,
    folder: Folder,
    file: PathBuf,
    now: Instant,
}

impl Lab {
    fn new() -> Self {
        let data = tempfile::tempdir().unwrap();
        let (path, file) = (data.path().join("policies"), data.path().join("policies/all.yaml"));
        fs::create_dir(&path).unwrap();
        let namespace = "---\n{kind: Namespace, metadata: {name: shop, labels: {team: a}}}";
        fs::write(&file, policy("a") + &policy("b") + namespace).unwrap();
        Self { folder: Folder::open(&path, data.path()), data, file, now: Instant::now() }
    }

    fn write(&self, name: &str, text: &str) {
        let file = self.folder.path.join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }

    /// Returns the names of the policies that are in force after some seconds.
    fn after(&mut self, seconds: u64) -> String {
        let end = self.now.max(Instant::now()) + Duration::from_secs(seconds);
        while self.now < end {
            self.now += POLL_INTERVAL;
            self.folder.poll(self.now);
        }
        let names = self.folder.objects().into_iter().flat_map(|objects| objects.policies.keys());
        names.map(|name| &*name.name).collect()
    }

    fn restart(&mut self, saved: &impl serde::Serialize) {
        fs::write(self.folder.saved_file.path(), serde_json::to_vec(saved).unwrap()).unwrap();
        self.folder = Folder::open(&self.folder.path, self.data.path());
    }

    fn assert_warning(&self, part: &str) {
        let warning = self.folder.warning().unwrap();
        assert!(warning.contains(part), "{warning}");
    }
}

#[test]
fn file_applies_only_when_its_writer_has_closed_it() {
    for way in ["in place", "after a rename", "behind a link"] {
        let mut lab = Lab::new();
        let (before, moved) = (lab.folder.in_force.clone(), lab.data.path().join("moved"));
        if way != "in place" {
            fs::rename(&lab.file, &moved).unwrap();
        }
        if way == "behind a link" {
            symlink(&moved, &lab.file).unwrap();
        }
        assert_eq!(lab.after(2), "ab");
        let mut writer = File::create(&lab.file).unwrap();
        for part in ["", &policy("a"), "  ingress:\n  - from:\n", "    - podSelector: {"] {
            writer.write_all(part.as_bytes()).unwrap();
            lab.after(60);
            assert_eq!(lab.folder.in_force, before, "{way}: {part}");
        }
        lab.assert_warning("all.yaml: a program is still writing it");
        lab.write("c.yaml", &policy("c"));
        assert_eq!(lab.after(1), "abc");
        writer.write_all(b"}\n").unwrap();
        drop(writer);
        assert_eq!((&*lab.after(6), lab.folder.warning()), ("ac", None));
    }
}

#[test]
fn failed_command_lifts_nothing_until_its_file_is_deleted() {
    for output in ["", "\n", "404: Not Found", r#"{"message": "Bad credentials"}"#, "\0\0\0"] {
        let mut lab = Lab::new();
        lab.write("all.yaml", output);
        lab.write("c.yaml", &policy("c"));
        assert_eq!(lab.after(60), "abc", "{output}");
        lab.restart(&lab.folder.in_force.clone());
        lab.write("c.yaml", &policy("c").replace('\n', "\n# "));
        assert_eq!(lab.after(60), "ab");
        lab.assert_warning("Its last policies stay in force");
        fs::remove_file(&lab.file).unwrap();
        assert_eq!(lab.after(6), "");
    }
}

#[test]
fn locks_backups_and_set_times_block_nothing() {
    let mut lab = Lab::new();
    for name in
        ["all.yaml~", "#all.yaml#", "all.yaml.bak", ".tmp1all.yaml", ".history/all.yaml", "..data/all.yaml"]
    {
        lab.write(name, &(policy("a") + "  ingress: [{}]"));
    }
    lab.write("._all.yaml", "\0\x05");
    symlink("root@host.42", lab.folder.path.join(".#all.yaml")).unwrap();
    let _socket = std::os::unix::net::UnixListener::bind(lab.folder.path.join("socket")).unwrap();
    lab.write("c.yaml", &policy("c"));
    let [last_access, last_modification] = [UTIME_OMIT, 0].map(|tv_nsec| Timespec { tv_sec: 1, tv_nsec });
    let times = Timestamps { last_access, last_modification };
    utimensat(CWD, lab.folder.path.join("c.yaml"), &times, AtFlags::empty()).unwrap();
    assert_eq!((&*lab.after(1), lab.folder.warning()), ("abc", None));
    lab.write(".more/d.yaml", &policy("d"));
    assert_eq!(lab.after(1), "abc");
    lab.assert_warning("d.yaml: skipped a backup or hidden file, although only it has the policy d");
}

#[test]
fn unreadable_file_keeps_its_policies_and_the_remedy_helps() {
    let mut lab = Lab::new();
    lab.write("all.yaml", &policy("a"));
    lab.write("c.yaml", &policy("c"));
    fs::set_permissions(&lab.file, fs::Permissions::from_mode(0o000)).unwrap();
    // As under systemd, this thread may not override the rights of files.
    let sets = capabilities(None).unwrap();
    set_capabilities(None, CapabilitySets { effective: CapabilitySet::empty(), ..sets }).unwrap();
    assert_eq!(lab.after(60), "abc");
    let warning = lab.folder.warning().unwrap();
    let remedy = warning.split('`').nth(1).unwrap();
    assert!(std::process::Command::new("sh").args(["-c", remedy]).status().unwrap().success());
    assert_eq!((&*lab.after(6), lab.folder.warning()), ("ac", None));
    set_capabilities(None, sets).unwrap();
}

#[test]
fn missing_folder_keeps_policies_that_were_saved_without_files() {
    let mut lab = Lab::new();
    fs::remove_dir_all(&lab.folder.path).unwrap();
    assert_eq!(lab.after(60), "ab");
    let without_files: FolderPolicies =
        serde_json::from_value(serde_json::to_value(&lab.folder.in_force).unwrap()).unwrap();
    lab.restart(&without_files);
    assert_eq!(lab.after(60), "ab");
    lab.assert_warning("is missing, so the last good network policies stay in force");
    fs::write(lab.folder.saved_file.path(), "damaged").unwrap();
    assert!(Folder::open(&lab.folder.path, lab.data.path()).hold_reason().is_some());
    lab.write("c.yaml", &policy("c"));
    assert_eq!((&*lab.after(6), lab.folder.warning()), ("c", None));
}

#[test]
fn new_folder_keeps_policies_until_it_has_its_own() {
    let mut lab = Lab::new();
    fs::rename(&lab.folder.path, lab.data.path().join("moved")).unwrap();
    fs::create_dir_all(lab.folder.path.join(".git")).unwrap();
    assert_eq!(lab.after(60), "ab");
    lab.restart(&lab.folder.in_force.clone());
    assert_eq!(lab.after(60), "ab");
    lab.write("README.md", "The policies follow.");
    assert_eq!(lab.after(60), "ab");
    lab.assert_warning("has no policy, so the last good network policies stay in force");
    lab.write("all.yaml", &policy("c"));
    assert_eq!((&*lab.after(6), lab.folder.warning()), ("c", None));
    fs::remove_file(&lab.file).unwrap();
    assert_eq!((&*lab.after(6), lab.folder.warning()), ("", None));
}

#[test]
fn containers_wait_until_the_first_reading_is_whole() {
    let mut lab = Lab::new();
    fs::remove_dir_all(&lab.folder.path).unwrap();
    // An agent of 0.6.0 has saved this for a missing folder.
    lab.restart(&FolderPolicies::default());
    let assert_held = |lab: &mut Lab, cause: &str| {
        assert_eq!(lab.after(6), "");
        let reason = lab.folder.hold_reason().unwrap();
        assert!(reason.contains(cause), "{reason}");
    };
    assert_held(&mut lab, "policies does not exist");
    fs::create_dir(&lab.folder.path).unwrap();
    assert_eq!((&*lab.after(6), lab.folder.hold_reason()), ("", None));
    lab.write("all.yaml", "");
    assert_held(&mut lab, "policies has no policy");
    lab.write("all.yaml", &policy("a").replace("podSelector", "podSelecter"));
    assert_held(&mut lab, "unknown field");
    lab.write("all.yaml", &policy("a"));
    symlink(lab.data.path().join("later"), lab.folder.path.join("b.yaml")).unwrap();
    assert_held(&mut lab, "b.yaml: ");

    fs::write(lab.data.path().join("later"), policy("b")).unwrap();
    assert_eq!((&*lab.after(1), lab.folder.hold_reason()), ("ab", None));
}

#[test]
fn deleting_the_last_policy_holds_no_container() {
    let mut lab = Lab::new();
    fs::remove_file(&lab.file).unwrap();
    assert_eq!(lab.after(6), "");
    lab.restart(&lab.folder.in_force.clone());
    assert_eq!(lab.folder.hold_reason(), None);
}

#[test]
fn emptied_subfolder_keeps_its_policies_until_it_is_deleted() {
    let mut lab = Lab::new();
    let team = lab.folder.path.join("team");
    lab.write("team/deep/c.yaml", &policy("c"));
    assert_eq!(lab.after(1), "abc");
    fs::remove_dir_all(team.join("deep")).unwrap();
    lab.write("team/.git", "gitdir: elsewhere");
    assert_eq!(lab.after(60), "abc");
    lab.assert_warning("team: it has no manifest. Its last policies stay in force");
    fs::remove_dir_all(&team).unwrap();
    assert_eq!((&*lab.after(6), lab.folder.warning()), ("ab", None));
}
