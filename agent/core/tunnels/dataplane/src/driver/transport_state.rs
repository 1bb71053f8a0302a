//! Reports the state of each encrypted transport to the control plane.
//!
//! A *transport* is a direct method (`fastdp`, which is VXLAN, `sleeve` or `quic`), or relaying. Its event
//! says whether this node can send to a peer by it, and up to which packet size. Probes then find out whether
//! the packets arrive. [`super::vxlan_state`] makes the same events for `fastdp`.

use weave_paths::{Method, Transport, TransportEvent};
use weave_proto::PeerName;
use weave_sessions::manager::NoSession;
use weave_sessions::quic_connector::NoConnection;
use weave_sleeve::header::OVERHEAD;
use weave_sleeve::relay::RELAY_LEN;

use super::underlay_mtu::FALLBACK_MAX_PACKET;
use super::{Driver, DriverEvent};

impl Driver {
    /// Reports the encrypted transports of all peers that have a session or can get one.
    pub(super) fn report_session_peers(&mut self) {
        let with_session = self.sessions.peers();
        for &peer in &with_session {
            self.report_encrypted_transports(peer);
        }

        // Peers that are gone are reported once more, and then forgotten.
        let gone = self.reported_transports.extract_if(.., |(peer, _), _| !with_session.contains(peer));
        for ((peer, transport), last) in gone.collect::<Vec<_>>() {
            let event = transport_event(peer, transport, Err(TransportDown::PeerGone));
            if event != last {
                self.emit(DriverEvent::Transport(event));
            }
        }
    }

    /// Returns the largest packet that fits a record to a peer over UDP. `None` without a session or an
    /// address.
    pub(super) fn max_direct_packet(&mut self, peer: PeerName) -> Option<u32> {
        let (_, session) = self.sessions.session_for(peer)?;
        let address = session.address()?;
        Some(self.underlay.max_packet(address))
    }

    /// Returns the largest packet that fits into a relayed record to a peer, by the MTU towards the best
    /// relay. Without a session to any relay, it assumes the MTU of the direct path, `max_direct`.
    fn max_relayed_packet(&mut self, peer: PeerName, max_direct: Option<u32>) -> u32 {
        let mut max_to_relay = None;
        for &relay in self.sessions.relays(peer) {
            let Some((_, session)) = self.sessions.session_for(relay) else { continue };
            let max_packet = self.underlay.max_packet(session.remote.to_socket_addr().ip());
            max_to_relay = max_to_relay.max(Some(max_packet));
        }
        let max_packet = max_to_relay.or(max_direct).unwrap_or(FALLBACK_MAX_PACKET);
        max_packet.saturating_sub(RELAY_LEN as u32)
    }

    fn no_session_reason(&self, peer: PeerName) -> TransportDown {
        match &self.tunnel {
            Ok(_) => TransportDown::NoSession(self.sessions.no_session_reason(peer)),
            Err(error) => TransportDown::NoTunnel(error.to_string()),
        }
    }

    /// Reports the state of `quic`, `sleeve` and relays to a peer, where it has changed.
    fn report_encrypted_transports(&mut self, peer: PeerName) {
        if self.quic.is_some() {
            self.report_transport(peer, Transport::Direct(Method::Quic), self.max_quic_packet(peer));
        }
        let Some((_, session)) = self.sessions.session_for(peer) else {
            for transport in [Transport::Direct(Method::Sleeve), Transport::Relay] {
                let down = self.no_session_reason(peer);
                self.report_transport(peer, transport, Err(down));
            }
            return;
        };
        let accepts_udp = session.accepts_udp();

        let max_direct = self.max_direct_packet(peer);
        let max_relayed = self.max_relayed_packet(peer, max_direct);
        let max_sleeve = match max_direct {
            Some(max_packet) if accepts_udp => Ok(max_packet),
            _ => Err(TransportDown::NoAddress),
        };
        self.report_transport(peer, Transport::Direct(Method::Sleeve), max_sleeve);
        self.report_transport(peer, Transport::Relay, Ok(max_relayed));
    }

    /// Returns the largest packet that the QUIC connection with a peer carries, or why it carries none.
    fn max_quic_packet(&self, peer: PeerName) -> Result<u32, TransportDown> {
        let Some(quic) = self.quic_connection(peer) else {
            return Err(TransportDown::NoQuicConnection(self.quic_connector.unavailable_reason(peer)));
        };
        let largest = quic.max_datagram().saturating_sub(OVERHEAD);
        if largest == 0 {
            return Err(TransportDown::NoQuicDatagrams);
        }
        if self.sessions.session_for(peer).is_none() {
            return Err(self.no_session_reason(peer));
        }
        Ok(u32::try_from(largest).unwrap_or(u32::MAX))
    }

    fn report_transport(
        &mut self,
        peer: PeerName,
        transport: Transport,
        max_packet: Result<u32, TransportDown>,
    ) {
        let event = transport_event(peer, transport, max_packet);
        if self.reported_transports.get(&(peer, transport)) != Some(&event) {
            self.reported_transports.insert((peer, transport), event.clone());
            self.emit(DriverEvent::Transport(event));
        }
    }
}

/// Makes an event from the largest packet that a transport carries, or from the reason why it is down.
pub(super) fn transport_event(
    peer: PeerName,
    transport: Transport,
    max_packet: Result<u32, TransportDown>,
) -> TransportEvent {
    match max_packet {
        Ok(max_packet) => TransportEvent::Up { peer, transport, max_packet },
        Err(down) => TransportEvent::Down { peer, transport, reason: down.to_string() },
    }
}

/// Why a transport cannot carry packets to a peer. `weave status` shows the text.
#[derive(Debug, thiserror::Error)]
pub(super) enum TransportDown {
    #[error("no session with this peer")]
    PeerGone,
    /// With the text of the tunnel's error.
    #[error("{0}")]
    NoTunnel(String),
    #[error(transparent)]
    NoSession(NoSession),
    #[error("the address of the peer is unknown, because there is no link with it by UDP")]
    NoAddress,
    #[error(transparent)]
    NoQuicConnection(NoConnection),
    #[error("the peer accepts no QUIC datagrams")]
    NoQuicDatagrams,
    /// With the prober's error.
    #[error("cannot send VXLAN probes: {0}")]
    NoVxlanProbes(String),
}
