//! The crate's entry point, which the control plane calls: passes events to the modules, and collects their outputs
//! in one queue.
//!
//! A handler first applies its event. Then [`updates`] does what follows from it: it publishes this
//! peer's advertisement, updates the routes, dials, gossips and stores peers.

mod advertisements;
mod contenders;
mod digests;
mod idle_links;
mod introductions;
mod keys;
mod link_events;
mod members;
mod messages;
mod nat_status;
mod obstacles;
mod own_identity;
mod own_obstacles;
mod pods;
mod quiet;
mod reachability;
mod signatures;
mod targets;
mod timers;
mod unicast;
mod updates;

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use weave_proto::peer::{Advertisement, Hello, Message, Refusal, RefusalCode};
use weave_proto::{PeerKey, PeerName};

pub use self::members::{AdmittedKeys, Exclusion};
use crate::change_reports::ChangeReports;
use crate::connector::Connector;
use crate::gossip::Gossip;
use crate::identity_conflicts::IdentityConflicts;
use crate::link_limit::ShedTimer;
use crate::links::{Link, Links};
use crate::mesh_snapshot::{MeshSnapshot, MeshView};
use crate::own_advertisement::OwnAdvertisement;
use crate::peers::Peers;
use crate::rejections::Rejections;
use crate::return_links::ReturnLinks;
use crate::target_resolver::LookupError;
use crate::{
    ComparisonPace, Config, DialId, LinkId, LinkUp, LocalInfo, Output, Reason, RejectedGossip, Target,
};

/// The mesh as one peer sees it.
///
/// After each call of a method that takes `&mut self`, perform all outputs of [`Self::poll_output`]. Call
/// [`Self::handle_timeout`] at the time that [`Self::poll_timeout`] returns. Other times do no harm.
#[derive(Debug)]
pub struct Topology {
    pub(crate) hello: Hello,
    pub(crate) own: OwnAdvertisement,
    pub(crate) conflicts: IdentityConflicts,
    pub(crate) peers: Peers,
    pub(crate) links: Links,
    contenders: contenders::Contenders,
    pub(crate) snapshot: MeshSnapshot,
    pub(crate) connector: Connector,
    pub(crate) rejections: Rejections,
    gossip: Gossip,
    comparisons: ComparisonPace,
    /// See [`Self::maybe_cut_off_until`].
    maybe_cut_off_until: Option<Instant>,
    return_links: ReturnLinks,
    ipam_digest: u64,
    announcements: pods::Announcements,
    hole_puncher: introductions::HolePuncher,
    keys: keys::Keys,
    members: members::Members,
    reports: ChangeReports,
    shed_timer: ShedTimer,
    rng: StdRng,
    outputs: VecDeque<Output>,
}

impl Topology {
    /// Starts without links, and dials the targets. `seed` must differ between starts.
    pub fn new(config: Config, seed: u64, now: Instant) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let (lowest, highest) = config.wire;
        let hello = Hello {
            lowest,
            highest,
            name: config.name,
            uid: config.uid,
            nickname: config.nickname.clone(),
            // The caller replaces it on each connection.
            nonce: 0,
            instance: rng.random(),
            range: config.range,
            universe: None,
            founders: config.founders,
            features: config.features,
        };
        let mut topology = Self {
            own: OwnAdvertisement::new(&config),
            conflicts: IdentityConflicts::default(),
            connector: Connector::new(&config, rng.random(), now),
            keys: keys::Keys::new(&config.known, config.name_of, now),
            peers: Peers::new(config.known, now),
            links: Links::default(),
            contenders: contenders::Contenders::default(),
            members: members::Members::default(),
            snapshot: MeshSnapshot::default(),
            rejections: Rejections::default(),
            gossip: Gossip::new(&mut rng, now),
            comparisons: ComparisonPace::default(),
            maybe_cut_off_until: None,
            return_links: ReturnLinks::default(),
            ipam_digest: 0,
            announcements: pods::Announcements::new(),
            hole_puncher: introductions::HolePuncher::new(config.port),
            reports: ChangeReports::default(),
            shed_timer: ShedTimer::default(),
            rng,
            outputs: VecDeque::from([Output::Hello(hello.clone())]),
            hello,
        };
        topology.snapshot.invalidate();
        topology.finish_update(now);
        topology
    }

    /// Returns the next thing to do.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Handles a connection on which both peers have sent a hello. It becomes a link, or is closed with a
    /// reason. If another agent with the same identity has a link, this is decided later.
    pub fn handle_link_up(&mut self, up: LinkUp, now: Instant) {
        self.on_connection(up, now);
        self.finish_update(now);
    }

    /// Handles the end of a link.
    pub fn handle_link_down(&mut self, link: LinkId, reason: Reason, now: Instant) {
        self.gossip.drop_link(link);
        if let Some(link) = self.links.remove(link, now) {
            self.note_identity_refusal(&reason, now);
            self.on_link_ended(&link, &reason, now);
        } else {
            self.on_waiting_connection_ended(link, reason, now);
        }
        self.finish_update(now);
    }

    /// Forgets a connection that has ended while it waited to become a link, for its key to be admitted or
    /// for another agent's link to end. If this peer has dialled it, that attempt has failed.
    fn on_waiting_connection_ended(&mut self, link: LinkId, reason: Reason, now: Instant) {
        let waiting = if self.members.is_held(link) {
            self.members.take_held(link)
        } else {
            self.contenders.take_connection(link)
        };
        if let Some(LinkUp { dial: Some(dial), .. }) = waiting {
            self.outputs.extend(self.connector.on_dial_failed(dial, reason, &mut self.rng, now));
        }
    }

    /// Handles the new address from which a peer's encrypted packets come. It is dialled if the peer is or
    /// becomes unreachable.
    pub fn handle_roamed(&mut self, peer: PeerName, address: IpAddr, now: Instant) {
        self.peers.saved.set_tunnel_address(peer, address);
        self.connector.invalidate();
        self.finish_update(now);
    }

    /// Handles the failure of an attempt to connect.
    pub fn handle_dial_failed(&mut self, dial: DialId, reason: Reason, now: Instant) {
        // A refusal that claims a duplicate identity stops this peer from giving out addresses. A mesh with a
        // member list ignores that claim here: its sender is not checked yet, and may be a revoked node.
        if !self.members.is_locked() {
            self.note_identity_refusal(&reason, now);
        }
        self.outputs.extend(self.connector.on_dial_failed(dial, reason, &mut self.rng, now));
        self.finish_update(now);
    }

    /// Notes an inbound connection that failed before the hellos, for example because of a wrong secret.
    pub fn handle_inbound_refused(&mut self, addr: SocketAddr, reason: Reason, now: Instant) {
        // After an outage, an earlier attempt of a neighbour can time out when a later one has succeeded
        // already. That is not worth showing.
        if reason.is_other_secret() || !self.has_link_with_caller(addr) {
            self.rejections.note(addr, None, reason, now);
        }
        self.finish_update(now);
    }

    /// Returns whether a link in use leads to the host that has called from `addr`. By TCP, each attempt has
    /// another source port.
    fn has_link_with_caller(&self, addr: SocketAddr) -> bool {
        self.links.in_use().any(|link| link.addr == addr || (link.is_tcp() && link.addr.ip() == addr.ip()))
    }

    /// Handles the addresses of a name, or the error of its lookup.
    pub fn handle_resolved(
        &mut self,
        target: &Target,
        found: Result<Vec<SocketAddr>, LookupError>,
        now: Instant,
    ) {
        let notice = self.connector.on_resolved(target, found, &mut self.rng, now);
        self.outputs.extend(notice);
        self.finish_update(now);
    }

    /// Handles a message of a neighbour.
    ///
    /// # Errors
    /// Returns an error if the message, or a part of it, is invalid. The valid part is used.
    pub fn handle_message(
        &mut self,
        link: LinkId,
        message: Message,
        now: Instant,
    ) -> Result<(), RejectedGossip> {
        if self.members.is_held(link) {
            self.members.keep(link, message);
            return Ok(());
        }
        if let Some(contender) = self.contenders.get_mut(link) {
            contender.keep(message);
            return Ok(());
        }
        let result = self.on_message(link, message, now);
        self.finish_update(now);
        result
    }

    /// Sets what this peer publishes about itself.
    pub fn set_local_info(&mut self, info: LocalInfo, now: Instant) {
        if info.universe != self.hello.universe || info.founders != self.hello.founders {
            self.hello.universe = info.universe;
            self.hello.founders = info.founders;
            self.outputs.push_back(Output::Hello(self.hello.clone()));
        }
        self.own.set_info(info);
        self.finish_update(now);
    }

    /// Sets the hash of the allocator's state, which digests contain.
    pub const fn set_ipam_digest(&mut self, digest: u64) {
        self.ipam_digest = digest;
    }

    /// Sets the peers with which VXLAN does not work. They get links also in a large mesh.
    pub fn set_needed_links(&mut self, peers: BTreeSet<PeerName>, now: Instant) {
        let changed = self.connector.set_unreached_by_vxlan(peers);
        if self.is_large() {
            self.reports.add_peers(changed);
            self.finish_update(now);
        }
    }

    /// Drops all information about peers that were given up and are no longer needed. It queues no output:
    /// the graph drops these peers with the next event.
    pub fn forget_peers(&mut self, peers: &[PeerName]) {
        for &peer in peers {
            self.peers.forget(peer);
        }
    }

    /// Closes the links with a peer that was removed from the mesh, and drops all information about it. The
    /// peer receives `text`.
    pub fn remove_peer(&mut self, peer: PeerName, text: &str, now: Instant) {
        self.close_all(peer, &Refusal { code: RefusalCode::Removed, text: text.to_owned() }, now);
        self.peers.forget(peer);
        self.reports.add_peers([peer]);
        self.finish_update(now);
    }

    /// Returns the link with a peer, or else with the next hop to it.
    pub(crate) fn link_towards(&self, peer: PeerName) -> Option<&Link> {
        self.links.to(peer).or_else(|| self.links.to(self.snapshot.graph().next_hop(peer)?.via))
    }

    pub(crate) const fn me(&self) -> PeerName {
        self.hello.name
    }

    const fn key(&self) -> PeerKey {
        self.own.advertisement().key
    }

    /// Returns the advertisement of this peer, or of another one even if it has departed.
    pub(crate) fn advertisement(&self, name: PeerName) -> Option<&Advertisement> {
        if name == self.me() { Some(self.own.advertisement()) } else { self.peers.advertisement(name) }
    }

    pub(crate) fn view(&self) -> MeshView<'_> {
        MeshView { links: &self.links, peers: &self.peers, snapshot: &self.snapshot }
    }
}

#[cfg(test)]
mod tests;
