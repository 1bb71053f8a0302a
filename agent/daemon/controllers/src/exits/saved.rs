//! Keeps the choice of exit nodes for the next start of the agent. Like the kernel's state, it ends at a reboot.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use weave_proto::routes::Destination;
use weave_routes::failover::Choices;
use weave_state_files::run_dir::{self, EXIT_CHOICES};

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Saved {
    pub(super) choices: Choices,
    /// See [`weave_routes::uplink::can_forward`].
    pub(super) had_route: BTreeSet<Destination>,
}

impl Saved {
    /// Without a readable file, each route starts with its first exit node.
    pub(super) fn load(directory: &Path) -> Self {
        let content = std::fs::read(directory.join(EXIT_CHOICES)).unwrap_or_default();
        serde_json::from_slice(&content).unwrap_or_default()
    }

    pub(super) fn store(&self, directory: &Path) -> io::Result<()> {
        run_dir::replace(directory, EXIT_CHOICES, &serde_json::to_vec(self)?)
    }
}
