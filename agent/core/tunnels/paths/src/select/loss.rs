//! Estimates the packet loss on the path that carries a peer's traffic, and decides whether to warn of it.
//!
//! The figure is the share of small probes without a reply within the last [`WINDOW`]. Like the loss that
//! `ping` reports, it covers the round trip: 1 % in each direction gives 2 %. The encrypted tunnel's sequence
//! numbers are not used, because VXLAN has none, and all transports should have the same figure.
//!
//! **What counts as lost.** A probe is lost only if a later one has been answered, so a stalled agent at either
//! end loses nothing. The longest run of lost probes is left out, so one restart or outage is no loss either.
//!
//! **How many probes it takes.** A path with traffic gets about 250 probes in two minutes. Of those, a loss of
//! 5 % takes 12.5 ± 3.4, and a loss of 2 % takes 5 ± 2.2, so no threshold separates the two. The meter therefore
//! tests sequentially. After a lost probe, it asks for *extra probes* until the number of lost ones is
//! [`MARGIN`] above or below [`THRESHOLD_PERCENT`] of all. If it is above, the loss is *sustained*. A path
//! without loss gets no extra probes, and their replies have no effect on the selection of paths.
//!
//! **Congestion.** TCP fills the queue of a slow link until packets are dropped, which is no fault. Such loss
//! is part of the figure, but the test skips each period in which many replies have waited in a queue, and the
//! period after it.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use weave_proto::local::status::LossStatus;

use super::jitter;
use super::schedule::{PROBE_LIFETIME, REPLY_TIMEOUT};

/// How long a probe is part of the figure.
const WINDOW: Duration = Duration::from_secs(120);
/// Probes are counted in periods of this length, which have at least ten of them.
const PERIOD: Duration = Duration::from_secs(5);
/// There is no figure with fewer probes. If none of so many is lost, the loss is below 3 % with a confidence of
/// 95 %.
const MIN_PROBES: u32 = 100;

/// Lies between the 5 % that must cause a warning and the 2 % that should not.
const THRESHOLD_PERCENT: u32 = 3;
/// How many lost probes above or below the threshold decide the test.
const MARGIN: u32 = 8;
/// Sustained loss has at least so many runs of lost probes. A few restarts of an agent have fewer.
const MIN_RUNS: u32 = 8;
/// The loss stays sustained until it is below this value, so that the warning does not come and go.
const RECOVERY_PERCENT: u32 = 2;
/// A shorter run of lost probes always counts. Leaving it out would understate random loss.
const MIN_OUTAGE_PROBES: u32 = 3;

/// Mean interval between probes while the test is undecided. It then detects 5 % after about 50 s.
const EXTRA_PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// After an outage, extra probes continue for so long even if the loss is low. Otherwise they could all fall
/// between outages that recur, and hide them.
const OUTAGE_WATCH_TIME: Duration = Duration::from_secs(20);
/// Measuring stops so long after the last reply, because further probes would only measure an outage.
pub(super) const MAX_SILENCE: Duration = Duration::from_secs(1);

/// A reply that has waited in a queue takes at least this much longer than 1.5 times the path's shortest round
/// trip. Shorter delays also come from busy nodes and from mobile networks.
const MIN_QUEUE_DELAY: Duration = Duration::from_millis(25);
/// It also takes this much longer than the fastest reply of the last [`RECENT_PERIODS`]. A delay that does not
/// vary comes from a longer route.
const MIN_QUEUE_VARIATION: Duration = Duration::from_millis(5);
const RECENT_PERIODS: usize = 6;
/// A period has a queue if at least one in so many replies has waited in it. With BBR and a short queue, about one in
/// three does.
const QUEUED_ONE_IN: u32 = 6;

/// A probe that is not counted yet.
#[derive(Debug, Clone, Copy)]
struct PendingProbe {
    nonce: u64,
    sent: Instant,
    answered: Option<Instant>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    probes: u32,
    lost: u32,
    /// The number of runs of consecutive lost probes.
    runs: u32,
    longest_run: u32,
}

impl Counts {
    /// Returns the counts of `lost` consecutive lost probes and of the answered one that follows them.
    fn from_run(lost: u32) -> Self {
        Self { probes: lost + 1, lost, runs: lost.min(1), longest_run: lost }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            probes: self.probes + other.probes,
            lost: self.lost + other.lost,
            runs: self.runs + other.runs,
            longest_run: self.longest_run.max(other.longest_run),
        }
    }

    /// Adds up periods, without their longest outage.
    fn sum<'a>(periods: impl Iterator<Item = &'a Period>) -> Self {
        let all = periods.map(|period| period.counts).fold(Self::default(), Self::plus);
        let outage = if all.longest_run >= MIN_OUTAGE_PROBES { all.longest_run } else { 0 };
        Self { probes: all.probes - outage, lost: all.lost - outage, ..all }
    }

    fn is_clearly_above_threshold(self) -> bool {
        100 * self.lost >= THRESHOLD_PERCENT * self.probes + 100 * MARGIN
            && self.runs >= MIN_RUNS
            && self.probes >= MIN_PROBES
    }

    const fn is_clearly_below_threshold(self) -> bool {
        self.lost == 0 || 100 * (self.lost + MARGIN) <= THRESHOLD_PERCENT * self.probes
    }

    const fn has_recovered(self) -> bool {
        100 * self.lost < RECOVERY_PERCENT * self.probes || self.runs < MIN_RUNS / 2
    }
}

#[derive(Debug, Clone, Copy)]
struct Period {
    start: Instant,
    counts: Counts,
    replies: u32,
    queued_replies: u32,
    shortest_round_trip: Duration,
    /// Whether the period before had a queue. The few replies of one period can all miss it.
    follows_queue: bool,
}

impl Period {
    fn new(start: Instant, previous: Option<&Self>) -> Self {
        Self {
            start,
            counts: Counts::default(),
            replies: 0,
            queued_replies: 0,
            shortest_round_trip: Duration::MAX,
            follows_queue: previous.is_some_and(Self::has_queue),
        }
    }

    const fn has_queue(&self) -> bool {
        QUEUED_ONE_IN * self.queued_replies >= self.replies
    }

    const fn is_congested(&self) -> bool {
        self.has_queue() || self.follows_queue
    }
}

/// Measures the loss on one path.
#[derive(Debug)]
pub(super) struct LossMeter {
    /// In the order in which they were sent.
    pending: VecDeque<PendingProbe>,
    /// Oldest first.
    periods: VecDeque<Period>,
    /// When the next probe is due if the test needs extra ones.
    next_extra_probe: Instant,
    last_reply: Instant,
    /// See [`OUTAGE_WATCH_TIME`].
    watch_until: Instant,
    is_sustained: bool,
}

impl LossMeter {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            pending: VecDeque::new(),
            periods: VecDeque::new(),
            next_extra_probe: now,
            last_reply: now,
            watch_until: now,
            is_sustained: false,
        }
    }

    pub(super) fn on_probe_sent(&mut self, nonce: u64, now: Instant) {
        self.pending.retain(|probe| now < probe.sent + PROBE_LIFETIME);
        self.pending.push_back(PendingProbe { nonce, sent: now, answered: None });
        self.next_extra_probe = now + jitter::spread(EXTRA_PROBE_INTERVAL, nonce);
    }

    /// Handles a reply. `shortest_round_trip` is the shortest that the path has ever had.
    pub(super) fn on_reply(&mut self, nonce: u64, shortest_round_trip: Duration, now: Instant) {
        let awaits_it = |probe: &&mut PendingProbe| probe.nonce == nonce && probe.answered.is_none();
        let Some(probe) = self.pending.iter_mut().find(awaits_it) else { return };
        probe.answered = Some(now);
        let round_trip = now.saturating_duration_since(probe.sent);
        self.last_reply = now;

        self.periods.retain(|period| now < period.start + WINDOW);
        let is_queued = self.has_waited_in_queue(round_trip, shortest_round_trip);
        let current = self.periods.pop_back_if(|period| now < period.start + PERIOD);
        let mut period = current.unwrap_or_else(|| Period::new(now, self.periods.back()));
        period.replies += 1;
        period.queued_replies += u32::from(is_queued);
        period.shortest_round_trip = period.shortest_round_trip.min(round_trip);
        while let Some(run) = self.take_run(now) {
            period.counts = period.counts.plus(run);
        }
        self.periods.push_back(period);

        let counts = self.uncongested_counts();
        self.is_sustained =
            if self.is_sustained { !counts.has_recovered() } else { counts.is_clearly_above_threshold() };
    }

    /// Notes that the path replies again after several regular probes in a row were lost.
    pub(super) fn on_outage_ended(&mut self, now: Instant) {
        self.watch_until = now + OUTAGE_WATCH_TIME;
    }

    fn has_waited_in_queue(&self, round_trip: Duration, shortest: Duration) -> bool {
        let recent = self.periods.iter().rev().take(RECENT_PERIODS);
        let recent_shortest = recent.map(|period| period.shortest_round_trip).min().unwrap_or(shortest);
        round_trip.saturating_sub(shortest) > shortest / 2 + MIN_QUEUE_DELAY
            && round_trip.saturating_sub(recent_shortest) > MIN_QUEUE_VARIATION
    }

    /// Removes the first answered probe, and the lost ones before it. `None` if there is no such probe, or if
    /// the others may only have been overtaken.
    fn take_run(&mut self, now: Instant) -> Option<Counts> {
        let mut numbered = self.pending.iter().zip(0_u32..);
        let (answered, lost) = numbered.find_map(|(probe, number)| Some((probe.answered?, number)))?;
        if lost > 0 && now < answered + REPLY_TIMEOUT {
            return None;
        }
        self.pending.drain(..=lost as usize);
        Some(Counts::from_run(lost))
    }

    fn uncongested_counts(&self) -> Counts {
        Counts::sum(self.periods.iter().filter(|period| !period.is_congested()))
    }

    /// Returns when to send an extra probe. `None` if the test needs none, or could not use it.
    pub(super) fn extra_probe_at(&self, now: Instant) -> Option<Instant> {
        if now >= self.last_reply + MAX_SILENCE || self.periods.back()?.is_congested() {
            return None;
        }
        let counts = self.uncongested_counts();
        let is_low = counts.is_clearly_below_threshold() && now >= self.watch_until;
        if is_low || counts.is_clearly_above_threshold() { None } else { Some(self.next_extra_probe) }
    }

    /// Returns when the last counted probe leaves the window.
    pub(super) fn expires_at(&self) -> Instant {
        self.last_reply + WINDOW
    }

    /// Returns the figure. `None` if there are too few probes.
    pub(super) fn status(&self, now: Instant) -> Option<LossStatus> {
        let Counts { probes, lost, .. } =
            Counts::sum(self.periods.iter().filter(|period| now < period.start + WINDOW));
        if probes < MIN_PROBES {
            return None;
        }
        Some(LossStatus { probes, lost, sustained: self.is_sustained })
    }
}
