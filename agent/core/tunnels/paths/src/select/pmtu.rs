//! Finds the largest packet that fits a path, by probes as in RFC 8899. ICMP is not used.
//!
//! At first `max_packet` is used, the size that the devices allow. If probes of that size are lost while
//! small ones are answered, the size falls to a confirmed one or to [`BASE`]. So a black hole lasts one or
//! two seconds, and the search can only raise the size. After a search, the *raise timer* makes the path try
//! `max_packet` again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::health::Health;
use super::jitter;
use super::schedule::{
    MAX_RAISE_INTERVAL, MIN_LOST_PROBES, MIN_RAISE_INTERVAL, SIZE_PROBE_INTERVAL, VERIFY_INTERVAL,
    VERIFY_INTERVAL_IDLE,
};

/// The size to which a path falls back. It fits through each method over a path of 1280 bytes, the minimum
/// MTU of IPv6.
const BASE: u32 = 1100;

/// The smallest size of the search: every IPv4 host accepts it. *PLPMTU* is the name in RFC 8899 for the size
/// that is searched.
const MIN_PLPMTU: u32 = 552;

/// Fits over Ethernet by each method. It is tried early, because it is the most likely result.
const COMMON_PLPMTU: u32 = 1380;

/// The search ends when its bounds differ by at most this many bytes.
const SEARCH_PRECISION: u32 = 4;

/// Whether pods send packets on a path. The size of a path in use is tested more often, and faster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    InUse,
    Idle,
}

/// A size under test.
#[derive(Debug, Clone)]
struct SizeTest {
    size: u32,
    /// When each probe of this size was sent, by nonce.
    sent: BTreeMap<u64, Instant>,
    /// Whether the path worked between the first probe and the last. Otherwise one outage may explain the
    /// loss of all.
    spans_a_reply: bool,
}

/// What the lost probes of a test show.
#[derive(Debug, Clone, Copy)]
enum Verdict {
    /// Another probe is needed.
    Undecided,
    /// The path works, but not for this size.
    TooLarge,
    /// The whole path may be down.
    PathSilent,
}

impl SizeTest {
    fn verdict(&self, health: &Health) -> Verdict {
        if self.sent.len() < MIN_LOST_PROBES {
            Verdict::Undecided
        } else if self.spans_a_reply {
            Verdict::TooLarge
        } else if self.has_path_replied(health) {
            // The path has replied only after the last probe, so one more probe decides.
            Verdict::Undecided
        } else {
            Verdict::PathSilent
        }
    }

    /// Returns whether a small probe was answered that was sent after this test began.
    fn has_path_replied(&self, health: &Health) -> bool {
        self.sent.values().any(|&sent| health.last_answered_probe > Some(sent))
    }
}

/// How far the search is. It follows from the sizes that have arrived and that were lost.
#[derive(Debug, Clone, Copy)]
enum Phase {
    /// No size is known to be lost, and `max_packet` is in use. Probes verify it at intervals.
    Trusting,
    /// No size is known to be lost, but a smaller one is in use. Probes confirm it, and then try
    /// `max_packet`.
    Raising,
    /// Probes narrow the gap between the two sizes. With traffic, they verify the size in use after each
    /// loss.
    Narrowing {
        /// The largest size that has arrived, or 0.
        low: u32,
        /// The smallest size that was lost.
        high: u32,
    },
    /// No size is left to try. Probes verify the size in use at intervals.
    Complete,
}

#[derive(Debug, Clone)]
pub(crate) struct Pmtu {
    /// What the devices allow.
    max_packet: u32,
    /// The size in use.
    current: u32,
    /// The result of the last finished search. Unlike `current`, it does not fall to [`BASE`] while a search
    /// is running.
    last_result: u32,
    /// The largest size that has arrived since the path last shrank.
    confirmed: Option<u32>,
    /// The smallest size that was lost.
    too_large: Option<u32>,
    /// Whether to test `confirmed` before the search continues. A lost size can also mean that the path has
    /// shrunk again.
    needs_confirmation: bool,
    test: Option<SizeTest>,
    next_probe_at: Instant,
    /// Whether the path had no traffic when its last test ended. The next one is then far away.
    was_idle: bool,
    /// When to forget `too_large` and try `max_packet` again.
    raise_at: Option<Instant>,
    raise_interval: Duration,
}

impl Pmtu {
    /// Starts with `max_packet`, or with a smaller size that the path last used. That size is no limit,
    /// because a restart may have interrupted its search.
    pub(crate) fn new(max_packet: u32, last_used: Option<u32>, now: Instant) -> Self {
        let current = last_used.filter(|size| (MIN_PLPMTU..max_packet).contains(size)).unwrap_or(max_packet);
        Self {
            max_packet,
            current,
            last_result: current,
            confirmed: None,
            too_large: None,
            needs_confirmation: false,
            test: None,
            next_probe_at: now,
            was_idle: false,
            raise_at: None,
            raise_interval: MIN_RAISE_INTERVAL,
        }
    }

    /// Returns the largest packet that may be sent.
    pub(crate) const fn current(&self) -> u32 {
        self.current
    }

    /// Returns whether the devices allow packets of this size, but the last search has found that the path
    /// loses them.
    pub(crate) const fn loses(&self, size: u32) -> bool {
        self.last_result < size && size <= self.max_packet
    }

    /// Returns whether the size in use is a safe guess, because the path has shrunk and the search goes on.
    pub(crate) fn is_provisional(&self) -> bool {
        self.is_searching() && self.current < self.last_result
    }

    pub(crate) const fn max_packet(&self) -> u32 {
        self.max_packet
    }

    /// Handles a change of what the devices allow.
    pub(crate) fn set_max_packet(&mut self, max_packet: u32, now: Instant) {
        if max_packet == self.max_packet {
            return;
        }
        // The limit of the devices is trusted until a size is lost. The raise timer forgets that loss before
        // a larger size has arrived, so the size in use must be checked, too.
        let is_trusted = self.too_large.is_none() && self.current == self.max_packet;
        self.max_packet = max_packet;
        self.confirmed = self.confirmed.map(|confirmed| confirmed.min(max_packet));
        self.too_large = self.too_large.filter(|too_large| *too_large <= max_packet);
        if is_trusted {
            self.current = max_packet;
            self.last_result = max_packet;
        } else {
            self.current = self.current.min(max_packet);
        }

        // The path may have changed with the devices, so a lost size is tried again at once.
        self.raise_at = if self.too_large.is_some() { Some(now) } else { None };
        self.test = None;
        self.next_probe_at = now;
        self.raise_interval = MIN_RAISE_INTERVAL;
    }

    /// Notes that the path carries packets. If it was idle, its size is verified now, because it may have
    /// shrunk unnoticed.
    pub(crate) fn on_use(&mut self, now: Instant) {
        let was_idle = std::mem::take(&mut self.was_idle);
        if was_idle && self.test.is_none() {
            self.next_probe_at = self.next_probe_at.min(now);
        }
    }

    /// Returns whether the size in use has arrived, and no other is being tested.
    pub(crate) fn is_settled(&self) -> bool {
        self.confirmed.is_some() && self.test.is_none() && !self.is_searching()
    }

    /// Returns when to call [`Self::poll`], if the path is alive.
    pub(crate) const fn due(&self) -> Instant {
        self.next_probe_at
    }

    /// Advances the search if that is due. Returns the size of a probe, which the caller must send with
    /// `nonce`. Returns `None` if it is too early, or if a test has just ended.
    pub(crate) fn poll(&mut self, nonce: u64, usage: Usage, health: &Health, now: Instant) -> Option<u32> {
        if now < self.next_probe_at {
            return None;
        }
        match self.test.as_ref().map(|test| test.verdict(health)) {
            Some(Verdict::TooLarge) => {
                self.conclude_loss(usage, nonce, now);
                None
            }
            Some(Verdict::PathSilent) => {
                // The test is repeated. An idle path sends small probes rarely. It repeats without a pause,
                // so that the next small probe falls within a test.
                self.test = None;
                self.next_probe_at = if usage == Usage::InUse { now + health.reply_timeout } else { now };
                None
            }
            Some(Verdict::Undecided) | None => Some(self.add_probe(nonce, usage, health, now)),
        }
    }

    /// Adds a probe to the running test, or starts a test with it. Returns its size.
    fn add_probe(&mut self, nonce: u64, usage: Usage, health: &Health, now: Instant) -> u32 {
        let mut test = match self.test.take() {
            Some(running) => running,
            None => self.start_test(now),
        };
        test.spans_a_reply = test.has_path_replied(health);
        test.sent.insert(nonce, now);

        // The next probe is needed only if this one is lost. Without traffic, and after the last one, wait
        // until that is certain.
        let waits_for_loss = usage == Usage::Idle || test.sent.len() >= MIN_LOST_PROBES;
        let delay = if waits_for_loss {
            health.reply_timeout
        } else {
            health.round_trip.map_or(SIZE_PROBE_INTERVAL, |trip| trip.max(SIZE_PROBE_INTERVAL))
        };
        self.next_probe_at = now + delay;

        let size = test.size;
        self.test = Some(test);
        size
    }

    /// Returns a test of the next size. If the raise timer has expired, the lost size is forgotten first.
    fn start_test(&mut self, now: Instant) -> SizeTest {
        if self.raise_at.is_some_and(|at| at <= now) {
            self.too_large = None;
            self.raise_at = None;
        }
        SizeTest { size: self.next_size(), sent: BTreeMap::new(), spans_a_reply: false }
    }

    /// Handles a reply that confirms `len` bytes. Returns when the probe was sent, if it belongs to the
    /// running test. A reply that confirms too few bytes shows only that the path works.
    pub(crate) fn on_reply(&mut self, nonce: u64, len: u32, usage: Usage, now: Instant) -> Option<Instant> {
        let test = self.test.as_ref()?;
        let size = test.size;
        let sent = *test.sent.get(&nonce)?;
        if len >= size {
            self.test = None;
            self.needs_confirmation = false;
            let confirmed = self.confirmed.map_or(size, |earlier| earlier.max(size));
            self.confirmed = Some(confirmed);
            self.too_large = self.too_large.filter(|too_large| *too_large > size);
            self.current = confirmed.min(self.max_packet);
            self.schedule_next_test(usage, nonce, now);
        }
        Some(sent)
    }

    /// Ends a test of which all probes are lost although the path works. So the size is too large.
    fn conclude_loss(&mut self, usage: Usage, nonce: u64, now: Instant) {
        let Some(test) = self.test.take() else { return };
        self.too_large = Some(self.too_large.map_or(test.size, |old| old.min(test.size)));
        // If this size was confirmed earlier, the path has shrunk.
        self.confirmed = self.confirmed.filter(|confirmed| *confirmed < test.size);
        self.needs_confirmation = usage == Usage::InUse && self.confirmed.is_some();

        let fallback = if test.size > BASE { BASE } else { MIN_PLPMTU };
        self.current = self.confirmed.unwrap_or(fallback).min(self.max_packet);
        self.schedule_next_test(usage, nonce, now);
    }

    /// Schedules the next step of the search. If the search is over, stores its result and sets the raise
    /// timer. `nonce` is the seed of the jitter.
    fn schedule_next_test(&mut self, usage: Usage, nonce: u64, now: Instant) {
        if self.is_searching() {
            self.next_probe_at = now + SIZE_PROBE_INTERVAL;
            return;
        }

        self.last_result = self.current;
        self.was_idle = usage == Usage::Idle;
        self.next_probe_at = now + verify_interval(usage, nonce);

        if self.too_large.is_none() {
            self.raise_interval = MIN_RAISE_INTERVAL;
        } else if self.raise_at.is_none() {
            self.raise_at = Some(now + self.raise_interval);
            self.raise_interval = (self.raise_interval * 2).min(MAX_RAISE_INTERVAL);
        }
    }

    fn phase(&self) -> Phase {
        let Some(high) = self.too_large else {
            return if self.current < self.max_packet { Phase::Raising } else { Phase::Trusting };
        };
        let low = self.confirmed.unwrap_or(0);
        let has_gap = high > low + SEARCH_PRECISION && high > MIN_PLPMTU;
        if has_gap { Phase::Narrowing { low, high } } else { Phase::Complete }
    }

    /// Returns whether a larger size than the one in use is still to be tried.
    fn is_searching(&self) -> bool {
        matches!(self.phase(), Phase::Raising | Phase::Narrowing { .. })
    }

    /// Returns the next size to test.
    fn next_size(&self) -> u32 {
        match self.phase() {
            Phase::Trusting | Phase::Raising if self.confirmed.is_some() => self.max_packet,
            Phase::Narrowing { low, high } if !self.needs_confirmation => size_between(low, high),
            Phase::Trusting | Phase::Raising | Phase::Narrowing { .. } | Phase::Complete => self.current,
        }
    }
}

/// Returns a likely size between the bounds, or their middle.
fn size_between(low: u32, high: u32) -> u32 {
    let likely: &[u32] = if high > BASE { &[BASE, COMMON_PLPMTU] } else { &[MIN_PLPMTU] };
    likely.iter().copied().find(|&size| low < size && size < high).unwrap_or_else(|| low.midpoint(high))
}

/// Returns the time until a settled size is tested again.
fn verify_interval(usage: Usage, nonce: u64) -> Duration {
    match usage {
        Usage::InUse => VERIFY_INTERVAL,
        // The jitter separates paths that became usable at the same time.
        Usage::Idle => jitter::spread(VERIFY_INTERVAL_IDLE, nonce),
    }
}
