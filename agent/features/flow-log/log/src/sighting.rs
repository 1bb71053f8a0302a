//! Defines *sightings*: connections between two addresses as the kernel reports them, without names.
//!
//! New connections come from the kernel's counters ([`Baseline`](crate::Baseline)). Connections that stay
//! open come from connection tracking ([`OpenConnections`](crate::OpenConnections)), because they may be
//! older than the counters or than the log.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use weave_nftables::flow_counters::FlowCounter;

use crate::flow::{Protocol, Verdict};

/// From this many connections on, a key is no part of a scan. A scanner tries each port once, or twice.
pub(crate) const MIN_REPEATS: u64 = 3;

/// What the connections of a sighting have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SightingKey {
    /// The client's address. `None` in a sum of connections that did not fit.
    pub source: Option<IpAddr>,
    /// The server's address. `None` in a sum of connections that did not fit.
    pub destination: Option<IpAddr>,
    /// [`Protocol::Any`] in a sum of all protocols.
    pub protocol: Protocol,
    /// The destination port, as in [`FlowKey::port`](crate::FlowKey::port).
    pub port: u16,
    /// Whether a network policy has dropped the connections.
    pub is_denied: bool,
}

impl SightingKey {
    /// Returns whether the connections were allowed or denied.
    pub const fn verdict(&self) -> Verdict {
        if self.is_denied { Verdict::Denied } else { Verdict::Allowed }
    }
}

/// What the kernel has seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObservationKind {
    /// Connections that have begun since the last reading.
    New,
    /// Connections that are still open. The log may have counted them already.
    Open,
    /// A UDP reply that came after the kernel had forgotten its request. It is no connection.
    LateReply,
}

/// How many connections were seen, and when.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SavedObservation", into = "SavedObservation")]
pub struct Observation {
    /// Decides whether the log adds the connections to its sums.
    pub kind: ObservationKind,
    /// The number of connections.
    pub connections: u64,
    /// When the last of them began. For open connections, when the last packet passed.
    pub time_ms: u64,
    /// Whether the connections are unlike a scan, because they are repeated or were accepted and stay open.
    pub is_sustained: bool,
}

impl Observation {
    /// Returns whether the connections have begun since the last reading.
    pub const fn is_new(&self) -> bool {
        matches!(self.kind, ObservationKind::New)
    }
}

/// An [`Observation`] in the format of the log's file.
#[derive(Serialize, Deserialize)]
struct SavedObservation {
    connections: u64,
    time_ms: u64,
    is_new: bool,
    is_sustained: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_late_reply: bool,
}

impl From<Observation> for SavedObservation {
    fn from(observation: Observation) -> Self {
        let Observation { kind, connections, time_ms, is_sustained } = observation;
        Self {
            connections,
            time_ms,
            is_new: kind == ObservationKind::New,
            is_sustained,
            is_late_reply: kind == ObservationKind::LateReply,
        }
    }
}

impl From<SavedObservation> for Observation {
    fn from(saved: SavedObservation) -> Self {
        let kind = if saved.is_late_reply {
            ObservationKind::LateReply
        } else if saved.is_new {
            ObservationKind::New
        } else {
            ObservationKind::Open
        };
        Self {
            kind,
            connections: saved.connections,
            time_ms: saved.time_ms,
            is_sustained: saved.is_sustained,
        }
    }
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
                kind: ObservationKind::LateReply,
                is_sustained: false,
            },
        }
    }
}
