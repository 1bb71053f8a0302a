//! The counters of tunnels, sessions and peers in the status document.
//!
//! A *record* is the unit that a tunnel in user space encrypts (*seals*) and decrypts (*opens*). A *session*
//! holds the keys for one peer. The field names are keys of the released JSON format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::PeerName;

/// Counters of the tunnels in user space, since they were started.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TunnelStatus {
    /// Bytes of sent datagrams: packets, probes and relayed frames.
    pub sent_bytes: u64,
    /// Bytes of all received datagrams.
    pub received_bytes: u64,
    /// Number of authentic records received. A record contains a part of a packet, or several small packets.
    pub opened_records: u64,
    /// Number of records forwarded for other peers.
    pub relayed_frames: u64,
    /// Number of dropped packets or records, by reason. All reasons are present.
    pub drops: BTreeMap<String, u64>,
    /// How often the kernel did not support a fast path, by kind.
    pub fallbacks: BTreeMap<String, u64>,
    /// The counters by peer. Peers without packets and drops are left out.
    pub peers: BTreeMap<PeerName, PeerTraffic>,
    /// The peers whose packets are encrypted with keys that should have been replaced.
    pub overdue_keys: BTreeMap<PeerName, OverdueKeys>,
}

/// Keys of an encrypted tunnel that are still in use, because they could not be renewed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct OverdueKeys {
    /// How old the keys are, in whole minutes.
    pub age_minutes: u64,
    /// Why they were not renewed.
    pub reason: String,
}

impl TunnelStatus {
    /// The reason for records of a session that the agent does not have. Some are normal at each key exchange,
    /// because one of two peers has a new session first.
    pub const UNKNOWN_SESSION: &str = "unknown session";
}

/// Counters of the session with a peer, since it began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SessionStatus {
    /// Number of records with pods' packets that were encrypted for the peer.
    pub sealed_records: u64,
    /// Number of authentic records from the peer, including probes.
    pub opened_records: u64,
    /// How often the keys for packets to the peer were replaced.
    pub rekeys: u64,
}

/// Counters of one peer and one transport. They start at 0 with the agent, and when a forgotten peer returns.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct PeerTraffic {
    /// Number of pods' packets from the peer. Segments that were joined on arrival (GRO) count as one.
    pub received_packets: u64,
    /// Bytes of pods' packets from the peer, without the headers of VXLAN or of the tunnel.
    pub received_bytes: u64,
    /// Number of dropped packets or records from and to the peer, by reason. Only reasons that have occurred
    /// are present.
    pub drops: BTreeMap<String, u64>,
}

/// Counters of all peers on one transport. They include peers that are gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ReceivedTraffic {
    /// Number of pods' packets. Segments that were joined on arrival (GRO) count as one.
    pub packets: u64,
    /// Bytes of pods' packets, without the headers of VXLAN or of the tunnel.
    pub bytes: u64,
}
