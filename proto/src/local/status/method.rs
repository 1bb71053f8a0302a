//! The method that carries packets to a peer, and why the others do not.
//!
//! A *method* is a transport for the packets of pods: see [`MethodName`]. A *link* is the control connection
//! between two agents.
//!
//! The field names, such as `via` and `by`, are keys of the released JSON format.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::counters::SessionStatus;
use super::obstacle::Obstacle;
use crate::PeerName;

/// The UDP payload that a path must carry for QUIC, in bytes (RFC 9000, section 14).
const MIN_QUIC_PAYLOAD: u32 = 1200;

/// The bytes of a UDP payload that precede a pod's packet: the headers of VXLAN and of Ethernet.
const VXLAN_OVERHEAD: u32 = 8 + 14;

/// The MTU of VXLAN on the smallest path that a link can use.
const MIN_MTU_FOR_LINKS: u32 = MIN_QUIC_PAYLOAD - VXLAN_OVERHEAD;

/// The method that carries the packets to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct MethodStatus {
    /// Its name: `fastdp`, `sleeve`, `quic`, `relay`, or `none`.
    pub name: MethodName,
    /// Why this method is selected.
    pub reason: String,
    /// The largest packet that a pod can send through it, in bytes.
    pub mtu: Option<u32>,
    /// Whether the path has shrunk, and `mtu` is a safe guess until the agent has measured it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub measuring_mtu: bool,
    /// Whether packets are encrypted.
    pub encrypted: bool,
    /// Whether they must be.
    pub encryption_required: bool,
    /// Why they must be. Missing if they need not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption_cause: Option<EncryptionCause>,
    /// The relay, if there is one.
    pub via: Option<PeerName>,
    /// The method that carries the packets to the relay, if there is one.
    pub by: Option<String>,
    /// Faster methods that both peers support, but whose probes get no reply.
    pub blocked: Vec<MethodName>,
    /// What is between the two nodes and rules out faster methods. Missing if nothing is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<Obstacle>,
    /// The smoothed round trip time of its probes in microseconds. `None` before the first reply.
    pub round_trip_us: Option<u64>,
    /// The recent packet loss. Missing unless the path has carried traffic for about a minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<LossStatus>,
    /// The other methods, best first.
    pub rejected: Vec<RejectedMethod>,
    /// The encrypted session with the peer, if there is one. The method need not use it.
    pub session: Option<SessionStatus>,
}

impl MethodStatus {
    /// Returns whether the path carries less than pods send, and too little for a new control connection.
    ///
    /// Returns false if `mtu` does not show the path's size: it is a guess, or the method itself limits it.
    pub fn is_too_narrow_for_links(&self, pod_mtu: u32) -> bool {
        let is_narrow = self.mtu.is_some_and(|mtu| mtu < pod_mtu && mtu < MIN_MTU_FOR_LINKS);
        is_narrow && self.name.has_full_mtu() && !self.measuring_mtu
    }

    /// Returns whether any method carries the packets.
    pub fn has_path(&self) -> bool {
        self.name != MethodName::None
    }

    /// Returns the loss if it is high enough for a warning.
    pub fn sustained_loss(&self) -> Option<LossStatus> {
        self.loss.filter(|loss| loss.sustained)
    }

    /// Returns whether the obstacle explains that the direct method with this name gets no reply.
    pub fn is_silence_expected(&self, method: MethodName) -> bool {
        match self.obstacle {
            None => false,
            // The node behind the NAT can send first, but VXLAN does not reply to the sender's port.
            Some(Obstacle::Nat) => method == MethodName::FastDp,
            Some(Obstacle::TwoNats | Obstacle::Tcp | Obstacle::NoUdp) => true,
        }
    }
}

/// Why the packets between this node and a peer must be encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum EncryptionCause {
    /// One of the two nodes has `--encrypt=true`.
    Setting,
    /// The peer has a public address.
    PublicAddress,
    /// The peer sees this node at a public address.
    Peer,
    /// The path may cross the internet. The peer's address, or its decision, is not known.
    Precaution,
    /// A cause of a later version.
    #[serde(other)]
    Other,
}

impl EncryptionCause {
    /// Returns whether the cause lasts. A precaution also applies for a moment while two nodes connect.
    pub const fn is_certain(self) -> bool {
        !matches!(self, Self::Precaution)
    }
}

/// The packet loss on a path in the last two minutes. As with `ping`, it covers both directions together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct LossStatus {
    /// The number of probes, at least 100.
    pub probes: u32,
    /// How many of them got no reply.
    pub lost: u32,
    /// Whether the loss is clearly above 3 %, and neither congestion nor a few outages explain it.
    pub sustained: bool,
}

impl LossStatus {
    /// Returns the share of lost probes, from 0 to 1.
    pub fn ratio(self) -> f64 {
        f64::from(self.lost) / f64::from(self.probes.max(1))
    }
}

/// Writes a whole percentage, because a few hundred probes justify no more digits.
impl fmt::Display for LossStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = 100.0 * self.ratio();
        if self.lost > 0 && percent < 1.0 { f.write_str("<1 %") } else { write!(f, "{} %", percent.round()) }
    }
}

/// A method that is not selected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RejectedMethod {
    /// Its name. For a relay, this includes the peer.
    pub name: String,
    /// Why it is not selected, with the remedy if there is one.
    pub reason: String,
    /// Whether its probes get no reply.
    pub is_silent: bool,
}

/// How packets get to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum MethodName {
    /// By VXLAN in the kernel.
    FastDp,
    /// As encrypted records in UDP.
    Sleeve,
    /// As encrypted records in a QUIC connection.
    Quic,
    /// Through another peer.
    Relay,
    /// There is no path.
    None,
    /// A method of a later version.
    #[serde(other)]
    Other,
}

impl MethodName {
    /// Returns the name as in the JSON document.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::FastDp => "fastdp",
            Self::Sleeve => "sleeve",
            Self::Quic => "quic",
            Self::Relay => "relay",
            Self::None => "none",
            Self::Other => "other",
        }
    }

    /// Returns whether the method is expected to carry packets as large as the nodes' devices allow.
    pub const fn has_full_mtu(self) -> bool {
        matches!(self, Self::FastDp | Self::Sleeve)
    }
}

impl fmt::Display for MethodName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}
