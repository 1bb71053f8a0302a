//! Describes why a message of another peer or the stored state was rejected, and counts rejected messages.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::UniverseId;
use weave_proto::{Cidr, PeerName};

use crate::ring::{MalformedRing, Refused};
use crate::waiting::CommaSeparated;

/// A rejected message. Its invalid part is ignored, and the connection stays open.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("rejected a message of {from}: {reason}")]
pub struct RejectedUpdate {
    /// The sender. It may have passed on the error of another peer.
    pub from: PeerName,
    /// Also counted and shown in the status.
    pub reason: Rejection,
}

/// Why a message of another peer was rejected. In the texts, "it" is the sender.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains its fields")]
pub enum Rejection {
    #[error(
        "its range is {theirs}, and this peer's is {ours}: run `weave reset` on the wrong one, then launch it \
         with the --ipalloc-range of the other"
    )]
    Range { theirs: Cidr, ours: Cidr },
    /// The two meshes had different first splits.
    #[error(
        "its mesh (universe {:016x}) and this one (universe {:016x}) were started separately and use the same \
         addresses: keep the side with more pods, and on every peer of the other side run `weave reset --force`, \
         then `weave launch` with a peer of the side that stays (with systemd, \
         run `systemctl stop weave` first, and start with a new WEAVE_TOKEN and `systemctl start weave`)",
        theirs.0, ours.0
    )]
    Universe { theirs: UniverseId, ours: UniverseId },
    #[error(
        "its mesh (universe {:016x}) is not the one of this node's join token (universe {:016x}): run `weave token` on a \
         node of the right mesh and use the command that it prints",
        theirs.0, wanted.0
    )]
    Unwanted { theirs: UniverseId, wanted: UniverseId },
    #[error(
        "{peer} expects {theirs} founders and this peer {ours}: give both the same --ipalloc-init consensus=N"
    )]
    Founders { peer: PeerName, theirs: u16, ours: u16 },
    #[error(
        "other peers have a later vote of this peer than its own store: was an old copy of the store restored?"
    )]
    OldStore,
    /// The first split or the checkpoint is invalid.
    #[error("its ring is malformed: {0}")]
    Malformed(#[from] MalformedRing),
    #[error("invalid donation: {0}")]
    Donation(#[from] Refused),
    /// The removed peer is in reach, and the signatures do not prove its removal. `heir` would take over its
    /// addresses.
    #[error(
        "invalid removal: {peer} is in reach, and its removal in favour of {heir} is not signed by enough owners, only by [{}]",
        CommaSeparated(.by)
    )]
    Removal { peer: PeerName, heir: PeerName, by: Vec<PeerName> },
    #[error("the signature of {by} on {statement} is wrong")]
    Forged { by: PeerName, statement: Statement },
    /// The mesh has two rings, or a malicious member has made a checkpoint.
    #[error(
        "other peers use checkpoint {number} of the ring, which lacks the consent of {}",
        CommaSeparated(.objectors)
    )]
    Checkpoint { number: u64, objectors: BTreeSet<PeerName> },
    #[error("its checkpoint {0} cannot follow this peer's")]
    CheckpointNumber(u64),
    #[error("it has more candidates than fit into a message")]
    TooManyCandidates,
}

/// The result of [`Ipam::handle_copy`](crate::Ipam::handle_copy).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergedCopy {
    /// Whether this peer has taken over the valid parts of the copy. Otherwise it has taken none.
    pub is_applied: bool,
    /// Why a part of the copy is invalid.
    pub rejection: Option<Rejection>,
}

/// What a peer can sign, apart from a donation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Statement {
    /// Its approval of a checkpoint.
    Checkpoint,
    /// Its consent to the removal of another peer.
    Removal,
    /// Its vote on the next checkpoint.
    Vote,
}

impl fmt::Display for Statement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Checkpoint => "a checkpoint",
            Self::Removal => "a removal",
            Self::Vote => "a vote",
        })
    }
}

/// Why the allocator cannot start.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains its fields")]
pub enum RestoreError {
    #[error(
        "the store holds addresses of {stored}, but the configured range is {given}: use --ipalloc-range {stored}, or \
         run `weave reset` to start with an empty store"
    )]
    Range { stored: Cidr, given: Cidr },
    /// The range has too few addresses, or more than 64 bits can count.
    #[error("{0} is no valid range: it needs at least 4 and at most 2^64 addresses")]
    Size(Cidr),
    #[error("the list of seeds is empty: name at least one peer, as in --ipalloc-init seed=NAME,NAME")]
    NoSeeds,
    #[error("the ring in the store is malformed: {0}; run `weave reset` to start with an empty store")]
    Ring(#[from] MalformedRing),
    /// The signatures in the store are for another universe.
    #[error(
        "the signatures in the store do not belong to its mesh; a development build of weave wrote it: run `weave reset` \
         on every node, then launch them again"
    )]
    Signatures,
    /// The stored allocations contradict each other or the ring.
    #[error(
        "the store gives {address} to {key}, but this peer does not own the address or it is given twice; run `weave reset` to \
         start with an empty store"
    )]
    Allocation { address: IpAddr, key: AttachmentKey },
}

/// Counts rejected messages by sender and reason, for the status.
#[derive(Debug, Clone, Default)]
pub(crate) struct RejectionCounts {
    counts: Vec<(RejectedUpdate, u64)>,
    /// The number of rejections that found no room in `counts`.
    others: u64,
}

/// How many different rejections are counted separately. An attacker could invent any number of them.
const MAX_DISTINCT: usize = 32;

impl RejectionCounts {
    pub(crate) fn record(&mut self, rejected: &RejectedUpdate) {
        if let Some((_, count)) = self.counts.iter_mut().find(|(known, _)| known == rejected) {
            *count += 1;
        } else if self.counts.len() < MAX_DISTINCT {
            self.counts.push((rejected.clone(), 1));
        } else {
            self.others += 1;
        }
    }

    /// Returns one line per sender and reason in alphabetical order, and a last one for any others.
    pub(crate) fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (rejected, count) in &self.counts {
            lines.push(format!("{rejected} ({count} times)"));
        }
        lines.sort_unstable();
        if self.others > 0 {
            lines.push(format!("{} refusals for other reasons", self.others));
        }
        lines
    }
}
