//! Decides when to dial which address, and which links to close.
//!
//! Addresses have three sources: the operator's targets, the addresses at which other peers see a peer, and
//! the last known addresses of lost peers. After each change the module [`intents`] turns them into
//! dial intents. The [`AddressBook`] keeps the state of each address, [`schedule`] starts the attempts, and
//! [`outcomes`] records their results.
//!
//! * **One link per peer.** An address is not dialled while there is a link with the peer that it led to
//!   last. So a second address of a neighbour is dialled once, found to be a duplicate, and not dialled again
//!   until the neighbour is lost.
//! * **Two peers behind one NAT** are seen at one IP address. They dial each other's local address first.
//! * **A peer behind NAT is introduced first** (`topology/introductions.rs`), and TCP is the last resort
//!   ([`TcpTargets`]).
//! * **One side dials first.** Of two peers that learn of each other, the one with the smaller name dials at
//!   once. The other one dials after [`SECOND_DIALER_DELAY`], in case the first one cannot.
//! * **Few attempts at once.** Peers that start together dial a few others each, in random order. Most of the
//!   others dial them in the meantime.
//! * **Limits.** Links that keep the mesh connected are always dialled, others only below the connection
//!   limit: [`crate::link_limit`]. A peer at that limit is *full*. A large mesh has few links:
//!   [`crate::sparse`].

mod discovery;
mod events;
mod intents;
mod introductions;
mod limits;
mod outcomes;
mod rests;
mod schedule;
mod second_family;
mod target_list;
mod targets;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use rand::Rng;
use weave_proto::PeerName;
use weave_proto::peer::Features;

use self::introductions::IntroductionQueue;
pub(crate) use self::introductions::needs_introduction;
use crate::address_book::AddressBook;
use crate::backoff::Backoff;
use crate::demand::is_hidden;
use crate::families::Families;
use crate::mesh_snapshot::MeshView;
use crate::rounds::Rounds;
use crate::sparse::Sparse;
use crate::target_resolver::TargetResolver;
use crate::tcp_targets::TcpTargets;
use crate::{Config, Output, Reason, Target};

/// How long the peer with the larger name waits for the other one to dial. A connection takes milliseconds if
/// the network allows it.
pub(crate) const SECOND_DIALER_DELAY: Duration = Duration::from_secs(2);
/// After a peer was found to be full, optional dials wait this many times longer than after another failure:
/// 5 s to 5 minutes. Otherwise peers below their limit would dial for ever where most others are full.
const FULL_PEER_FACTOR: u32 = 10;

/// Chooses the dials of this peer. Its `on_*` methods only record events, and [`Self::plan`] acts on them.
#[derive(Debug)]
pub(crate) struct Connector {
    me: PeerName,
    resolver: TargetResolver,
    tcp: TcpTargets,
    /// The targets that are dialled in a large mesh even if they are not in this peer's *sample*: the random
    /// subset to which `sparse.rs` limits its dials.
    exempt_targets: BTreeSet<Target>,
    addresses: AddressBook,
    /// Whether addresses that other peers report are dialled too.
    discovery: bool,
    /// Whether this peer is behind NAT or a firewall, or uses TCP.
    is_hidden: bool,
    /// The peers on this side of the NAT. Empty unless this peer is hidden.
    own_network: BTreeSet<PeerName>,
    /// The operator's connection limit.
    limit: Option<NonZeroUsize>,
    sparse: Sparse,
    /// Makes the order of dials differ between peers.
    salt: u64,
    /// When the next address is due. Addresses that wait until an attempt or a link ends are not counted.
    next_dial: Option<Instant>,
    full_peer_pause: FullPeerPause,
    are_intents_stale: bool,
    /// Addresses that have failed for a new reason. They are reported when it is known whether the mesh needs
    /// the link, because the time of the next attempt depends on that.
    unreported: Vec<SocketAddr>,
    introductions: IntroductionQueue,
    rounds: Rounds,
    families: Families,
}

/// Delays the dials that the connection limit applies to, after another peer was full.
#[derive(Debug)]
struct FullPeerPause {
    backoff: Backoff,
    end: Instant,
}

impl FullPeerPause {
    fn begin(&mut self, rng: &mut impl Rng, now: Instant) {
        self.end = now + self.backoff.next(rng) * FULL_PEER_FACTOR;
    }
}

impl Connector {
    pub(crate) fn new(config: &Config, salt: u64, now: Instant) -> Self {
        let mut connector = Self {
            me: config.name,
            resolver: TargetResolver::new(config.port),
            tcp: TcpTargets::default(),
            exempt_targets: BTreeSet::new(),
            addresses: AddressBook::default(),
            discovery: config.discovery,
            is_hidden: false,
            own_network: BTreeSet::new(),
            limit: config.conn_limit,
            sparse: Sparse::new(config.name, config.features, salt, now),
            salt,
            next_dial: None,
            full_peer_pause: FullPeerPause { backoff: Backoff::default(), end: now },
            are_intents_stale: true,
            unreported: Vec::new(),
            introductions: IntroductionQueue::new(),
            rounds: Rounds::default(),
            families: Families::default(),
        };
        connector.add_targets(config.targets.clone(), now);
        connector
    }

    pub(crate) const fn resolver(&self) -> &TargetResolver {
        &self.resolver
    }

    pub(crate) const fn tcp(&self) -> &TcpTargets {
        &self.tcp
    }

    pub(crate) const fn addresses(&self) -> &AddressBook {
        &self.addresses
    }

    pub(crate) const fn is_hidden(&self) -> bool {
        self.is_hidden
    }

    pub(crate) const fn own_network(&self) -> &BTreeSet<PeerName> {
        &self.own_network
    }

    pub(crate) const fn sparse(&self) -> &Sparse {
        &self.sparse
    }

    pub(crate) const fn families(&self) -> &Families {
        &self.families
    }

    /// Makes the next [`Self::plan`] compute again which addresses to dial. Call it when the [`MeshView`] has
    /// changed.
    pub(crate) const fn invalidate(&mut self) {
        self.are_intents_stale = true;
    }

    /// Takes this peer's new features, which say whether it is behind NAT or a firewall, or uses TCP.
    pub(crate) fn set_own_features(&mut self, features: Features) {
        self.is_hidden = is_hidden(features);
        self.addresses.end_rests();
        self.invalidate();
    }

    /// Ends the attempts that have timed out, and starts the dials and lookups that are due. Returns these,
    /// and the notices of new failures.
    pub(crate) fn plan(&mut self, view: MeshView<'_>, rng: &mut impl Rng, now: Instant) -> Vec<Output> {
        self.refresh_names_of_lost_peers(view);
        let mut outputs = self.resolver.on_timeout(rng, now);
        for dial in self.addresses.overdue(now) {
            outputs.extend(self.on_dial_failed(dial, Reason::from("the attempt has timed out"), rng, now));
        }

        let are_intents_stale = std::mem::take(&mut self.are_intents_stale);
        if are_intents_stale {
            self.update_intents(view, now);
        }

        outputs.extend(self.tcp.dial_due(|| self.addresses.new_dial_id(), now));
        for addr in std::mem::take(&mut self.unreported) {
            outputs.extend(self.failure_notice(addr, now));
        }
        if are_intents_stale || self.next_dial.is_some_and(|due| due <= now) {
            outputs.extend(self.dial_due(view.links.count(), now));
        }
        outputs
    }

    /// Resolves the names sooner that have led to lost peers, which may have moved. Without any link, that
    /// applies to all names.
    fn refresh_names_of_lost_peers(&mut self, view: MeshView<'_>) {
        let is_alone = view.links.count() == 0;
        self.resolver.refresh_lost(|addresses| {
            let mut peers = addresses.iter().filter_map(|&addr| self.addresses.peer_at(addr));
            is_alone || peers.any(|peer| !view.links.has(peer) && view.peers.is_recently_lost(peer))
        });
    }

    /// Computes again which addresses and TCP targets are to be dialled.
    fn update_intents(&mut self, view: MeshView<'_>, now: Instant) {
        self.sparse.update(view, self.resolver.addresses().count(), &self.addresses.failed_peers(), now);
        self.families.retain(|peer| view.peers.is_reachable(peer));
        self.addresses.set_intents(&self.dial_intents(view), now);
        self.rounds.retain(|peer| !view.links.has_udp(peer) && view.peers.saved.get(peer).is_some());
        self.tcp.update(view, &self.resolver, &self.addresses, now);
    }

    /// Returns when to call [`Self::plan`] if no event comes first.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        let timers = [
            self.next_dial,
            self.resolver.next_timeout(),
            self.tcp.next_timeout(),
            self.addresses.next_overdue(),
        ];
        timers.into_iter().flatten().min()
    }

    /// Returns whether pods have traffic with a peer across NAT, a firewall or TCP, which has no link by UDP.
    pub(crate) fn lacks_busy_link(&self, view: MeshView<'_>) -> bool {
        self.sparse.busy().iter().any(|peer| !view.links.has_udp(peer))
    }
}
