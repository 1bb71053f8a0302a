//! Reads the policies and the labels that releases have saved (`tests/releases`).

use std::fs;

use serde_json::json;
use weave_base::data_dir::{self, FOLDER_POLICIES, PEER_LABELS};
use weave_lab::releases::{assert_contains, stored_texts};
use weave_proto::peer::directory::Listing;
use weave_proto::peer::labels::NodeLabels;

use crate::policy_dir::content::FiledPolicies;

#[test]
fn released_policies_are_read_and_written_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let file = FOLDER_POLICIES.at(dir.path());
    for text in stored_texts(FOLDER_POLICIES.name) {
        fs::write(file.path(), &text).unwrap();
        // Agents of different versions compare their policies by the hash of this text.
        assert_eq!(
            serde_json::to_string(&file.load(data_dir::json::<FiledPolicies>).unwrap().objects).unwrap(),
            text
        );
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
