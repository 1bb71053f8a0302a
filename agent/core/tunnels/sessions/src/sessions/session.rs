//! The state of one session: where its keys come from, whether the peer uses it, and when it is over.
//!
//! A session is *unlinked* once the channel that gave it its keys is down, or has given it a successor. It
//! then still carries packets, until it is replaced, is idle, or the peer's secret is withdrawn.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_proto::PeerName;

use super::SessionSettings;
use super::key_age::{KeyAge, SessionCounts};
use crate::Channel;
use crate::address::RemoteAddress;
use crate::retry::RetryInterval;

/// How long an unlinked session still decrypts records after another one has replaced it. No record travels
/// longer.
pub(super) const RETIRED_LIFETIME: Duration = Duration::from_secs(10);

/// How long an unlinked session without a successor may receive nothing. Its peer may only have lost the
/// link.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A session that has received nothing for so long may be unknown to its peer. An idle path in a LAN gets two
/// replies in this time.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(12);

/// The first interval between key confirmations: the records that show the other peer that this one has a new
/// session's keys. They are repeated, because the other peer may open the session a little later.
pub const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);

/// Longest time between two key confirmations.
pub(super) const MAX_CONFIRM_INTERVAL: Duration = Duration::from_secs(10);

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
    key_age: KeyAge,
}

/// Whether the source of a session's keys still keeps the session open.
#[derive(Debug, Clone, Copy)]
enum LinkState {
    /// The keys were negotiated on this channel, which is up.
    Current(Channel),
    Unlinked(Unlinked),
}

/// The state of a session that ends when it is replaced or idle.
#[derive(Debug, Clone, Copy)]
struct Unlinked {
    since: Instant,
    /// Since when another session is selected. The peer may select that one a little later.
    replaced_since: Option<Instant>,
    /// Since when the secret that admitted the peer counts as withdrawn. Never before `since`.
    withdrawn_since: Option<Instant>,
}

impl Unlinked {
    /// Returns when the session was withdrawn, or else when it became unlinked.
    fn changed_at(self) -> Instant {
        self.withdrawn_since.unwrap_or(self.since)
    }
}

/// Orders the sessions with one peer, by these fields in turn. The highest is selected.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    is_confirmed: bool,
    source: SourceRank,
    number: u64,
}

/// Orders the sources of keys, the worst first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SourceRank {
    Unlinked { changed_at: Instant },
    Mesh,
    Linked,
}

impl Session {
    pub(super) fn new(settings: &SessionSettings, channel: Channel, number: u64, now: Instant) -> Self {
        Self {
            peer: settings.peer,
            state: LinkState::Current(channel),
            remote: settings.remote,
            number,
            opened: now,
            last_confirmation: None,
            received: 0,
            last_received: None,
            key_age: KeyAge::new(settings.config.role, settings.index, now),
        }
    }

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

    /// Returns the channel that the keys come from. `None` if the session is unlinked.
    pub(crate) const fn channel(&self) -> Option<Channel> {
        match self.state {
            LinkState::Current(channel) => Some(channel),
            LinkState::Unlinked(_) => None,
        }
    }

    /// Returns whether this session was negotiated after `old`, on the same channel.
    pub(super) fn succeeds(&self, old: &Self) -> bool {
        self.number > old.number && self.channel().is_some() && self.channel() == old.channel()
    }

    /// Returns whether this successor makes `old` needless: the peer has the new keys, or has never used the old.
    pub(super) fn supersedes(&self, old: &Self, now: Instant) -> bool {
        let is_old_unused = !old.is_confirmed() && now >= self.opened + RETIRED_LIFETIME;
        self.succeeds(old) && (self.is_confirmed() || is_old_unused)
    }

    pub(super) const fn is_unlinked(&self) -> bool {
        matches!(self.state, LinkState::Unlinked(_))
    }

    /// Marks the session as unlinked, unless it is already.
    pub(super) const fn unlink(&mut self, now: Instant) {
        if !self.is_unlinked() {
            self.state =
                LinkState::Unlinked(Unlinked { since: now, replaced_since: None, withdrawn_since: None });
        }
    }

    /// Marks the session as unlinked, and the secret that admitted its peer as no longer valid. It ends
    /// [`RETIRED_LIFETIME`] after it became unlinked, which may have been before `now`.
    pub(super) fn withdraw_as_of_unlinking(&mut self, now: Instant) {
        self.unlink(now);
        if let LinkState::Unlinked(unlinked) = &mut self.state {
            unlinked.withdrawn_since.get_or_insert(unlinked.since);
        }
    }

    /// Withdraws an unlinked session, whose remaining time begins now. Does nothing to other sessions, or if
    /// it is withdrawn already.
    pub(super) fn withdraw_now_if_unlinked(&mut self, now: Instant) {
        if let LinkState::Unlinked(unlinked) = &mut self.state {
            unlinked.withdrawn_since.get_or_insert(now);
        }
    }

    /// Notes that another session with the same peer is selected. Only an unlinked session ends because of
    /// that.
    pub(super) fn on_replaced(&mut self, now: Instant) {
        if let LinkState::Unlinked(unlinked) = &mut self.state {
            unlinked.replaced_since.get_or_insert(now);
        }
    }

    pub(super) const fn on_selected(&mut self) {
        if let LinkState::Unlinked(unlinked) = &mut self.state {
            unlinked.replaced_since = None;
        }
    }

    /// Notes the total number of received records. If it has changed, the peer has sent one recently.
    pub(super) const fn set_received(&mut self, records: u64, now: Instant) {
        if records != self.received {
            self.received = records;
            self.last_received = Some(now);
        }
    }

    pub(super) const fn on_record(&mut self, now: Instant) {
        self.last_received = Some(now);
    }

    pub(super) fn update_key_age(&mut self, counts: &SessionCounts, now: Instant) {
        self.key_age.update(counts, now);
    }

    pub(super) fn add_suspension(&mut self, duration: Duration) {
        self.key_age.add_suspension(duration);
    }

    pub(crate) fn needs_renewal(&self, now: Instant) -> bool {
        self.key_age.needs_renewal(now)
    }

    /// Returns the age of the keys if they should have been replaced.
    pub(crate) fn overdue_age(&self, now: Instant) -> Option<Duration> {
        self.key_age.overdue(now)
    }

    /// Returns whether a key confirmation must be sent now, and counts it as sent.
    pub(super) fn take_due_confirmation(&mut self, now: Instant) -> bool {
        const INTERVAL: RetryInterval = RetryInterval { min: CONFIRM_INTERVAL, max: MAX_CONFIRM_INTERVAL };
        let is_due = !self.is_confirmed() && INTERVAL.is_due(self.opened, self.last_confirmation, now);
        if is_due {
            self.last_confirmation = Some(now);
        }
        is_due
    }

    /// Returns whether an authentic record has arrived in the session.
    pub(super) const fn is_confirmed(&self) -> bool {
        self.last_received.is_some()
    }

    /// Returns whether the session is unlinked, and has been replaced, withdrawn or silent for long enough.
    pub(super) fn is_over(&self, now: Instant) -> bool {
        let LinkState::Unlinked(unlinked) = self.state else { return false };
        let retired_since = unlinked.withdrawn_since.or(unlinked.replaced_since);
        let is_retired = retired_since.is_some_and(|since| now >= since + RETIRED_LIFETIME);
        let changed_at = unlinked.changed_at();
        let silent_since = self.last_received.unwrap_or(changed_at).max(changed_at);
        is_retired || now >= silent_since + IDLE_TIMEOUT
    }

    pub(super) fn rank(&self) -> Rank {
        let source = match self.state {
            LinkState::Current(Channel::Link(_)) => SourceRank::Linked,
            LinkState::Current(Channel::Mesh(_)) => SourceRank::Mesh,
            LinkState::Unlinked(unlinked) => SourceRank::Unlinked { changed_at: unlinked.changed_at() },
        };
        Rank { is_confirmed: self.is_confirmed(), source, number: self.number }
    }
}
