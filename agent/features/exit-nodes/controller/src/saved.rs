//! Keeps what the next start of the agent must know about exit nodes.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use weave_exit_routes::failover::Choices;
use weave_exit_routes::sources::SourceHistory;
use weave_exit_routes::uplink::Remembered;
use weave_state_files::run_dir::{self, EXIT_CHOICES};

/// The exit node of each route. Like the connections that depend on it, it ends at a reboot.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SavedChoices {
    pub(super) choices: Choices,
}

impl SavedChoices {
    /// Without a readable file, each route starts with its first exit node.
    pub(super) fn load(directory: &Path) -> Self {
        let content = std::fs::read(directory.join(EXIT_CHOICES)).unwrap_or_default();
        serde_json::from_slice(&content).unwrap_or_default()
    }

    pub(super) fn store(&self, directory: &Path) -> io::Result<()> {
        run_dir::replace(directory, EXIT_CHOICES, &serde_json::to_vec(self)?)
    }
}

/// The content of [`UPLINKS`](weave_state_files::data_dir::UPLINKS), which outlasts a reboot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct SavedUplinks {
    pub(super) remembered: Remembered,
    pub(super) sources: SourceHistory,
}

#[cfg(test)]
mod tests {
    use weave_lab::releases::{assert_contains, stored_texts};
    use weave_state_files::data_dir::{UPLINKS, json};

    use super::*;

    #[test]
    fn released_uplinks_are_read_whole() {
        let dir = tempfile::tempdir().unwrap();
        let file = UPLINKS.at(dir.path());
        for text in stored_texts(UPLINKS.name) {
            file.write(&text).unwrap();
            let uplinks: SavedUplinks = file.load(json).unwrap();
            assert_contains(&serde_json::json!(uplinks), &text.parse().unwrap());
        }
    }
}
