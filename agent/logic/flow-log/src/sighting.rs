//! Turns what the kernel knows into *sightings*: connections between two addresses that the log has not seen yet.
//!
//! New connections come from the kernel's counters ([`Baseline`]). Connections that stay open come from connection tracking
//! ([`OpenConnections`]), because they may be older than the counters or than the log.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weave_nftables::IpFamily;
use weave_nftables::flow_counters::{self, FlowCounter};

use crate::clock::ClockShift;
use crate::flow::Protocol;

/// From this many connections on, a key is no part of a scan. A scanner tries each port once, or twice.
pub(crate) const MIN_REPEATS: u64 = 3;
const LIFETIME_MS: u64 = flow_counters::LIFETIME.as_secs() * 1000;
/// Limits the keys of open connections in one reading, in all and per share.
const MAX_OPEN_KEYS: usize = 8192;
const MAX_OPEN_KEYS_PER_SHARE: usize = 256;
/// Limits the ports of one destination that keep a sum of further outside clients.
const MAX_PUBLIC_PORTS: usize = 16;

/// What the connections of a sighting have in common. For those that did not fit, only one address is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of a flow's key")]
pub struct SightingKey {
    pub source: Option<IpAddr>,
    pub destination: Option<IpAddr>,
    pub protocol: Protocol,
    pub port: u16,
    pub is_denied: bool,
}

/// How many connections were seen, and when.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observation {
    /// Their number.
    pub connections: u64,
    /// When the last of them began. For open connections, when the last packet passed.
    pub time_ms: u64,
    /// False for open connections, which the log may have counted already.
    pub is_new: bool,
    /// Whether the connections are unlike a scan, because they are repeated or were accepted and stay open.
    pub is_sustained: bool,
    /// True for a UDP reply that came after the kernel had forgotten its request. It is no connection.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_late_reply: bool,
}

/// Connections between two addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the types explain the fields")]
pub struct Sighting {
    pub key: SightingKey,
    pub observation: Observation,
}

impl Sighting {
    /// Returns the sighting for a counter of late replies, the last of which came at `time_ms`.
    pub const fn late_reply(counter: &FlowCounter, time_ms: u64) -> Self {
        let FlowCounter { source, destination, port, .. } = *counter;
        Self {
            key: SightingKey { source, destination, protocol: Protocol::Udp, port, is_denied: false },
            observation: Observation {
                connections: 0,
                time_ms,
                is_new: false,
                is_sustained: false,
                is_late_reply: true,
            },
        }
    }
}

/// The kernel's counters at the last reading. It is saved with the log, because the kernel counts on while the agent restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Baseline(BTreeMap<SightingKey, Reading>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Reading {
    connections: u64,
    time_ms: u64,
    /// How many readings have ended since the counter was last listed.
    missed: u8,
}

impl Baseline {
    /// Moves all times to another clock.
    pub fn shift(&mut self, shift: ClockShift) {
        self.0.values_mut().for_each(|reading| reading.time_ms = shift.apply_ms(reading.time_ms));
    }

    /// Ends a reading of all counters. Forgets those that this reading and the one before it lacked. A single reading may skip a
    /// counter, if the kernel resizes its set meanwhile.
    pub fn end_reading(&mut self) {
        self.0.retain(|_, reading| {
            reading.missed = reading.missed.saturating_add(1);
            reading.missed <= 2
        });
    }

    /// Forgets the counters of a set of keys that was emptied, because their successors begin at 0.
    pub fn forget_keys(&mut self, family: IpFamily, is_denied: bool) {
        self.0.retain(|key, _| match (key.source, key.destination) {
            (Some(source), Some(_)) => IpFamily::of(source) != family || key.is_denied != is_denied,
            // An excess has only one address, and is in another set.
            _ => true,
        });
    }

    /// Forgets all counters of a table that was replaced.
    pub fn forget_table(&mut self, is_denied: bool) {
        self.0.retain(|key, _| key.is_denied != is_denied);
    }

    /// Returns whether the kernel had no counters.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Notes the value of a counter. Returns the connections that it has gained.
    pub fn update(&mut self, counter: &FlowCounter, is_denied: bool, now_ms: u64) -> Option<Sighting> {
        let FlowCounter { source, destination, protocol, port, connections, idle } = *counter;
        let protocol = protocol.map_or(Protocol::Any, Protocol::from_number);
        let key = SightingKey { source, destination, protocol, port, is_denied };
        let time_ms = now_ms.saturating_sub(idle.as_millis().try_into().unwrap_or(u64::MAX));
        let reading = Reading { connections, time_ms, missed: 0 };
        let counted = match self.0.insert(key, reading) {
            Some(earlier) if reading.continues(earlier) => earlier.connections,
            Some(_) | None => 0,
        };
        let is_sustained = connections >= MIN_REPEATS;
        let observation = Observation {
            connections: connections - counted,
            time_ms,
            is_new: true,
            is_sustained,
            is_late_reply: false,
        };
        (connections > counted).then_some(Sighting { key, observation })
    }
}

impl Reading {
    /// Returns whether both readings are of the same counter. The kernel removes an idle counter, and its successor begins at 0.
    const fn continues(self, earlier: Self) -> bool {
        let pause_ms = self.time_ms.saturating_sub(earlier.time_ms);
        if self.connections == earlier.connections {
            // The same counter has the same time, apart from the delay of the reading.
            pause_ms < LIFETIME_MS / 2
        } else {
            let has_expired = earlier.missed > 1 && pause_ms >= LIFETIME_MS;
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

/// Where a connection comes from. This decides whose limit it uses up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The connection belongs to the share of its source.
    Overlay,
    /// It belongs to the share of its destination, because outside hosts can have any number of addresses.
    Outside,
}

/// Sums the open connections of a node, of which there can be a million, in bounded memory.
#[derive(Debug, Default)]
pub struct OpenConnections {
    sums: BTreeMap<SightingKey, Observation>,
    /// A share is identified by the key of its remainder.
    keys_per_share: BTreeMap<SightingKey, usize>,
}

impl OpenConnections {
    /// Adds a connection whose last packet passed at `time_ms`. `is_sustained` is true if both ends use it.
    pub fn add(&mut self, key: SightingKey, origin: Origin, time_ms: u64, is_sustained: bool) {
        let key = if self.sums.contains_key(&key) { key } else { self.admit(key, origin) };
        let empty =
            Observation { connections: 0, time_ms, is_new: false, is_sustained, is_late_reply: false };
        let sum = self.sums.entry(key).or_insert(empty);
        sum.connections += 1;
        sum.time_ms = sum.time_ms.max(time_ms);
        sum.is_sustained |= is_sustained;
    }

    /// Counts a new key for its share. Returns the key, or that of a remainder if there is no room.
    fn admit(&mut self, key: SightingKey, origin: Origin) -> SightingKey {
        let unknown =
            SightingKey { source: None, destination: None, protocol: Protocol::Any, port: 0, ..key };
        if self.sums.len() >= MAX_OPEN_KEYS {
            return unknown;
        }
        let remainder = match origin {
            Origin::Overlay => SightingKey { source: key.source, ..unknown },
            Origin::Outside => SightingKey { destination: key.destination, ..unknown },
        };
        let keys = self.keys_per_share.entry(remainder).or_default();
        *keys += 1;
        if *keys <= MAX_OPEN_KEYS_PER_SHARE {
            return key;
        }
        // The clients of a public server keep its port, unless they scan it.
        let of_port = SightingKey { source: None, ..key };
        if origin == Origin::Outside && self.sums.contains_key(&of_port) {
            *keys -= 1;
            return of_port;
        }
        let has_room = *keys <= MAX_OPEN_KEYS_PER_SHARE + MAX_PUBLIC_PORTS;
        if origin == Origin::Outside && has_room { of_port } else { remainder }
    }

    /// Returns one sighting per key.
    pub fn into_sightings(self) -> impl Iterator<Item = Sighting> {
        self.sums.into_iter().map(|(key, observation)| Sighting { key, observation })
    }
}
