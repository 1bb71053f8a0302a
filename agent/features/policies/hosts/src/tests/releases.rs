//! Reads the policies and the labels that releases have saved (`tests/releases`).

use std::fs;

use serde_json::json;
use weave_lab::releases::{archives_with, assert_contains, stored_texts, unpack};
use weave_proto::peer::directory::Listing;
use weave_proto::peer::labels::NodeLabels;
use weave_state_files::data_dir::{self, FOLDER_POLICIES, LOCKED, PEER_LABELS};
use weave_state_files::identity::Machine;
use weave_store::Store;

use crate::MeshPolicies;
use crate::content::FiledPolicies;

#[test]
fn released_policies_are_read_and_written_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let file = FOLDER_POLICIES.at(dir.path());
    for text in stored_texts(FOLDER_POLICIES.name) {
        fs::write(file.path(), &text).unwrap();
        let policies = file.load(data_dir::json::<FiledPolicies>).unwrap();
        assert_contains(&json!(policies), &text.parse().unwrap());
        // Agents of different versions compare their policies by the hash of this text, without the names of files.
        let hashed = match text.split_once(r#","policy_files":"#) {
            Some((objects, _)) => format!("{objects}}}"),
            None => text,
        };
        assert_eq!(serde_json::to_string(&policies.objects).unwrap(), hashed);
    }
}

#[test]
fn released_labels_are_read_whole() {
    let dir = tempfile::tempdir().unwrap();
    for text in stored_texts(PEER_LABELS.name) {
        fs::write(dir.path().join(PEER_LABELS.name), &text).unwrap();
        let listings: Vec<Listing<NodeLabels>> = PEER_LABELS.at(dir.path()).load(data_dir::json).unwrap();
        assert_contains(&json!(listings), &text.parse().unwrap());
    }
}

#[test]
fn released_policies_of_a_locked_mesh_keep_their_meaning() {
    for archive in archives_with(LOCKED.name) {
        let dir = tempfile::tempdir().unwrap();
        unpack(&archive, dir.path());
        let (_, loaded) = Store::open(dir.path(), &Machine::named("golden")).unwrap();
        let mut mesh = MeshPolicies::open(None, None);

        mesh.set(loaded.members.policies).unwrap();

        let today = serde_json::to_string(&*mesh.subscribe().borrow()).unwrap();
        assert_eq!(today, fs::read_to_string(dir.path().join(FOLDER_POLICIES.name)).unwrap());
    }
}
