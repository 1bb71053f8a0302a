//! What can make a machine outside the cluster lose its addresses, or keep it from getting new ones.

use std::collections::BTreeSet;

use weave_proto::local::status::Status;
use weave_proto::{PeerName, codec};
use weave_settings::advice::Deployment;

use super::NAME;
use crate::api::ApiError;
use crate::object_sync::missing_object_warning;
use crate::universe::some_of;

/// A problem that the agent warns of if it lasts.
#[derive(Debug, thiserror::Error)]
pub(super) enum RosterProblem {
    #[error(
        "the ConfigMap {NAME} has a ring that this agent cannot adopt, so it takes over no addresses of deleted \
         Nodes: connect it to the other Nodes; if all agents say this, delete the ConfigMap and apply {manifest} again",
        manifest = Deployment::of_this_node().manifest()
    )]
    Behind,
    /// The peers with these host names own addresses, but are neither Nodes nor marked as outside.
    #[error(
        "no Node names the peer of {}, so it loses its addresses while it is offline: if it is a machine outside the \
         cluster, start its agent with --outside-cluster",
        some_of(.0)
    )]
    Unmarked(BTreeSet<String>),
    #[error(
        "machines outside the cluster get no new addresses, and new Nodes may take their present ones: {0}"
    )]
    Unsaved(SaveError),
}

/// Why an agent does not write the roster.
#[derive(Debug, thiserror::Error)]
pub(super) enum SaveError {
    #[error("this peer is no confirmed member")]
    NoMember,
    #[error("{}", missing_object_warning(NAME))]
    NoObject,
    #[error(transparent)]
    Encode(#[from] codec::EncodeError),
    #[error(transparent)]
    Api(#[from] ApiError),
}

/// Returns a problem if a machine would lose its addresses while it is offline.
pub(super) fn find_unmarked(status: &Status, registered: &BTreeSet<PeerName>) -> Option<RosterProblem> {
    let mut unmarked = BTreeSet::new();
    for share in &status.ipam.as_ref()?.shares {
        let is_known = share.outside || share.peer == status.name || registered.contains(&share.peer);
        // An unreachable one is probably the peer of a deleted Node.
        if share.reachable && !is_known {
            unmarked.insert(match &share.nickname {
                Some(nickname) => nickname.to_string(),
                None => share.peer.to_string(),
            });
        }
    }
    if unmarked.is_empty() {
        return None;
    }
    Some(RosterProblem::Unmarked(unmarked))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weave_proto::{Nickname, PeerUid};

    use super::*;

    fn peer(number: u8) -> PeerName {
        PeerName::from_bits([2, 0, 0, 0, 0, number])
    }

    #[test]
    fn unmarked_machine_causes_a_warning() {
        let warning = |reachable: bool, outside: bool| {
            let mut status = Status::starting(peer(1), Nickname::lossy("n1"), PeerUid(1));
            let shares = json!([{ "peer": peer(2), "nickname": "vm", "addresses": 1, "reachable": reachable, "outside": outside }]);
            let ipam = json!({
                "state": "", "ready": true, "range": "10.32.0.0/12", "shares": shares, "entries": [], "allocations": [],
                "lost": [], "quarantined": 0, "pending": [], "refused": [], "removed": [], "epoch": 0, "voters": [],
            });
            status.ipam = Some(serde_json::from_value(ipam).unwrap());
            find_unmarked(&status, &[peer(1)].into()).map(|problem| problem.to_string())
        };
        assert_eq!(warning(true, true), None);
        assert_eq!(warning(false, false), None, "a deleted Node");
        assert!(warning(true, false).unwrap().contains("no Node names the peer of vm"));
    }
}
