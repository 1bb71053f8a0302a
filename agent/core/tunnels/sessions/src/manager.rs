//! Makes all decisions about the sessions of one node: when to negotiate, open, confirm, renew and close them.
//!
//! Keys come from a TLS handshake of their own ([`crate::handshakes`]), whose state is deleted at once.
//!
//! A renewal loses no packet: the old session carries them until a record has arrived in the new one, and then
//! still decrypts for a while ([`crate::sessions`]). If no handshake succeeds, the old session stays in use, and
//! [`SessionManager::overdue_keys`] reports it.
//!
//! After each call of a `handle_*` method, call [`SessionManager::poll_output`] until it returns `None`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_control_plane::UnlinkedPeer;
use weave_proto::peer::{MeshHandshake, Message, VxlanSource};
use weave_proto::{PeerKey, PeerName};
use weave_topology::LinkId;

use crate::environment::{Environment, Tls};
use crate::handshakes::{Completed, Handshakes, Progress};
use crate::links::{KeyLink, LinkTable};
use crate::negotiation::NegotiatedSession;
use crate::sessions::{Session, Sessions};
use crate::{Channel, LinkEnd};

/// A link that has come up.
#[derive(Debug, Clone, Copy)]
pub struct NewLink {
    /// The link's number.
    pub id: LinkId,
    /// Its peer and address.
    pub link: KeyLink,
    /// The peer's authenticated key.
    pub key: PeerKey,
    /// Whether the peer has encrypted tunnels. Otherwise it would answer no handshake.
    pub has_tunnels: bool,
}

/// What the data plane must do. A number identifies a session by its own index.
pub enum SessionOutput {
    /// Send a message on a link.
    SendOnLink(LinkId, Message),
    /// Send a message to a peer through the mesh.
    SendThroughMesh(PeerName, MeshHandshake),
    /// Give a session's keys to the packet threads.
    Open {
        /// The session and its secret.
        session: NegotiatedSession,
        /// The port at which the session's link reaches the peer by UDP, unless a predecessor knows that already.
        link_port: Option<u16>,
    },
    /// Erase a session's keys.
    Close(u32),
    /// Send a *key confirmation*: a record that shows the peer that this node has the session's keys.
    Confirm(u32),
    /// A peer without a link sends its VXLAN packets from this address.
    VxlanSource(PeerName, IpAddr),
}

/// Why a peer has no session. `weave status` shows the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum NoSession {
    #[error("{0}")]
    HandshakeFailed(String),
    #[error("keys are being negotiated")]
    NegotiatingOnLink,
    #[error("no link; keys are being negotiated through the mesh")]
    NegotiatingThroughMesh,
}

/// Why a session's keys are not renewed. `weave status` shows the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum NoRenewal {
    #[error("encrypted tunnels are disabled on it")]
    NoTunnels,
    #[error("no control connection leads to it")]
    Unreachable,
    #[error("{0}")]
    HandshakeFailed(String),
    #[error("its agent does not respond to the key exchange")]
    NoAnswer,
    #[error("no packet with the new keys has arrived from it")]
    Unconfirmed,
}

/// The keys for a peer that should have been replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Overdue {
    /// How old the keys are.
    pub age: Duration,
    /// Why they are still in use.
    pub reason: NoRenewal,
}

/// The sessions of one node, and the negotiations for them.
pub struct SessionManager<T: Tls> {
    sessions: Sessions,
    handshakes: Handshakes<T>,
    links: LinkTable,
    outputs: VecDeque<SessionOutput>,
}

impl<T: Tls> SessionManager<T> {
    /// Creates the manager of the peer `me`.
    pub fn new(me: PeerName) -> Self {
        Self {
            sessions: Sessions::default(),
            handshakes: Handshakes::new(me),
            links: LinkTable::default(),
            outputs: VecDeque::new(),
        }
    }

    /// Returns the next thing to do.
    pub fn poll_output(&mut self) -> Option<SessionOutput> {
        self.outputs.pop_front()
    }

    /// Negotiates a session on a new link. The peer may have restarted, so no older session will do.
    pub fn handle_link_up(&mut self, new: NewLink, env: &mut impl Environment<Tls = T>, now: Instant) {
        self.links.link_up(new.id, new.link);
        if new.has_tunnels {
            self.handshakes.link_up(new.id, new.link, new.key, now);
        }
        self.send_due_messages(env, now);
    }

    /// Stops the negotiations on a link. Its session stays usable.
    pub fn handle_link_down(&mut self, link: LinkId, end: LinkEnd, now: Instant) {
        self.links.link_down(link);
        self.handshakes.link_down(link);
        self.sessions.channel_down(Channel::Link(link), end, now);
    }

    /// Replaces the list of peers without a link.
    pub fn handle_unlinked_peers(
        &mut self,
        unlinked: Vec<UnlinkedPeer>,
        env: &mut impl Environment<Tls = T>,
        now: Instant,
    ) {
        for channel in self.handshakes.set_unlinked_peers(unlinked, now) {
            self.sessions.channel_down(channel, LinkEnd::Closed, now);
        }
        self.send_due_messages(env, now);
    }

    /// Handles a step of a handshake.
    pub fn handle_handshake(
        &mut self,
        channel: Channel,
        message: &MeshHandshake,
        env: &mut impl Environment<Tls = T>,
        now: Instant,
    ) {
        let Some(handshake) = self.handshakes.get_mut(channel) else {
            tracing::debug!(?channel, "ignoring a handshake of an unknown peer");
            return;
        };
        let Progress { answer, completed } = handshake.handle_message(message, env, &self.sessions, now);
        // The session opens first, so that it can decrypt what the peer sends after the answer.
        if let Some(Completed { session, vxlan_source }) = completed {
            let peer = session.settings.peer;
            tracing::debug!(%peer, ?channel, "session negotiated");
            if let (Channel::Mesh(_), Some(source)) = (channel, vxlan_source) {
                self.outputs.push_back(SessionOutput::VxlanSource(peer, source));
            }
            self.open(session, channel, now);
        }
        if let Some(answer) = answer {
            self.send_handshake(channel, answer);
        }
        self.send_due_messages(env, now);
    }

    /// Handles packets that wait because the session with their peer receives nothing.
    pub fn handle_demand(&mut self, peer: PeerName, now: Instant) {
        self.handshakes.on_demand(peer, now);
    }

    /// Handles a probe that has arrived in a session. Returns true if packets can now use the session, because the
    /// probe is its first record, or the first one after a silence of a peer that `is_on_demand`.
    pub fn handle_probe(&mut self, index: u32, is_on_demand: bool, now: Instant) -> bool {
        let Some(session) = self.sessions.get(index) else { return false };
        let is_first = !self.sessions.is_confirmed(index) || (is_on_demand && !session.is_live(now));
        if is_first {
            self.sessions.note_record(index, now);
            // The peer may have opened the session only now, and missed all records so far.
            self.outputs.push_back(SessionOutput::Confirm(index));
        }
        is_first
    }

    /// Ends the sessions that a withdrawn mesh secret has admitted, and starts new handshakes.
    pub fn handle_secrets_changed(
        &mut self,
        is_on_demand: impl Fn(PeerName) -> bool,
        env: &mut impl Environment<Tls = T>,
        now: Instant,
    ) {
        // An unlinked session cannot be checked against the new secrets, because its certificate is no longer
        // known. With an on-demand peer, traffic could keep it open for ever. So it counts as withdrawn.
        self.sessions.withdraw_unlinked(|session| is_on_demand(session.peer), now);
        for channel in self.handshakes.drop_untrusted(env, now) {
            self.sessions.channel_down(channel, LinkEnd::SecretWithdrawn, now);
        }
        self.send_due_messages(env, now);
    }

    /// Closes the sessions with a peer at once, because another key may get its name.
    pub fn handle_peer_removed(&mut self, peer: PeerName) {
        self.outputs.extend(self.sessions.remove_peer(peer).into_iter().map(SessionOutput::Close));
    }

    /// Negotiates all sessions again, after the packet threads have lost their keys.
    pub fn handle_keys_lost(&mut self, env: &mut impl Environment<Tls = T>, now: Instant) {
        self.sessions.clear();
        self.handshakes.reset(now);
        self.send_due_messages(env, now);
    }

    /// Sends peers the source address of this node's VXLAN packets, where it has changed.
    pub fn handle_underlay(&mut self, env: &mut impl Environment<Tls = T>, now: Instant) {
        for (link, addr) in self.links.take_new_sources(|to| env.vxlan_source(to)) {
            self.outputs
                .push_back(SessionOutput::SendOnLink(link, Message::VxlanSource(VxlanSource { addr })));
        }
        self.handshakes.update_sources(env, now);
    }

    /// Closes the sessions that are over, starts renewals, and repeats messages. Call it about once per second,
    /// more often while a session is unconfirmed, and at [`Self::next_handshake`].
    pub fn handle_tick(&mut self, env: &mut impl Environment<Tls = T>, now: Instant) {
        self.sessions.update_key_ages(|index| env.session_counts(index), now);
        let over = self.sessions.expire(|index| Some(env.session_counts(index)?.opened_records), now);
        self.outputs.extend(over.into_iter().map(SessionOutput::Close));
        self.send_due_messages(env, now);
    }

    /// Notes that the machine was suspended for a time that `now` does not include. The next tick renews the keys that
    /// have become too old.
    pub fn handle_suspension(&mut self, duration: Duration) {
        self.sessions.add_suspension(duration);
    }

    /// Returns when the next handshake is due.
    pub fn next_handshake(&self) -> Option<Instant> {
        self.handshakes.next_due()
    }

    /// Returns whether there is no session, and no link that a handshake could travel on.
    pub fn is_idle(&self) -> bool {
        self.sessions.is_empty() && self.links.is_empty()
    }

    /// Returns the open sessions.
    pub const fn open_sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Returns the session for probes and relayed frames to a peer, and its own index.
    pub fn session_for(&self, peer: PeerName) -> Option<(u32, &Session)> {
        self.sessions.session_for(peer)
    }

    /// Returns the session for packets to a peer. A peer that `is_on_demand` closes idle sessions, so it may have
    /// dropped the keys of a silent one.
    pub fn session_for_packets(
        &self,
        peer: PeerName,
        is_on_demand: bool,
        now: Instant,
    ) -> Option<(u32, &Session)> {
        self.session_for(peer).filter(|(_, session)| !is_on_demand || session.is_live(now))
    }

    /// Returns the peers that have a session or can get one.
    pub fn peers(&self) -> BTreeSet<PeerName> {
        let mut peers = self.links.peers();
        peers.extend(self.sessions.peers());
        peers.extend(self.handshakes.peers());
        peers
    }

    /// Returns the neighbours that may relay to a peer without a link.
    pub fn relays(&self, peer: PeerName) -> &[PeerName] {
        self.handshakes.relays(peer)
    }

    /// Returns why there is no session with a peer.
    pub fn no_session_reason(&self, peer: PeerName) -> NoSession {
        if let Some(error) = self.handshake_error(peer) {
            NoSession::HandshakeFailed(error.to_owned())
        } else if self.handshakes.contains(Channel::Mesh(peer)) {
            NoSession::NegotiatingThroughMesh
        } else {
            NoSession::NegotiatingOnLink
        }
    }

    /// Returns the peers whose packets are encrypted with keys that should have been replaced.
    pub fn overdue_keys(&self, now: Instant) -> BTreeMap<PeerName, Overdue> {
        let overdue = |peer| {
            let (index, session) = self.session_for(peer)?;
            let age = session.overdue_age(now)?;
            Some((peer, Overdue { age, reason: self.no_renewal_reason(peer, index) }))
        };
        self.sessions.peers().into_iter().filter_map(overdue).collect()
    }

    fn no_renewal_reason(&self, peer: PeerName, index: u32) -> NoRenewal {
        let channels = || self.channels_to(peer);
        if let Some(error) = self.handshake_error(peer) {
            NoRenewal::HandshakeFailed(error.to_owned())
        } else if self.sessions.has_successor(index) {
            NoRenewal::Unconfirmed
        } else if channels().any(|channel| self.handshakes.contains(channel)) {
            NoRenewal::NoAnswer
        } else if channels().any(|channel| matches!(channel, Channel::Link(_))) {
            NoRenewal::NoTunnels
        } else {
            NoRenewal::Unreachable
        }
    }

    fn handshake_error(&self, peer: PeerName) -> Option<&str> {
        self.channels_to(peer).find_map(|channel| self.handshakes.last_error(channel))
    }

    fn channels_to(&self, peer: PeerName) -> impl Iterator<Item = Channel> {
        self.links.leading_to(peer).map(Channel::Link).chain([Channel::Mesh(peer)])
    }

    fn open(&mut self, mut session: NegotiatedSession, channel: Channel, now: Instant) {
        let settings = &mut session.settings;
        settings.predecessor = self.sessions.predecessor(channel, settings.remote);
        let link_port = match channel {
            Channel::Link(link) if settings.predecessor.is_none() => {
                self.links.link(link).and_then(|link| link.udp_port)
            }
            Channel::Link(_) | Channel::Mesh(_) => None,
        };
        self.sessions.open(*settings, channel, now);
        self.outputs.push_back(SessionOutput::Open { session, link_port });
    }

    fn send_due_messages(&mut self, env: &mut impl Environment<Tls = T>, now: Instant) {
        if env.offer_params().is_none() {
            return;
        }
        self.outputs
            .extend(self.sessions.take_due_confirmations(now).into_iter().map(SessionOutput::Confirm));
        for (channel, message) in self.handshakes.poll(env, &self.sessions, now) {
            self.send_handshake(channel, message);
        }
    }

    fn send_handshake(&mut self, channel: Channel, message: MeshHandshake) {
        self.outputs.push_back(match channel {
            Channel::Link(link) => SessionOutput::SendOnLink(link, Message::Handshake(message)),
            Channel::Mesh(peer) => SessionOutput::SendThroughMesh(peer, message),
        });
    }
}

#[cfg(test)]
mod tests;
