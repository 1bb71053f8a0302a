//! Lists the open sessions, selects the one to send with to each peer, and closes old ones.
//!
//! ```text
//!   keys negotiated ──> open ── authentic record received ──> confirmed
//!                        |                                        |
//!   channel down, ───────┴────────> unlinked <────────────────────┘
//!   or renewed                        └── successor in use, or idle ──> closed
//! ```
//!
//! A session's keys are negotiated on a [`Channel`]: a link, or through the mesh. Its *own index* is the number
//! that this peer has chosen for it, and finds in received records.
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
//! link, leaves the mesh, or no longer needs one.
//!
//! A renewal opens a *successor* on the same channel. The old session becomes unlinked only when the successor is
//! confirmed, because the peer may have missed the end of the handshake.
//!
//! In a large mesh, some peers keep a session only while they have traffic (*on demand*).
//! They may close or lose a session without notice. So packets to them are sent only in a session
//! that [is live](Session::is_live). Otherwise they wait for a new one.

mod key_age;
mod session;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_sleeve::session::SessionConfig;

pub use self::key_age::{MAX_PACKET_AGE, MAX_SESSION_AGE, SessionCounts};
pub use self::session::{CONFIRM_INTERVAL, SILENCE_TIMEOUT, Session};
use crate::address::RemoteAddress;
use crate::{Channel, LinkEnd};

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
    /// The own index of the session that this one renews. What that one has learned about the peer's addresses
    /// and ports, for example behind NAT, still holds.
    pub predecessor: Option<u32>,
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
    /// Adds a session whose keys were negotiated on `channel`. It replaces a session with the same own index.
    pub fn open(&mut self, settings: SessionSettings, channel: Channel, now: Instant) {
        self.last_number += 1;
        self.remove(settings.index);
        self.all.insert(settings.index, Session::new(&settings, channel, self.last_number, now));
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

    /// Returns the own index of the session that a new one on `channel` would renew. A session that began with
    /// another `remote` address is none.
    pub fn predecessor(&self, channel: Channel, remote: RemoteAddress) -> Option<u32> {
        let on_channel = self.all.iter().filter(|(_, session)| session.channel() == Some(channel));
        let (&index, best) = on_channel.max_by_key(|(_, session)| session.rank())?;
        (best.remote == remote).then_some(index)
    }

    /// Returns whether a newer session was negotiated on the channel of this one.
    pub fn has_successor(&self, index: u32) -> bool {
        self.get(index).is_some_and(|old| self.with_peer(old.peer).any(|(_, new)| new.succeeds(old)))
    }

    /// Marks the sessions of a channel as unlinked.
    pub fn channel_down(&mut self, channel: Channel, end: LinkEnd, now: Instant) {
        for session in self.all.values_mut().filter(|session| session.channel() == Some(channel)) {
            match end {
                LinkEnd::Closed => session.unlink(now),
                LinkEnd::SecretWithdrawn => session.withdraw_as_of_unlinking(now),
            }
        }
    }

    /// Marks a session as unlinked.
    fn unlink(&mut self, index: u32, now: Instant) {
        if let Some(session) = self.all.get_mut(&index) {
            session.unlink(now);
        }
    }

    /// Notes that an authentic record has just arrived in a session.
    pub fn note_record(&mut self, index: u32, now: Instant) {
        if let Some(session) = self.all.get_mut(&index) {
            session.on_record(now);
        }
    }

    /// Makes all keys older by a time in which the machine was suspended.
    pub fn add_suspension(&mut self, duration: Duration) {
        for session in self.all.values_mut() {
            session.add_suspension(duration);
        }
    }

    /// Notes which keys have encrypted packets. `counts` returns the counters for an own index.
    pub fn update_key_ages(&mut self, counts: impl Fn(u32) -> Option<SessionCounts>, now: Instant) {
        for (&index, session) in &mut self.all {
            if let Some(counts) = counts(index) {
                session.update_key_age(&counts, now);
            }
        }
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
        self.unlink_renewed(now);
        self.note_replaced(now);

        let mut over = Vec::new();
        for (index, session) in self.all.extract_if(.., |_, session| session.is_over(now)) {
            self.by_peer.remove(&(session.peer, index));
            over.push(index);
        }
        over
    }

    /// Marks the sessions as unlinked that a successor has made needless.
    fn unlink_renewed(&mut self, now: Instant) {
        let is_renewed = |old: &Session| self.with_peer(old.peer).any(|(_, new)| new.supersedes(old, now));
        let renewed: Vec<u32> =
            self.all.iter().filter(|(_, old)| is_renewed(old)).map(|(&index, _)| index).collect();
        for index in renewed {
            self.unlink(index, now);
        }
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
