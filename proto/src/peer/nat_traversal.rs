//! The messages of NAT traversal (docs/adr/0028).

use std::net::{SocketAddr, SocketAddrV4, SocketAddrV6};

use serde::{Deserialize, Serialize};

/// What advertisements cannot show about how a peer is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reachability {
    /// The sender, a neighbour, gets no answer from the receiver outside of their link.
    PortClosed,
    /// Withdraws [`Self::PortClosed`].
    PortOpen,
    /// The sender, a neighbour, sees the receiver at these addresses.
    ReceiverAt(DualAddress),
    /// The sender has these addresses. An [`Introduction`] follows.
    SenderAt(DualAddress),
}

/// The addresses of one peer in both families.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DualAddress(pub SocketAddrV4, pub SocketAddrV6);

impl DualAddress {
    /// Returns both addresses, that of IPv4 first.
    pub const fn both(self) -> [SocketAddr; 2] {
        [SocketAddr::V4(self.0), SocketAddr::V6(self.1)]
    }
}

/// One step of the exchange by which two peers open their NATs for each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The step that the sender has taken, counted from 0. The receiver takes the next one.
    pub step: u8,
}
