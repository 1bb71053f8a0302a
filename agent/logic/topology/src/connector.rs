//! Decides when to dial which address, and which links to close.
//!
//! Addresses have three sources: the operator's targets, the addresses at which other peers see a peer, and
//! the last known addresses of lost peers. After each change the module [`intents`] turns them into
//! [`DialIntent`]s. The [`AddressBook`] keeps the state of each address, and [`schedule`] starts the
//! attempts.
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
//!   limit: [`crate::link_limit`]. A peer at that limit is *full*. A large mesh has few links: [`sparse`].

mod discovery;
mod events;
mod intents;
mod introductions;
mod limits;
mod rests;
mod schedule;
mod second_family;
mod targets;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use rand::Rng;
use weave_proto::PeerName;
use weave_proto::peer::{Features, RefusalCode, is_large_mesh};

use self::introductions::IntroductionQueue;
pub(crate) use self::introductions::needs_introduction;
use crate::address_book::{AddressBook, AddressSource, DialIntent, DialPriority};
use crate::backoff::Backoff;
use crate::demand::is_hidden;
use crate::families::Families;
use crate::links::Link;
use crate::mesh_snapshot::MeshView;
use crate::rounds::Rounds;
use crate::sparse::{self, Sparse};
use crate::target_resolver::{LookupError, TargetResolver};
use crate::tcp_targets::TcpTargets;
use crate::{Config, DialId, Direction, Notice, Output, Reason, Target};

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

    /// Returns the operator's targets, those for UDP first.
    pub(crate) fn targets(&self) -> Vec<Target> {
        let mut targets = self.resolver.targets();
        targets.extend(self.tcp.iter().map(|(target, _)| target.clone()));
        targets
    }

    /// Makes the next [`Self::plan`] compute again which addresses to dial. Call it when the [`MeshView`] has
    /// changed.
    pub(crate) const fn invalidate(&mut self) {
        self.are_intents_stale = true;
    }

    /// Takes this peer's new features, which say whether it is behind NAT or a firewall, or uses TCP.
    pub(crate) fn set_own_features(&mut self, features: Features) {
        self.sparse.set_observed_features(features);
        self.is_hidden = is_hidden(features);
        self.addresses.end_rests();
        self.invalidate();
    }

    /// Removes all other targets, and adds these as [`Self::add_targets`] does.
    pub(crate) fn replace_targets(&mut self, targets: Vec<Target>, now: Instant) {
        let wanted: BTreeSet<Target> = targets.into_iter().collect();
        self.retain_targets(|target| wanted.contains(target));
        self.add_targets(wanted, now);
    }

    /// Adds targets, and forgets the earlier failures of those that were known.
    pub(crate) fn add_targets(&mut self, targets: impl IntoIterator<Item = Target>, now: Instant) {
        self.invalidate();
        let distinct: BTreeSet<Target> = targets.into_iter().collect();
        for target in distinct {
            if target.is_tcp() {
                self.tcp.add(target);
                continue;
            }
            for addr in self.resolver.addresses_of(&target) {
                self.addresses.reset_backoff(addr, now);
            }
            self.resolver.add(target, now);
        }
    }

    /// Exempts targets from the sample of a large mesh, unless there are more of them than fit into a sample.
    pub(crate) fn exempt_from_sample(&mut self, targets: &[Target]) {
        if targets.len() <= sparse::SAMPLE_SIZE {
            self.exempt_targets.extend(targets.iter().cloned());
        }
    }

    /// Removes targets. Their links stay up.
    pub(crate) fn remove_targets(&mut self, targets: &[Target]) {
        self.invalidate();
        self.retain_targets(|target| !targets.contains(target));
    }

    fn retain_targets(&mut self, keep: impl Fn(&Target) -> bool) {
        self.resolver.retain(&keep);
        self.tcp.retain(&keep);
        self.exempt_targets.retain(keep);
    }

    pub(crate) fn on_resolved(
        &mut self,
        target: &Target,
        found: Result<Vec<SocketAddr>, LookupError>,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Option<Output> {
        self.invalidate();
        self.resolver.on_resolved(target, found, rng, now)
    }

    /// Notes that this peer accepts a link. `dial` is the attempt that led to it, if this peer dialled.
    pub(crate) fn on_link(&mut self, dial: Option<DialId>, link: &Link, rng: &mut impl Rng, now: Instant) {
        self.invalidate();
        self.sparse.on_link(now);
        if link.is_tcp() {
            if let Some(dial) = dial {
                self.tcp.on_link(dial, link.peer(), rng, now);
            }
            // UDP may have failed only because the other agent was down.
            self.addresses.skip_backoff(link.peer(), now);
            return;
        }

        // If the dialled address differs from the link's, both lead to this peer.
        if let Some(dial) = dial
            && let Some(dialled) = self.addresses.take_dial(dial)
        {
            self.addresses.on_link(dialled, link.peer(), now);
        }
        self.addresses.on_link(link.addr, link.peer(), now);
    }

    /// Notes that the other peer accepts a link too.
    pub(crate) const fn on_link_confirmed(&mut self) {
        self.full_peer_pause.backoff.reset();
        self.invalidate();
    }

    /// Notes that the last link with a peer has ended.
    pub(crate) fn on_link_lost(&mut self, link: &Link, reason: &Reason, rng: &mut impl Rng, now: Instant) {
        self.invalidate();
        if self.leads_to_target(link) {
            // This peer may have moved, so the addresses at which the target has seen it are in doubt.
            self.families.request_check();
        }
        self.addresses.on_link_lost(link, reason, rng, now);
    }

    /// Notes that an attempt has failed. Returns a notice for a TCP target. Others come with the next
    /// [`Self::plan`].
    pub(crate) fn on_dial_failed(
        &mut self,
        dial: DialId,
        reason: Reason,
        rng: &mut impl Rng,
        now: Instant,
    ) -> Option<Output> {
        let Some(addr) = self.addresses.take_dial(dial) else {
            // The attempt has used TCP, or has timed out before. `TcpTargets` ignores the latter.
            self.invalidate();
            return self.tcp.on_dial_failed(dial, reason, rng, now);
        };
        self.on_failure(addr, reason, rng, now);
        None
    }

    /// Notes that the peer at this address accepts no link, or does not answer. The next [`Self::plan`]
    /// reports it, if the address is a needed target and the reason is new.
    pub(crate) fn on_failure(&mut self, addr: SocketAddr, reason: Reason, rng: &mut impl Rng, now: Instant) {
        if self.addresses.is_new_error(addr, &reason) {
            self.unreported.push(addr);
        }
        self.delay_next_attempt(addr, reason, rng, now);
    }

    /// Delays the next attempt at an address after a refusal of either peer, or another failure. Reports
    /// nothing.
    pub(crate) fn delay_next_attempt(
        &mut self,
        addr: SocketAddr,
        reason: Reason,
        rng: &mut impl Rng,
        now: Instant,
    ) {
        self.invalidate();
        if reason.refusal_code() == Some(RefusalCode::Limit) {
            self.full_peer_pause.begin(rng, now);
        }

        // The address is unneeded if another one has led to a link meanwhile.
        if let Some(entry) = self.addresses.entry(addr)
            && let DialIntent { peer: Some(peer), needs_introduction: true, priority, .. } = entry.intent
            && priority != DialPriority::Unneeded
        {
            self.rounds.on_failure(peer, now);
        }
        self.addresses.on_failure(addr, reason, rng, now);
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

    /// Describes the failure at an address. `None` if it is no target, or if no further link with its peer is
    /// needed.
    fn failure_notice(&self, addr: SocketAddr, now: Instant) -> Option<Output> {
        let entry = self.addresses.entry(addr)?;
        let is_needed = !matches!(entry.intent.priority, DialPriority::Spare | DialPriority::Unneeded);
        if entry.intent.source != AddressSource::Target || !is_needed {
            return None;
        }
        let text = entry.last_error.as_ref()?.text.clone();
        let retry = self.dial_time(entry).map(|due| due.saturating_duration_since(now));
        Some(Output::Notify(Notice::DialFailed { addr, text, retry }))
    }

    /// Returns whether pods have traffic with a peer across NAT, a firewall or TCP, which has no link by UDP.
    pub(crate) fn lacks_busy_link(&self, view: MeshView<'_>) -> bool {
        self.sparse.busy().iter().any(|peer| !view.links.has_udp(peer))
    }

    /// Returns whether a link leads to one of the operator's targets.
    pub(crate) fn leads_to_target(&self, link: &Link) -> bool {
        if link.is_tcp() {
            // Only targets are ever dialled by TCP.
            link.direction == Direction::Outbound
        } else {
            self.addresses.is_target(link.addr)
        }
    }

    /// Returns whether a link leads to a TCP target, or to one of few UDP targets. A long list of targets,
    /// such as all Nodes of Kubernetes, does not show that the operator wants a link with any particular one.
    pub(crate) fn leads_to_chosen_target(&self, link: &Link) -> bool {
        self.leads_to_target(link) && (link.is_tcp() || !is_large_mesh(self.sparse.target_count()))
    }
}
