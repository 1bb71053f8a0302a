//! Finds the new connections in the kernel's counters, by comparing each reading with the one before it.
//!
//! The counters are elements of nftables sets, in one table per [`Verdict`]. A *reading* lists them all: the
//! caller passes each to [`Baseline::update`], and then calls [`Baseline::end_reading`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weave_nftables::IpFamily;
use weave_nftables::flow_counters::{self, FlowCounter};

use crate::clock::ClockShift;
use crate::flow::{Protocol, Verdict};
use crate::sighting::{MIN_REPEATS, Observation, ObservationKind, Sighting, SightingKey};

/// How long the kernel keeps a counter that does not grow.
const LIFETIME_MS: u64 = flow_counters::LIFETIME.as_secs() * 1000;
/// The [`CounterValue::age`] of a counter that the last reading has not listed. The kernel may have removed
/// it. It is still kept, because a single reading can skip a counter if the kernel resizes its set meanwhile.
const MAX_AGE: u8 = 2;

/// The kernel's counters at the last reading. It is saved with the log, because the kernel counts on while
/// the agent restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Baseline(BTreeMap<SightingKey, CounterValue>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct CounterValue {
    connections: u64,
    time_ms: u64,
    /// How many readings have ended since the counter was last listed, including the one that listed it.
    #[serde(rename = "missed")]
    age: u8,
}

impl Baseline {
    /// Moves all times to another clock.
    pub fn shift(&mut self, shift: ClockShift) {
        for value in self.0.values_mut() {
            value.time_ms = shift.apply_ms(value.time_ms);
        }
    }

    /// Ends a reading of all counters. Forgets those that this reading and the one before it lacked.
    pub fn end_reading(&mut self) {
        self.0.retain(|_, value| {
            value.age = value.age.saturating_add(1);
            value.age <= MAX_AGE
        });
    }

    /// Forgets the counters with both addresses, after the caller has emptied their set. The kernel counts
    /// from 0 again.
    pub fn forget_keys(&mut self, family: IpFamily, verdict: Verdict) {
        self.0.retain(|key, _| match (key.source, key.destination) {
            (Some(source), Some(_)) => IpFamily::of(source) != family || key.verdict() != verdict,
            // The counters for connections that did not fit have only one address, and are in other sets.
            _ => true,
        });
    }

    /// Forgets all counters of a table that was replaced.
    pub fn forget_table(&mut self, verdict: Verdict) {
        self.0.retain(|key, _| key.verdict() != verdict);
    }

    /// Returns whether the kernel had no counters.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes the value of a counter. Returns the connections that it has gained, or `None` if it has not
    /// grown.
    pub fn update(&mut self, counter: &FlowCounter, verdict: Verdict, now_ms: u64) -> Option<Sighting> {
        let FlowCounter { source, destination, protocol, port, connections, idle } = *counter;
        let protocol = protocol.map_or(Protocol::Any, Protocol::from_number);
        let key = SightingKey { source, destination, protocol, port, is_denied: verdict == Verdict::Denied };
        let time_ms = now_ms.saturating_sub(idle.as_millis().try_into().unwrap_or(u64::MAX));

        let value = CounterValue { connections, time_ms, age: 0 };
        let earlier = self.0.insert(key, value);
        let counted = match earlier {
            Some(earlier) if value.continues(earlier) => earlier.connections,
            Some(_) | None => 0,
        };
        if connections <= counted {
            return None;
        }

        let observation = Observation {
            kind: ObservationKind::New,
            connections: connections - counted,
            time_ms,
            is_sustained: connections >= MIN_REPEATS,
        };
        Some(Sighting { key, observation })
    }
}

impl CounterValue {
    /// Returns whether both values are of the same counter. The kernel removes an idle counter, and its
    /// successor begins at 0.
    const fn continues(self, earlier: Self) -> bool {
        let pause_ms = self.time_ms.saturating_sub(earlier.time_ms);
        if self.connections == earlier.connections {
            // An unchanged counter has the same time, and a successor is at least a lifetime later. The limit
            // is midway, because the delay of a reading makes both times inexact.
            pause_ms < LIFETIME_MS / 2
        } else {
            let has_expired = earlier.age >= MAX_AGE && pause_ms >= LIFETIME_MS;
            self.connections > earlier.connections && !has_expired
        }
    }
}

// JSON has only texts as the keys of a map, so the baseline is written as a list of pairs.
impl Serialize for Baseline {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(&self.0)
    }
}

impl<'de> Deserialize<'de> for Baseline {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(|pairs| Self(BTreeMap::from_iter(pairs)))
    }
}
