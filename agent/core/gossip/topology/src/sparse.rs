//! Gives each peer of a large mesh only a few links. In a small mesh, this module only limits the unanswered
//! dials.
//!
//! Peers with [`Features::SPARSE`] need no link with each other: VXLAN carries their pods' packets, and other
//! peers forward their messages. Such a peer counts the others with that feature, including lost ones that
//! are not given up. It also counts its targets. If either number makes the mesh [large](is_large_mesh), it
//! has only these links:
//!
//! * two with the peers before and after it in the *circle* of sorted names, which keep the mesh connected
//!   ([`link_limit`]);
//! * the *needed* ones, up to the connection limit: with peers without the feature, and with peers that VXLAN
//!   does not reach. If one of the latter cannot be dialled, this peer links with that peer's neighbours, to
//!   use them as relays;
//! * *spare* ones, which make the routes short. It dials random peers until it has [`MIN_LINKS`], and accepts
//!   those that others dial. Above [`MAX_SPARE_LINKS`], it closes some.
//!
//! Across a NAT, a link is needed while pods have traffic, and holes are punched only for such a link.
//! `topology/idle_links.rs` closes it afterwards.
//!
//! Each peer dials only its own random *sample* of the peers, and of the targets. So a peer that is lost or
//! starts is dialled by about [`SAMPLE_SIZE`] others, however many there are. An attempt at an unreachable
//! peer is a *search*.

mod pace;
mod sample;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::peer::{Features, MAX_OTHERS_IN_SMALL_MESH, is_large_mesh};

use self::pace::{DialPace, SEARCH_INTERVAL};
use self::sample::Sample;
use crate::address_book::DialPriority;
use crate::demand::BusyPeers;
use crate::link_limit::{self, ShedPolicy};
use crate::mesh_snapshot::MeshView;
use crate::routes::MAX_RELAYS;

/// The maximum number of attempts that have no result and are younger than [`UNANSWERED_PERIOD`]. Further
/// attempts wait.
///
/// If many peers start together and each dialled all others at once, nearly every pair would get two links.
/// With the limit, one peer of a pair is usually first, and the other no longer needs to dial.
pub(crate) const MAX_UNANSWERED_DIALS: usize = 4;
/// The time after which an attempt no longer delays others. So missing peers hardly delay the search for
/// present ones.
pub(crate) const UNANSWERED_PERIOD: Duration = Duration::from_millis(250);
/// The average size of a sample. A peer dials as many others as in the largest small mesh.
pub(crate) const SAMPLE_SIZE: usize = MAX_OTHERS_IN_SMALL_MESH;
/// A peer with fewer links dials random peers. On average, a peer is dialled as often as it dials.
pub(crate) const MIN_LINKS: usize = 4;
/// The number of links that a peer keeps besides the needed ones.
const MAX_SPARE_LINKS: NonZeroUsize = NonZeroUsize::new(16).unwrap();
/// A peer with fewer links searches for unreachable peers at once. Its two links in the circle complete
/// [`MIN_LINKS`].
pub(crate) const ENTRY_LINKS: usize = 2;
/// The delay of a link with a reachable peer. In this time, a restarted agent replies to probes, and a new
/// peer gets its addresses.
const DIAL_DELAY: Duration = Duration::from_secs(1);

/// The size of the mesh, and the links that this peer needs in a large one.
#[derive(Debug)]
pub(crate) struct Sparse {
    me: PeerName,
    /// Whether this peer has [`Features::SPARSE`].
    is_enabled: bool,
    /// The number of peers with the feature that are reachable or still searched for.
    sparse_peers: usize,
    /// The number of addresses of the targets.
    target_count: usize,
    sample: Sample,
    unreached_by_vxlan: BTreeSet<PeerName>,
    /// The peers with traffic across NAT or TCP.
    busy: BusyPeers,
    /// Neighbours of the peers that neither VXLAN nor a dial reaches.
    relays: BTreeSet<PeerName>,
    /// This peer's neighbours in the circle of names.
    circle: Vec<PeerName>,
    pace: DialPace,
}

impl Sparse {
    pub(crate) fn new(me: PeerName, configured: Features, salt: u64, now: Instant) -> Self {
        Self {
            me,
            is_enabled: configured.has(Features::SPARSE),
            sparse_peers: 0,
            target_count: 0,
            sample: Sample::new(salt, now),
            unreached_by_vxlan: BTreeSet::new(),
            busy: BusyPeers::default(),
            relays: BTreeSet::new(),
            circle: Vec::new(),
            pace: DialPace::new(now),
        }
    }

    /// Returns the number of addresses of the targets at the last [`Self::update`].
    pub(crate) const fn target_count(&self) -> usize {
        self.target_count
    }

    pub(crate) const fn unreached_by_vxlan(&self) -> &BTreeSet<PeerName> {
        &self.unreached_by_vxlan
    }

    /// Sets the peers that VXLAN does not reach. Returns those that were added or removed.
    pub(crate) fn set_unreached_by_vxlan(&mut self, peers: BTreeSet<PeerName>) -> Vec<PeerName> {
        let changed = self.unreached_by_vxlan.symmetric_difference(&peers).copied().collect();
        self.unreached_by_vxlan = peers;
        changed
    }

    pub(crate) const fn busy(&self) -> &BusyPeers {
        &self.busy
    }

    /// Notes traffic with a peer across NAT or TCP. Returns true if the peer was not busy before.
    pub(crate) fn on_traffic(&mut self, peer: PeerName, now: Instant) -> bool {
        self.busy.insert(peer, now)
    }

    pub(crate) fn expire_traffic(&mut self, now: Instant) {
        self.busy.expire(now);
    }

    pub(crate) fn on_dial(&mut self, priority: DialPriority, now: Instant) {
        self.pace.on_dial(priority, now);
    }

    pub(crate) fn on_link(&mut self, now: Instant) {
        self.pace.on_link(now);
    }

    pub(crate) fn on_peers_reached(&mut self, now: Instant) {
        self.pace.on_peers_reached(now);
    }

    /// Counts the mesh, and chooses the sample and the relays. `failed` are the peers whose last attempt has
    /// failed.
    pub(crate) fn update(
        &mut self,
        view: MeshView<'_>,
        target_count: usize,
        failed: &BTreeSet<PeerName>,
        now: Instant,
    ) {
        let MeshView { peers, snapshot, .. } = view;
        self.sparse_peers = peers.saved.expected().filter(|peer| peer.features.has(Features::SPARSE)).count();
        self.target_count = target_count;
        self.relays.clear();
        if !self.is_large() {
            return;
        }

        let reached = snapshot.reached_count();
        // All peers of the sample may be down or cut off. So a peer that reaches little of the mesh takes
        // another sample from time to time.
        let reaches_half = 2 * reached >= self.sparse_peers.max(target_count);
        if !reaches_half {
            self.sample.renew_if_old(self.me, now);
        }

        self.circle = snapshot.circle().neighbours(self.me);
        self.pace.pause_after_growth(reached, now);
        self.choose_relays(view, failed);
    }

    /// Chooses relays to the peers that VXLAN does not reach, and whose last attempt has `failed`.
    fn choose_relays(&mut self, view: MeshView<'_>, failed: &BTreeSet<PeerName>) {
        let graph = view.snapshot.graph();
        for &peer in self.unreached_by_vxlan.intersection(failed) {
            if !graph.is_reachable(peer) || view.links.has(peer) {
                continue;
            }

            let mut relays: Vec<PeerName> =
                graph.neighbours(peer).filter(|&relay| relay != self.me).collect();
            // Neighbours of this peer come first, and peers that cannot be dialled last.
            relays.sort_by_key(|&relay| {
                let needs_dial = !view.links.has(relay);
                (needs_dial, failed.contains(&relay), self.sample.rank(relay))
            });
            self.relays.extend(relays.iter().take(MAX_RELAYS));
        }
    }

    /// Returns the time of an attempt that is `due`, after the pauses that apply to it. `links` counts this
    /// peer's links.
    pub(crate) fn postpone(&self, due: Instant, priority: DialPriority, links: usize) -> Instant {
        if !self.is_large() {
            return due;
        }
        match priority {
            DialPriority::Search if links < ENTRY_LINKS => due,
            DialPriority::Search => due.max(self.pace.earliest_search()),
            DialPriority::Required | DialPriority::Spare => due.max(self.pace.growth_pause_end()),
            DialPriority::Optional | DialPriority::Unneeded => due,
        }
    }

    /// Returns the delay of the first attempt at a peer. `wait` is how long this peer waits for the other one
    /// to dial first.
    pub(crate) fn first_delay(&self, priority: DialPriority, wait: Duration) -> Duration {
        if !self.is_large() {
            return wait;
        }
        match priority {
            DialPriority::Search => wait,
            // An `Unneeded` address is not dialled until it gets another priority.
            DialPriority::Required | DialPriority::Unneeded => wait + DIAL_DELAY,
            // The other peer may not want this link, so it may never dial.
            DialPriority::Optional | DialPriority::Spare => DIAL_DELAY,
        }
    }

    /// Returns how long an attempt without a result delays others. That is longer in a large mesh. While its
    /// peers start, unanswered attempts may all succeed a moment later, and would make too many links.
    pub(crate) const fn unanswered_period(&self) -> Duration {
        if self.is_large() { SEARCH_INTERVAL } else { UNANSWERED_PERIOD }
    }

    pub(crate) const fn is_large(&self) -> bool {
        self.is_enabled && (is_large_mesh(self.sparse_peers) || is_large_mesh(self.target_count))
    }

    /// Returns whether these rules apply to a peer with these features.
    pub(crate) const fn applies_to(&self, features: Features) -> bool {
        self.is_large() && features.has(Features::SPARSE)
    }

    /// Returns whether the packets of pods need a link with a peer.
    pub(crate) fn is_in_demand(&self, peer: PeerName) -> bool {
        self.unreached_by_vxlan.contains(&peer) || self.busy.contains(peer)
    }

    /// Returns whether the link with a peer is neither needed nor in the circle.
    pub(crate) fn is_spare(&self, peer: PeerName, features: Features) -> bool {
        self.applies_to(features)
            && !self.is_in_demand(peer)
            && !self.relays.contains(&peer)
            && !self.circle.contains(&peer)
    }

    /// Returns whether a peer may be dialled.
    pub(crate) fn may_dial(&self, peer: PeerName, features: Features) -> bool {
        !self.is_spare(peer, features) || self.sample.has_peer(peer, self.sparse_peers)
    }

    /// Returns whether the address of a target may be dialled.
    pub(crate) fn may_dial_target(&self, addr: SocketAddr) -> bool {
        !self.is_large() || self.sample.has_address(addr, self.target_count)
    }

    /// Returns why to dial a peer without a link. `peer` is `None` for a target whose peer is not known yet.
    pub(crate) fn priority(&self, peer: Option<PeerName>, view: MeshView<'_>) -> DialPriority {
        let MeshView { peers, snapshot, .. } = view;
        let Some(peer) = peer.filter(|&peer| snapshot.graph().is_reachable(peer)) else {
            return if self.is_large() { DialPriority::Search } else { DialPriority::Required };
        };
        if snapshot.circle().are_neighbours(self.me, peer) || self.relays.contains(&peer) {
            DialPriority::Required
        } else if peers.advertisement(peer).is_some_and(|known| self.is_spare(peer, known.features)) {
            DialPriority::Spare
        } else {
            // Pods may need this link, but the mesh is connected without it. So the connection limit applies.
            DialPriority::Optional
        }
    }

    /// Returns how many spare links to keep. `None` if the mesh is small, and so has no such limit.
    pub(crate) const fn max_spare_links(&self) -> Option<NonZeroUsize> {
        if self.is_large() { Some(MAX_SPARE_LINKS) } else { None }
    }

    /// Returns the peers whose spare links to close, because there are too many. `salt` orders equal ones.
    pub(crate) fn links_to_close(&self, view: MeshView<'_>, salt: u64, now: Instant) -> Vec<PeerName> {
        // A neighbour that lacks its links in the circle is hard to reach. Others may have dialled this peer
        // as their relay to it.
        if !view.links.neighbours().all(|peer| link_limit::has_circle_links(peer, view.snapshot)) {
            return Vec::new();
        }

        let Some(max_spare) = self.max_spare_links() else { return Vec::new() };
        let is_spare = |peer| self.has_spare_link(peer, view);
        let kept = view.links.neighbours().filter(|&peer| !is_spare(peer)).count();
        let policy = ShedPolicy { limit: max_spare.saturating_add(kept), may_close: &is_spare, salt };
        link_limit::links_to_close(self.me, policy, view, now)
    }

    /// Returns whether there is a link to `peer`, and it is a spare one. A *quiet* link, which crosses a NAT
    /// or a firewall, never is: `topology/idle_links.rs` decides when to close it.
    fn has_spare_link(&self, peer: PeerName, view: MeshView<'_>) -> bool {
        let Some(link) = view.links.to(peer) else { return false };
        let features = match view.peers.advertisement(peer) {
            Some(advertisement) => advertisement.features,
            None => link.hello.features,
        };
        !link.is_quiet && self.is_spare(peer, features)
    }
}

/// Returns the limit of unanswered attempts: at this number, a dial of this priority waits. `links` counts
/// this peer's links.
pub(crate) const fn max_unanswered(priority: DialPriority, links: usize) -> usize {
    match priority {
        DialPriority::Spare => MIN_LINKS.saturating_sub(links),
        DialPriority::Search if links < ENTRY_LINKS => ENTRY_LINKS - links,
        DialPriority::Required | DialPriority::Search | DialPriority::Optional | DialPriority::Unneeded => {
            MAX_UNANSWERED_DIALS
        }
    }
}
