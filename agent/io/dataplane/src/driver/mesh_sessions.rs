//! Opens sessions with peers without a link, with the keys from [`super::mesh_handshakes`].
//!
//! An *index* is the number by which this node identifies a session. An *offer* has one peer's parameters for
//! a session.
//!
//! An old session is not closed at once, because its records may still be on their way. It is *retired*: it
//! stays usable, and expires when it is replaced or idle, or soon after the cluster secret that admitted its
//! peer was withdrawn.

use std::time::Instant;

use weave_peer::MeshOffer;
use weave_proto::PeerName;
use weave_proto::peer::MeshHandshake;
use weave_router::UnlinkedPeer;
use weave_sessions::address::RemoteAddress;
use weave_sessions::offers::{NegotiatedSession, NegotiationError, OfferParams, SessionEnds, SessionInputs};
use weave_sessions::sessions::Sessions;
use weave_sleeve::relay::RELAY_LEN;

use super::mesh_handshakes::{CompletedHandshake, Progress};
use super::underlay_mtu::{FALLBACK_MAX_PACKET, UnderlayMtu};
use super::{Driver, DriverEvent};

impl Driver {
    /// Replaces the list of peers without a link.
    pub(super) fn on_unlinked_peers(&mut self, unlinked: Vec<UnlinkedPeer>) {
        let now = Instant::now();
        for index in self.mesh_handshakes.set_peers(unlinked, now) {
            self.retire_session(index, now);
        }
        self.start_handshakes(now);
        self.mark_dirty();
    }

    fn retire_session(&mut self, index: u32, now: Instant) {
        self.sessions.unlink(index, now);
    }

    /// Handles packets that wait for a session. Reports the traffic, so that the router adds the peer to the
    /// unlinked peers.
    pub(super) fn on_demand(&mut self, peer: PeerName) {
        self.emit(DriverEvent::Traffic(vec![peer]));
        self.mesh_handshakes.renew(peer, Instant::now());
    }

    /// Handles a change of the cluster secrets: retires the sessions that a withdrawn one has admitted, and
    /// starts new handshakes.
    pub(super) fn on_secrets_changed(&mut self) {
        let now = Instant::now();
        // A retired session cannot be checked against the new secrets, because its certificate is no longer
        // known. With an on-demand peer, traffic could keep it open for ever. So it counts as withdrawn.
        self.sessions.withdraw_unlinked(|session| self.table.is_on_demand(session.peer), now);
        for index in self.mesh_handshakes.drop_untrusted(now) {
            self.sessions.withdraw(index, now);
        }
        self.start_handshakes(now);
        self.mark_dirty();
    }

    pub(super) fn start_handshakes(&mut self, now: Instant) {
        let Ok(tunnel) = &self.tunnel else { return };
        let offer = offer_maker(self.offer_params(tunnel), &self.sessions, &mut self.underlay);
        for (to, message) in self.mesh_handshakes.poll(offer, now) {
            self.emit(DriverEvent::Handshake(to, message));
        }
    }

    /// Handles a message that a peer's data plane sent through the mesh.
    pub(super) fn on_handshake(&mut self, from: PeerName, message: &MeshHandshake) {
        let Ok(tunnel) = &self.tunnel else { return };
        let now = Instant::now();
        let offer = offer_maker(self.offer_params(tunnel), &self.sessions, &mut self.underlay);
        let Progress { answer, completed } = self.mesh_handshakes.handle_message(from, message, offer, now);
        if let Some((to, message)) = answer {
            self.emit(DriverEvent::Handshake(to, message));
        }
        match completed {
            Some(completed) => self.open_mesh_session(&completed, now),
            // The peer may have requested a handshake.
            None => self.start_handshakes(now),
        }
    }

    fn open_mesh_session(&mut self, completed: &CompletedHandshake, now: Instant) {
        let CompletedHandshake { unlinked, role, own, verified } = completed;
        let peer = unlinked.name;
        if let Some(addr) = verified.offer.vxlan_source {
            self.emit(DriverEvent::VxlanSource(peer, addr));
        }

        let Ok(tunnel) = &self.tunnel else { return };

        let remote = match (unlinked.underlay, verified.offer.records.udp_port()) {
            (Some(address), Some(port)) if !unlinked.awaits_introduction => {
                RemoteAddress::new(address, Some(port))
            }
            // The peer's address is unknown or behind NAT, or it receives nothing over UDP. So only relays
            // can reach it.
            _ => RemoteAddress::UNKNOWN,
        };
        let ends = SessionEnds { peer, remote, role: *role, own_index: own.records.index };
        let inputs = SessionInputs {
            params: self.offer_params(tunnel),
            export: |context: &[u8]| verified.export(context),
        };
        let NegotiatedSession { settings, secret } = match ends.session(&verified.offer.records, inputs) {
            Ok(session) => session,
            Err(NegotiationError::ConnectionClosed) => {
                tracing::debug!(%peer, "TLS has exported no secret for the session");
                return;
            }
            Err(error) => {
                tracing::warn!(%peer, reason = error.to_string(), "cannot agree on a session");
                return;
            }
        };

        tracing::debug!(%peer, "session negotiated through the mesh");
        tunnel.engine.open_session(settings, &secret[..], now);
        for older in self.sessions.without_link(peer) {
            self.retire_session(older, now);
        }
        self.sessions.open(settings, None, now);
        self.mesh_handshakes.on_session_opened(peer, settings.index, verified.certificate.clone());

        // The tick sends the peer the first record of the new session.
        self.on_tick();
    }

    /// Returns the largest packet that fits into a relayed record to a peer, by the MTU towards the best
    /// relay. Without a session to any relay, it assumes the MTU of the direct path, `max_direct`.
    pub(super) fn max_relayed_packet(&mut self, peer: PeerName, max_direct: Option<u32>) -> u32 {
        let mut max_to_relay = None;
        for &relay in self.mesh_handshakes.relays(peer) {
            let Some((_, session)) = self.sessions.session_for(relay) else { continue };
            let max_packet = self.underlay.max_packet(session.remote.to_socket_addr().ip());
            max_to_relay = max_to_relay.max(Some(max_packet));
        }
        let max_packet = max_to_relay.or(max_direct).unwrap_or(FALLBACK_MAX_PACKET);
        max_packet.saturating_sub(RELAY_LEN as u32)
    }
}

/// Returns a function that makes this peer's offer for a handshake: an unused session index, and the source
/// address of VXLAN packets.
fn offer_maker(
    params: OfferParams,
    sessions: &Sessions,
    underlay: &mut UnderlayMtu,
) -> impl FnMut(&UnlinkedPeer) -> MeshOffer {
    move |peer| {
        let mut index = super::random_index();
        while sessions.contains(index) {
            index = super::random_index();
        }
        let vxlan_source = peer.underlay.and_then(|address| underlay.source(address));
        MeshOffer { records: params.offer(index), vxlan_source }
    }
}
