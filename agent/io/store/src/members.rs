//! The stored state of a *locked* mesh, which admits only the nodes on its signed member list.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_members::{StoredLists, sign_request};
use weave_proto::PeerKey;
use weave_proto::peer::members::{MemberAction, MemberRequest, PolicyBundle};
use weave_state_files::identity::Identity;

/// The rows of the table `members`.
#[derive(Debug, Clone, Default)]
pub struct SavedMembership {
    pub lists: StoredLists,
    pub policies: Option<Arc<PolicyBundle>>,
    pub request: Option<SavedRequest>,
}

/// The request that admits this peer's key. Unlike an invitation, it is of no use for another key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedRequest {
    /// The public key of the last invitation with which this node has started.
    pub invitation: Option<PeerKey>,
    pub request: MemberRequest,
}

impl SavedMembership {
    pub fn is_locked(&self) -> bool {
        is_locked(&self.lists)
    }

    /// Returns the request with which `new` takes the place of `old` in the member list.
    pub(super) fn successor_request(&self, old: &Identity, new: &Identity) -> SavedRequest {
        SavedRequest {
            invitation: self.request.as_ref().and_then(|saved| saved.invitation),
            request: sign_request(MemberAction::Succeed { key: new.key() }, old),
        }
    }
}

/// Returns whether the latest list is locked, or the node waits for its first one.
pub(super) fn is_locked(stored: &StoredLists) -> bool {
    // `locked` is ordered by the stamp of its last change, so the maximum is the latest value.
    match stored.lists.iter().map(|signed| signed.list.locked).max() {
        Some(latest) => latest.value,
        None => stored.admin_key.is_some(),
    }
}
