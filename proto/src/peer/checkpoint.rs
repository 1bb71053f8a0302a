//! Checkpoints of the ring, and the vote on the next one.
//!
//! The *ring* maps each address of the pod CIDR to the peer that owns it. [`super::ipam`] explains the terms
//! *universe*, *founder* and *donation*.
//!
//! A checkpoint lists who owns which addresses, and replaces the donations and removals before it. The
//! current ring is a *base*, usually the last checkpoint, plus the donations since then. The *heir* of a
//! removed peer is the peer that gets its addresses.
//!
//! Peers agree on the next checkpoint by gossiping signed *opinions*: a peer's requests for removals, and its
//! vote.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::ownership::{Donation, Signature, UniverseState, Vote};
use crate::PeerName;

/// The most entries of a checkpoint. The same limit applies to its owners, to its removed peers and to the
/// requests of one peer.
pub const MAX_ENTRIES: usize = 49_152;

/// The most donations that are kept as the evidence of a checkpoint.
pub const MAX_EVIDENCE: usize = 1024;

/// The most signatures of a checkpoint.
pub const MAX_SIGNATURES: usize = 32;

/// The state of a universe that has a checkpoint, or votes on its first one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointState {
    /// The founders, and the donations since the base. It has no removals after the first checkpoint.
    pub universe: UniverseState,
    /// The ring before these donations.
    pub base: Base,
    /// The opinions on the next checkpoint. Most peers have none.
    pub opinions: BTreeMap<PeerName, Opinion>,
}

/// The ring that donations start from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Base {
    /// The founders have equal shares.
    FirstSplit,
    /// The unsigned ring of the oldest store format, in ascending order. An owner merges it only if its own
    /// base is imported, too.
    Imported(Vec<ImportedEntry>),
    /// The last checkpoint.
    Checkpoint(SignedCheckpoint),
}

/// An entry of an unsigned ring: the owner of the addresses from `token` up to the next entry's `token`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportedEntry {
    /// The first address.
    pub token: IpAddr,
    /// Their owner.
    pub owner: PeerName,
    /// How often the addresses have passed from a removed peer to its heir.
    pub takeovers: u32,
    /// How often the entry has changed its owner since the last takeover.
    pub version: u32,
}

/// Who owns which addresses. Checkpoints are compared by `number` first, so a later one is greater.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Increases with each checkpoint. The first split counts as the checkpoint 0.
    #[serde(rename = "epoch")]
    pub number: u64,
    /// The owners, the oldest first.
    pub owners: Vec<Owner>,
    /// The first address of each range with its owner, in ascending order. A range ends where the next
    /// begins.
    pub entries: Vec<(IpAddr, PeerName)>,
    /// The last removals as `(removed peer, heir)`, the latest first.
    pub removed: Vec<(PeerName, PeerName)>,
}

/// An owner in a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Owner {
    /// The peer.
    pub name: PeerName,
    /// The checkpoint contains the peer's donations up to this number. Those with higher numbers are applied
    /// on top of it.
    pub settled: u64,
}

/// A checkpoint with its proof.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedCheckpoint {
    /// What is signed.
    pub checkpoint: Checkpoint,
    /// The signatures of its voters, and of removed peers that have accepted it.
    pub signatures: BTreeMap<PeerName, Signature>,
    /// The last donations that the checkpoint contains. With them, a peer that missed one can verify that the
    /// giver gave the addresses away, and that the voters did not take them.
    pub evidence: Vec<Donation>,
}

/// What one peer says about the next checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opinion {
    /// Increases with each change. Only the peer changes it.
    pub version: u64,
    /// What it says.
    pub stance: Stance,
    /// The peer's signature of `version`, `stance` and the number of the last checkpoint.
    pub signature: Signature,
}

/// The content of an [`Opinion`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Stance {
    /// The peers whose removal it requests, with itself as the heir.
    pub removes: BTreeSet<PeerName>,
    /// Whether the peer accepts a later checkpoint that it has seen, without objection. A peer does so when
    /// it has just returned to the mesh, because it cannot judge which owners were away.
    pub yields: bool,
    /// Its vote, if it is a voter.
    pub vote: Vote<Checkpoint>,
    /// Its signature of the checkpoint that the vote has accepted.
    pub approval: Option<Signature>,
}
