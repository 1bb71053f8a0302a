//! The TLS handshake that gives an encrypted tunnel its keys. Its messages travel on a *link* (control
//! connection) with the peer, or other peers forward them.
//!
//! ```text
//!   initiator                                             other peer
//!   connect: ClientHello ──────────────────────────────────> accept, read_flight
//!   read_flight <───────────────── ServerHello … Finished ── write_flight
//!   write_flight: Certificate … Finished, own offer ───────> read_flight: verified
//!   read_flight: verified <─────────────────────── own offer ── write_flight
//! ```
//!
//! Certificates and verifier are the same as on a link. The ALPN protocol is another one, so that a
//! message of a link cannot be used here. To TLS, the peers in between are an untrusted network. They can
//! drop, delay and repeat the messages. They cannot read what follows the hellos, and the ends detect every
//! change.
//!
//! [`MeshTls`] does no I/O. [`MeshTls::read_flight`] processes received bytes, [`MeshTls::write_flight`]
//! returns the bytes to send. A flight is all that one end sends before it waits for the other.
//!
//! An *offer* tells the other end how to send *records*, the data plane's encrypted packets, and from which
//! address VXLAN packets come. Both ends derive the keys of their session from the handshake
//! ([`VerifiedPeer::export`]).

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::IpAddr;

use rustls::pki_types::{CertificateDer, InvalidDnsNameError, ServerName};
use rustls::{ClientConnection, Connection, ServerConnection};
use tokio::sync::watch;
use weave_proto::PeerKey;
use weave_proto::codec::{self, DecodeError, EncodeError, Framer};
use weave_proto::peer::{Message, SessionOffer, VxlanSource, WireVersion};

use super::reason::{CERTIFICATE_REJECTED, UNTRUSTED_CERTIFICATE, is_certificate_alert};
use super::tls::{self, MESH_ALPN, SERVER_NAME, Trust};

/// The label of secrets that are exported for the data plane (RFC 8446, section 7.5).
const EXPORT_LABEL: &[u8] = b"EXPORTER-weave-sleeve";

/// The wire version of the messages inside. The ALPN protocol's name contains it.
const VERSION: WireVersion = WireVersion(1);

/// Why a handshake failed, for the operator.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum HandshakeError {
    #[error("{UNTRUSTED_CERTIFICATE}")]
    UntrustedCertificate,
    #[error("{CERTIFICATE_REJECTED}")]
    CertificateRejected,
    /// The peer has the cluster secret, but its key does not belong to the name that it uses.
    #[error("the peer presented a certificate for another key")]
    OtherKey,
    #[error("the handshake is not complete")]
    Incomplete,
    #[error("the other side has closed the handshake")]
    Closed,
    #[error("the other side uses another protocol")]
    OtherProtocol,
    #[error("the other side sent an unexpected message")]
    UnexpectedMessage,
    #[error("the key exchange has failed: {0}")]
    Tls(rustls::Error),
    #[error(transparent)]
    ServerName(#[from] InvalidDnsNameError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Encode(#[from] EncodeError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

impl From<rustls::Error> for HandshakeError {
    fn from(error: rustls::Error) -> Self {
        if matches!(error, rustls::Error::InvalidCertificate(_)) {
            Self::UntrustedCertificate
        } else if matches!(error, rustls::Error::AlertReceived(alert) if is_certificate_alert(alert)) {
            Self::CertificateRejected
        } else {
            Self::Tls(error)
        }
    }
}

/// Starts and accepts handshakes with the current secrets.
#[derive(Clone)]
pub struct MeshTrust {
    trust: watch::Receiver<Trust>,
}

/// The certificate that a peer presented in a handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerCertificate(CertificateDer<'static>);

/// The data that each end sends to the other in a handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MeshOffer {
    /// How this end receives records.
    pub records: SessionOffer,
    /// The source address of the VXLAN packets that it sends to the other end. `None` if it is unknown.
    pub vxlan_source: Option<IpAddr>,
}

/// How far a handshake is after a flight of the other end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandshakeState {
    /// The other end must send a further flight.
    NeedsFlight,
    /// [`MeshTls::finish`] can follow, after this end's last flight.
    Complete,
}

/// A handshake in progress.
pub struct MeshTls {
    tls: Connection,
    /// Follows changes of the secrets, while `tls` keeps those from its start.
    latest_trust: watch::Receiver<Trust>,
    own: MeshOffer,
    offer_sent: bool,
    /// `None` until the other end has passed the checks of [`Self::read_flight`] and has sent its offer.
    peer_offer: Option<MeshOffer>,
    framer: Framer,
}

/// The result of a handshake.
pub struct VerifiedPeer {
    /// The key that the peer has proven to hold.
    pub key: PeerKey,
    /// The peer's offer.
    pub offer: MeshOffer,
    /// The peer's certificate. It must be checked again when the secrets change.
    pub certificate: PeerCertificate,
    tls: Connection,
}

impl MeshTrust {
    pub(super) const fn new(trust: watch::Receiver<Trust>) -> Self {
        Self { trust }
    }

    /// Starts a handshake. [`MeshTls::write_flight`] returns the first flight.
    pub fn connect(&self, own: MeshOffer) -> Result<MeshTls, HandshakeError> {
        let name = ServerName::try_from(SERVER_NAME)?;
        let config = self.trust.borrow().mesh_client.clone();
        Ok(MeshTls::new(Connection::Client(ClientConnection::new(config, name)?), self.trust.clone(), own))
    }

    /// Accepts a handshake. [`MeshTls::read_flight`] must receive the other end's first flight next.
    pub fn accept(&self, own: MeshOffer) -> Result<MeshTls, HandshakeError> {
        let config = self.trust.borrow().mesh_server.clone();
        Ok(MeshTls::new(Connection::Server(ServerConnection::new(config)?), self.trust.clone(), own))
    }

    /// Returns numbers that identify the current secrets, also after a restart.
    pub fn fingerprints(&self) -> BTreeSet<u64> {
        self.trust.borrow().fingerprints.clone()
    }

    /// Returns a number that identifies the current secrets and their order.
    pub fn list_fingerprint(&self) -> u64 {
        self.trust.borrow().list_fingerprint
    }

    /// Returns true if one of the current secrets has signed the certificate.
    pub fn is_trusted(&self, certificate: &PeerCertificate) -> bool {
        self.trust.borrow().is_trusted(&certificate.0)
    }

    /// Waits until the secrets have changed. Never returns if they cannot change any more. May be cancelled.
    pub async fn changed(&mut self) {
        if self.trust.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

impl MeshTls {
    fn new(tls: Connection, latest_trust: watch::Receiver<Trust>, own: MeshOffer) -> Self {
        let mut framer = Framer::new();
        framer.set_version(VERSION);
        Self { tls, latest_trust, own, offer_sent: false, peer_offer: None, framer }
    }

    /// Processes a flight of the other end. Once its certificate is verified, adds this end's offer to the
    /// next flight.
    ///
    /// # Errors
    /// Returns an error if the flight is malformed or the certificate is not trusted. Send the next flight
    /// nevertheless: it may contain an alert for the other end.
    pub fn read_flight(&mut self, flight: &[u8]) -> Result<HandshakeState, HandshakeError> {
        let mut rest = flight;
        while !rest.is_empty() {
            if self.tls.read_tls(&mut rest)? == 0 {
                return Err(HandshakeError::Closed);
            }
            let state = self.tls.process_new_packets()?;
            let mut plaintext = vec![0; state.plaintext_bytes_to_read()];
            self.tls.reader().read_exact(&mut plaintext)?;
            self.framer.feed(&plaintext);
        }

        if self.tls.is_handshaking() {
            return Ok(HandshakeState::NeedsFlight);
        }
        if self.tls.alpn_protocol() != Some(MESH_ALPN) {
            return Err(HandshakeError::OtherProtocol);
        }
        if !self.is_still_trusted() {
            return Err(HandshakeError::UntrustedCertificate);
        }
        self.write_offer()?;
        let Some(offer) = self.read_offer()? else { return Ok(HandshakeState::NeedsFlight) };
        self.peer_offer = Some(offer);
        Ok(HandshakeState::Complete)
    }

    /// Returns whether one of the current secrets has signed the other end's certificate.
    fn is_still_trusted(&self) -> bool {
        let Some([certificate, ..]) = self.tls.peer_certificates() else { return false };
        self.latest_trust.borrow().is_trusted(certificate)
    }

    /// Returns the offer of the other end. `None` if it has not arrived yet.
    fn read_offer(&mut self) -> Result<Option<MeshOffer>, HandshakeError> {
        let records = match self.framer.poll()? {
            None => return Ok(None),
            Some(Message::Offer(offer)) => offer,
            Some(_) => return Err(HandshakeError::UnexpectedMessage),
        };
        // The source address is optional, and always in the same flight as the offer.
        let vxlan_source = match self.framer.poll()? {
            None => None,
            Some(Message::VxlanSource(source)) => Some(source.addr),
            Some(_) => return Err(HandshakeError::UnexpectedMessage),
        };
        Ok(Some(MeshOffer { records, vxlan_source }))
    }

    /// Adds this end's offer to the next flight, once.
    fn write_offer(&mut self) -> Result<(), HandshakeError> {
        if self.offer_sent {
            return Ok(());
        }
        self.offer_sent = true;

        self.write_message(&Message::Offer(self.own.records.clone()))?;
        if let Some(addr) = self.own.vxlan_source {
            self.write_message(&Message::VxlanSource(VxlanSource { addr }))?;
        }
        Ok(())
    }

    fn write_message(&mut self, message: &Message) -> Result<(), HandshakeError> {
        let frame = codec::encode(message, VERSION)?;
        Ok(self.tls.writer().write_all(&frame)?)
    }

    /// Returns the bytes to send to the other end. Empty if it must send first.
    #[must_use]
    pub fn write_flight(&mut self) -> Vec<u8> {
        let mut flight = Vec::new();
        while self.tls.wants_write() {
            // Writing to a vector does not fail.
            let Ok(1..) = self.tls.write_tls(&mut flight) else { break };
        }
        flight
    }

    /// Ends the handshake with the peer that must hold `key`.
    ///
    /// # Errors
    /// Returns an error if the handshake is not complete, or if the other end's certificate has another key.
    pub fn finish(self, key: PeerKey) -> Result<VerifiedPeer, HandshakeError> {
        let (Some(offer), Some([certificate, ..])) = (self.peer_offer, self.tls.peer_certificates()) else {
            return Err(HandshakeError::Incomplete);
        };
        let certificate = certificate.clone().into_owned();
        if tls::key_of(&certificate) != Some(key) {
            return Err(HandshakeError::OtherKey);
        }
        Ok(VerifiedPeer { key, offer, certificate: PeerCertificate(certificate), tls: self.tls })
    }
}

impl VerifiedPeer {
    /// Returns a secret that only the two ends know. Each context gives another one. `None` if TLS refuses,
    /// which it does only before the handshake is complete.
    pub fn export(&self, context: &[u8]) -> Option<[u8; 32]> {
        let exported = self.tls.export_keying_material([0; 32], EXPORT_LABEL, Some(context));
        exported.inspect_err(|error| tracing::warn!(%error, "cannot export a secret from TLS")).ok()
    }
}

/// Changes the secrets in tests, without a network.
#[cfg(any(test, feature = "testing"))]
pub struct MeshSecrets(watch::Sender<Trust>);

#[cfg(any(test, feature = "testing"))]
#[expect(clippy::unwrap_used, reason = "tests stop at the first error")]
impl MeshSecrets {
    /// Returns the secrets and a [`MeshTrust`] that follows their changes.
    pub fn new(
        secrets: &super::Secrets,
        identity: &weave_state_files::identity::Identity,
    ) -> (Self, MeshTrust) {
        let secrets = Self(watch::Sender::new(Trust::new(secrets, identity).unwrap()));
        let trust = secrets.trust();
        (secrets, trust)
    }

    /// Returns another [`MeshTrust`] that follows the changes.
    pub fn trust(&self) -> MeshTrust {
        MeshTrust::new(self.0.subscribe())
    }

    /// Replaces the secrets.
    pub fn change(&self, secrets: &super::Secrets, identity: &weave_state_files::identity::Identity) {
        self.0.send_replace(Trust::new(secrets, identity).unwrap());
    }
}

#[cfg(test)]
mod tests;
