//! What the decisions about sessions need from the outside: TLS, random numbers, and facts about the node.
//!
//! The data plane implements these traits with rustls and its packet threads, and the simulation with models.

use std::net::IpAddr;

use weave_proto::PeerKey;
use weave_proto::peer::SessionOffer;
use weave_sleeve::keys::Role;

use crate::negotiation::OfferParams;
use crate::sessions::SessionCounts;

/// The node that a [`SessionManager`](crate::manager::SessionManager) runs on.
pub trait Environment {
    /// A handshake in progress.
    type Tls: Tls;

    /// Returns a random number.
    fn random(&mut self) -> u32;

    /// Returns what this peer offers for each session. `None` while encrypted tunnels are disabled.
    fn offer_params(&self) -> Option<OfferParams>;

    /// Returns the address from which the kernel sends VXLAN packets to `destination`.
    fn vxlan_source(&mut self, destination: IpAddr) -> Option<IpAddr>;

    /// Returns the counters of an open session, by its own index.
    fn session_counts(&self, index: u32) -> Option<SessionCounts>;

    /// Sets up one end of a handshake, which will send `own`. The error is a text for the operator.
    fn start_tls(&self, role: Role, own: &HandshakeOffer) -> Result<Self::Tls, String>;

    /// Returns whether one of the current mesh secrets has signed a certificate.
    fn is_trusted(&self, certificate: &<Self::Tls as Tls>::Certificate) -> bool;
}

/// One end of a TLS handshake. A *flight* is what one end sends before it waits for the other. Errors are texts
/// for the operator.
pub trait Tls {
    /// The certificate of the other end.
    type Certificate;

    /// Processes a flight of the other end. Returns true if it was the last one.
    fn read_flight(&mut self, flight: &[u8]) -> Result<bool, String>;

    /// Returns the next flight, which is an alert after an error. Empty if the other end must send first.
    fn write_flight(&mut self) -> Vec<u8>;

    /// Ends the handshake. Fails unless the other end has proved that it holds `key`.
    fn finish(self, key: PeerKey) -> Result<Verified<Self::Certificate>, String>;
}

/// What each end sends to the other in a handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandshakeOffer {
    /// How this end receives records.
    pub records: SessionOffer,
    /// The source address of its VXLAN packets. `None` if it is unknown, or if a link reports it.
    pub vxlan_source: Option<IpAddr>,
}

/// Exports the secret for a context, and deletes the state of TLS. So nothing can derive that secret again.
pub type Exporter = Box<dyn FnOnce(&[u8]) -> Option<[u8; 32]>>;

/// The result of a handshake.
pub struct Verified<C> {
    /// The other end's offer.
    pub offer: HandshakeOffer,
    /// The other end's certificate. It is checked again when the mesh secrets change.
    pub certificate: C,
    /// The source of the session's secret.
    pub export: Exporter,
}
