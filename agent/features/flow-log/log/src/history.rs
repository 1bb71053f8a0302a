//! The numbers of a flow's connections over time: by minute for an hour, by hour for a day, and by day after
//! that.

use serde::{Deserialize, Serialize};

use crate::clock::{ClockShift, DAY, HOUR, MINUTE};

/// Limits the buckets of a flow. Seven days need about 60 + 24 + 7. The log of a node that is often switched
/// off spans more days, and then its oldest buckets are joined.
const MAX_BUCKETS: usize = 99;

/// When the connections of a flow began.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct History {
    /// When the flow entered the log.
    pub(crate) first: u64,
    /// When a UDP reply last came after the kernel had forgotten its request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) late_reply: Option<u64>,
    /// The oldest first.
    buckets: Vec<Bucket>,
}

/// The connections of one minute, hour or day.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "(u32, u32)", into = "(u32, u32)")]
struct Bucket {
    /// The time of the latest connection, in seconds since 1970. Buckets take most of the log's memory, so it
    /// has 32 bits, which last until 2106.
    last: u32,
    connections: u32,
}

impl Bucket {
    /// Returns whether `earlier` is in the same minute, hour or day. This bucket's age selects the unit.
    fn has_same_period(self, earlier: Self, now: u64) -> bool {
        let length = bucket_length(now.abs_diff(self.last.into()));
        u64::from(self.last) / length == u64::from(earlier.last) / length
    }

    fn absorb(&mut self, other: Self) {
        self.last = self.last.max(other.last);
        self.connections = self.connections.saturating_add(other.connections);
    }
}

impl History {
    pub(crate) const fn new(first: u64) -> Self {
        Self { first, late_reply: None, buckets: Vec::new() }
    }

    /// Adds connections that began at `time`. With 0 connections, it only notes that the flow was in use.
    pub(crate) fn add(&mut self, connections: u64, time: u64, now: u64) {
        // The log's memory limit does not allow for a doubled capacity.
        self.buckets.reserve_exact(1);
        self.buckets.push(Bucket { last: saturating_u32(time), connections: saturating_u32(connections) });
        self.join_buckets(now);
    }

    /// Adds all connections of another history.
    pub(crate) fn absorb(&mut self, other: Self, now: u64) {
        self.first = self.first.min(other.first);
        self.late_reply = self.late_reply.max(other.late_reply);
        self.buckets.extend(other.buckets);
        self.join_buckets(now);
        self.buckets.shrink_to_fit();
    }

    /// Joins the buckets that have come to lie in the same minute, hour or day.
    fn join_buckets(&mut self, now: u64) {
        self.buckets.sort_unstable();
        // `dedup_by` removes the later bucket, so the earlier one takes its connections first.
        self.buckets.dedup_by(|later, earlier| {
            let is_joined = later.has_same_period(*earlier, now);
            if is_joined {
                earlier.absorb(*later);
            }
            is_joined
        });

        while self.buckets.len() > MAX_BUCKETS {
            let oldest = self.buckets.remove(0);
            self.buckets[0].absorb(oldest);
        }
    }

    pub(crate) fn shift(&mut self, shift: ClockShift) {
        self.first = shift.apply(self.first);
        self.late_reply = self.late_reply.map(|time| shift.apply(time));
        for bucket in &mut self.buckets {
            bucket.last = saturating_u32(shift.apply(bucket.last.into()));
        }
    }

    /// Forgets the buckets whose latest connection is before `time`.
    pub(crate) fn forget_before(&mut self, time: u64) {
        self.buckets.retain(|bucket| u64::from(bucket.last) >= time);
    }

    /// Returns the time of the latest connection. `None` if all are forgotten.
    pub(crate) fn last(&self) -> Option<u64> {
        self.buckets.last().map(|bucket| bucket.last.into())
    }

    /// Returns the number of all connections that are not forgotten.
    pub(crate) fn connections(&self) -> u64 {
        self.buckets.iter().map(|bucket| u64::from(bucket.connections)).sum()
    }

    /// Returns the number of connections since `time`. The bucket into which that time falls counts as a
    /// whole.
    pub(crate) fn connections_since(&self, time: u64) -> u64 {
        let recent = self.buckets.iter().filter(|bucket| u64::from(bucket.last) >= time);
        recent.map(|bucket| u64::from(bucket.connections)).sum()
    }
}

fn saturating_u32(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Returns how many seconds a bucket of this age covers.
const fn bucket_length(age: u64) -> u64 {
    match age {
        0..HOUR => MINUTE,
        HOUR..DAY => HOUR,
        DAY.. => DAY,
    }
}

impl From<(u32, u32)> for Bucket {
    fn from((last, connections): (u32, u32)) -> Self {
        Self { last, connections }
    }
}

impl From<Bucket> for (u32, u32) {
    fn from(bucket: Bucket) -> Self {
        (bucket.last, bucket.connections)
    }
}
