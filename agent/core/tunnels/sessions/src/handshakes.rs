//! Negotiates and renews the keys of sessions, by a TLS handshake inside control messages.
//!
//! ```text
//!   initiator:  no keys ── start ──> handshake ── last flight received ──> completed
//!                  ^                    │                                      │
//!                  └── timeout, or new request from the peer ──────────────────┴── renewal, or secret withdrawn
//!   responder:  no keys ── request ──> handshake ── third flight received ──> completed
//! ```
//!
//! The messages travel on a [`Channel`]: a link with the peer, or else through the mesh. On a link, the peer that
//! accepted it is the initiator, because it knows of the link first. Through the mesh, the lower name is. Only
//! the initiator starts handshakes, so two peers that renew at once run only one.
//!
//! A *flight* is the TLS messages that one side sends before it waits for the other. In the handshake, each
//! side also sends an *offer*: its session parameters, among them the *own index*, the number by which that
//! side identifies the session.
//!
//! Lost messages are not repeated. Instead, a peer without keys starts or requests a new handshake, at growing
//! intervals. A requested handshake starts at once. So a peer that has lost its keys, for example after a
//! crash, soon has new ones.
//!
//! In a large mesh, a peer without a link (a *distant* peer) starts a handshake only if it has traffic. So
//! this node does not wait for that peer: it starts or requests a handshake at once if the peer's agent has
//! restarted, or if packets wait because the session receives nothing.
//!
//! Other peers cannot cause much work. Only known peers get a handshake, one at a time and at a limited rate.
//!
//! TLS authenticates the peer: the key in its certificate must be that of its link or its advertisement.

mod peer;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weave_control_plane::UnlinkedPeer;
use weave_proto::peer::MeshHandshake;
use weave_proto::{PeerKey, PeerName};
use weave_topology::LinkId;

pub(crate) use self::peer::{Completed, Progress};
use self::peer::{Counterpart, PeerHandshake};
use crate::Channel;
use crate::environment::{Environment, Tls};
use crate::links::KeyLink;
use crate::sessions::Sessions;

/// Maximum number of handshakes that start at once. Each takes a millisecond, and a mesh may have hundreds of
/// peers.
const MAX_STARTS: usize = 32;

/// The handshakes on all channels.
pub(crate) struct Handshakes<T: Tls> {
    me: PeerName,
    all: BTreeMap<Channel, PeerHandshake<T>>,
}

impl<T: Tls> Handshakes<T> {
    pub(crate) const fn new(me: PeerName) -> Self {
        Self { me, all: BTreeMap::new() }
    }

    /// Adds a link, whose peer has proved that it holds `key`.
    pub(crate) fn link_up(&mut self, id: LinkId, link: KeyLink, key: PeerKey, now: Instant) {
        self.all.insert(Channel::Link(id), PeerHandshake::on_link(link, key, now));
    }

    pub(crate) fn link_down(&mut self, id: LinkId) {
        self.all.remove(&Channel::Link(id));
    }

    /// Replaces the list of peers without a link. Returns the channels to removed and restarted peers.
    pub(crate) fn set_unlinked_peers(&mut self, unlinked: Vec<UnlinkedPeer>, now: Instant) -> Vec<Channel> {
        let listed: BTreeSet<PeerName> = unlinked.iter().map(|peer| peer.name).collect();
        let is_removed = |channel: &Channel| matches!(channel, Channel::Mesh(peer) if !listed.contains(peer));
        let removed = self.all.extract_if(.., |channel, _| is_removed(channel));
        let mut ended: Vec<Channel> = removed.map(|(channel, _)| channel).collect();

        for peer in unlinked {
            let channel = Channel::Mesh(peer.name);
            if let Some(entry) = self.all.get_mut(&channel)
                && entry.counterpart.is_same_agent(&peer)
            {
                entry.counterpart = Counterpart::Unlinked(peer);
            } else if self.all.insert(channel, PeerHandshake::through_mesh(self.me, peer, now)).is_some() {
                ended.push(channel);
            }
        }
        ended
    }

    pub(crate) fn peers(&self) -> impl Iterator<Item = PeerName> {
        self.all.values().map(|entry| entry.counterpart.name())
    }

    pub(crate) fn contains(&self, channel: Channel) -> bool {
        self.all.contains_key(&channel)
    }

    /// Returns why the last handshake on a channel failed.
    pub(crate) fn last_error(&self, channel: Channel) -> Option<&str> {
        self.all.get(&channel)?.last_error.as_deref()
    }

    /// Returns the neighbours that may relay to a peer without a link.
    pub(crate) fn relays(&self, peer: PeerName) -> &[PeerName] {
        match self.all.get(&Channel::Mesh(peer)).map(|entry| &entry.counterpart) {
            Some(Counterpart::Unlinked(unlinked)) => &unlinked.relays,
            Some(Counterpart::Linked { .. }) | None => &[],
        }
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.all.values().filter_map(|entry| entry.next_start).min()
    }

    /// Repeats the handshake with a peer whose session receives nothing, unless the session is new.
    pub(crate) fn on_demand(&mut self, peer: PeerName, now: Instant) {
        if let Some(entry) = self.all.get_mut(&Channel::Mesh(peer)) {
            entry.on_demand(now);
        }
    }

    /// Starts all handshakes again, after the packet threads have lost their keys.
    pub(crate) fn reset(&mut self, now: Instant) {
        for entry in self.all.values_mut() {
            entry.reset(now);
        }
    }

    /// Forgets the sessions whose peer was admitted by a withdrawn secret, and returns their channels.
    pub(crate) fn drop_untrusted(&mut self, env: &impl Environment<Tls = T>, now: Instant) -> Vec<Channel> {
        let mut untrusted = Vec::new();
        for (&channel, entry) in &mut self.all {
            if entry.drop_untrusted(env, now) {
                untrusted.push(channel);
            }
        }
        untrusted
    }

    /// Repeats the handshake with each peer without a link towards which this node's VXLAN source address has
    /// changed, because the handshake carries that address.
    pub(crate) fn update_sources(&mut self, env: &mut impl Environment, now: Instant) {
        for entry in self.all.values_mut() {
            entry.update_source(env, now);
        }
    }

    /// Returns the messages that start or request the handshakes that are due, among them renewals.
    pub(crate) fn poll(
        &mut self,
        env: &mut impl Environment<Tls = T>,
        sessions: &Sessions,
        now: Instant,
    ) -> Vec<(Channel, MeshHandshake)> {
        for entry in self.all.values_mut() {
            entry.schedule_renewal(sessions, now);
        }
        let due = self.all.iter_mut().filter(|(_, entry)| entry.next_start.is_some_and(|next| next <= now));
        let start = |(&channel, entry): (_, &mut PeerHandshake<T>)| {
            Some((channel, entry.start_or_request(env, sessions, now)?))
        };
        due.take(MAX_STARTS).filter_map(start).collect()
    }

    /// Returns the state of one channel, for a message that has arrived on it.
    pub(crate) fn get_mut(&mut self, channel: Channel) -> Option<&mut PeerHandshake<T>> {
        self.all.get_mut(&channel)
    }
}
