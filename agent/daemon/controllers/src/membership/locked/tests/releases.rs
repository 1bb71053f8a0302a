//! Reads the backups, the settings and the used tokens that releases have saved (`tests/releases`).

use std::fs;

use serde_json::{Value, json};
use weave_lab::releases::{archives_with, assert_contains, assert_kept, fields, unpack};
use weave_settings::advice::Deployment;
use weave_state_files::data_dir::{MESH_OPTIONS, SECRET, USED_TOKENS};
use weave_status::answers::settings::{NodeSettings, describe};

use super::*;

/// The file of `weave admin backup`.
const BACKUP: &str = "admin-key.backup";
/// The output of `weave settings --json`.
const SETTINGS: &str = "settings.json";

fn read_json(path: &Path) -> Value {
    fs::read_to_string(path).unwrap().parse().unwrap()
}

fn load(dir: &TempDir) -> Loaded {
    Store::open(dir.path(), &Machine::named("golden")).unwrap().1
}

fn invocation(dir: &TempDir, args: &[&str]) -> Invocation {
    let data_dir = format!("--data-dir={}", dir.path().display());
    Invocation::parse(&[&[data_dir.as_str()], args].concat()).unwrap()
}

/// Reads a backup without a data directory. Fails if a field of its state is lost.
fn read_whole(text: &str) -> Backup {
    let empty = TempDir::new().unwrap();
    let backup = Backup::read(text, empty.path()).unwrap();
    let state = text.lines().nth(1).unwrap();
    assert_contains(&json!(backup.state), &state.parse().unwrap());
    backup
}

/// Starts an agent whose data directory has a staged backup.
fn start_restored(dir: &TempDir) -> Loaded {
    finish_restore(dir.path(), &Machine::named("one")).unwrap();
    let (_, loaded) = start(dir, &["--locked"]).unwrap();
    assert!(loaded.members.lists.journal.is_restored);
    assert!(!RESTORE.at(dir.path()).exists());
    loaded
}

#[test]
fn released_backup_alone_restores_the_admin_node() {
    let mut archives = archives_with(BACKUP);
    // A backup of 0.3.0 has only the key.
    archives.retain(|archive| !archive.ends_with("0.3.0/admin.tar.gz"));
    assert!(!archives.is_empty());
    for archive in archives {
        let lost = TempDir::new().unwrap();
        unpack(&archive, lost.path());
        let original = load(&lost);
        let text = fs::read_to_string(lost.path().join(BACKUP)).unwrap();
        let new = TempDir::new().unwrap();

        read_whole(&text).stage(new.path()).unwrap();
        let restored = start_restored(&new);

        assert_eq!(restored.identity.key(), original.identity.key());
        assert_eq!(restored.ipam.state, original.ipam.state);
        assert_eq!(json!(restored.peers), json!(original.peers));
        assert_eq!(json!(restored.targets), json!(original.targets));
        assert_eq!(json!(restored.members.lists.lists), json!(original.members.lists.lists));
        assert_eq!(json!(restored.members.policies), json!(original.members.policies));
        for kind in [ADMIN_KEY, SECRET] {
            assert_eq!(read_text(kind, new.path()).unwrap(), read_text(kind, lost.path()).unwrap());
        }
    }
}

#[test]
fn restore_that_a_release_has_staged_is_finished() {
    for archive in archives_with(RESTORE.name) {
        let dir = TempDir::new().unwrap();
        unpack(&archive, dir.path());
        let backup = read_whole(&read_text(RESTORE, dir.path()).unwrap().unwrap());
        assert_ne!(load(&dir).identity.name(), backup.peer);

        let restored = start_restored(&dir);

        assert_eq!(restored.identity.name(), backup.peer);
        assert_eq!(AdminKeyFile::at(dir.path()).read().unwrap().unwrap().key(), backup.key.key());
        assert_eq!(read_text(SECRET, dir.path()).unwrap().as_deref(), backup.state.secret.as_deref());
        assert_eq!(read_text(MESH_OPTIONS, dir.path()).unwrap(), backup.state.mesh_options);
    }
}

#[test]
fn released_settings_of_a_locked_mesh_keep_their_values() {
    for archive in archives_with(SETTINGS) {
        let dir = TempDir::new().unwrap();
        unpack(&archive, dir.path());
        let printed = read_json(&dir.path().join(SETTINGS));
        let mut released: NodeSettings = serde_json::from_value(printed.clone()).unwrap();
        assert_contains(&json!(released), &printed);

        let loaded = load(&dir);
        let resolved =
            StartSettings::new(invocation(&dir, &[]), &loaded, ListOrigin::Existing, None).unwrap().resolved;
        let lists = Lists::new(Arc::new(loaded.identity), loaded.members.lists);
        let list = lists.current().unwrap();
        let today = describe(&resolved, Some(list), Deployment::Manual);

        assert_kept("json settings", fields(&json!({ "*": today["encrypt"] })));
        released.retain(|_, setting| setting.decision.chosen.source == Source::Mesh);
        assert!(!released.is_empty());
        for (name, setting) in released {
            assert_eq!(today[&name].decision.chosen, setting.decision.chosen, "{name}");
        }
    }
}

#[test]
fn each_token_that_a_release_has_used_is_recognised() {
    for archive in archives_with(USED_TOKENS.name) {
        let dir = TempDir::new().unwrap();
        unpack(&archive, dir.path());
        let loaded = load(&dir);
        let tokens = read_json(&archive.with_file_name("tokens.json"));

        let mut recognised = Vec::new();
        for token in tokens.as_array().unwrap() {
            let text = token["command"].as_str().unwrap().rsplit(' ').next().unwrap();
            let own = invocation(&dir, &["--token", text]);
            if trust::token_with_options(&own.settings, &loaded).is_none() {
                recognised.push(text.parse::<JoinToken>().unwrap().fingerprint());
            }
        }

        recognised.sort();
        assert_eq!(json!(recognised), read_json(&dir.path().join(USED_TOKENS.name)));
    }
}
