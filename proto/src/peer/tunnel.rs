//! The messages with which two data planes prepare the exchange of packets.
//!
//! A *link* is the control connection between two agents. A *record* is an encrypted packet in their tunnel.
//! A *suite* is a cipher for records, such as AES-128-GCM. A *flight* is the TLS handshake data that one side
//! sends before it waits for the other.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The most suites in a [`SessionOffer`]. Three exist.
pub const MAX_SUITES: usize = 16;

/// The longest body of a [`FrameUnicast`](super::FrameUnicast) in bytes. A flight with two certificates takes
/// about 2 KB.
pub const MAX_ROUTED_BODY: usize = 16 * 1024;

/// The longest flight of a [`MeshHandshake`] in bytes. It leaves ample room for keys of twice the present
/// size.
pub const MAX_FLIGHT: usize = 8 * 1024;

/// Whether the sender requires encryption of packets between itself and the receiver. It is sent on each new
/// link and on change. Before that, a peer with [`Features::ENCRYPT`](super::Features::ENCRYPT) requires it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptionTerms {
    /// Whether packets may be unencrypted, because the sender trusts the network between the two peers.
    pub allows_plaintext: bool,
}

/// The source address of the VXLAN packets that the sender's kernel sends to the receiver. It may differ from
/// the address of the connection. It is sent on each new link and on change. A peer without a link receives
/// it after the [`SessionOffer`] of a [`MeshHandshake`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VxlanSource {
    /// The address that the sender's routing table selects.
    pub addr: IpAddr,
}

/// How to send encrypted records to the sender, with keys from the [`MeshHandshake`] that carries the offer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionOffer {
    /// The number in the records by which the sender finds the keys.
    pub index: u32,
    /// The numbers of the supported suites, best first. Both ends select the same one.
    pub suites: Vec<u8>,
    /// The number of queues from which the sender sends records.
    pub queues: u8,
    /// The UDP port that receives records. The released wire format has 0 for none: see [`Self::udp_port`].
    pub port: u16,
}

impl SessionOffer {
    /// Returns the UDP port that receives records. `None` if the sender only accepts them in QUIC datagrams.
    pub const fn udp_port(&self) -> Option<u16> {
        if self.port == 0 { None } else { Some(self.port) }
    }
}

/// Negotiates the keys of a session by TLS, on a link or inside of [`FrameUnicast`](super::FrameUnicast)s. The
/// receiver trusts only what TLS proves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshHandshake {
    /// A random number per attempt, chosen by the peer that begins it.
    pub attempt: u64,
    /// The content.
    pub step: HandshakeStep,
}

/// A step of a [`MeshHandshake`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HandshakeStep {
    /// Asks the receiver to begin an attempt. Only one of two peers may begin, and the other sends this when
    /// it needs new keys. [`MeshHandshake::attempt`] is ignored.
    Request,
    /// One flight of the TLS handshake.
    Flight {
        /// Whether the sender began the attempt. It is the TLS client.
        dialer: bool,
        /// Counts the sender's flights from 0. A flight out of order is ignored.
        number: u8,
        /// The TLS records, at most [`MAX_FLIGHT`] bytes.
        tls: Vec<u8>,
    },
}
