//! The answer to the query `rollout`.

use serde::{Deserialize, Serialize};
use weave_proto::PeerKey;
use weave_proto::peer::members::{ListVersion, SeenStamps};

use crate::applied::Applied;

/// The changes that a node's member list includes, and whether the node works with the list's settings and policies.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListProgress {
    pub admin_key: PeerKey,
    pub seen: SeenStamps,
    pub applied: Applied,
    /// Whether the node cannot write its store, so that a restart may lose the list.
    pub is_unsaved: bool,
}

impl ListProgress {
    /// Returns the version of the latest change.
    pub fn version(&self) -> ListVersion {
        ListVersion { admin_key: self.admin_key, stamp: self.seen.latest() }
    }
}
