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

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_sleeve::session::SessionConfig;
use weave_topology::LinkId;

use crate::LinkEnd;
use crate::address::RemoteAddress;
use crate::retry::RetryInterval;

/// How long an unlinked session still decrypts records after another one has replaced it. No record travels
/// longer.
const RETIRED_LIFETIME: Duration = Duration::from_secs(10);

/// How long an unlinked session without a successor may receive nothing. Its peer may only have lost the
/// link.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A session that has received nothing for so long may be unknown to its peer. An idle path in a LAN gets two
/// replies in this time.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(12);

/// The first interval between key confirmations: the records that show the other peer that this one has a new
/// session's keys. They are repeated, because the other peer may open the session a little later.
pub const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);

/// Longest time between two key confirmations.
const MAX_CONFIRM_INTERVAL: Duration = Duration::from_secs(10);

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

/// One session.
#[derive(Debug, Clone)]
pub struct Session {
    /// The peer at the other end.
    pub peer: PeerName,
    state: LinkState,
    /// The peer's address when the session was opened.
    pub remote: RemoteAddress,
    /// The order in which sessions were opened.
    number: u64,
    opened: Instant,
    last_confirmation: Option<Instant>,
    /// Number of records received at the last check.
    received: u64,
    last_received: Option<Instant>,
}

/// Whether the source of a session's keys still keeps the session open.
#[derive(Debug, Clone, Copy)]
enum LinkState {
    /// The keys come from this link, which is up.
    Linked(LinkId),
    /// The keys were negotiated through the mesh, and are still needed.
    Mesh,
    Unlinked(Unlinked),
}

/// The state of a session that ends when it is replaced or idle.
#[derive(Debug, Clone, Copy)]
struct Unlinked {
    since: Instant,
    /// Since when another session is selected. The peer may select that one a little later.
    replaced_since: Option<Instant>,
    /// Whether the secret that admitted the peer was withdrawn.
    withdrawn: bool,
}

impl Unlinked {
    const fn new(since: Instant) -> Self {
        Self { since, replaced_since: None, withdrawn: false }
    }
}

/// Orders the sessions with one peer, by these fields in turn. The highest is selected.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_confirmed: bool,
    source: SourceRank,
    number: u64,
}

/// Orders the sources of keys, the worst first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SourceRank {
    UnlinkedSince(Instant),
    Mesh,
    Linked,
}

impl Session {
    /// Returns true if the peer has recently proved that it has the keys.
    pub fn is_live(&self, now: Instant) -> bool {
        self.last_received.is_some_and(|received| now < received + SILENCE_TIMEOUT)
    }

    /// Returns the peer's underlay address when the session was opened. `None` if only relays reach the peer.
    pub const fn address(&self) -> Option<IpAddr> {
        self.remote.ip()
    }

    /// Returns whether the peer receives records over UDP.
    pub const fn accepts_udp(&self) -> bool {
        self.remote.udp().is_some()
    }

    /// Returns the link that the keys come from, if it is up.
    pub(crate) const fn link(&self) -> Option<LinkId> {
        match self.state {
            LinkState::Linked(link) => Some(link),
            LinkState::Mesh | LinkState::Unlinked(_) => None,
        }
    }

    const fn unlinked_since(&self) -> Option<Instant> {
        match self.state {
            LinkState::Unlinked(unlinked) => Some(unlinked.since),
            LinkState::Linked(_) | LinkState::Mesh => None,
        }
    }

    const fn is_confirmed(&self) -> bool {
        self.last_received.is_some()
    }

    /// Returns whether the session is unlinked, and has been replaced, withdrawn or silent for long enough.
    fn is_over(&self, now: Instant) -> bool {
        let LinkState::Unlinked(unlinked) = self.state else { return false };
        let retired_since = if unlinked.withdrawn { Some(unlinked.since) } else { unlinked.replaced_since };
        let silent_since = self.last_received.unwrap_or(unlinked.since).max(unlinked.since);
        retired_since.is_some_and(|since| now >= since + RETIRED_LIFETIME)
            || now >= silent_since + IDLE_TIMEOUT
    }

    const fn rank(&self) -> Rank {
        let source = match self.state {
            LinkState::Linked(_) => SourceRank::Linked,
            LinkState::Mesh => SourceRank::Mesh,
            LinkState::Unlinked(unlinked) => SourceRank::UnlinkedSince(unlinked.since),
        };
        Rank { is_confirmed: self.is_confirmed(), source, number: self.number }
    }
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
    /// Adds a session with the keys of `link`. Without a link, they were negotiated through the mesh.
    pub fn open(&mut self, settings: SessionSettings, link: Option<LinkId>, now: Instant) {
        let SessionSettings { index, peer, remote, .. } = settings;
        self.last_number += 1;
        let session = Session {
            peer,
            state: link.map_or(LinkState::Mesh, LinkState::Linked),
            remote,
            number: self.last_number,
            opened: now,
            last_confirmation: None,
            received: 0,
            last_received: None,
        };
        self.remove(index);
        self.all.insert(index, session);
        self.by_peer.insert((peer, index));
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
            let withdrawn = end == LinkEnd::SecretWithdrawn;
            session.state = LinkState::Unlinked(Unlinked { withdrawn, ..Unlinked::new(now) });
        }
    }

    /// Marks a session as unlinked.
    pub fn unlink(&mut self, index: u32, now: Instant) {
        if let Some(session) = self.all.get_mut(&index)
            && session.unlinked_since().is_none()
        {
            session.state = LinkState::Unlinked(Unlinked::new(now));
        }
    }

    /// Marks a session as unlinked, and the secret that admitted its peer as no longer valid.
    pub fn withdraw(&mut self, index: u32, now: Instant) {
        self.unlink(index, now);
        if let Some(session) = self.all.get_mut(&index)
            && let LinkState::Unlinked(unlinked) = &mut session.state
        {
            unlinked.withdrawn = true;
        }
    }

    /// Returns the own indices of a peer's sessions without a link.
    pub fn without_link(&self, peer: PeerName) -> Vec<u32> {
        self.with_peer(peer).filter(|(_, session)| session.link().is_none()).map(|(index, _)| index).collect()
    }

    /// Treats the unlinked sessions that `includes` selects as if their secret were withdrawn. Their
    /// certificates are no longer known, so they cannot be checked against new secrets.
    pub fn withdraw_unlinked(&mut self, includes: impl Fn(&Session) -> bool, now: Instant) {
        for session in self.all.values_mut() {
            if let LinkState::Unlinked(unlinked) = session.state
                && !unlinked.withdrawn
                && includes(session)
            {
                session.state = LinkState::Unlinked(Unlinked { since: now, withdrawn: true, ..unlinked });
            }
        }
    }

    /// Removes the sessions that are over, and returns their own indices. First notes which sessions have
    /// received records: `received` returns their total number for an own index.
    pub fn expire(&mut self, received: impl Fn(u32) -> Option<u64>, now: Instant) -> Vec<u32> {
        self.note_received(received, now);
        self.note_replaced(now);
        let over: Vec<u32> =
            self.all.iter().filter(|(_, session)| session.is_over(now)).map(|(&index, _)| index).collect();
        for &index in &over {
            self.remove(index);
        }
        over
    }

    /// Notes the time for each session whose number of `received` records has changed.
    fn note_received(&mut self, received: impl Fn(u32) -> Option<u64>, now: Instant) {
        for (&index, session) in &mut self.all {
            let count = received(index).unwrap_or(0);
            if count != session.received {
                session.received = count;
                session.last_received = Some(now);
            }
        }
    }

    /// Notes for each unlinked session since when another one is selected for its peer.
    fn note_replaced(&mut self, now: Instant) {
        let unlinked = self.all.values().filter(|session| session.unlinked_since().is_some());
        let selected: BTreeSet<u32> =
            unlinked.filter_map(|session| self.session_for(session.peer)).map(|(index, _)| index).collect();
        for (index, session) in &mut self.all {
            let LinkState::Unlinked(unlinked) = &mut session.state else { continue };
            if selected.contains(index) {
                unlinked.replaced_since = None;
            } else {
                unlinked.replaced_since.get_or_insert(now);
            }
        }
    }

    /// Returns the own indices of the sessions in which a key confirmation must be sent now.
    pub fn due_confirmations(&mut self, now: Instant) -> Vec<u32> {
        const INTERVAL: RetryInterval = RetryInterval { min: CONFIRM_INTERVAL, max: MAX_CONFIRM_INTERVAL };
        let mut due = Vec::new();
        for (&index, session) in self.all.iter_mut().filter(|(_, session)| !session.is_confirmed()) {
            if INTERVAL.is_due(session.opened, session.last_confirmation, now) {
                session.last_confirmation = Some(now);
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
mod tests {
    use std::num::NonZeroU8;

    use weave_sleeve::keys::{Role, Suite};

    use super::*;

    const PEER: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 7]);

    fn two() -> (Sessions, Instant) {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        let remote = RemoteAddress::new([192, 0, 2, 1].into(), Some(6785));
        let config = SessionConfig {
            role: Role::Initiator,
            suite: Suite::Aes128Gcm,
            send_queues: NonZeroU8::MIN,
            receive_queues: NonZeroU8::MIN,
            remote_index: 1,
            record_len: 1500,
        };
        sessions.open(SessionSettings { index: 11, peer: PEER, remote, config }, Some(LinkId(1)), now);
        sessions.expire(|index| (index == 11).then_some(5), now);
        sessions.open(SessionSettings { index: 22, peer: PEER, remote, config }, Some(LinkId(2)), now);
        (sessions, now)
    }

    fn sent_with(sessions: &Sessions) -> Option<u32> {
        sessions.session_for(PEER).map(|(index, _)| index)
    }

    #[test]
    fn new_session_is_selected_once_it_is_confirmed() {
        let (mut sessions, now) = two();
        assert_eq!(sent_with(&sessions), Some(11));
        assert_eq!(sessions.due_confirmations(now), [22]);
        assert!(sessions.due_confirmations(now).is_empty());
        assert_eq!(sessions.due_confirmations(now + CONFIRM_INTERVAL), [22]);
        sessions.expire(|_| Some(5), now);
        assert_eq!(sent_with(&sessions), Some(22));
        assert!(sessions.due_confirmations(now + MAX_CONFIRM_INTERVAL).is_empty());
    }

    #[test]
    fn unconfirmed_session_sends_key_confirmations_at_growing_intervals() {
        let (mut sessions, now) = two();
        let greets = |sessions: &mut Sessions, from: u64, to: u64| {
            let moments = (from * 10..to * 10).map(|tenth| now + Duration::from_millis(tenth * 100));
            moments.filter(|&at| !sessions.due_confirmations(at).is_empty()).count()
        };
        assert!(greets(&mut sessions, 0, 5) > 8);
        let later = greets(&mut sessions, 600, 700);
        assert!((9..=11).contains(&later), "{later}");
    }

    #[test]
    fn session_with_link_is_preferred_to_newer_one_without() {
        let (mut sessions, now) = two();
        sessions.expire(|_| Some(5), now);
        sessions.link_down(LinkId(2), LinkEnd::Closed, now);
        assert_eq!(sent_with(&sessions), Some(11));
        assert!(sessions.expire(|_| Some(5), now).is_empty());
        assert_eq!(sessions.expire(|_| Some(6), now + RETIRED_LIFETIME), [22]);
    }

    #[test]
    fn session_that_was_long_unlinked_still_decrypts_after_its_replacement() {
        let (mut sessions, now) = two();
        sessions.link_down(LinkId(1), LinkEnd::Closed, now);
        let confirmed = now + RETIRED_LIFETIME * 2;
        assert!(sessions.expire(|_| Some(6), confirmed).is_empty());
        assert_eq!(sent_with(&sessions), Some(22));
        assert_eq!(sessions.expire(|_| Some(7), confirmed + RETIRED_LIFETIME), [11]);
    }

    #[test]
    fn without_links_the_session_linked_last_is_selected() {
        let (mut sessions, now) = two();
        sessions.expire(|_| Some(5), now);
        sessions.link_down(LinkId(2), LinkEnd::Closed, now);
        sessions.link_down(LinkId(1), LinkEnd::Closed, now + CONFIRM_INTERVAL);
        assert_eq!(sent_with(&sessions), Some(11));
    }

    #[test]
    fn unlinked_session_ends_after_its_successor_is_confirmed_or_when_idle() {
        let (mut sessions, now) = two();
        sessions.link_down(LinkId(1), LinkEnd::Closed, now);
        assert!(sessions.expire(|_| Some(5), now).is_empty());
        assert_eq!(sessions.expire(|_| Some(5), now + RETIRED_LIFETIME), [11]);
        assert_eq!(sent_with(&sessions), Some(22));
        sessions.link_down(LinkId(2), LinkEnd::Closed, now + RETIRED_LIFETIME);
        assert!(sessions.expire(|_| Some(6), now + IDLE_TIMEOUT).is_empty());
        assert!(sessions.expire(|_| Some(6), now + IDLE_TIMEOUT + RETIRED_LIFETIME).is_empty());
        assert_eq!(sessions.expire(|_| Some(6), now + IDLE_TIMEOUT * 2), [22]);
        assert!(sessions.is_empty());
    }

    #[test]
    fn removed_peer_has_no_session_left() {
        let (mut sessions, _) = two();
        assert!(sessions.remove_peer(PeerName::from_bits([2; 6])).is_empty());
        assert_eq!(sessions.remove_peer(PEER), [11, 22]);
        assert!(sessions.is_empty() && sent_with(&sessions).is_none());
    }

    #[test]
    fn session_is_live_only_while_it_receives() {
        let (sessions, now) = two();
        let [confirmed, unconfirmed] = [11, 22].map(|index| sessions.get(index).unwrap());
        assert!(confirmed.is_live(now) && !unconfirmed.is_live(now));
        assert!(!confirmed.is_live(now + SILENCE_TIMEOUT));
    }

    #[test]
    fn unlinked_session_ends_after_new_secrets_despite_traffic() {
        let (mut sessions, now) = two();
        sessions.link_down(LinkId(1), LinkEnd::Closed, now);
        sessions.withdraw_unlinked(|_| true, now);
        assert_eq!(sessions.expire(|index| (index == 11).then_some(6), now + RETIRED_LIFETIME), [11]);
    }

    #[test]
    fn session_with_withdrawn_secret_ends_soon_despite_traffic() {
        let (mut sessions, now) = two();
        sessions.link_down(LinkId(1), LinkEnd::SecretWithdrawn, now);
        assert!(sessions.expire(|_| Some(6), now).is_empty());
        assert_eq!(sessions.expire(|index| Some(u64::from(index)), now + RETIRED_LIFETIME), [11]);
        sessions.link_down(LinkId(2), LinkEnd::SecretWithdrawn, now);
        assert_eq!(sessions.expire(|_| Some(99), now + RETIRED_LIFETIME), [22]);
    }
}
