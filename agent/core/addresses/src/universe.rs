//! A universe after its first split: the ring, and the checkpoints that replace its history and remove peers.
//!
//! Everything depends only on the peers that own addresses now. The three oldest of them are the *voters*.
//! Machines outside a Kubernetes cluster may be offline for long, so they never vote, and no majority counts
//! them (docs/adr/0030).
//!
//! 1. **Request.** `weave rmpeer` requests a removal, with its own peer as the *heir*, which takes over the
//!    addresses. The request ends if the peer to remove is in reach again.
//! 2. **Vote** (`vote`). When the peers to remove are *away* (out of reach for some seconds), or donations
//!    have piled up, the voters choose the next checkpoint by Paxos and sign it. The next oldest owners
//!    replace voters that it removes.
//! 3. **Adoption** (`adoption`). A peer adopts a later checkpoint if most of its voters have signed. A peer
//!    that was not away refuses one that takes addresses from itself, or from a peer that it reached all the
//!    time.
//!
//! An adopted checkpoint is final. A peer that it removes reports the allocations that it loses, and starts
//! again as a new peer.
//!
//! A store from before 0.1.0 has its removals in another form, until the first checkpoint: `decisions`.

mod adoption;
mod consent;
mod decisions;
mod merge;
mod next_checkpoint;
mod opinions;
mod presence;
mod vote;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use rand::Rng;
use weave_proto::peer::checkpoint::{Base, CheckpointState, Opinion};
use weave_proto::peer::ipam::{Decision, Founding, IpamPhase, Removal, UniverseState};
use weave_proto::{Cidr, PeerName};

use crate::api::{Config, Notice};
use crate::deadline::earlier;
use crate::effects::Effects;
use crate::hash;
use crate::paxos::{Proposer, majority};
use crate::rejection::RestoreError;
use crate::ring::{MalformedRing, Refused, Ring};
use crate::signature::Notary;
use crate::split::equal_shares;
use crate::waiting::WaitingFor;
use adoption::Offer;
pub(crate) use presence::KnownPeers;
use presence::Presence;

/// The number of voters. One of them may be malicious or out of reach.
const VOTERS: usize = 3;

/// The ring of a universe, and this peer's part in changing its base.
#[derive(Debug, Clone)]
pub(crate) struct Universe {
    pub(crate) founding: Founding,
    pub(crate) notary: Notary,
    pub(crate) ring: Ring,
    range: Cidr,
    base: Base,
    /// What each peer says about the next checkpoint: its requests for removals, and its vote.
    opinions: BTreeMap<PeerName, Opinion>,
    /// The removals from a store from before 0.1.0, by removed peer.
    decisions: BTreeMap<PeerName, Decision>,
    /// The peers whose removal this peer requests, with itself as the heir.
    requests: BTreeSet<PeerName>,
    /// A later checkpoint that this peer has not adopted.
    offer: Option<Offer>,
    /// Who is in reach, and the time. The caller updates it before `merge` and `step`.
    pub(crate) presence: Presence,
    proposer: Proposer,
    pub(crate) effects: Effects,
}

/// Whether a step has replaced the base of the ring with a later checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BaseChange {
    Kept,
    Replaced,
}

/// Expands the short form of a state, which has neither a checkpoint nor a vote.
pub(crate) const fn expand_short_form(universe: UniverseState) -> CheckpointState {
    CheckpointState { universe, base: Base::FirstSplit, opinions: BTreeMap::new() }
}

impl Universe {
    /// Returns the universe with the ring of `base`.
    pub(crate) fn new(
        config: &Config,
        founding: Founding,
        base: Base,
        now: Instant,
    ) -> Result<Self, MalformedRing> {
        let Config { me, range, .. } = *config;
        Ok(Self {
            notary: Notary {
                me,
                universe: hash::universe_id(range, &founding),
                signer: config.signer.clone(),
            },
            ring: ring_of(range, &founding, &base)?,
            range,
            founding,
            base,
            opinions: BTreeMap::new(),
            decisions: BTreeMap::new(),
            requests: BTreeSet::new(),
            offer: None,
            presence: Presence::new(me, now),
            proposer: Proposer::default(),
            effects: Effects::default(),
        })
    }

    /// Restores a stored universe. Fails if its base is malformed, or a donation has a wrong signature.
    pub(crate) fn restore(
        config: &Config,
        stored: CheckpointState,
        now: Instant,
    ) -> Result<Self, RestoreError> {
        let CheckpointState { universe: UniverseState { founding, donations, removals }, base, opinions } =
            stored;
        let mut universe = Self::new(config, founding, base, now)?;
        if let Some(mine) = opinions.get(&config.me) {
            universe.requests = mine.stance.removes.clone();
        }
        universe.opinions = opinions;
        universe.restore_decisions(removals);

        match universe.ring.merge(&donations, &universe.notary).refused {
            Some(Refused::Forged { .. }) => Err(RestoreError::Signatures),
            // Other refused donations only have no effect. Neighbours send the valid ones again.
            Some(Refused::NotOwned { .. } | Refused::Large) | None => Ok(universe),
        }
    }

    /// Returns the state. It has the short form while there is neither a checkpoint nor a vote.
    pub(crate) fn to_state(&self) -> IpamPhase {
        let universe = self.universe_state();
        if self.base == Base::FirstSplit && self.opinions.is_empty() {
            return IpamPhase::Founded(Box::new(universe));
        }
        let base = self.base.clone();
        let opinions = self.opinions.clone();
        IpamPhase::Checkpointed(Box::new(CheckpointState { universe, base, opinions }))
    }

    fn universe_state(&self) -> UniverseState {
        let members = self.ring.owners_and_removed();
        let decisions = self.decisions.iter().filter(|(peer, _)| members.contains(peer));
        UniverseState {
            founding: self.founding.clone(),
            donations: self.ring.donations().copied().collect(),
            removals: decisions.map(|(peer, decision)| (*peer, Removal::Decided(decision.clone()))).collect(),
        }
    }

    /// Advances the removals and the next checkpoint as far as possible. Fails if the voters have chosen a
    /// malformed checkpoint, which is not adopted.
    pub(crate) fn step(&mut self, rng: &mut impl Rng) -> Result<BaseChange, MalformedRing> {
        let mut change = BaseChange::Kept;
        // The requests that a chosen checkpoint has not fulfilled go into the next vote at once.
        loop {
            self.drop_obsolete_requests();
            if self.review_offer() == BaseChange::Replaced {
                change = BaseChange::Replaced;
            }
            match self.vote(rng)? {
                BaseChange::Replaced => change = BaseChange::Replaced,
                BaseChange::Kept => return Ok(change),
            }
        }
    }

    /// Ends the requests to remove peers that have returned, or that own no addresses any more.
    fn drop_obsolete_requests(&mut self) {
        for peer in self.requests.extract_if(.., |peer| self.presence.reaches(*peer)) {
            self.effects.notify(Notice::RemovalWithdrawn(peer));
        }
        self.requests.retain(|peer| self.ring.owners().contains(peer));
    }

    /// Returns when to call [`step`](Self::step) again if nothing happens before.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let ballot = self.proposer.turn.filter(|at| *at > self.presence.now);
        earlier(ballot, self.presence.deadline())
    }

    /// Requests the removal of `peer`, with this peer as the heir.
    pub(crate) fn request_removal(&mut self, peer: PeerName) {
        self.requests.insert(peer);
    }

    /// Returns the owners whose removal a peer in reach requests, with their heirs.
    pub(crate) fn requested_removals(&self) -> BTreeMap<PeerName, PeerName> {
        let mut heirs = BTreeMap::new();
        for (&by, opinion) in &self.opinions {
            if by != self.notary.me && self.presence.reaches(by) {
                heirs.extend(opinion.stance.removes.iter().map(|&peer| (peer, by)));
            }
        }
        heirs.extend(self.requests.iter().map(|&peer| (peer, self.notary.me)));
        heirs.retain(|peer, _| self.ring.owners().contains(peer) && !self.presence.reaches(*peer));
        heirs
    }

    /// Returns the peers that are known to be removed, with their heirs. A checkpoint lists only the last
    /// ones.
    pub(crate) fn removed(&self) -> BTreeMap<PeerName, PeerName> {
        let listed = self.ring.base().removed.iter().copied().chain(self.ring.heirs().clone());
        // A donation that the voters did not know can make a removed peer an owner again.
        listed.filter(|(peer, _)| !self.ring.owners().contains(peer)).collect()
    }

    /// Returns what the requested removals wait for.
    pub(crate) fn waiting_for(&self) -> WaitingFor {
        let requested = self.requested_removals();
        let owners = self.electors().into_iter().filter(|owner| !requested.contains_key(owner));
        let (present, mut unreachable): (Vec<_>, Vec<_>) =
            owners.partition(|owner| self.presence.reaches(*owner));
        unreachable.sort_unstable();
        // Even with a majority in reach, a removal that is still requested lacks at least one signature.
        let missing = majority(present.len() + unreachable.len()).saturating_sub(present.len()).max(1);
        if unreachable.is_empty() {
            return WaitingFor::Acknowledgements(missing);
        }
        WaitingFor::Owners { missing, unreachable }
    }

    /// Returns the voters, the oldest first.
    pub(crate) fn current_voters(&self) -> Vec<PeerName> {
        self.electors().into_iter().take(VOTERS).collect()
    }

    /// Returns the owners that are voters or can become one, the oldest first.
    fn electors(&self) -> Vec<PeerName> {
        let mut owners = self.ring.by_age();
        owners.retain(|owner| self.presence.may_vote(*owner));
        owners
    }

    pub(crate) const fn checkpoint_number(&self) -> u64 {
        self.ring.base().number
    }

    /// Returns true if this peer owns no addresses. It has nothing to lose, and may know only the first
    /// split, from Kubernetes or from its options. So it trusts the ring of others.
    fn owns_nothing(&self) -> bool {
        !self.ring.owners().contains(&self.notary.me)
    }
}

/// Returns the ring of `base`, without donations.
fn ring_of(range: Cidr, founding: &Founding, base: &Base) -> Result<Ring, MalformedRing> {
    let shares = match base {
        Base::FirstSplit => equal_shares(range, &founding.founders),
        Base::Imported(entries) => entries.iter().map(|entry| (entry.token, entry.owner)).collect(),
        // The number 0 is reserved for the two bases above.
        Base::Checkpoint(signed) if signed.checkpoint.number == 0 => return Err(MalformedRing::Numbers),
        Base::Checkpoint(signed) => return Ring::new(range, signed.checkpoint.clone()),
    };
    Ring::of_shares(range, shares, &founding.founders)
}
