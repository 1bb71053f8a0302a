//! All times, rates and limits of path selection.
//!
//! They serve three goals:
//!
//! * A failed path with traffic is replaced within 3 s, by a path that has proved to work.
//! * Lost packets, slow replies and restarts of agents change no path.
//! * The probes of a node are limited, however many peers it has.
//!
//! A path is *alive* from its first reply, *suspect* while a reply is late, and *down* after `DOWN_AFTER`
//! without one. A path in use that is down is replaced only if replies on another path show that the peer's
//! agent still runs. The constants `FAILOVER_…` say which replies count. A better path takes over again after
//! it has been alive for its *hold time*, at least `MIN_HOLD`.
//!
//! In a large mesh, a peer without a link is *distant*. The *survey* sends idle peers of such a mesh their
//! first probe of `fastdp`, one peer per *turn*. A *remote* peer is across a NAT or the internet.

use std::time::Duration;

use weave_proto::RateLimit;

/// How often a path is probed. The variant says why. The path *in use* is the selected one, to which the
/// route points.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbeRate {
    /// In use, traffic has begun, and no reply has come since. Also the rate of a suspect path that packets
    /// depend on.
    Revalidate,
    /// Alive, while the path in use is suspect or down.
    Failover,
    /// In use with traffic, or new, or wanted because the path in use is suspect.
    Active,
    /// Better than the path in use, or no path is in use. Also the rate of an idle path to a remote peer
    /// whose MTU is being searched.
    Preferred,
    /// This path or the one in use is suspect, without traffic.
    SuspectIdle,
    /// In use, but pods send nothing.
    SelectedIdle,
    /// Not needed at present, to a peer with traffic.
    Standby,
    /// Not needed at present, to a peer without traffic.
    StandbyIdle,
    /// In use, to an idle remote peer. Routers may forget a flow after 30 s, and a lost probe must be
    /// repeated before that.
    KeepAlive,
    /// Wanted but silent, to an idle remote peer. The interval grows with the silence, up to
    /// [`MAX_RETRY_INTERVAL`].
    Retry,
}

/// The budget that pays for a probe. Each has its own allowance, so none can starve another.
///
/// The discriminant is the position in [`Self::ALL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbeBudget {
    /// Paths with traffic, and their possible replacements.
    Active,
    /// All other paths.
    Idle,
    /// Suspect paths without traffic. If there are many, this node or its uplink is slow, and more probes do
    /// not help.
    Suspect,
}

impl ProbeRate {
    /// Returns the interval between two probes, unless too many paths share the budget.
    pub(crate) const fn interval(self) -> Duration {
        Duration::from_millis(match self {
            Self::Revalidate => 150,
            Self::Failover => 250,
            Self::Active | Self::SuspectIdle => 500,
            Self::Preferred | Self::Retry => 1_000,
            Self::SelectedIdle | Self::Standby => 5_000,
            Self::StandbyIdle => 15_000,
            Self::KeepAlive => 24_000,
        })
    }

    pub(crate) const fn budget(self) -> ProbeBudget {
        match self {
            Self::Revalidate | Self::Failover | Self::Active => ProbeBudget::Active,
            Self::Preferred
            | Self::SelectedIdle
            | Self::Standby
            | Self::StandbyIdle
            | Self::KeepAlive
            | Self::Retry => ProbeBudget::Idle,
            Self::SuspectIdle => ProbeBudget::Suspect,
        }
    }

    /// Returns whether the interval grows with the number of paths. The two fastest rates last only briefly,
    /// and use the budget's burst instead.
    pub(crate) const fn is_stretched(self) -> bool {
        !matches!(self, Self::Revalidate | Self::Failover)
    }
}

impl ProbeBudget {
    pub(crate) const ALL: [Self; 3] = [Self::Active, Self::Idle, Self::Suspect];

    /// Returns the number of small probes that a node may send to all peers together.
    pub(crate) const fn limit(self) -> RateLimit {
        match self {
            Self::Active => RateLimit { per_second: 300, burst: 900 },
            Self::Idle => RateLimit { per_second: 100, burst: 100 },
            Self::Suspect => RateLimit { per_second: 12, burst: 24 },
        }
    }
}

/// Limits the bytes of probes for packet size. One probe of any size fits.
pub(crate) const SIZE_PROBE_LIMIT: RateLimit = RateLimit { per_second: 64 * 1024, burst: 64 * 1024 };

/// Limits the extra probes that measure [loss](super::loss). It is enough for five paths at their full rate.
pub(crate) const EXTRA_PROBE_LIMIT: RateLimit = RateLimit { per_second: 100, burst: 100 };

/// Limits the log lines about path changes. If the uplink fails, only some peers are logged.
pub(crate) const LOG_LINE_LIMIT: RateLimit = RateLimit { per_second: 1, burst: 20 };

/// Regular probes use at most this part of a budget. The rest is for jitter and for probes after a loss.
pub(crate) const REGULAR_PERCENT: u32 = 83;

/// Minimum delay until a refused probe is tried again, so that waiting peers are served in groups.
pub(crate) const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Minimum time between two turns of the [survey](super::survey). Its probes for size then take half of
/// [`SIZE_PROBE_LIMIT`].
pub(crate) const SURVEY_INTERVAL: Duration = Duration::from_millis(40);

/// How long the next turn of the survey waits for the reply of the last one.
pub(crate) const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);

/// Delay of the survey after a new peer. While a mesh starts, the other peer may not know this one yet, or be
/// too busy to reply.
pub(crate) const SURVEY_DELAY: Duration = Duration::from_secs(30);

/// Limits the delay of the survey while new peers keep coming.
pub(crate) const MAX_SURVEY_DELAY: Duration = Duration::from_secs(120);

// Liveness of one path.

/// A reply that takes longer is overdue. This is longer than a round trip around the earth.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_millis(700);

/// A path is down after so long without a reply, if [`MIN_LOST_PROBES`] are overdue. It leaves 0.5 s of the
/// goal of 3 s for the change to another path.
pub(crate) const DOWN_AFTER: Duration = Duration::from_millis(2_500);

/// Number of lost probes after which a path is down or a packet size is too large. With one packet in ten
/// lost in each direction, as many are lost in sequence once in 20,000 times.
pub(crate) const MIN_LOST_PROBES: usize = 6;

/// How long a reply to a probe is accepted. Late replies show that a path is slow, not down.
pub(crate) const PROBE_LIFETIME: Duration = Duration::from_secs(8);

/// Maximum time without a reply until a slow path with traffic is suspect. It leaves time for
/// [`MIN_LOST_PROBES`].
pub(crate) const MAX_REPLY_WAIT: Duration = Duration::from_secs(1);

/// Maximum time without a reply until a slow path without traffic is suspect.
pub(crate) const MAX_REPLY_WAIT_IDLE: Duration = Duration::from_secs(5);

// Change to another path.

/// Another path proves that the peer's agent runs if it replies to a probe that was sent so long after the
/// last reply on the path in use. This is the time of two probes.
pub(crate) const FAILOVER_PROBE_DELAY: Duration = Duration::from_secs(1);

/// Another path must prove for so long that the agent runs. If the agent has only restarted, the path in use
/// replies again within this time. The time is doubled without traffic, because probes are rarer.
pub(crate) const FAILOVER_CONFIRM_TIME: Duration = Duration::from_millis(1_500);

/// Number of overdue probes on the path in use that a change needs. Only those count that were sent while the
/// other path replied.
pub(crate) const FAILOVER_LOST_PROBES: usize = 3;

/// A better path must be alive for so long before it is selected. The time doubles with each recent failure.
pub(crate) const MIN_HOLD: Duration = Duration::from_secs(1);

/// Limits the doubling of [`MIN_HOLD`]: a path that fails again and again is tried about once per minute. Its
/// failures are forgotten after it has been alive for so long.
pub(crate) const MAX_HOLD: Duration = Duration::from_secs(64);

// Importance of a path.

/// A path that does not reply is probed at [`ProbeRate::Active`] for so long after it became possible.
pub(crate) const NEW_PATH_PERIOD: Duration = Duration::from_secs(5);

/// A path that has not replied for so long is probed as rarely as one that is not needed.
pub(crate) const DEAD_PATH_AFTER: Duration = Duration::from_secs(30);

/// How long a probe of the peer postpones this node's keep-alive. Even with jitter, this is longer than the
/// interval of [`ProbeRate::KeepAlive`], so only one end sends keep-alives.
pub(crate) const KEEP_ALIVE_DELAY: Duration = Duration::from_secs(28);

/// Limits the postponing of keep-alives, because the peer's probes do not show that this node's packets
/// arrive.
pub(crate) const MAX_KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(300);

/// Limits the interval of [`ProbeRate::Retry`]. The warning about a closed port ends at most so long after it
/// is opened.
pub(crate) const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(600);

/// A peer has traffic until so long after the last packet.
pub(crate) const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(10);

/// A distant peer needs a session until so long after the last packet. Clients that poll once per minute keep
/// theirs.
pub(crate) const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(180);

// Path MTU search.

/// Minimum interval between two probes for the size of a path.
pub(crate) const SIZE_PROBE_INTERVAL: Duration = Duration::from_millis(150);

/// How often the size in use is confirmed on a path with traffic. The test takes 1.5 s if it fails. So a black
/// hole ends before TCP's retransmission after 6.2 s, instead of stalling connections until the one after 12.6 s.
pub(crate) const VERIFY_INTERVAL: Duration = Duration::from_secs(4);

/// How often the size in use is confirmed on a path without traffic.
pub(crate) const VERIFY_INTERVAL_IDLE: Duration = Duration::from_secs(60);

/// Delay until the largest size is tried again. It doubles with each failure.
pub(crate) const MIN_RAISE_INTERVAL: Duration = Duration::from_secs(30);

/// Limits the doubling of [`MIN_RAISE_INTERVAL`]. The value is that of RFC 8899.
pub(crate) const MAX_RAISE_INTERVAL: Duration = Duration::from_secs(600);
