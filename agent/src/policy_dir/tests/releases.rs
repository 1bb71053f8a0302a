//! Reads the policies and the labels that releases have saved (`tests/releases`).

use std::fs;

use serde_json::json;
use weave_lab::releases::{assert_contains, stored_texts};

use crate::policy_dir::content::FiledPolicies;
use crate::policy_dir::saved::{LABELS_FILE, POLICIES_FILE, read, read_listings};

#[test]
fn released_policies_are_read_and_written_unchanged() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for text in stored_texts(POLICIES_FILE) {
        fs::write(&file, &text).unwrap();
        // Agents of different versions compare their policies by the hash of this text.
        assert_eq!(
            serde_json::to_string(&read::<FiledPolicies>(file.path()).unwrap().objects).unwrap(),
            text
        );
    }
}

#[test]
fn released_labels_are_read_whole() {
    let dir = tempfile::tempdir().unwrap();
    for text in stored_texts(LABELS_FILE) {
        fs::write(dir.path().join(LABELS_FILE), &text).unwrap();
        assert_contains(&json!(read_listings(dir.path())), &text.parse().unwrap());
    }
}
