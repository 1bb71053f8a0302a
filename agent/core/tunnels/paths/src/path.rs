//! Paths to a peer, and the events and probes that concern them.
//!
//! A `Path` is a method, used directly or through a relay. A `Transport` is what the data plane must have
//! ready before a path can be probed. All paths through relays to one peer share one transport.

use std::fmt;

use serde::{Deserialize, Serialize};
use weave_proto::PeerName;
use weave_proto::peer::Features;

/// How packets travel between two nodes, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Method {
    /// The kernel's VXLAN on UDP 6784, unencrypted.
    FastDp,
    /// Encrypted records on UDP 6785.
    Sleeve,
    /// Encrypted records in datagrams of a QUIC connection on UDP 6783.
    Quic,
}

impl Method {
    /// Every method, best first.
    pub const ALL: [Self; 3] = [Self::FastDp, Self::Sleeve, Self::Quic];

    /// Returns whether packets are encrypted and authenticated between the two nodes.
    pub const fn is_encrypted(self) -> bool {
        match self {
            Self::FastDp => false,
            Self::Sleeve | Self::Quic => true,
        }
    }

    /// Returns the feature that a peer announces if it supports this method.
    pub(crate) const fn feature(self) -> Features {
        match self {
            Self::FastDp => Features::FASTDP,
            Self::Sleeve => Features::SLEEVE,
            Self::Quic => Features::QUIC,
        }
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FastDp => "fastdp",
            Self::Sleeve => "sleeve",
            Self::Quic => "quic",
        })
    }
}

/// Whether a path leads through another peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Via {
    /// Straight to the peer.
    Direct,
    /// Through this peer, which forwards the encrypted records and cannot read them.
    Relay(PeerName),
}

/// A path to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(test, derive(PartialOrd, Ord))]
pub struct Path {
    /// The method of the first hop. With a relay, records are encrypted end to end whatever the method.
    pub method: Method,
    /// Where the first hop ends.
    pub via: Via,
}

impl Path {
    /// A path straight to the peer.
    pub const fn direct(method: Method) -> Self {
        Self { method, via: Via::Direct }
    }

    /// A path through another peer.
    pub const fn relay(method: Method, hop: PeerName) -> Self {
        Self { method, via: Via::Relay(hop) }
    }

    /// Returns whether packets are encrypted between the two ends.
    pub const fn is_encrypted(self) -> bool {
        match self.via {
            Via::Direct => self.method.is_encrypted(),
            Via::Relay(_) => true,
        }
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.via {
            Via::Direct => write!(f, "{}", self.method),
            Via::Relay(hop) => write!(f, "{} to relay {hop}", self.method),
        }
    }
}

/// What carries packets to a peer. The data plane reports the state of each transport for each peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Transport {
    /// A method straight to the peer.
    Direct(Method),
    /// An encrypted session with the peer, whose records a relay can forward. The overlay selects the relay.
    Relay,
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Direct(method) => write!(f, "{method}"),
            Self::Relay => f.write_str("relay"),
        }
    }
}

/// The new state of a transport. The data plane reports each change.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub enum TransportEvent {
    /// The transport can send probes.
    Up {
        peer: PeerName,
        transport: Transport,
        /// The largest pod packet that this node's device can send: the upper bound of the path MTU search.
        max_packet: u32,
    },
    /// The transport cannot be used.
    Down {
        peer: PeerName,
        transport: Transport,
        /// The cause and what helps, for the operator.
        reason: String,
    },
}

/// A probe request. The peer's data plane replies at once on the same path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct Probe {
    pub peer: PeerName,
    pub path: Path,
    /// Identifies the reply.
    pub nonce: u64,
    /// The request is as long on the wire as a pod packet of so many bytes. 0 asks for the smallest request.
    /// Replies are always small.
    pub packet_len: u32,
    /// Whether pod packets may be lost at present. The peer then probes its own paths to this node more
    /// often, too.
    pub urgent: bool,
    /// Whether the request and its reply take a random one of VXLAN's source ports, as the flows of pods do.
    /// Only small probes of `fastdp` ask for that.
    pub varies_port: bool,
}

/// A reply to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeReply {
    /// The peer that replied.
    pub peer: PeerName,
    /// The path on which the request was sent.
    pub path: Path,
    /// The request's nonce.
    pub nonce: u64,
    /// The [`Probe::packet_len`] of the request that arrived.
    pub packet_len: u32,
}

/// Another path was selected for a peer's packets.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the other fields")]
pub struct PathChange {
    pub peer: PeerName,
    pub from: Path,
    /// The new path. `None` if the peer's pods can no longer be reached.
    pub to: Option<Path>,
    /// Why the path changed, for the operator.
    pub reason: String,
    /// How many earlier changes were not reported, because there were too many.
    pub suppressed: u32,
}

impl fmt::Display for PathChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.to {
            Some(to) => write!(f, "packets take {to} instead of {}", self.from)?,
            None => write!(f, "packets can no longer be sent by {}", self.from)?,
        }
        write!(f, ": {}", self.reason)?;
        match self.suppressed {
            0 => Ok(()),
            count => write!(f, " ({count} earlier changes were not logged)"),
        }
    }
}
