use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use tempfile::TempDir;
use weave_ipam::{Allocation, FreedAddress};
use weave_proto::local::cni::{AttachmentKey, PodPort};
use weave_proto::peer::Features;
use weave_proto::peer::ipam::{Decision, Founding, IpamPhase, IpamState, Removal, UniverseState};
use weave_proto::{Nickname, PeerKey, PeerName, PeerUid};
use weave_topology::SavedPeer;

use super::table::Table;
use super::*;

mod crash;
mod releases;

#[test]
fn later_starts_keep_the_identity_and_count_up() {
    let dir = TempDir::new().unwrap();

    let first = open(&dir).1;
    let second = open(&dir).1;

    assert_eq!(first.identity.uid(), PeerUid(1));
    assert_eq!(second.identity.uid(), PeerUid(2), "each start is counted");
    assert_eq!(first.identity.key(), second.identity.key());
}

#[test]
fn committed_changes_are_loaded_at_the_next_start() {
    let dir = TempDir::new().unwrap();
    let (store, fresh) = open(&dir);
    assert_eq!(fresh.targets, None);

    store.commit(sample_ops()).unwrap();
    drop(store);
    let loaded = open(&dir).1;

    assert_loaded(&loaded);
}

#[test]
fn later_changes_replace_or_delete_rows() {
    let dir = TempDir::new().unwrap();
    let store = open(&dir).0;
    store.commit(sample_ops()).unwrap();

    let outside =
        BTreeMap::from([(saved_peer(3).name, Some(Nickname::lossy("vm"))), (saved_peer(4).name, None)]);
    let unsaved = vec![weave_proto::AddressRange::new(address(16), address(31)).unwrap()];
    let moved = Allocation { address: address(9), generation: 8, ..allocation("pod-1", 1) };
    store
        .commit(vec![
            StoreOp::Ipam(weave_ipam::StoreOp::PutAllocation(moved.clone())),
            StoreOp::Ipam(weave_ipam::StoreOp::DeleteAllocation(key("pod-2"))),
            StoreOp::Ipam(weave_ipam::StoreOp::DeleteFreed(address(3))),
            StoreOp::Ipam(weave_ipam::StoreOp::PutGeneration(8)),
            StoreOp::Targets(vec![]),
            StoreOp::Peers(vec![SavedPeer { overlay: None, ..saved_peer(2) }]),
            StoreOp::ForgetPeers(vec![saved_peer(1).name]),
            StoreOp::Outside(outside.clone()),
            StoreOp::Ipam(weave_ipam::StoreOp::PutUnsaved(unsaved.clone())),
            StoreOp::Ipam(weave_ipam::StoreOp::DeleteAllocation(key("never-there"))),
        ])
        .unwrap();
    drop(store);
    let loaded = open(&dir).1;

    assert_eq!(loaded.outside, outside);
    assert_eq!(loaded.ipam.unsaved, unsaved);
    assert_eq!(loaded.ipam.allocations, [moved]);
    assert_eq!(loaded.ipam.freed, []);
    assert_eq!(loaded.ipam.generation, 8);
    assert_eq!(loaded.targets, Some(vec![]), "an empty list is not the same as no list");
    assert_eq!(loaded.peers, [SavedPeer { overlay: None, ..saved_peer(2) }]);
}

#[test]
fn empty_commit_does_not_write() {
    let dir = TempDir::new().unwrap();
    let store = open(&dir).0;
    let written = |dir: &TempDir| std::fs::metadata(dir.path().join(FILE_NAME)).unwrap().modified().unwrap();
    let before = written(&dir);

    store.commit(Vec::new()).unwrap();

    assert_eq!(written(&dir), before);
}

#[test]
fn store_in_use_is_an_error_that_names_the_file() {
    let dir = TempDir::new().unwrap();
    let _store = open(&dir).0;

    let error = refused(&dir);

    assert!(matches!(error, StoreError::InUse { .. }), "{error}");
    assert!(error.to_string().contains(dir.path().join(FILE_NAME).to_str().unwrap()), "{error}");
}

#[test]
fn open_waits_for_a_process_that_is_ending() {
    let dir = TempDir::new().unwrap();
    let store = open(&dir).0;
    let path = dir.path().to_owned();
    let next = std::thread::spawn(move || Store::open(&path, &machine()).map(drop));
    drop(store);
    next.join().unwrap().unwrap();
}

#[test]
fn commit_to_a_deleted_or_replaced_file_fails() {
    let dir = TempDir::new().unwrap();
    let store = open(&dir).0;
    let presence = store.presence();
    presence.check().unwrap();
    let copy = std::fs::read(dir.path().join(FILE_NAME)).unwrap();

    std::fs::remove_file(dir.path().join(FILE_NAME)).unwrap();
    let error = store.commit(sample_ops()).unwrap_err();
    assert!(matches!(error, StoreError::Gone { .. }), "{error}");

    std::fs::write(dir.path().join(FILE_NAME), copy).unwrap();
    let error = presence.check().unwrap_err();
    assert!(error.to_string().contains(dir.path().to_str().unwrap()), "{error}");
}

#[test]
fn store_of_a_later_schema_is_refused_and_unchanged() {
    let dir = TempDir::new().unwrap();
    let store = open(&dir).0;
    store.apply(migrations::schema_row(migrations::SCHEMA + 1)).unwrap();
    drop(store);

    let error = refused_unchanged(&dir);

    assert!(matches!(error, StoreError::TooNew { .. }), "{error}");
}

#[test]
fn damaged_member_list_is_an_error_that_names_it() {
    let dir = TempDir::new().unwrap();
    open(&dir).0.apply([((Table::Members, "lists".to_owned()), Some(b"{}".to_vec()))].into()).unwrap();
    assert!(refused(&dir).to_string().contains("members \"lists\" cannot be read"));
}

#[test]
fn only_the_store_of_a_locked_mesh_has_schema_3() {
    let dir = TempDir::new().unwrap();
    let schema_after = |op| {
        let store = open(&dir).0;
        store.commit(vec![op]).unwrap();
        store.read(Table::Meta).unwrap().remove(0).1
    };
    let admin_key = Some(PeerKey([1; 32]));
    assert_eq!(
        schema_after(StoreOp::Members(weave_members::StoredLists { admin_key, ..Default::default() })),
        b"3"
    );
    // An imported ring alone needs schema 2.
    let ring = serde_json::json!({"founding": {"founders": [], "nonce": 1}, "ring": [], "removals": {}});
    let state =
        migrations::decode_state(serde_json::json!({"universe": "10.32.0.0/12", "phase": {"Founded": ring}}));
    assert_eq!(schema_after(StoreOp::Ipam(weave_ipam::StoreOp::PutState(Box::new(state.unwrap())))), b"3");
    assert_eq!(schema_after(StoreOp::Members(Default::default())), b"2");
}

#[test]
fn file_of_a_later_redb_is_refused_and_unchanged() {
    let dir = TempDir::new().unwrap();
    let mut bytes = sample_file(&dir);
    for at in file::REDB_VERSION_OFFSETS {
        assert_eq!(bytes[at], file::REDB_VERSION);
        bytes[at] += 1;
    }
    std::fs::write(dir.path().join(FILE_NAME), bytes).unwrap();

    let error = refused_unchanged(&dir);

    assert!(matches!(error, StoreError::TooNew { .. }), "{error}");
}

#[test]
fn store_without_a_schema_is_damaged() {
    let dir = TempDir::new().unwrap();
    let store = open(&dir).0;
    store.apply([((Table::Meta, "schema".to_owned()), None)].into()).unwrap();
    drop(store);

    let error = refused(&dir);

    assert!(error.to_string().contains("does not say which schema"), "{error}");
}

#[test]
fn unreadable_row_is_an_error_that_names_it() {
    let dir = TempDir::new().unwrap();
    let store = open(&dir).0;
    store.commit(sample_ops()).unwrap();
    let key = "pod-1\0eth0".to_owned();
    store.apply([((Table::Allocations, key), Some(b"{}".to_vec()))].into()).unwrap();
    drop(store);

    let error = refused(&dir).to_string();

    assert!(error.contains("allocations \"pod-1/eth0\" cannot be read"), "{error}");
    assert!(error.contains("rmpeer"), "the error says what helps: {error}");
}

#[test]
fn store_from_another_machine_is_archived_and_replaced() {
    let dir = TempDir::new().unwrap();
    let (store, old) = open(&dir);
    store.commit(sample_ops()).unwrap();
    drop(store);

    let (store, new) = Store::open(dir.path(), &Machine::named("another")).unwrap();
    assert_ne!(new.identity.key(), old.identity.key());
    assert_eq!(new.identity.uid(), PeerUid(1));
    assert_eq!((new.ipam.allocations, new.peers, new.targets), (vec![], vec![], None));
    drop(store);

    let mut archived = files(dir.path()).unwrap();
    archived.retain(|path| path.file_name().unwrap() != FILE_NAME);
    assert_eq!(archived.len(), 1, "{archived:?}");
    std::fs::rename(&archived[0], dir.path().join(FILE_NAME)).unwrap();
    assert_loaded(&open(&dir).1);
}

#[test]
fn removed_peer_starts_with_a_new_identity_and_the_old_ring() {
    let dir = TempDir::new().unwrap();
    let (store, old) = open(&dir);
    let heir = PeerName::from_bits([2, 0, 0, 0, 0, 7]);
    let decision = Decision { heir, in_force: true, acknowledged: [].into() };
    let removals = [(old.identity.name(), Removal::Decided(decision))].into();
    store
        .commit(vec![StoreOp::Ipam(weave_ipam::StoreOp::PutState(Box::new(IpamState {
            range: "10.32.0.0/12".parse().unwrap(),
            phase: IpamPhase::Founded(Box::new(UniverseState {
                founding: Founding { founders: [PeerName::from_bits([2, 0, 0, 0, 0, 7])].into(), nonce: 1 },
                donations: Vec::new(),
                removals,
            })),
        })))])
        .unwrap();
    drop(store);
    assert_eq!(Store::archive(dir.path()).unwrap(), None);

    let (store, new) = open(&dir);
    assert_ne!(new.identity.key(), old.identity.key());
    assert_eq!(new.identity.uid(), PeerUid(1));
    assert!(matches!(new.ipam.state.unwrap().phase, IpamPhase::Founded(_)));
    drop(store);
    let (store, again) = open(&dir);
    drop(store);
    assert_eq!((again.identity.key(), again.identity.uid()), (new.identity.key(), PeerUid(2)));
}

#[test]
fn unknown_machine_keeps_its_identity() {
    let dir = TempDir::new().unwrap();
    let (store, old) = open(&dir);
    drop(store);

    let (store, unknown) = Store::open(dir.path(), &Machine::default()).unwrap();
    drop(store);
    assert_eq!(unknown.identity.key(), old.identity.key());
    let moved = Store::open(dir.path(), &Machine::named("another")).unwrap().1;

    assert_ne!(
        moved.identity.key(),
        old.identity.key(),
        "the store still has the machine of the first start"
    );
}

#[test]
fn only_the_owner_can_read_the_file() {
    use std::os::unix::fs::PermissionsExt;
    let dir = TempDir::new().unwrap();
    let data_dir = dir.path().join("lib").join("weave");
    let _store = Store::open(&data_dir, &machine()).unwrap();

    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&data_dir.join(FILE_NAME)), 0o600);
    assert_eq!(mode(&data_dir), 0o700);
}

#[test]
fn file_that_is_no_store_is_refused_and_unchanged() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join(FILE_NAME);
    let sample = sample_file(&dir);
    let damaged_files: [&[u8]; 5] =
        [b"", b"hello", &[0; 100_000], &[0xff; 8192], &sample[..sample.len() / 3]];

    for bytes in damaged_files {
        std::fs::write(&path, bytes).unwrap();
        let error = refused(&dir);

        assert!(matches!(error, StoreError::Damaged { .. }), "{} bytes: {error}", bytes.len());
        assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
        assert_eq!(std::fs::read(&path).unwrap(), bytes);
    }
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_flipped_bit_is_harmless_or_an_error() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join(FILE_NAME);
    let sample = sample_file(&dir);
    let used = sample.iter().rposition(|byte| *byte != 0).unwrap();
    let mut errors = 0;

    // All bytes of the header, then 300 of the others.
    let positions = (0..64).chain((64..used).step_by(used / 300));
    for position in positions {
        let mut bytes = sample.clone();
        bytes[position] ^= 1 << (position % 8);
        std::fs::write(&path, &bytes).unwrap();
        match Store::open(dir.path(), &machine()) {
            Ok((_, loaded)) => assert_loaded(&loaded),
            Err(error) => {
                errors += 1;
                assert!(error.to_string().contains(path.to_str().unwrap()), "{error}");
                assert_eq!(std::fs::read(&path).unwrap(), bytes, "at {position}: {error}");
            }
        }
    }

    assert!(errors > 0, "at least one bit must matter");
}

#[test]
fn incomplete_file_of_an_interrupted_first_start_is_replaced() {
    let dir = TempDir::new().unwrap();
    std::fs::write(dir.path().join(format!("{FILE_NAME}.new")), [7; 5000]).unwrap();

    let loaded = open(&dir).1;

    assert_eq!(loaded.identity.uid(), PeerUid(1));
}

fn machine() -> Machine {
    Machine::named("this one")
}

fn open(dir: &TempDir) -> (Store, Loaded) {
    Store::open(dir.path(), &machine()).unwrap()
}

fn refused(dir: &TempDir) -> StoreError {
    Store::open(dir.path(), &machine()).err().expect("an error")
}

/// Returns the error for a store of another format. Fails if it advises to give up the store, or if a byte has changed.
fn refused_unchanged(dir: &TempDir) -> StoreError {
    let path = dir.path().join(FILE_NAME);
    let before = std::fs::read(&path).unwrap();
    let error = refused(dir);
    assert_eq!(Store::archive(dir.path()).unwrap_err().to_string(), error.to_string());
    assert!(std::fs::read(&path).unwrap() == before, "the file has changed");
    for advice in ["reset", "rmpeer", "move it away", "is damaged"] {
        assert!(!error.to_string().contains(advice), "{error}");
    }
    error
}

/// Returns the bytes of a file with all of [`sample_ops`].
fn sample_file(dir: &TempDir) -> Vec<u8> {
    let store = open(dir).0;
    store.commit(sample_ops()).unwrap();
    drop(store);
    std::fs::read(dir.path().join(FILE_NAME)).unwrap()
}

fn sample_ops() -> Vec<StoreOp> {
    vec![
        StoreOp::Ipam(weave_ipam::StoreOp::PutState(Box::new(state()))),
        StoreOp::Ipam(weave_ipam::StoreOp::PutAllocation(allocation("pod-1", 1))),
        StoreOp::Ipam(weave_ipam::StoreOp::PutAllocation(allocation("pod-2", 2))),
        StoreOp::Ipam(weave_ipam::StoreOp::PutFreed(FreedAddress { address: address(3), order: 6 })),
        StoreOp::Ipam(weave_ipam::StoreOp::PutGeneration(7)),
        StoreOp::Targets(vec!["10.0.0.7".parse().unwrap(), "node-2:7000".parse().unwrap()]),
        StoreOp::Peers(vec![saved_peer(1), saved_peer(2)]),
    ]
}

fn assert_loaded(loaded: &Loaded) {
    assert_eq!(loaded.ipam.state, Some(state()));
    assert_eq!(loaded.ipam.allocations, [allocation("pod-1", 1), allocation("pod-2", 2)]);
    assert_eq!(loaded.ipam.freed, [FreedAddress { address: address(3), order: 6 }]);
    assert_eq!(loaded.ipam.generation, 7);
    assert_eq!(loaded.targets, Some(vec!["10.0.0.7".parse().unwrap(), "node-2:7000".parse().unwrap()]));
    assert_eq!(loaded.peers, [saved_peer(1), saved_peer(2)]);
}

fn state() -> IpamState {
    IpamState { range: "10.32.0.0/12".parse().unwrap(), phase: IpamPhase::Electing(BTreeMap::new()) }
}

fn address(last: u8) -> IpAddr {
    Ipv4Addr::new(10, 32, 0, last).into()
}

fn key(container: &str) -> AttachmentKey {
    AttachmentKey { container: container.to_owned(), interface: "eth0".to_owned() }
}

fn allocation(container: &str, last: u8) -> Allocation {
    let port = PodPort {
        host_interface: format!("vethwepl{last}"),
        mac: [2, 0, 0, 0, 0, last],
        address: address(last),
        netns: "/run/netns/a".to_owned(),
        pod: Some("default/web".to_owned()),
    };
    Allocation { key: key(container), address: address(last), port: Some(port), generation: u64::from(last) }
}

fn saved_peer(number: u8) -> SavedPeer {
    SavedPeer {
        name: PeerName::from_bits([2, 0, 0, 0, 0, number]),
        key: PeerKey([number; 32]),
        nickname: Nickname::lossy("a-host"),
        features: Features::FASTDP,
        overlay: Some(address(100 + number)),
        underlay: Some(([192, 168, 0, number], 6783).into()),
    }
}

impl Store {
    /// Returns the undecoded rows of a table.
    fn read(&self, table: Table) -> Result<Vec<(String, Vec<u8>)>, StoreError> {
        RowReader { database: self.writer().database().unwrap(), path: self.path() }.raw(table)
    }
}
