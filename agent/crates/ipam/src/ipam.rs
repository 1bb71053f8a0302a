//! The allocator: joins the ring, the election, removals and allocations.

mod claims;
mod messages;
mod requests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use rand::SeedableRng;
use rand::rngs::StdRng;
use weave_proto::peer::UniverseId;
use weave_proto::peer::ipam::{Founding, IpamPhase, IpamState, Removal, UniverseState};
use weave_proto::{AddressRange, Cidr, PeerName};

use crate::allocations::Allocations;
use crate::api::{Allocation, Config, Mode, Notice, Output, Restored};
use crate::donation::SpaceRequester;
use crate::election::{Election, VoterRole};
use crate::hash;
use crate::output_buffer::OutputBuffer;
use crate::pending::{PendingQueue, PendingRequest};
use crate::reclaim::{Reclaim, ReclaimView};
use crate::rejection::{RejectionCounts, RestoreError};
use crate::ring::{MalformedRing, Refused, Ring};
use crate::signature::Notary;
use crate::space::Space;
use crate::split::equal_shares;

/// Minimum size of a range. Two of its addresses are reserved.
const MIN_ADDRESSES: u128 = 4;
/// Maximum size of a range. Counters have 64 bits.
const MAX_ADDRESSES: u128 = 1 << 64;

/// A reachable peer, as its topology record describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReachablePeer {
    /// About how many free addresses it has.
    pub free: u64,
}

/// One peer's part in managing the addresses of a range.
///
/// The `handle_*` methods pass events in. After each of them, call `poll_output` until it returns `None`. All other methods
/// only read. See the crate's documentation.
#[derive(Debug, Clone)]
pub struct Ipam {
    config: Config,
    phase: Phase,
    allocations: Allocations,
    pending: PendingQueue,
    space_requester: SpaceRequester,
    /// The open requests to other peers for claimed addresses.
    claim_requests: BTreeMap<IpAddr, claims::ClaimRequest>,
    /// The token of each peer's last request that got addresses. If the request arrives again, it gets no more.
    granted: BTreeMap<PeerName, u64>,
    peers: BTreeMap<PeerName, ReachablePeer>,
    rejections: RejectionCounts,
    outputs: OutputBuffer,
    hint: Option<u64>,
    digest: u64,
    deadline: Option<(Instant, &'static str)>,
    rng: StdRng,
}

/// Before and after the first split.
#[derive(Debug, Clone)]
enum Phase {
    Electing(Election),
    Founded(Box<Universe>),
}

/// A universe after the first split.
#[derive(Debug, Clone)]
struct Universe {
    founding: Founding,
    notary: Notary,
    ring: Ring,
    reclaim: Reclaim,
}

impl Ipam {
    /// Creates the allocator from the stored state. `seed` is for random numbers.
    ///
    /// # Errors
    /// Returns an error if the configuration or the store is invalid, or if they do not belong together.
    pub fn new(config: Config, restored: Restored, seed: u64, now: Instant) -> Result<Self, RestoreError> {
        let range = config.universe;
        if range.len() < MIN_ADDRESSES || range.len() > MAX_ADDRESSES {
            return Err(RestoreError::Size(range));
        }
        let named = match &config.mode {
            Mode::Seed(founders) | Mode::Decided(Founding { founders, .. }) => Some(founders),
            Mode::Consensus { .. } | Mode::Observer | Mode::Join(_) => None,
        };
        if named.is_some_and(BTreeSet::is_empty) {
            return Err(RestoreError::NoSeeds);
        }
        let mut ipam = Self {
            phase: Phase::restore(&config, restored.state)?,
            allocations: Allocations::new(range),
            pending: PendingQueue::default(),
            space_requester: SpaceRequester::default(),
            claim_requests: BTreeMap::new(),
            granted: BTreeMap::new(),
            peers: BTreeMap::new(),
            rejections: RejectionCounts::default(),
            outputs: OutputBuffer::default(),
            hint: None,
            digest: 0,
            deadline: None,
            rng: StdRng::seed_from_u64(seed),
            config,
        };
        ipam.digest = hash::digest(&ipam.state());
        ipam.allocations.skip_generations(restored.generation);
        ipam.allocations.restore_lost(restored.lost);
        ipam.allocations.restore(ipam.own_ranges(), restored.allocations, restored.freed, now)?;
        let given = match &ipam.config.mode {
            Mode::Seed(founders) => Some(Founding { founders: founders.clone(), nonce: 0 }),
            Mode::Decided(founding) => Some(founding.clone()),
            Mode::Consensus { .. } | Mode::Observer | Mode::Join(_) => None,
        };
        if let (Some(founding), Phase::Electing(_)) = (given, &ipam.phase) {
            ipam.create_universe(&founding, now)?;
        }
        ipam.process(now);
        Ok(ipam)
    }

    /// Sets the peers that can be reached now.
    pub fn handle_peers(&mut self, peers: BTreeMap<PeerName, ReachablePeer>, now: Instant) {
        self.peers = peers;
        self.peers.remove(&self.config.me);
        // The request of a peer out of reach has timed out there.
        self.granted.retain(|peer, _| self.peers.contains_key(peer));
        self.process(now);
    }

    /// Must be called at the time that [`poll_timeout`](Self::poll_timeout) returned.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.process(now);
    }

    /// Returns the next output.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.poll()
    }

    /// Returns when to call [`handle_timeout`](Self::handle_timeout) if nothing happens before, and for what reason.
    #[must_use]
    pub const fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.deadline
    }

    /// Returns the whole state, as it is sent to other peers.
    #[must_use]
    pub fn state(&self) -> IpamState {
        let phase = match &self.phase {
            Phase::Electing(election) => IpamPhase::Electing(election.candidacies().clone()),
            Phase::Founded(founded) => IpamPhase::Founded(Box::new(UniverseState {
                founding: founded.founding.clone(),
                donations: founded.ring.donations().copied().collect(),
                removals: founded.removals(),
            })),
        };
        IpamState { universe: self.config.universe, phase }
    }

    /// Returns a hash of the state. It is equal on peers with the same state.
    #[must_use]
    pub const fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the ranges of each owner, or nothing before the first split.
    #[must_use]
    pub fn ranges(&self) -> BTreeMap<PeerName, Vec<AddressRange>> {
        self.founded().map(|founded| founded.ring.ranges()).unwrap_or_default()
    }

    /// Returns the owner of `address`. `None` before the first split, or if the address is not in the range.
    #[must_use]
    pub fn owner_of(&self, address: IpAddr) -> Option<PeerName> {
        self.founded()?.ring.owner_of(address)
    }

    /// Returns all allocations of this peer in the order of their keys.
    pub fn allocations(&self) -> impl ExactSizeIterator<Item = &Allocation> {
        self.allocations.allocations()
    }

    /// Returns the containers of this node that still use an address of another peer. They must stay disconnected.
    pub fn lost(&self) -> impl Iterator<Item = &Allocation> {
        self.allocations.lost()
    }

    /// Returns the ID of the universe, or `None` before the first split.
    #[must_use]
    pub fn universe_id(&self) -> Option<UniverseId> {
        self.founded().map(|founded| founded.id(self.config.universe))
    }

    /// Returns the number of founders that this peer expects, or `None` if it is unknown or after the first split.
    #[must_use]
    pub fn expected_founders(&self) -> Option<u16> {
        match &self.phase {
            Phase::Electing(election) => election.expected(),
            Phase::Founded(_) => None,
        }
    }

    /// Returns the heir of this peer if it was removed.
    #[must_use]
    pub fn removed(&self) -> Option<PeerName> {
        let founded = self.founded()?;
        founded
            .reclaim
            .is_removed(self.config.me)
            .then(|| founded.reclaim.heir_of(self.config.me).unwrap_or(self.config.me))
    }

    /// Returns the removed peers. The only reason to connect to them is to send them this state.
    #[must_use]
    pub fn removed_peers(&self) -> BTreeSet<PeerName> {
        self.founded().map(|founded| &founded.ring.members() - &founded.ring.owners()).unwrap_or_default()
    }

    /// Checks that all fields agree. For tests.
    ///
    /// # Panics
    /// Panics if they do not.
    pub fn check_invariants(&self) {
        self.allocations.check_invariants();
        assert_eq!(self.digest, hash::digest(&self.state()), "the digest is up to date");
        if let Some(founded) = self.founded() {
            founded.ring.check_invariants();
        }
    }

    /// Advances everything as far as possible, and releases the outputs.
    fn process(&mut self, now: Instant) {
        self.step_election(now);
        self.step_reclaim(now);
        self.process_pending(now);
        self.expire(now);
        self.publish_free_hint();
        self.deadline = self.next_deadline(now);
        if self.outputs.has_new_state() {
            self.digest = hash::digest(&self.state());
        }
        let changes = self.allocations.take_changes();
        let mut outputs = std::mem::take(&mut self.outputs);
        outputs.flush(changes, self.digest, || self.state());
        self.outputs = outputs;
        #[cfg(test)]
        self.check_invariants();
    }

    fn step_election(&mut self, now: Instant) {
        let Phase::Electing(election) = &mut self.phase else { return };
        let reachable = self.peers.keys().copied().collect();
        let step = election.step(&reachable, &mut self.rng, now);
        if step.changed {
            self.outputs.state_changed();
        }
        if let Some(members) = step.locked {
            self.outputs.push(Output::Notify(Notice::Locked(members)));
        }
        if let Some(founding) = step.decided
            && let Err(malformed) = self.create_universe(&founding, now)
        {
            self.reject(self.config.me, malformed.into());
        }
    }

    /// Starts the universe that `founding` describes.
    fn create_universe(&mut self, founding: &Founding, now: Instant) -> Result<(), MalformedRing> {
        let founded = Universe::new(&self.config, founding.clone())?;
        self.outputs.state_changed();
        self.join_universe(founded, now);
        Ok(())
    }

    /// Enters the universe.
    fn join_universe(&mut self, founded: Universe, now: Instant) {
        let universe = self.config.universe;
        let founders = founded.founding.founders.clone();
        self.outputs.push(Output::Notify(Notice::Founded { universe, id: founded.id(universe), founders }));
        self.phase = Phase::Founded(Box::new(founded));
        self.on_ring_changed(Vec::new(), now);
    }

    fn step_reclaim(&mut self, now: Instant) {
        let reachable = self.peers.keys().copied().collect();
        let Phase::Founded(founded) = &mut self.phase else { return };
        let owners = founded.ring.members();
        let view = ReclaimView { owners: &owners, reachable: &reachable, now };
        let step = founded.reclaim.step(view, &mut self.rng);
        if step.changed {
            self.outputs.state_changed();
        }
        self.apply_removals(now);
        for peer in step.withdrawn {
            self.outputs.push(Output::Notify(Notice::RemovalWithdrawn(peer)));
            self.answer_still_alive(peer);
        }
    }

    /// Gives the addresses of removed peers to their heirs. Gives them back if a removal has become void.
    fn apply_removals(&mut self, now: Instant) {
        let me = self.config.me;
        let before = self.own_ranges();
        let Phase::Founded(founded) = &mut self.phase else { return };
        let (old, new) = (founded.ring.heirs().clone(), founded.reclaim.heirs());
        let mut gained = BTreeMap::new();
        if old != new {
            let inherited = |peer: &PeerName| founded.reclaim.heir_of(*peer) == Some(me);
            gained = founded.ring.sizes().into_iter().filter(|(peer, _)| inherited(peer)).collect();
            let fresh = new.iter().filter(|(peer, _)| !old.contains_key(peer));
            let removed = fresh.map(|(&peer, &heir)| Notice::Removed { peer, heir });
            let restored = old.keys().filter(|peer| !new.contains_key(peer));
            let notices = removed.chain(restored.map(|peer| Notice::RemovalWithdrawn(*peer)));
            notices.for_each(|notice| self.outputs.push(Output::Notify(notice)));
            founded.ring.set_heirs(new);
            self.outputs.state_changed();
            self.on_ring_changed(before, now);
        }
        self.answer_removals(&gained);
    }

    /// Updates what depends on this peer's ranges. `before` are its ranges before the ring changed.
    fn on_ring_changed(&mut self, before: Vec<AddressRange>, now: Instant) {
        self.outputs.ranges_changed();
        let own = self.own_ranges();
        if own == before {
            return;
        }
        let owned = |spans: &[AddressRange]| spans.iter().map(|span| span.len()).sum::<u128>();
        if owned(&own) > owned(&before) {
            self.space_requester.on_gain();
        }
        let lost = self.allocations.set_own(own.clone(), now);
        self.outputs.lost(lost);
        self.outputs.push(Output::Notify(Notice::OwnRanges(own)));
    }

    /// Reports the number of free addresses if it has changed by more than an eighth, or to or from zero. So an allocation
    /// rarely causes a message.
    fn publish_free_hint(&mut self) {
        let free = u64::try_from(self.allocations.space().free()).unwrap_or(u64::MAX);
        let last = self.hint.unwrap_or(0);
        let close = free.abs_diff(last) <= last / 8 && (free == 0) == (last == 0);
        if !close || self.hint.is_none() {
            self.hint = Some(free);
            self.outputs.push(Output::FreeHint(free));
        }
    }

    fn next_deadline(&self, now: Instant) -> Option<(Instant, &'static str)> {
        let (election, reclaim) = match &self.phase {
            Phase::Electing(election) => (election.deadline(now), None),
            Phase::Founded(founded) => (None, founded.reclaim.deadline(now)),
        };
        let quarantine = self.allocations.space().next_release(now).filter(|_| self.pending.wants_address());
        let reasons = [
            (self.pending.deadline(), "a request times out"),
            (election, "the election continues"),
            (reclaim, "a removal continues"),
            (self.space_requester.deadline(), "a donor is asked"),
            (self.claim_deadline(now), "the owner of a claimed address is asked again"),
            (quarantine, "a quarantine ends"),
        ];
        reasons.into_iter().filter_map(|(deadline, reason)| Some((deadline?, reason))).min()
    }

    /// Returns the ranges that this peer may allocate from: none if it was removed.
    fn own_ranges(&self) -> Vec<AddressRange> {
        let founded = self.founded().filter(|founded| !founded.reclaim.is_removed(self.config.me));
        founded.map(|founded| founded.ring.ranges_of(self.config.me)).unwrap_or_default()
    }

    fn founded(&self) -> Option<&Universe> {
        match &self.phase {
            Phase::Founded(founded) => Some(founded),
            Phase::Electing(_) => None,
        }
    }

    /// Returns the reachable peers, without this one.
    pub(crate) fn reachable(&self) -> BTreeSet<PeerName> {
        self.peers.keys().copied().collect()
    }

    /// Returns true if `peer` is reachable or this peer itself.
    pub(crate) fn reaches(&self, peer: PeerName) -> bool {
        peer == self.config.me || self.peers.contains_key(&peer)
    }
}

/// The parts that the status shows.
impl Ipam {
    pub(crate) const fn name(&self) -> PeerName {
        self.config.me
    }

    pub(crate) const fn universe(&self) -> Cidr {
        self.config.universe
    }

    pub(crate) const fn space(&self) -> &Space {
        self.allocations.space()
    }

    pub(crate) const fn rejections(&self) -> &RejectionCounts {
        &self.rejections
    }

    pub(crate) fn waiting(&self) -> impl Iterator<Item = &PendingRequest> {
        self.pending.iter()
    }

    pub(crate) fn ring(&self) -> Option<&Ring> {
        self.founded().map(|founded| &founded.ring)
    }

    pub(crate) fn reclaim(&self) -> Option<&Reclaim> {
        self.founded().map(|founded| &founded.reclaim)
    }
}

impl Universe {
    fn id(&self, universe: Cidr) -> UniverseId {
        hash::universe_id(universe, &self.founding)
    }

    /// Returns the universe after its first split.
    fn new(config: &Config, founding: Founding) -> Result<Self, MalformedRing> {
        let Config { me, universe, signer, .. } = config;
        let ring = Ring::of_shares(*universe, equal_shares(*universe, &founding.founders))?;
        let id = hash::universe_id(*universe, &founding);
        let notary = Notary { me: *me, universe: id, signer: signer.clone() };
        let reclaim = Reclaim::new(notary.clone(), founding.founders.clone(), BTreeMap::new());
        Ok(Self { founding, notary, ring, reclaim })
    }

    /// Returns the removals that the ring depends on, to be stored and sent. Peers that join later ignore the others, so
    /// without them all peers have the same state.
    fn removals(&self) -> BTreeMap<PeerName, Removal> {
        let members = self.ring.members();
        let removals = self.reclaim.removals().iter().filter(|(peer, _)| members.contains(peer));
        removals.map(|(peer, removal)| (*peer, removal.clone())).collect()
    }

    /// Restores the universe from the store.
    fn restore(config: &Config, stored: UniverseState) -> Result<Self, RestoreError> {
        let mut universe = Self::new(config, stored.founding)?;
        let founders = universe.founding.founders.clone();
        universe.reclaim = Reclaim::new(universe.notary.clone(), founders, stored.removals);
        universe.ring.set_heirs(universe.reclaim.heirs());
        let merged = universe.ring.merge(&stored.donations, &universe.notary);
        if matches!(merged.refused, Some(Refused::Forged { .. })) || !universe.reclaim.is_signed() {
            return Err(RestoreError::Signatures);
        }
        Ok(universe)
    }
}

impl Phase {
    /// Restores the phase from the store.
    fn restore(config: &Config, state: Option<IpamState>) -> Result<Self, RestoreError> {
        let stored = state.as_ref().map_or(config.universe, |state| state.universe);
        if stored != config.universe {
            return Err(RestoreError::Range { stored, given: config.universe });
        }
        let role = match config.mode {
            Mode::Consensus { founders: Some(founders) } => VoterRole::Informed(founders),
            Mode::Consensus { founders: None } if config.alone => {
                VoterRole::Informed(std::num::NonZeroU16::MIN)
            }
            Mode::Consensus { founders: None } => VoterRole::Uninformed,
            Mode::Seed(_) | Mode::Decided(_) | Mode::Observer | Mode::Join(_) => VoterRole::Observer,
        };
        let election = |candidacies| Self::Electing(Election::new(config.me, role, candidacies));
        match state.map(|state| state.phase) {
            None => Ok(election(BTreeMap::new())),
            Some(IpamPhase::Electing(candidacies)) => Ok(election(candidacies)),
            Some(IpamPhase::Founded(stored)) => {
                Ok(Self::Founded(Box::new(Universe::restore(config, *stored)?)))
            }
        }
    }
}

#[cfg(test)]
mod tests;
