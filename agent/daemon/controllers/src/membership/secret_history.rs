//! Warns while the agent accepts a mesh secret that was replaced earlier, as after a restore of etcd.
//!
//! The agent still uses that secret. New Nodes know no other, so a refusal would split the mesh.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use weave_links::MeshTrust;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_state_files::data_dir::{self, DataFile};

const WARNING: &str = "a retired mesh secret is in use again (was etcd restored?), so its tokens admit machines: run \
                       `kubectl weave change-secret`";

/// Time until a failed write is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Fingerprints of secrets.
#[derive(Default, Serialize, Deserialize)]
struct SecretHistory {
    present: BTreeSet<u64>,
    retired: BTreeSet<u64>,
}

impl SecretHistory {
    fn update(&mut self, present: BTreeSet<u64>) {
        let before = std::mem::replace(&mut self.present, present);
        // A restore does not retire the newer secret, so the operator can put that one back.
        if !self.uses_retired() {
            self.retired.extend(before.difference(&self.present));
        }
    }

    fn uses_retired(&self) -> bool {
        !self.present.is_disjoint(&self.retired)
    }
}

/// Keeps the history in `file` and the warning up to date. Never returns.
pub async fn watch(mut trust: MeshTrust, file: DataFile, notes: Notes) {
    // `load` reports an unreadable file. The history then starts empty, as on a new node.
    let mut history: SecretHistory = file.load(data_dir::json).unwrap_or_default();
    let mut is_saved = true;
    loop {
        let present = trust.fingerprints();
        if present != history.present || !is_saved {
            history.update(present);
            // The file reports its own failure.
            is_saved = file.write_json_async(&history).await.is_ok();
        }

        let warning = if history.uses_retired() { Some(WARNING.to_owned()) } else { None };
        notes.set(ProblemKind::RetiredSecret, warning);
        tokio::select! {
            () = trust.changed() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if !is_saved => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use weave_lab::releases::{assert_contains, stored_texts};

    use super::*;

    #[test]
    fn released_histories_are_read_whole() {
        let dir = tempfile::tempdir().unwrap();
        let file = data_dir::SECRET_HISTORY.at(dir.path());
        for text in stored_texts(data_dir::SECRET_HISTORY.name) {
            file.write(&text).unwrap();
            let history: SecretHistory = file.load(data_dir::json).unwrap();
            assert_contains(&serde_json::json!(history), &text.parse().unwrap());
        }
    }

    #[test]
    fn restored_secret_is_reported_until_it_is_replaced() {
        let mut history = SecretHistory::default();
        let mut warns_of = |secrets: &[u64]| {
            history.update(secrets.iter().copied().collect());
            history.uses_retired()
        };
        assert!(!warns_of(&[1]));
        assert!(!warns_of(&[1, 2]));
        assert!(!warns_of(&[2]));
        assert!(warns_of(&[1]), "after a restore");
        assert!(!warns_of(&[2]), "the newer secret is back");
        assert!(warns_of(&[1, 3]), "during a further change");
        assert!(!warns_of(&[3]));
    }
}
