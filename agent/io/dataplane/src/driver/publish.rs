//! Publishes the driver's state, and reports the state of each transport to the router.
//!
//! A *transport* is a direct method (`fastdp`, which is VXLAN, `sleeve` or `quic`), or relaying. Its event
//! says whether this node can send to a peer by it, and up to which packet size. Probes then find out whether
//! the packets arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use weave_paths::{Method, Transport, TransportEvent};
use weave_proto::PeerName;
use weave_proto::peer::{Message, VxlanSource};
use weave_sessions::offers::NegotiationError;
use weave_sessions::quic_connector::NoConnection;
use weave_sleeve::header::OVERHEAD;

use super::underlay_mtu::SLEEVE_EXTRA_OVERHEAD;
use super::vxlan_prober::{CREATION_TIMEOUT, DeviceState, LARGE_CREATION_TIMEOUT};
use super::{Driver, DriverEvent};

const FASTDP: Transport = Transport::Direct(Method::FastDp);

/// Why a transport cannot carry packets to a peer. `weave status` shows the text.
#[derive(Debug, thiserror::Error)]
enum TransportDown {
    #[error("no session with this peer")]
    PeerGone,
    /// With the text of the tunnel's error.
    #[error("{0}")]
    NoTunnel(String),
    /// With the text of the last handshake's error.
    #[error("{0}")]
    HandshakeFailed(String),
    #[error(transparent)]
    NegotiationFailed(NegotiationError),
    #[error("keys are being negotiated")]
    NegotiatingOnLink,
    #[error("no link; keys are being negotiated through the mesh")]
    NegotiatingThroughMesh,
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

/// The last reports about `fastdp`, and their inputs. A report takes time, so it is made again only if its
/// inputs have changed.
#[derive(Default)]
pub(super) struct ReportedVxlan {
    /// Each peer and its underlay address, sorted.
    peers: Vec<(PeerName, IpAddr)>,
    ipv4_device: DeviceState,
    ipv6_device: DeviceState,
    events: BTreeMap<PeerName, TransportEvent>,
}

impl Driver {
    /// Requests [`Self::publish_changes`] before the next wait.
    pub(super) const fn mark_dirty(&mut self) {
        self.is_dirty = true;
    }

    /// Sends the engine and the router what has changed.
    pub(super) fn publish_changes(&mut self) {
        self.update_engine_peers();
        self.report_vxlan_sources();
        self.report_session_peers();
        self.report_vxlan();
    }

    /// Sends peers the source address of this node's VXLAN packets, where it has changed.
    fn report_vxlan_sources(&mut self) {
        for (link, addr) in self.links.take_new_sources(|to| self.underlay.source(to)) {
            self.emit(DriverEvent::Link(link, Message::VxlanSource(VxlanSource { addr })));
        }
        self.mesh_handshakes.update_sources(|to| self.underlay.source(to), Instant::now());
    }

    /// Reports the encrypted transports of all peers that have a session or can get one.
    fn report_session_peers(&mut self) {
        let with_session = self.session_peers();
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

    /// Reports the state of `fastdp` for the peers whose address, device or MTU may have changed.
    fn report_vxlan(&mut self) {
        let peers: Vec<_> = self.table.vteps.iter().map(|vtep| (vtep.peer, vtep.underlay)).collect();
        let ipv4_device = self.open_prober(IpAddr::is_ipv4);
        let ipv6_device = self.open_prober(IpAddr::is_ipv6);

        let mut last = std::mem::take(&mut self.reported_vxlan);
        // A peer with a new address counts as gone, and is reported again below.
        for (gone, _) in difference(&last.peers, &peers) {
            last.events.remove(&gone);
        }

        let has_new_mtus = self.underlay.take_invalidated();
        let concerns_all = has_new_mtus || ipv4_device != last.ipv4_device || ipv6_device != last.ipv6_device;
        let up_to_date: &[_] = if concerns_all { &[] } else { &last.peers };
        for (peer, underlay) in difference(&peers, up_to_date) {
            let device = if underlay.is_ipv4() { &ipv4_device } else { &ipv6_device };
            let Some(event) = self.vxlan_event(peer, underlay, device) else { continue };
            if last.events.get(&peer) != Some(&event) {
                last.events.insert(peer, event.clone());
                self.emit(DriverEvent::Transport(event));
            }
        }
        self.reported_vxlan = ReportedVxlan { peers, ipv4_device, ipv6_device, events: last.events };
    }

    /// Returns the state of `fastdp` to a peer. `None` while that of its `device` is unknown.
    fn vxlan_event(
        &mut self,
        peer: PeerName,
        underlay: IpAddr,
        device: &DeviceState,
    ) -> Option<TransportEvent> {
        let max_packet = match device {
            DeviceState::Unknown => return None,
            // `max_packet` is the limit for a record, and VXLAN has less overhead.
            DeviceState::Ready => Ok(self.underlay.max_packet(underlay) + SLEEVE_EXTRA_OVERHEAD),
            DeviceState::Failed(error) => Err(TransportDown::NoVxlanProbes(error.clone())),
        };
        Some(transport_event(peer, FASTDP, max_packet))
    }

    /// Returns the largest packet that fits a record to a peer over UDP. `None` without a session or an
    /// address.
    pub(super) fn max_direct_packet(&mut self, peer: PeerName) -> Option<u32> {
        let (_, session) = self.sessions.session_for(peer)?;
        let address = session.address()?;
        Some(self.underlay.max_packet(address))
    }

    /// Returns the peers that have a session or can get one.
    pub(super) fn session_peers(&self) -> BTreeSet<PeerName> {
        let mut peers = self.links.peers();
        peers.extend(self.sessions.peers());
        peers.extend(self.mesh_handshakes.peers());
        peers
    }

    fn no_session_reason(&self, peer: PeerName) -> TransportDown {
        if let Err(error) = &self.tunnel {
            TransportDown::NoTunnel(error.to_string())
        } else if let Some(error) = self.mesh_handshakes.last_error(peer) {
            TransportDown::HandshakeFailed(error.to_owned())
        } else if let Some(error) = self.links.last_error(peer) {
            TransportDown::NegotiationFailed(error)
        } else if self.mesh_handshakes.contains(peer) {
            TransportDown::NegotiatingThroughMesh
        } else {
            TransportDown::NegotiatingOnLink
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

    /// Opens the prober for one family of underlay addresses, if a peer needs it. Returns its device's state.
    fn open_prober(&mut self, is_of_family: fn(&IpAddr) -> bool) -> DeviceState {
        let mut underlays = self.table.vteps.iter().map(|vtep| vtep.underlay);
        let Some(underlay) = underlays.find(is_of_family) else { return DeviceState::Unknown };
        let timeout = if self.table.is_large { LARGE_CREATION_TIMEOUT } else { CREATION_TIMEOUT };
        self.probers.towards(underlay).try_open(timeout, Instant::now())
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

    pub(super) fn emit(&self, event: DriverEvent) {
        // Fails only if the agent is stopping.
        let _ = self.events.send(event);
    }
}

/// Makes an event from the largest packet that a transport carries, or from the reason why it is down.
fn transport_event(
    peer: PeerName,
    transport: Transport,
    max_packet: Result<u32, TransportDown>,
) -> TransportEvent {
    match max_packet {
        Ok(max_packet) => TransportEvent::Up { peer, transport, max_packet },
        Err(down) => TransportEvent::Down { peer, transport, reason: down.to_string() },
    }
}

/// Returns the items of one sorted list that another lacks, in one pass over both.
fn difference<T: Ord + Copy>(one: &[T], other: &[T]) -> impl Iterator<Item = T> {
    let mut rest = other;
    one.iter().copied().filter(move |item| {
        let smaller = rest.iter().take_while(|&other| other < item).count();
        rest = &rest[smaller..];
        rest.first() != Some(item)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_agrees_with_that_of_bits() {
        let list = |bits: u8| (0..4).filter(|bit| bits >> bit & 1 == 1).collect::<Vec<u8>>();
        for (one, other) in (0..=255).map(|both| (both >> 4, both & 15)) {
            assert_eq!(difference(&list(one), &list(other)).collect::<Vec<_>>(), list(one & !other));
        }
    }
}
