//! Connects [`weave_sessions::manager`], which decides about sessions, to TLS, the control plane and the engine.
//!
//! The *engine* is [`crate::sleeve`], which encrypts the packets.

use std::net::IpAddr;
use std::time::Instant;

use weave_links::{HandshakeState, MeshOffer, MeshTls, MeshTrust, PeerCertificate};
use weave_proto::PeerKey;
use weave_proto::ports::SLEEVE_PORT;
use weave_sessions::environment::{Environment, HandshakeOffer, Tls, Verified};
use weave_sessions::manager::{SessionManager, SessionOutput};
use weave_sessions::negotiation::OfferParams;
use weave_sessions::sessions::SessionCounts;
use weave_sleeve::keys::{Role, Suite, erasing_stack};

use super::underlay_mtu::UnderlayMtu;
use super::{Driver, DriverEvent, Tunnel};

/// How much of the stack is erased after TLS may have run on it. A handshake uses about half of that.
const TLS_STACK_LEN: usize = 96 * 1024;

impl Driver {
    /// Passes an input to the session manager, and performs what it decides. Returns the result of `input`.
    pub(super) fn update_sessions<R>(
        &mut self,
        input: impl FnOnce(&mut SessionManager<Handshake>, &mut NodeEnvironment<'_>, Instant) -> R,
    ) -> R {
        erasing_stack::<TLS_STACK_LEN, _>(|| {
            let now = Instant::now();
            let mut env = NodeEnvironment {
                tunnel: self.tunnel.as_ref().ok(),
                accepts_udp: self.settings.accepts_udp,
                trust: &self.trust,
                underlay: &mut self.underlay,
            };
            let result = input(&mut self.sessions, &mut env, now);
            while let Some(output) = self.sessions.poll_output() {
                self.perform(output, now);
            }
            result
        })
    }

    fn perform(&mut self, output: SessionOutput, now: Instant) {
        match output {
            SessionOutput::SendOnLink(link, message) => self.emit(DriverEvent::Link(link, message)),
            SessionOutput::SendThroughMesh(to, message) => self.emit(DriverEvent::Handshake(to, message)),
            SessionOutput::VxlanSource(peer, source) => self.emit(DriverEvent::VxlanSource(peer, source)),
            SessionOutput::Confirm(index) => self.send_key_confirmation(index),
            SessionOutput::Open { session, link_port } => {
                let Ok(Tunnel { engine, .. }) = &self.tunnel else { return };
                engine.open_session(session.settings, &session.secret[..], now);
                if let Some(port) = link_port {
                    engine.set_remote_link_port(session.settings.index, port);
                }
                self.mark_dirty();
            }
            SessionOutput::Close(index) => {
                let Ok(Tunnel { engine, .. }) = &self.tunnel else { return };
                engine.close_session(index);
                self.mark_dirty();
            }
        }
    }
}

/// The parts of the driver that the session manager uses.
pub(super) struct NodeEnvironment<'a> {
    tunnel: Option<&'a Tunnel>,
    accepts_udp: bool,
    trust: &'a MeshTrust,
    underlay: &'a mut UnderlayMtu,
}

impl Environment for NodeEnvironment<'_> {
    type Tls = Handshake;

    fn random(&mut self) -> u32 {
        u32::from_ne_bytes(weave_os::random::random_bytes())
    }

    fn offer_params(&self) -> Option<OfferParams> {
        let port = if self.accepts_udp { Some(SLEEVE_PORT) } else { None };
        Some(OfferParams { suites: suites(), queues: self.tunnel?.queues, port })
    }

    fn vxlan_source(&mut self, destination: IpAddr) -> Option<IpAddr> {
        self.underlay.source(destination)
    }

    fn session_counts(&self, index: u32) -> Option<SessionCounts> {
        self.tunnel?.engine.session_counts(index)
    }

    fn start_tls(&self, role: Role, own: &HandshakeOffer) -> Result<Handshake, String> {
        let own = MeshOffer { records: own.records.clone(), vxlan_source: own.vxlan_source };
        let tls = match role {
            Role::Initiator => self.trust.connect(own),
            Role::Responder => self.trust.accept(own),
        };
        tls.map(Handshake).map_err(|error| error.to_string())
    }

    fn is_trusted(&self, certificate: &PeerCertificate) -> bool {
        self.trust.is_trusted(certificate)
    }
}

/// A handshake of rustls.
pub(super) struct Handshake(MeshTls);

impl Tls for Handshake {
    type Certificate = PeerCertificate;

    fn read_flight(&mut self, flight: &[u8]) -> Result<bool, String> {
        let state = self.0.read_flight(flight).map_err(|error| error.to_string())?;
        Ok(state == HandshakeState::Complete)
    }

    fn write_flight(&mut self) -> Vec<u8> {
        self.0.write_flight()
    }

    fn finish(self, key: PeerKey) -> Result<Verified<PeerCertificate>, String> {
        let verified = self.0.finish(key).map_err(|error| error.to_string())?;
        let MeshOffer { records, vxlan_source } = verified.offer.clone();
        Ok(Verified {
            offer: HandshakeOffer { records, vxlan_source },
            certificate: verified.certificate.clone(),
            export: Box::new(move |context| verified.export(context)),
        })
    }
}

/// Returns the ciphers that this processor supports well, fastest first.
fn suites() -> &'static [Suite] {
    #[cfg(any(target_arch = "x86_64", target_arch = "x86"))]
    let has_aes = std::arch::is_x86_feature_detected!("aes");
    #[cfg(target_arch = "aarch64")]
    let has_aes = std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "x86", target_arch = "aarch64")))]
    let has_aes = false;
    Suite::offered(has_aes)
}
