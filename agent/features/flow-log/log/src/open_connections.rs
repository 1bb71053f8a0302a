//! Sums the connections that connection tracking lists, in bounded memory.
//!
//! Each key belongs to a *share*: that of its source, or of its destination if the source is outside the
//! mesh. The connections that exceed the limit of a share are summed in its *remainder*, a key with only that
//! address.

use std::collections::BTreeMap;

use crate::flow::Protocol;
use crate::sighting::{Observation, ObservationKind, Sighting, SightingKey};

/// Limits the keys of open connections in one reading.
const MAX_OPEN_KEYS: usize = 8192;
/// Limits the keys of one share, so that a scanner leaves room for other pods.
const MAX_OPEN_KEYS_PER_SHARE: usize = 256;
/// Limits the ports of one destination that keep a sum of further outside clients.
const MAX_PUBLIC_PORTS: usize = 16;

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
    shares: BTreeMap<SightingKey, ShareUsage>,
}

/// How many sums a share has.
#[derive(Debug, Default)]
struct ShareUsage {
    /// Sums with both addresses.
    keys: usize,
    /// Sums of all further outside clients of one port.
    public_ports: usize,
}

impl OpenConnections {
    /// Adds a connection whose last packet passed at `time_ms`. `is_sustained` is true if both ends use it.
    pub fn add(&mut self, key: SightingKey, origin: Origin, time_ms: u64, is_sustained: bool) {
        let key = if self.sums.contains_key(&key) { key } else { self.admit(key, origin) };
        let empty = Observation { kind: ObservationKind::Open, connections: 0, time_ms, is_sustained };
        let sum = self.sums.entry(key).or_insert(empty);
        sum.connections += 1;
        sum.time_ms = sum.time_ms.max(time_ms);
        sum.is_sustained |= is_sustained;
    }

    /// Counts a new key for its share. Returns the key, or the most exact one for which there is room.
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
        let share = self.shares.entry(remainder).or_default();
        if share.keys < MAX_OPEN_KEYS_PER_SHARE {
            share.keys += 1;
            return key;
        }
        if origin == Origin::Overlay {
            return remainder;
        }

        // The clients of a public server keep its port, unless they scan it.
        let all_clients = SightingKey { source: None, ..key };
        if self.sums.contains_key(&all_clients) {
            return all_clients;
        }
        if share.public_ports < MAX_PUBLIC_PORTS {
            share.public_ports += 1;
            return all_clients;
        }
        remainder
    }

    /// Returns one sighting per key.
    pub fn into_sightings(self) -> impl Iterator<Item = Sighting> {
        self.sums.into_iter().map(|(key, observation)| Sighting { key, observation })
    }
}
