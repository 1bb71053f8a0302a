//! Lists the open sessions, selects the one to send with to each peer, and closes old ones.
//!
//! ```text
//!   link up ── offers exchanged ──> open ── authentic record received ──> confirmed
//!                                    |                                        |
//!   link down ───────────────────────┴────────> unlinked <────────────────────┘
//!                                                  └── successor in use, or idle ──> closed
//! ```
//!
//! A session's keys come from the TLS secret of a link. Peers without a link *negotiate through the mesh*:
//! other peers forward their TLS handshake. A session's *own index* is the number that this peer has chosen
//! for it, and finds in received records.
//!
//! A session outlives its link, because packets need no control connection. If there are several sessions
//! with one peer, this order selects the one to send with:
//!
//! 1. a confirmed session,
//! 2. a session whose link is up,
//! 3. a session that was negotiated through the mesh and is not unlinked,
//! 4. the session whose link was up last,
//! 5. the newest session.
//!
//! So a new link interrupts nothing. The age comes last because two peers that dial each other at once may
//! disagree which link is newer. One peer would then close the session that the other one sends with.
//!
//! If the secret that admitted the peer was withdrawn, the session ends soon in any case. A peer that has the
//! new secret reconnects before that.
//!
//! A session that was negotiated through the mesh never has a link. It becomes unlinked when its peer gets a
//! link, leaves the mesh, negotiates a newer session, or no longer needs one.
//!
//! In a large mesh, some peers keep a session only while they have traffic (*on demand*).
//! They may close or lose a session without notice. So packets to them are sent only in a session
//! that [is live](Session::is_live). Otherwise they wait for a new one.

mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use weave_proto::PeerName;
use weave_sleeve::session::SessionConfig;
use weave_topology::LinkId;

pub use self::session::{CONFIRM_INTERVAL, SILENCE_TIMEOUT, Session};
use crate::LinkEnd;
use crate::address::RemoteAddress;

/// The settings of a new session.
#[derive(Debug, Clone, Copy)]
pub struct SessionSettings {
    /// The session index in received records. It must be unique among the open sessions. It should be random,
    /// so that records of a closed session do not match a new one.
    pub index: u32,
    /// The peer at the other end.
    pub peer: PeerName,
    /// The peer's address, until a record arrives from another one.
    pub remote: RemoteAddress,
    /// The negotiated parameters.
    pub config: SessionConfig,
}

/// All open sessions, by the own index.
#[derive(Debug, Default)]
pub struct Sessions {
    all: BTreeMap<u32, Session>,
    /// The keys of `all`, sorted by peer.
    by_peer: BTreeSet<(PeerName, u32)>,
    /// The `number` of the newest session.
    last_number: u64,
}

impl Sessions {
    /// Adds a session with the keys of `link`. Without a link, they were negotiated through the mesh. It
    /// replaces a session with the same own index.
    pub fn open(&mut self, settings: SessionSettings, link: Option<LinkId>, now: Instant) {
        self.last_number += 1;
        self.remove(settings.index);
        self.all.insert(settings.index, Session::new(&settings, link, self.last_number, now));
        self.by_peer.insert((settings.peer, settings.index));
    }

    fn remove(&mut self, index: u32) {
        if let Some(session) = self.all.remove(&index) {
            self.by_peer.remove(&(session.peer, index));
        }
    }

    fn with_peer(&self, peer: PeerName) -> impl Iterator<Item = (u32, &Session)> {
        let indices = self.by_peer.range((peer, 0)..=(peer, u32::MAX));
        indices.filter_map(|&(_, index)| Some((index, self.all.get(&index)?)))
    }

    /// Returns whether no session is open.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Returns the session with an own index.
    pub fn get(&self, index: u32) -> Option<&Session> {
        self.all.get(&index)
    }

    /// Returns whether an own index is in use.
    pub fn contains(&self, index: u32) -> bool {
        self.all.contains_key(&index)
    }

    /// Returns the own index and the peer of each session.
    pub fn all(&self) -> impl Iterator<Item = (u32, PeerName)> {
        self.all.iter().map(|(&index, session)| (index, session.peer))
    }

    /// Forgets all sessions.
    pub fn clear(&mut self) {
        self.all.clear();
        self.by_peer.clear();
    }

    /// Forgets the sessions with a peer, and returns their own indices.
    pub fn remove_peer(&mut self, peer: PeerName) -> Vec<u32> {
        let indices: Vec<u32> = self.with_peer(peer).map(|(index, _)| index).collect();
        for &index in &indices {
            self.remove(index);
        }
        indices
    }

    /// Returns the session to send with to a peer, and its own index.
    pub fn session_for(&self, peer: PeerName) -> Option<(u32, &Session)> {
        self.with_peer(peer).max_by_key(|(_, session)| session.rank())
    }

    /// Returns all peers with an open session.
    pub fn peers(&self) -> BTreeSet<PeerName> {
        self.all.values().map(|session| session.peer).collect()
    }

    /// Marks the sessions of a link as unlinked.
    pub fn link_down(&mut self, link: LinkId, end: LinkEnd, now: Instant) {
        for session in self.all.values_mut().filter(|session| session.link() == Some(link)) {
            match end {
                LinkEnd::Closed => session.unlink(now),
                LinkEnd::SecretWithdrawn => session.withdraw_as_of_unlinking(now),
            }
        }
    }

    /// Marks a session as unlinked.
    pub fn unlink(&mut self, index: u32, now: Instant) {
        if let Some(session) = self.all.get_mut(&index) {
            session.unlink(now);
        }
    }

    /// Marks a session as unlinked, and the secret that admitted its peer as no longer valid.
    pub fn withdraw(&mut self, index: u32, now: Instant) {
        if let Some(session) = self.all.get_mut(&index) {
            session.withdraw_as_of_unlinking(now);
        }
    }

    /// Returns the own indices of a peer's sessions that are unlinked, or were negotiated through the mesh.
    pub fn without_link(&self, peer: PeerName) -> Vec<u32> {
        self.with_peer(peer).filter(|(_, session)| session.link().is_none()).map(|(index, _)| index).collect()
    }

    /// Treats the unlinked sessions that `includes` selects as if their secret were withdrawn. Their
    /// certificates are no longer known, so they cannot be checked against new secrets.
    pub fn withdraw_unlinked(&mut self, includes: impl Fn(&Session) -> bool, now: Instant) {
        for session in self.all.values_mut() {
            if includes(session) {
                session.withdraw_now_if_unlinked(now);
            }
        }
    }

    /// Removes the sessions that are over, and returns their own indices. First notes which sessions have
    /// received records: `received` returns their total number for an own index, or `None` if the packet
    /// threads have no count for it.
    pub fn expire(&mut self, received: impl Fn(u32) -> Option<u64>, now: Instant) -> Vec<u32> {
        for (&index, session) in &mut self.all {
            if let Some(records) = received(index) {
                session.set_received(records, now);
            }
        }
        self.note_replaced(now);

        let mut over = Vec::new();
        for (index, session) in self.all.extract_if(.., |_, session| session.is_over(now)) {
            self.by_peer.remove(&(session.peer, index));
            over.push(index);
        }
        over
    }

    /// Notes for each unlinked session whether it is the one that is selected for its peer.
    fn note_replaced(&mut self, now: Instant) {
        let mut selected = BTreeSet::new();
        for session in self.all.values().filter(|session| session.is_unlinked()) {
            if let Some((index, _)) = self.session_for(session.peer) {
                selected.insert(index);
            }
        }

        for (index, session) in self.all.iter_mut().filter(|(_, session)| session.is_unlinked()) {
            if selected.contains(index) {
                session.on_selected();
            } else {
                session.on_replaced(now);
            }
        }
    }

    /// Returns the own indices of the sessions in which a key confirmation must be sent now. That is a record
    /// which shows the other peer that this one has the keys. They count as sent.
    pub fn take_due_confirmations(&mut self, now: Instant) -> Vec<u32> {
        let mut due = Vec::new();
        for (&index, session) in &mut self.all {
            if session.take_due_confirmation(now) {
                due.push(index);
            }
        }
        due
    }

    /// Returns true if a session is not confirmed yet.
    pub fn has_unconfirmed(&self) -> bool {
        self.all.values().any(|session| !session.is_confirmed())
    }

    /// Returns true if an authentic record was received in a session.
    pub fn is_confirmed(&self, index: u32) -> bool {
        self.all.get(&index).is_some_and(Session::is_confirmed)
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "the simulated time needs a start")]
mod tests;
