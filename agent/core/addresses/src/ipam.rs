//! The allocator: joins the ring, the election, removals and allocations.
//!
//! After each event, it advances the election or the universe, answers the requests that wait, and queues the
//! outputs. The *heir* of a removed peer takes over its addresses. A *donor* is another owner in reach, which
//! can be asked for addresses.

mod catch_up;
mod claims;
mod delays;
mod departures;
mod grants;
mod membership;
mod messages;
mod outputs;
mod requests;
mod status;
mod unsaved;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Instant;

use rand::SeedableRng;
use rand::rngs::StdRng;
use weave_proto::peer::UniverseId;
use weave_proto::peer::checkpoint::Base;
use weave_proto::peer::ipam::{Candidacy, Founding, IpamPhase, IpamState};
use weave_proto::{AddressRange, PeerName};

use crate::allocations::Allocations;
use crate::api::{Allocation, Config, Mode, Notice, Output, Restored};
use crate::donation::{Donor, MeshCounts, SpaceRequester};
use crate::effects::Effects;
use crate::election::{Election, VoterRole};
use crate::hash;
use crate::rejection::{RejectedUpdate, RejectionCounts, RestoreError};
use crate::ring::MalformedRing;
use crate::universe::{self, BaseChange, KnownPeers, Universe};
use catch_up::CatchUp;
pub use membership::Membership;
pub use requests::REQUEST_TIMEOUT;

/// Minimum size of a range. Two of its addresses are reserved.
const MIN_ADDRESSES: u128 = 4;
/// Maximum size of a range. Counters have 64 bits.
const MAX_ADDRESSES: u128 = 1 << 64;

/// A reachable peer, as its advertisement describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReachablePeer {
    /// About how many free addresses it has.
    pub free: u64,
}

/// One peer's part in managing the addresses of a range.
///
/// The `handle_*` methods pass events in. After each of them, call `poll_output` until it returns `None`. All
/// other methods cause no outputs. See the crate's documentation.
#[derive(Debug, Clone)]
pub struct Ipam {
    config: Config,
    phase: Phase,
    allocations: Allocations,
    /// The requests that wait, in the order of arrival.
    pending: Vec<requests::Pending>,
    space_requester: SpaceRequester,
    /// The token of each peer's last request that got addresses. If the request arrives again, it gets no
    /// more.
    granted_tokens: BTreeMap<PeerName, u64>,
    peers: BTreeMap<PeerName, ReachablePeer>,
    /// The peers outside the Kubernetes cluster, possibly including this one.
    outside: BTreeSet<PeerName>,
    membership: Membership,
    /// The addresses that this peer owns, but that its cluster has not saved yet. Only an outside machine has
    /// any.
    unsaved: Vec<AddressRange>,
    /// The number of peers that the mesh will have at least.
    expected_peers: usize,
    /// The reachable owners.
    donors: BTreeMap<PeerName, Donor>,
    /// Whether the next `step_universe` must work out again which owners are present, revoked or donors. Set
    /// when the peers, the members or the ring change. Other events skip these loops over all owners.
    must_review_owners: bool,
    /// The peer that has taken over this peer's addresses. Set only if this peer was removed.
    heir: Option<PeerName>,
    /// Set once this peer has given all its addresses away to leave.
    departure: Option<departures::Departure>,
    catch_up: CatchUp,
    rejections: RejectionCounts,
    outputs: VecDeque<Output>,
    last_free_hint: Option<u64>,
    digest: u64,
    /// The result of [`Self::poll_timeout`].
    deadline: Option<(Instant, &'static str)>,
    rng: StdRng,
}

/// Before and after the first split.
#[derive(Debug, Clone)]
enum Phase {
    Electing(Box<Election>),
    Founded(Box<Universe>),
}

impl Ipam {
    /// Creates the allocator from the stored state. `seed` is for random numbers.
    ///
    /// # Errors
    /// Returns an error if the configuration or the store is invalid, or if they do not belong together.
    pub fn new(
        config: Config,
        mut restored: Restored,
        seed: u64,
        now: Instant,
    ) -> Result<Self, RestoreError> {
        let range = config.range;
        if range.len() < MIN_ADDRESSES || range.len() > MAX_ADDRESSES {
            return Err(RestoreError::Size(range));
        }
        let configured_split = configured_split(&config.mode)?;

        let unsaved = unsaved::restore(&restored);
        // Only a machine outside the cluster has unsaved addresses.
        let outside = if unsaved.is_empty() { BTreeSet::new() } else { [config.me].into() };
        let mut ipam = Self {
            heir: restored.heir_of(config.me),
            departure: None,
            catch_up: CatchUp::default(),
            phase: Phase::restore(&config, restored.state.take(), now)?,
            allocations: Allocations::new(range),
            pending: Vec::new(),
            space_requester: SpaceRequester::default(),
            granted_tokens: BTreeMap::new(),
            peers: BTreeMap::new(),
            outside,
            membership: Membership::default(),
            unsaved,
            expected_peers: 0,
            donors: BTreeMap::new(),
            must_review_owners: true,
            rejections: RejectionCounts::default(),
            outputs: VecDeque::new(),
            last_free_hint: None,
            digest: 0,
            deadline: None,
            rng: StdRng::seed_from_u64(seed),
            config,
        };

        ipam.digest = hash::digest(&ipam.state());
        let has_others = ipam.ranges().keys().any(|owner| *owner != ipam.config.me);
        if has_others {
            // The other owners may have removed this peer while it was stopped.
            ipam.catch_up.await_state(now);
            ipam.catch_up.doubt_ring();
        }
        ipam.allocations.restore(ipam.usable_ranges(), restored, now)?;

        if let (Some(founding), Phase::Electing(_)) = (configured_split, &ipam.phase) {
            ipam.create_universe(founding, now)?;
        }
        ipam.process(now);
        Ok(ipam)
    }

    /// Sets the peers that can be reached now.
    pub fn handle_peers(&mut self, peers: BTreeMap<PeerName, ReachablePeer>, now: Instant) {
        self.peers = peers;
        self.peers.remove(&self.config.me);
        self.must_review_owners = true;
        // The request of a peer out of reach has timed out there.
        self.granted_tokens.retain(|peer, _| self.peers.contains_key(peer));
        self.process(now);
    }

    /// Sets the peers that are outside the Kubernetes cluster. They never vote, and ask for addresses only
    /// when they need some. Returns true if the set has changed.
    pub fn handle_outside_peers(&mut self, outside: BTreeSet<PeerName>, now: Instant) -> bool {
        let is_new = self.outside != outside;
        if is_new {
            self.outside = outside;
            self.must_review_owners = true;
            self.update_own_ranges(now);
            self.process(now);
        }
        is_new
    }

    /// Sets the number of peers that the mesh will have. Donations leave a share for each of them.
    pub const fn set_expected_peers(&mut self, peers: usize) {
        self.expected_peers = peers;
    }

    /// Notes that this peer may have been cut off `until` that time, although its connections stayed open.
    /// The others may have removed it meanwhile, so for a while it accepts a checkpoint that says so. Returns
    /// true if the call has extended that period.
    pub fn handle_possible_absence(&mut self, until: Instant, now: Instant) -> bool {
        let Phase::Founded(founded) = &mut self.phase else { return false };
        let is_new = founded.presence.note_return(until);
        if is_new {
            self.process(now);
        }
        is_new
    }

    /// Handles the hash of a neighbour's state.
    pub fn handle_digest(&mut self, digest: u64, now: Instant) {
        if digest == self.digest && self.catch_up.may_have_old_ring() {
            self.catch_up.on_neighbour_state();
            self.note_current_ring();
            self.process(now);
        }
    }

    /// Must be called at the time that [`poll_timeout`](Self::poll_timeout) returned.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.process(now);
    }

    /// Returns the next output.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Returns when to call [`handle_timeout`](Self::handle_timeout) if nothing happens before, and for what
    /// reason.
    pub const fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.deadline
    }

    /// Returns the whole state, as it is stored and sent.
    pub fn state(&self) -> IpamState {
        let phase = match &self.phase {
            Phase::Electing(election) => IpamPhase::Electing(election.candidacies.clone()),
            Phase::Founded(founded) => founded.to_state(),
        };
        IpamState { range: self.config.range, phase }
    }

    /// Returns a hash of the state. It is equal on peers with the same state.
    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the ranges of each owner, or nothing before the first split.
    pub fn ranges(&self) -> BTreeMap<PeerName, Vec<AddressRange>> {
        self.founded().map(|founded| founded.ring.ranges()).unwrap_or_default()
    }

    /// Returns the owner of `address`. `None` before the first split, or if the address is not in the range.
    pub fn owner_of(&self, address: IpAddr) -> Option<PeerName> {
        self.founded()?.ring.owner_of(address)
    }

    /// Returns all allocations of this peer in the order of their keys.
    pub fn allocations(&self) -> impl ExactSizeIterator<Item = &Allocation> {
        self.allocations.by_key.values()
    }

    /// Returns the containers of this node that still use an address of another peer. They must stay
    /// disconnected.
    pub fn lost(&self) -> impl Iterator<Item = &Allocation> {
        self.allocations.lost.values()
    }

    /// Returns the ID of the universe, or `None` before the first split.
    pub fn universe_id(&self) -> Option<UniverseId> {
        self.founded().map(|founded| founded.notary.universe)
    }

    /// Returns the number of founders that this peer expects, or `None` if it is unknown or after the first
    /// split.
    pub fn expected_founders(&self) -> Option<u16> {
        match &self.phase {
            Phase::Electing(election) => election.expected(),
            Phase::Founded(_) => None,
        }
    }

    /// Returns the heir of this peer if it was removed.
    pub const fn heir(&self) -> Option<PeerName> {
        self.heir
    }

    /// Returns the last removed peers. The only reason to connect to them is to send them this state.
    pub fn removed_peers(&self) -> BTreeSet<PeerName> {
        self.founded().map(|founded| founded.removed().into_keys().collect()).unwrap_or_default()
    }

    /// Panics unless all fields agree. For tests.
    pub fn check_invariants(&self) {
        self.allocations.check_invariants();
        assert_eq!(self.digest, hash::digest(&self.state()), "the digest is up to date");
        if let Some(founded) = self.founded() {
            founded.ring.check_invariants();
        }
    }

    /// Advances the state after a local event, and releases the outputs.
    fn process(&mut self, now: Instant) {
        self.advance(now);
        self.flush(None);
        #[cfg(test)]
        self.check_invariants();
    }

    /// Like [`Self::process`], after a message of the peer `from`.
    fn process_message(&mut self, from: PeerName, now: Instant) {
        self.advance(now);
        self.flush(Some(from));
        #[cfg(test)]
        self.check_invariants();
    }

    /// Advances the election or the universe, and the requests that wait, as far as possible.
    fn advance(&mut self, now: Instant) {
        self.step_election(now);
        self.step_universe(now);
        self.catch_up.update(self.mesh_counts(), now);

        self.process_pending(now);
        self.publish_free_hint();
        self.deadline = self.next_deadline(now);
    }

    /// Advances the election, and starts the universe if the founders are elected.
    fn step_election(&mut self, now: Instant) {
        let Phase::Electing(election) = &mut self.phase else { return };
        let reachable = self.peers.keys().copied().collect();
        let Some(founding) = election.step(&reachable, &mut self.rng, now) else { return };
        if let Err(malformed) = self.create_universe(founding, now) {
            self.report_malformed_result(malformed);
        }
    }

    /// Shows in the status that a vote has chosen a malformed ring. The result has no single sender, so it
    /// is listed under this peer's name.
    fn report_malformed_result(&mut self, malformed: MalformedRing) {
        self.rejections.record(&RejectedUpdate { from: self.config.me, reason: malformed.into() });
    }

    /// Advances removals and checkpoints, and updates what follows from the ring: the donors, the heir and
    /// the own ranges.
    fn step_universe(&mut self, now: Instant) {
        self.update_presence(now);
        let had_changes = self.have_peers_or_ring_changed();
        if had_changes {
            self.request_removal_of_revoked();
        }

        let Phase::Founded(founded) = &mut self.phase else { return };
        let result = founded.step(&mut self.rng);
        let may_have_new_checkpoint = match result {
            Ok(BaseChange::Kept) => false,
            // A step that fails may have adopted another checkpoint before.
            Ok(BaseChange::Replaced) | Err(_) => true,
        };
        if had_changes || may_have_new_checkpoint {
            self.donors = donors_of(founded, &self.peers);
        }
        // The earlier changes are handled. The owners of a new checkpoint are left to the next event.
        self.must_review_owners = may_have_new_checkpoint;

        if let Some(inheritance) = founded.effects.removed.get(&self.config.me) {
            self.heir = Some(inheritance.heir);
        }
        if founded.effects.ring_changed {
            self.update_own_ranges(now);
        }
        if let Err(malformed) = result {
            self.report_malformed_result(malformed);
        }
    }

    fn have_peers_or_ring_changed(&self) -> bool {
        self.founded().is_some_and(|founded| self.must_review_owners || founded.effects.ring_changed)
    }

    /// Passes the time and the peers in reach to the universe.
    fn update_presence(&mut self, now: Instant) {
        let has_changes = self.have_peers_or_ring_changed();
        let Phase::Founded(founded) = &mut self.phase else { return };
        founded.presence.set_time(now);
        if has_changes {
            let peers = KnownPeers {
                reachable: self.peers.keys().copied().collect(),
                outside: self.outside.clone(),
                revoked: self.membership.revoked.clone(),
            };
            founded.presence.update(&founded.ring.owners_and_removed(), peers);
        }
    }

    fn effects_mut(&mut self) -> &mut Effects {
        match &mut self.phase {
            Phase::Electing(election) => &mut election.effects,
            Phase::Founded(founded) => &mut founded.effects,
        }
    }

    /// Starts the universe that `founding` describes.
    fn create_universe(&mut self, founding: Founding, now: Instant) -> Result<(), MalformedRing> {
        self.join_universe(Universe::new(&self.config, founding, Base::FirstSplit, now)?);
        self.effects_mut().changed = true;
        Ok(())
    }

    fn join_universe(&mut self, mut founded: Universe) {
        let id = founded.notary.universe;
        let founders = founded.founding.founders.clone();
        founded.effects = Effects { ring_changed: true, ..std::mem::take(self.effects_mut()) };
        founded.effects.notify(Notice::Founded { range: self.config.range, id, founders });
        self.phase = Phase::Founded(Box::new(founded));
    }

    /// Returns the ranges that this peer owns: none if it was removed.
    fn own_ranges(&self) -> Vec<AddressRange> {
        match self.founded() {
            Some(founded) if self.heir.is_none() => founded.ring.ranges_of(self.config.me),
            Some(_) | None => Vec::new(),
        }
    }

    /// Returns true while this peer may own less than it knows. Then it gives no address to a container or to
    /// another peer.
    fn is_in_doubt(&self) -> bool {
        self.awaits_accept()
            || self.catch_up.awaits_state()
            || self.founded().is_none_or(Universe::may_have_lost_addresses)
    }

    /// Counts the owners in reach and out of reach.
    fn mesh_counts(&self) -> MeshCounts {
        let no_owners = BTreeSet::new();
        let owners = self.founded().map_or(&no_owners, |founded| founded.ring.owners());
        let present = self.donors.len() + usize::from(owners.contains(&self.config.me));

        let mut offline_machines = 0;
        for peer in &self.outside {
            if owners.contains(peer) && *peer != self.config.me && !self.donors.contains_key(peer) {
                offline_machines += 1;
            }
        }

        MeshCounts {
            addresses: self.config.range.len(),
            present: present as u128,
            absent: owners.len().saturating_sub(present + offline_machines) as u128,
            peers: self.expected_peers.max(self.peers.len() + 1) as u128,
        }
    }

    fn founded(&self) -> Option<&Universe> {
        match &self.phase {
            Phase::Founded(founded) => Some(founded),
            Phase::Electing(_) => None,
        }
    }

    /// Returns true if `peer` is reachable or this peer itself.
    fn reaches(&self, peer: PeerName) -> bool {
        peer == self.config.me || self.peers.contains_key(&peer)
    }
}

impl Phase {
    fn restore(config: &Config, state: Option<IpamState>, now: Instant) -> Result<Self, RestoreError> {
        if let Some(state) = &state
            && state.range != config.range
        {
            return Err(RestoreError::Range { stored: state.range, given: config.range });
        }
        let stored = match state.map(|state| state.phase) {
            None => return Ok(Self::electing(config, BTreeMap::new())),
            Some(IpamPhase::Electing(candidacies)) => return Ok(Self::electing(config, candidacies)),
            Some(IpamPhase::Founded(founded)) => universe::expand_short_form(*founded),
            Some(IpamPhase::Checkpointed(stored)) => *stored,
        };
        Ok(Self::Founded(Box::new(Universe::restore(config, stored, now)?)))
    }

    fn electing(config: &Config, candidacies: BTreeMap<PeerName, Candidacy>) -> Self {
        Self::Electing(Box::new(Election::new(config.me, voter_role(config), candidacies)))
    }
}

/// Returns the first split if the configuration names it.
fn configured_split(mode: &Mode) -> Result<Option<Founding>, RestoreError> {
    let founding = match mode {
        // Each peer must compute the same universe by itself, so the nonce is fixed.
        Mode::Seed(founders) => Founding { founders: founders.clone(), nonce: 0 },
        Mode::Decided(founding) => founding.clone(),
        Mode::Consensus { .. } | Mode::Observer | Mode::Join(_) => return Ok(None),
    };
    if founding.founders.is_empty() {
        return Err(RestoreError::NoSeeds);
    }
    Ok(Some(founding))
}

const fn voter_role(config: &Config) -> VoterRole {
    match config.mode {
        Mode::Consensus { founders: Some(founders) } => VoterRole::Informed(founders),
        Mode::Consensus { founders: None } if config.alone => VoterRole::Informed(std::num::NonZeroU16::MIN),
        Mode::Consensus { founders: None } => VoterRole::Uninformed,
        Mode::Seed(_) | Mode::Decided(_) | Mode::Observer | Mode::Join(_) => VoterRole::Observer,
    }
}

/// Returns the owners among the reachable `peers`.
fn donors_of(universe: &Universe, peers: &BTreeMap<PeerName, ReachablePeer>) -> BTreeMap<PeerName, Donor> {
    let mut donors = BTreeMap::new();
    for (peer, owned) in universe.ring.sizes() {
        if let Some(reachable) = peers.get(&peer) {
            // The peer may have reported its free addresses before its last donation.
            donors.insert(peer, Donor { owned, free: reachable.free.min(saturate(owned)) });
        }
    }
    donors
}

/// Converts a number of addresses for messages and the status. Only the size of a whole /64 does not fit, by
/// one.
fn saturate(addresses: u128) -> u64 {
    u64::try_from(addresses).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
