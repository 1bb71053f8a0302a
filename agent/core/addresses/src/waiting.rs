//! Describes what a request waits for, and what the operator can do.

use std::collections::BTreeSet;
use std::fmt;

use weave_proto::PeerName;
use weave_proto::peer::MAX_PEERS;

/// How the operator removes a peer that is gone for good.
const REMOVAL: &str =
    "run `weave rmpeer` (`weave revoke` in a locked mesh, `kubectl delete node` in Kubernetes)";

/// What a request waits for. It is the cause of the error if the request times out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each reason explains its fields")]
pub enum WaitingFor {
    #[error(
        "the number of founders is not known: launch the first peers with --ipalloc-init consensus=N, or connect to a \
         peer that owns addresses"
    )]
    FounderCount,
    #[error(
        "this peer expects {ours} founders and {peer} expects {theirs}: give both the same --ipalloc-init consensus=N"
    )]
    FounderCountsDiffer { ours: u16, peer: PeerName, theirs: u16 },
    #[error(
        "waiting for founders: {present} of {expected} are connected; start the others, or connect to a peer that owns \
         addresses"
    )]
    Founders { present: usize, expected: u16 },
    /// The `missing` members have not locked on this peer's electorate.
    #[error("waiting for {} to agree on the voters for the first split", CommaSeparated(.missing))]
    Locks { missing: BTreeSet<PeerName> },
    #[error("the founders vote on the first split: {present} are connected, {majority} must agree")]
    Votes { present: usize, majority: usize },
    #[error(
        "waiting for a majority of the founders: {present} of {majority} are connected; reconnect {}, or if they are lost \
         for good, run `weave reset` on all peers and launch them again",
        CommaSeparated(.missing)
    )]
    Majority { present: usize, majority: usize, missing: Vec<PeerName> },
    /// This peer needs another peer's ring: to learn the first split, or to confirm that it has left.
    #[error("waiting for a peer that owns addresses: connect to one")]
    Ring,
    /// This peer has just returned, and does not know yet what it still owns.
    #[error("waiting for other peers to confirm which addresses this one owns")]
    Neighbours,
    #[error(
        "this node is restored from a backup, so its addresses may be in use elsewhere: see in `weave status` \
         who is back, and then run `weave admin accept`"
    )]
    AdminAccept,
    /// This machine is outside a cluster, and no Node has confirmed its new addresses.
    #[error(
        "waiting until the Kubernetes cluster has saved this machine's new addresses: that needs a Node in reach and the API \
         server; run `kubectl weave status` for the reason"
    )]
    Roster,
    #[error("waiting for {0} to give free addresses")]
    Donor(PeerName),
    #[error("{0} owns the address and cannot be reached: reconnect it, or if it is gone for good, {REMOVAL}")]
    Owner(PeerName),
    #[error(
        "every address of the range is taken: free some; only a new mesh can have a larger --ipalloc-range (`weave reset` \
         on all nodes)"
    )]
    FreedAddress,
    #[error(
        "no reachable peer has a free address: reconnect {}, or for those that are gone for good, {REMOVAL}",
        CommaSeparated(.unreachable)
    )]
    Space { unreachable: Vec<PeerName> },
    #[error(
        "the mesh has the most nodes possible, {MAX_PEERS}: run `weave reset` on one, or if it is gone, {REMOVAL}"
    )]
    Room,
    /// The removal of a peer needs more signatures, and all other owners are in reach.
    #[error("waiting for {0} more acknowledgements")]
    Acknowledgements(usize),
    #[error(
        "waiting for {missing} more acknowledgements: reconnect {}, or if they are gone for good, too, {REMOVAL}",
        CommaSeparated(.unreachable)
    )]
    Owners { missing: usize, unreachable: Vec<PeerName> },
}

/// Writes items with commas between them.
pub(crate) struct CommaSeparated<T>(pub(crate) T);

impl<T: IntoIterator<Item: fmt::Display> + Copy> fmt::Display for CommaSeparated<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, item) in self.0.into_iter().enumerate() {
            if index > 0 {
                f.write_str(", ")?;
            }
            write!(f, "{item}")?;
        }
        Ok(())
    }
}
