//! Decides whether one path is alive, suspect or down, from the replies to its probes.
//!
//! ```text
//!              first reply              a reply takes too long
//!   unproven ──────────────> alive ───────────────────────────> suspect
//!      ^                       ^                                   │ probed more often
//!      │                       └──────────── any reply ────────────┤
//!      └── down: no reply for DOWN_AFTER, MIN_LOST_PROBES overdue ─┘
//! ```
//!
//! A *small probe* tests only whether the path replies; `pmtu` sends the large ones. A probe is *overdue*
//! after `REPLY_TIMEOUT` without a reply.
//!
//! A path is down only if both conditions in the drawing hold. Time alone proves nothing, because this agent
//! may have been stopped. Lost probes alone prove little, because a usable path may lose a tenth of all
//! packets.
//!
//! A slow path must not be taken for a dead one, because more probes make a busy machine busier. So a path is
//! suspect only after twice its usual reply time, and late replies count.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::jitter;
use super::schedule::{
    DOWN_AFTER, KEEP_ALIVE_DELAY, MAX_KEEP_ALIVE_INTERVAL, MAX_RETRY_INTERVAL, MIN_LOST_PROBES,
    NEW_PATH_PERIOD, PROBE_LIFETIME, ProbeRate, REPLY_TIMEOUT,
};

/// The weight of one reply in the smoothed round-trip time is one in so many, as in TCP (RFC 6298).
const RTT_SMOOTHING: u32 = 8;

#[derive(Debug, Clone, Copy)]
struct SentProbe {
    at: Instant,
    nonce: u64,
}

/// When a path becomes suspect, and how often it is probed then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SuspectPolicy {
    /// The maximum wait for a reply, however slow the path is.
    pub(crate) max_reply_wait: Duration,
    pub(crate) probe_interval: Duration,
}

/// What the replies have shown so far. A suspect path is still alive.
#[derive(Debug, Clone, Copy)]
enum Liveness {
    Unproven,
    Alive {
        /// When the path first replied since it was last down.
        since: Instant,
    },
    Down,
}

#[derive(Debug, Clone)]
pub(crate) struct Health {
    /// When the first probe was sent. Before that, when it became due.
    pub(super) usable_since: Instant,
    /// When each small probe without a reply was sent, by nonce.
    unanswered: BTreeMap<u64, Instant>,
    /// The last small probe.
    last_sent: Option<SentProbe>,
    pub(super) last_reply: Option<Instant>,
    /// When a remote peer last sent a probe or a key confirmation on this path.
    last_contact: Option<Instant>,
    /// When the newest probe with a reply was sent. The peer's agent was running after that time.
    pub(super) last_answered_probe: Option<Instant>,
    state: Liveness,
    /// The smoothed round-trip time.
    pub(super) round_trip: Option<Duration>,
    /// [`Duration::MAX`] before the first reply.
    pub(super) shortest_round_trip: Duration,
    /// Twice the smoothed or the last round-trip time, whichever is longer, and at least [`REPLY_TIMEOUT`].
    pub(super) reply_timeout: Duration,
}

impl Health {
    pub(crate) const fn new(now: Instant) -> Self {
        Self {
            usable_since: now,
            unanswered: BTreeMap::new(),
            last_sent: None,
            last_reply: None,
            last_contact: None,
            last_answered_probe: None,
            state: Liveness::Unproven,
            round_trip: None,
            shortest_round_trip: Duration::MAX,
            reply_timeout: REPLY_TIMEOUT,
        }
    }

    /// Notes that a small probe was sent.
    pub(crate) fn on_probe_sent(&mut self, nonce: u64, now: Instant) {
        if !self.was_probed() {
            self.usable_since = now;
        }
        self.unanswered.retain(|_, at| now < *at + PROBE_LIFETIME);
        self.unanswered.insert(nonce, now);
        self.last_sent = Some(SentProbe { at: now, nonce });
    }

    /// Notes a probe or a key confirmation of the peer.
    pub(crate) const fn on_contact(&mut self, now: Instant) {
        self.last_contact = Some(now);
    }

    /// Lets a packet of the peer take the place of a reply, if the path works. That is enough for an idle
    /// path.
    pub(crate) fn count_contact_as_reply(&mut self, now: Instant) {
        if self.is_alive() && !self.has_unanswered() {
            self.last_reply = Some(now);
        }
    }

    /// Removes an unanswered small probe. Returns when it was sent.
    pub(crate) fn take_probe(&mut self, nonce: u64) -> Option<Instant> {
        self.unanswered.remove(&nonce)
    }

    /// Handles a reply to a probe that was sent at `sent`.
    pub(crate) fn on_reply(&mut self, sent: Instant, now: Instant) {
        // Probes that were lost before a successful one say nothing about the present.
        self.unanswered.retain(|_, at| *at > sent);
        self.last_reply = Some(now);
        self.last_answered_probe = self.last_answered_probe.max(Some(sent));

        let trip = now.saturating_duration_since(sent);
        let round_trip =
            self.round_trip.map_or(trip, |old| (old * (RTT_SMOOTHING - 1) + trip) / RTT_SMOOTHING);
        self.round_trip = Some(round_trip);
        self.shortest_round_trip = self.shortest_round_trip.min(trip);
        self.reply_timeout = (2 * trip.max(round_trip)).max(REPLY_TIMEOUT);
        if !self.is_alive() {
            self.state = Liveness::Alive { since: now };
        }
    }

    /// Marks the path as down if it has been silent for long enough, and has lost enough probes. Forgets the
    /// round-trip time of a path that is down.
    pub(crate) fn update_state(&mut self, now: Instant) {
        let is_silent = now >= self.last_reply_or_start() + DOWN_AFTER;
        if is_silent && self.overdue_since(self.usable_since, now) >= MIN_LOST_PROBES {
            self.set_down();
        }
        if self.is_down() {
            self.round_trip = None;
        }
    }

    /// Marks the path as down until the next reply.
    pub(crate) const fn set_down(&mut self) {
        self.state = Liveness::Down;
    }

    /// Returns whether the path is down, as of the last [`Self::update_state`].
    pub(crate) const fn is_down(&self) -> bool {
        matches!(self.state, Liveness::Down)
    }

    /// Returns when the path first replied since it was last down. `None` if it is not alive.
    pub(crate) const fn alive_since(&self) -> Option<Instant> {
        match self.state {
            Liveness::Alive { since } => Some(since),
            Liveness::Unproven | Liveness::Down => None,
        }
    }

    /// Returns whether the path has replied and is not down. A suspect path is still alive.
    pub(crate) const fn is_alive(&self) -> bool {
        self.alive_since().is_some()
    }

    /// Returns whether a reply is missing for longer than this path's reply timeout, or than `max_reply_wait`
    /// if that is shorter.
    pub(crate) fn is_suspect(&self, max_reply_wait: Duration, now: Instant) -> bool {
        self.late_probes(max_reply_wait, now) > 0
    }

    /// Counts the probes that make the path suspect.
    pub(crate) fn late_probes(&self, max_reply_wait: Duration, now: Instant) -> usize {
        self.unanswered.values().filter(|at| self.suspect_at(**at, max_reply_wait) <= now).count()
    }

    /// Returns when an unanswered probe makes the path suspect. A late reply to an older probe starts the
    /// wait again.
    fn suspect_at(&self, sent: Instant, max_reply_wait: Duration) -> Instant {
        self.last_reply.map_or(sent, |reply| reply.max(sent)) + self.reply_timeout.min(max_reply_wait)
    }

    /// Returns whether the path is not alive, but has had little time to reply.
    pub(crate) fn is_new(&self, now: Instant) -> bool {
        !self.is_alive() && (!self.was_probed() || now < self.usable_since + NEW_PATH_PERIOD)
    }

    pub(crate) const fn was_probed(&self) -> bool {
        self.last_sent.is_some()
    }

    /// Returns whether any reply has arrived since the last small probe was sent.
    pub(crate) fn has_reply_since_last_probe(&self) -> bool {
        self.last_reply.zip(self.last_sent).is_some_and(|(reply, probe)| reply >= probe.at)
    }

    /// Counts the small probes without a reply that were sent before `time`.
    pub(crate) fn unanswered_before(&self, time: Instant) -> usize {
        self.unanswered.values().filter(|at| **at < time).count()
    }

    pub(crate) fn has_unanswered(&self) -> bool {
        !self.unanswered.is_empty()
    }

    /// Counts the overdue probes that were sent since `since`.
    pub(crate) fn overdue_since(&self, since: Instant, now: Instant) -> usize {
        self.unanswered.values().filter(|at| **at >= since && **at + REPLY_TIMEOUT <= now).count()
    }

    /// Returns when the last reply came, or when the path became usable if none came.
    pub(crate) fn last_reply_or_start(&self) -> Instant {
        self.last_reply.unwrap_or(self.usable_since)
    }

    /// Returns when the next small probe is due, if the budget allows `rate` this `interval`.
    pub(crate) fn next_probe_at(
        &self,
        rate: ProbeRate,
        interval: Duration,
        suspect: SuspectPolicy,
    ) -> Instant {
        let Some(last) = self.last_sent else { return self.usable_since };
        let regular = self.next_regular_probe(last, rate, interval);
        if !self.is_alive() {
            return regular;
        }
        let Some(&oldest) = self.unanswered.values().min() else { return regular };

        // From the moment at which a missing reply makes the path suspect, it is probed at the shorter
        // interval.
        let becomes_suspect = self.suspect_at(oldest, suspect.max_reply_wait);
        regular.min(becomes_suspect.max(last.at + suspect.probe_interval))
    }

    /// Returns when the probe after the `last` one is due, unless the path becomes suspect.
    fn next_regular_probe(&self, last: SentProbe, rate: ProbeRate, interval: Duration) -> Instant {
        let later_contact = self.last_contact.filter(|&contact| contact > last.at);

        // The peer's packets keep the NAT mappings open as well, so only one end needs to send keep-alives.
        if rate == ProbeRate::KeepAlive
            && let Some(contact) = later_contact
        {
            let postponed = contact + jitter::shorten(KEEP_ALIVE_DELAY, last.nonce);
            return postponed.min(last.at + MAX_KEEP_ALIVE_INTERVAL);
        }

        // Retries become rarer with the silence. But a path on which the peer has sent may work again.
        if rate == ProbeRate::Retry && later_contact.is_none() {
            let silence = last.at.saturating_duration_since(self.last_reply_or_start());
            let backoff = (silence / 2).min(MAX_RETRY_INTERVAL);
            return last.at + backoff.max(interval);
        }

        last.at + jitter::shorten(interval, last.nonce)
    }
}
