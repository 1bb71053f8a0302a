mod releases;

use tempfile::TempDir;
use weave_links::{JoinToken, Secrets};
use weave_proto::peer::ipam::{Founding, IpamPhase, IpamState, UniverseState};
use weave_proto::{PeerKey, PeerName};
use weave_settings::DEFAULT_RANGE;
use weave_settings::sources::Invocation;
use weave_state_files::identity::Machine;
use weave_store::SavedMembership;

use super::*;
use crate::mesh_settings::start::StartSettings;

/// Starts an agent up to the point at which it creates the control plane.
fn start(folder: &TempDir, args: &[&str]) -> Result<(Store, Loaded)> {
    let data_dir = format!("--data-dir={}", folder.path().display());
    let own = Invocation::parse(&[&[data_dir.as_str()], args].concat())?;
    let (store, mut loaded) = Store::open(folder.path(), &Machine::named("one"))?;
    let plan = plan(&own.settings, &loaded)?;
    let resolved = StartSettings::new(own, &loaded, plan.origin, None)?.resolved;
    trust::plan(&resolved.settings, &loaded, false)?.save(&resolved.settings, &store, &loaded)?;
    plan.save(&resolved, &store, &mut loaded)?;
    Ok((store, loaded))
}

fn saved(folder: &TempDir, args: &[&str]) -> SavedMembership {
    start(folder, args).unwrap().1.members
}

fn refusal(folder: &TempDir, args: &[&str]) -> String {
    start(folder, args).map(drop).unwrap_err().to_string()
}

fn founding() -> Founding {
    Founding { founders: Default::default(), nonce: 1 }
}

/// Returns the option with a plain token, or with an invitation whose keys consist of this byte.
fn token(invitation: Option<u8>) -> String {
    let token = JoinToken {
        universe: weave_ipam::universe_id(DEFAULT_RANGE.parse().unwrap(), &founding()),
        peers: vec!["192.0.2.1".parse().unwrap()],
        secrets: Secrets::from_lines("a secret", "a test").unwrap(),
        is_outside: false,
        options: String::new(),
        invitation: invitation
            .map(|byte| InvitationKeys { admin_key: PeerKey([byte; 32]), seed: [byte; 32] }),
    };
    format!("--token={token}")
}

#[test]
fn no_later_start_replaces_the_list_or_its_key() {
    let folder = TempDir::new().unwrap();
    let first = saved(&folder, &["--locked"]);
    assert!(first.is_locked());
    for option in ["--locked", "--resume", &token(None), &token(Some(1))] {
        assert_eq!(saved(&folder, &[option]).lists, first.lists);
    }
    let key = AdminKeyFile::at(folder.path()).read().unwrap().unwrap();
    assert_eq!(Some(key.key()), first.lists.admin_key);
    for option in ["--open-to-anyone", "--kubernetes", "--outside-cluster"] {
        assert!(refusal(&folder, &[option]).contains(&format!("locked mesh: remove {option}")));
    }
}

#[test]
fn locked_is_refused_where_it_cannot_found_a_mesh() {
    let folder = TempDir::new().unwrap();
    for option in ["192.0.2.1", "--ipalloc-init=consensus=3", &token(None)] {
        assert_eq!(refusal(&folder, &["--locked", option]), FOUNDS_ALONE);
    }
    for option in ["--open-to-anyone", "--kubernetes", "--outside-cluster"] {
        assert!(refusal(&folder, &["--locked", option]).contains(option));
    }
    assert!(saved(&folder, &["--locked", &token(Some(1))]).lists.lists.is_empty());
    assert!(!ADMIN_KEY.at(folder.path()).exists());
}

#[test]
fn waiting_node_keeps_its_request_until_another_token() {
    let folder = TempDir::new().unwrap();
    let first = saved(&folder, &[&token(Some(1))]);
    let resumed = saved(&folder, &[]);
    assert_eq!((&resumed.request, resumed.lists.admin_key), (&first.request, Some(PeerKey([1; 32]))));
    let second = saved(&folder, &[&token(Some(2))]);
    assert_eq!(second.lists.admin_key, Some(PeerKey([2; 32])));
    assert_ne!(second.request, first.request);
    assert!(!saved(&folder, &[&token(None)]).is_locked());
}

#[test]
fn node_that_lost_its_list_starts_only_with_an_invitation() {
    let folder = TempDir::new().unwrap();
    LOCKED.at(folder.path()).write("").unwrap();
    for option in ["--locked", "--password=secret", "192.0.2.1", &token(None)] {
        assert!(refusal(&folder, &[option]).contains("has no member list"));
    }
    assert!(saved(&folder, &[&token(Some(1))]).is_locked());
}

#[test]
fn removed_member_names_its_successor_despite_its_old_invitation() {
    let folder = TempDir::new().unwrap();
    let (store, old) = start(&folder, &[&token(Some(1))]).unwrap();
    let (peer, heir) = (old.identity.name(), PeerName::from_bits([2; 6]));
    let ring = UniverseState { founding: founding(), donations: Vec::new(), removals: Default::default() };
    let state =
        IpamState { range: DEFAULT_RANGE.parse().unwrap(), phase: IpamPhase::Founded(Box::new(ring)) };
    store.commit(vec![StoreOp::Ipam(weave_ipam::StoreOp::PutState(Box::new(state)))]).unwrap();
    store.commit(vec![StoreOp::Ipam(weave_ipam::StoreOp::PutRemoved { peer, heir })]).unwrap();
    drop(store);
    for _ in 0..2 {
        let (_, new) = start(&folder, &[&token(Some(1))]).unwrap();
        let request = new.members.request.unwrap().request;
        assert_eq!(request.action, MemberAction::Succeed { key: new.identity.key() });
        assert_eq!(request.signature.key, old.identity.key());
    }
}

#[test]
fn no_mesh_is_founded_next_to_an_admin_key() {
    let folder = TempDir::new().unwrap();
    ADMIN_KEY.at(folder.path()).write("a key").unwrap();
    assert!(refusal(&folder, &["--locked"]).contains("weave admin restore"));
    assert_eq!(read_text(ADMIN_KEY, folder.path()).unwrap().unwrap(), "a key");
}

#[test]
fn backup_survives_editors_but_is_refused_if_damaged() {
    use weave_os::text::{decode, encodings};

    for archive in weave_lab::releases::archives_with(ADMIN_KEY.name) {
        let copy = TempDir::new().unwrap();
        weave_lab::releases::unpack(&archive, copy.path());
        let key = read_text(ADMIN_KEY, copy.path()).unwrap().unwrap();
        let mut backup = Backup::read(&key, copy.path()).unwrap();
        backup.state.secret = Some("secret-one".to_owned().into());
        let text = backup.to_text().unwrap();
        for bytes in encodings(&format!("{text}\n \n")) {
            let read = Backup::read(&decode(bytes).unwrap(), copy.path()).unwrap();
            assert_eq!(read.to_text().unwrap(), text);
        }
        let other_key = format!("weave-admin-secret-{}", "1".repeat(64));
        for damaged in [
            text.replace("secret-one", "secret-ona"),
            text.replace("\"secret\"", "\"secrat\""),
            text.replace(key.trim(), &other_key),
            text[..text.len() - 2].to_owned(),
            text[..text.rfind("checksum").unwrap()].to_owned(),
        ] {
            let error = Backup::read(&damaged, copy.path()).map(drop).unwrap_err();
            assert!(error.to_string().contains("damaged"), "{error}");
        }
    }
}

#[test]
fn released_data_directory_is_restored_on_another_machine() {
    for archive in weave_lab::releases::archives_with(ADMIN_KEY.name) {
        let copy = TempDir::new().unwrap();
        let report = weave_lab::releases::unpack(&archive, copy.path());
        let key = read_text(ADMIN_KEY, copy.path()).unwrap().unwrap();
        let empty = TempDir::new().unwrap();
        assert!(Backup::read(&key, empty.path()).is_err());
        // This start archives the store.
        assert!(refusal(&copy, &["--locked"]).contains("weave admin restore"));
        let backup = Backup::read(&key, copy.path()).unwrap();
        assert!(Backup::read(&backup.to_text().unwrap()[..500], copy.path()).is_err());

        for folder in [&empty, &copy, &copy] {
            backup.stage(folder.path()).unwrap();
            finish_restore(folder.path(), &Machine::named("one")).unwrap();
            let (_, loaded) = start(folder, &["--locked"]).unwrap();
            assert_eq!(report["name"], loaded.identity.name().to_string());
            assert!(loaded.members.lists.journal.is_restored && loaded.members.policies.is_some());
            assert_eq!(read_text(ADMIN_KEY, folder.path()).unwrap().unwrap(), key);
        }
    }
}
