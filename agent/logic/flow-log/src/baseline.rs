//! Finds the new connections in the kernel's counters, by comparing each reading with the one before it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weave_nftables::IpFamily;
use weave_nftables::flow_counters::{self, FlowCounter};

use crate::clock::ClockShift;
use crate::flow::Protocol;
use crate::sighting::{MIN_REPEATS, Observation, ObservationKind, Sighting, SightingKey};

/// How long the kernel keeps a counter that does not grow.
const LIFETIME_MS: u64 = flow_counters::LIFETIME.as_secs() * 1000;
/// The age at which a counter may have been removed. A single reading can skip one, if the kernel resizes its
/// set meanwhile.
const MAX_AGE: u8 = 2;

/// What happens to the connections that a table counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The firewall's table counts the connections that pass.
    Allowed,
    /// The table of the network policies counts those that it drops.
    Denied,
}

impl Verdict {
    const fn of(key: &SightingKey) -> Self {
        if key.is_denied { Self::Denied } else { Self::Allowed }
    }
}

/// The kernel's counters at the last reading. It is saved with the log, because the kernel counts on while
/// the agent restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Baseline(BTreeMap<SightingKey, Reading>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Reading {
    connections: u64,
    time_ms: u64,
    /// How many readings have ended since the counter was last listed.
    #[serde(rename = "missed")]
    age: u8,
}

impl Baseline {
    /// Moves all times to another clock.
    pub fn shift(&mut self, shift: ClockShift) {
        for reading in self.0.values_mut() {
            reading.time_ms = shift.apply_ms(reading.time_ms);
        }
    }

    /// Ends a reading of all counters. Forgets those that this reading and the one before it lacked.
    pub fn end_reading(&mut self) {
        self.0.retain(|_, reading| {
            reading.age = reading.age.saturating_add(1);
            reading.age <= MAX_AGE
        });
    }

    /// Forgets the counters of a set of keys that was emptied, because their successors begin at 0.
    pub fn forget_keys(&mut self, family: IpFamily, verdict: Verdict) {
        self.0.retain(|key, _| match (key.source, key.destination) {
            (Some(source), Some(_)) => IpFamily::of(source) != family || Verdict::of(key) != verdict,
            // The counters for connections that did not fit have only one address, and are in other sets.
            _ => true,
        });
    }

    /// Forgets all counters of a table that was replaced.
    pub fn forget_table(&mut self, verdict: Verdict) {
        self.0.retain(|key, _| Verdict::of(key) != verdict);
    }

    /// Returns whether the kernel had no counters.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes the value of a counter. Returns the connections that it has gained.
    pub fn update(&mut self, counter: &FlowCounter, verdict: Verdict, now_ms: u64) -> Option<Sighting> {
        let FlowCounter { source, destination, protocol, port, connections, idle } = *counter;
        let protocol = protocol.map_or(Protocol::Any, Protocol::from_number);
        let key = SightingKey { source, destination, protocol, port, is_denied: verdict == Verdict::Denied };
        let time_ms = now_ms.saturating_sub(idle.as_millis().try_into().unwrap_or(u64::MAX));

        let reading = Reading { connections, time_ms, age: 0 };
        let counted = match self.0.insert(key, reading) {
            Some(earlier) if reading.continues(earlier) => earlier.connections,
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

impl Reading {
    /// Returns whether both readings are of the same counter. The kernel removes an idle counter, and its
    /// successor begins at 0.
    const fn continues(self, earlier: Self) -> bool {
        let pause_ms = self.time_ms.saturating_sub(earlier.time_ms);
        if self.connections == earlier.connections {
            // The same counter has the same time, apart from the delay of the reading.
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
