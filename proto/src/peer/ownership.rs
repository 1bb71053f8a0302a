//! The parts of the allocator's state: the vote on the first split, the donations of addresses, and the
//! removals of peers.
//!
//! [`super::ipam`] has the messages that carry them, exports them, and explains *universe* and *ring*.
//!
//! The *election* chooses the founders in two steps. First the peers, called *candidates*, agree on who
//! votes: the *electorate*. A candidate *locks* on the electorate that it supports. When all members have
//! locked on it, they choose the founders by Paxos. If a member fails before that, the others begin a new
//! *attempt* with another electorate. The module `election` of the crate `weave-ipam` has the rules.
//!
//! [`Removal`] and the types after it are the format from before 0.1.0. Then all other owners voted by Paxos
//! on the *heir* of a removed peer: the peer that gets its addresses. Today a checkpoint removes a peer, and
//! no agent creates these values. Agents only read them from old stores, and pass on the decisions that are
//! in force until the first checkpoint.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Cidr, PeerKey, PeerName};

/// The result of the election: the peers that get a share in the first split.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    /// The peers that share the range equally.
    pub founders: BTreeSet<PeerName>,
    /// A random number of the proposer. It distinguishes two universes with the same founders. Zero if the
    /// founders were configured as a list.
    pub nonce: u64,
}

/// The state of a universe after the first split.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UniverseState {
    /// The result of the election.
    pub founding: Founding,
    /// The donations since the first split, ordered by number. Together with the removals they determine the
    /// ring.
    pub donations: Vec<Donation>,
    /// The removals that were decided before 0.1.0. The first checkpoint replaces them.
    pub removals: BTreeMap<PeerName, Removal>,
}

/// An Ed25519 signature (RFC 8032) with its public key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Signature {
    /// The signer's public key. The signer's name is a hash of it.
    pub key: PeerKey,
    /// The first half of the signature.
    pub r: [u8; 32],
    /// The second half of the signature.
    pub s: [u8; 32],
}

/// The transfer of addresses to another peer. Only the owner can sign it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Donation {
    /// Donations take effect in this order. The number exceeds those of the donations that gave these
    /// addresses to the giver.
    pub number: u64,
    /// The previous owner.
    pub giver: PeerName,
    pub block: Cidr,
    pub taker: PeerName,
    pub signature: Signature,
}

/// A Paxos ballot. Ballots are ordered by round, then by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// Increases each time that a proposer starts over.
    pub round: u64,
    /// The peer that started this ballot.
    pub proposer: PeerName,
}

/// The state of a Paxos acceptor. It is stored before it is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote<V> {
    /// The acceptor accepts no proposal in a lower ballot.
    pub promised: Option<Ballot>,
    /// The last accepted proposal.
    pub accepted: Option<Accepted<V>>,
}

impl<V> Default for Vote<V> {
    fn default() -> Self {
        Self { promised: None, accepted: None }
    }
}

/// A proposal that an acceptor has accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted<V> {
    /// The ballot of the proposal.
    pub ballot: Ballot,
    /// The proposed value.
    pub value: V,
}

/// The peers that elect the founders. A majority of them decides the first split.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Electorate {
    /// The number of the attempt to agree on an electorate. A later one replaces an earlier one.
    pub attempt: u32,
    /// The peers, as many as the expected founders.
    pub members: BTreeSet<PeerName>,
}

/// The state of a peer in the election.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Candidacy {
    /// Increases with each change. Only the candidate changes it.
    pub version: u64,
    /// The number of founders that the candidate expects.
    pub founders: u16,
    /// The highest [`Electorate::attempt`] that the candidate has reached. It no longer votes in electorates
    /// with a lower one.
    pub attempt: u32,
    /// The electorate of that attempt that the candidate supports. `None` while it reaches too few candidates
    /// for one.
    pub lock: Option<Electorate>,
    /// Its former electorates whose other members may still reach a decision. `lock` counts only once this
    /// set is empty, so that two electorates never both choose founders.
    pub leaving: BTreeSet<Electorate>,
    /// The candidate's Paxos state in the electorate `lock`.
    pub vote: Vote<Founding>,
}

/// The removal of a peer, as stores from before 0.1.0 contain it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Removal {
    /// An operator has requested it, and the owners had not agreed on the heir yet. No agent sends this. An
    /// agent that finds its own request in its store requests a checkpoint without the peer instead.
    Pending(BTreeMap<PeerName, RemovalOpinion>),
    /// The heir is chosen.
    Decided(Decision),
}

/// The heir on which the owners have agreed, with the proof that the removed peer was gone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The peer that gets the addresses.
    pub heir: PeerName,
    /// Whether the sender applies the decision. The receiver checks the acknowledgements itself.
    pub in_force: bool,
    /// Signatures of peers that know the decision and cannot reach the removed peer. At most
    /// [`MAX_ACKNOWLEDGEMENTS`] are stored: founders first, then other owners, then the lowest names.
    pub acknowledged: BTreeMap<PeerName, Signature>,
}

/// The most acknowledgements of a decision. With this number, a hundred removals take 160 KiB.
pub const MAX_ACKNOWLEDGEMENTS: usize = 16;

/// The state of one owner in a pending removal. Only `asks` is still used; the other fields keep the format
/// readable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalOpinion {
    /// Increases with each change. Only this owner changes it.
    pub version: u64,
    /// Whether this owner's operator has requested the removal.
    pub asks: bool,
    /// The owner's Paxos state in the choice of the heir.
    pub vote: Vote<HeirProposal>,
    /// The owner's signature.
    pub signature: Signature,
}

/// The proposal of a removal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeirProposal {
    /// The peer that gets the addresses.
    pub heir: PeerName,
    /// The peers that vote on the proposal: the owners of addresses, except removed ones.
    pub electors: BTreeSet<PeerName>,
}
