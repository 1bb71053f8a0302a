//! Sends probes and key confirmations, answers the probes of peers, and reports replies to the router.
//!
//! A *key confirmation* is a record that only shows the peer that this node has the keys of a new session. A
//! session is *confirmed* once a record has arrived in it. A probe is *urgent* if its sender suspects that
//! its pods' packets are lost.

use std::time::{Duration, Instant};

use weave_paths::{Method, Path, Probe, ProbeReply, Via};
use weave_peer::Protocol;
use weave_proto::PeerName;
use weave_sessions::ports::{Port, PortChoice};

use super::offload_test::TestedPath;
use super::probe_packet::{Kind, PROBE_LEN, ProbePacket};
use super::vxlan_prober::ReceivedProbe;
use super::{Driver, DriverEvent};
use crate::sleeve::{Egress, RecordSource};

/// How long a sent probe is remembered. The router waits less for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum age of the probes that are repeated when a session is confirmed. The peer may have lacked the keys
/// for them. In a LAN, both ends open a session within this time.
const REPEAT_WINDOW: Duration = Duration::from_millis(50);

/// The length that asks for the smallest probe packet. Other lengths test the path MTU.
const UNPADDED: usize = 0;

/// A sent probe that waits for its reply.
pub(super) struct PendingProbe {
    probe: Probe,
    sent: Instant,
}

impl PendingProbe {
    /// Returns whether a reply has the peer, the length and the encryption of this probe.
    fn matches_reply(&self, peer: PeerName, reply: ProbePacket, method: Method) -> bool {
        self.probe.peer == peer
            && self.probe.packet_len == reply.len
            && self.probe.path.method.is_encrypted() == method.is_encrypted()
    }
}

impl Driver {
    /// Handles a probe packet from a record of a session.
    pub(super) fn on_session_probe(
        &mut self,
        peer: PeerName,
        session: u32,
        from: RecordSource,
        content: &[u8],
    ) {
        let Some(packet) = ProbePacket::parse(content) else { return };
        if !matches!(packet.kind, Kind::Reply { .. }) {
            self.report_contact(peer, from);
        }
        self.note_port(session, from, packet);

        match packet.kind {
            Kind::Request { urgent } => {
                let Some(egress) = self.return_egress(from) else { return };
                // If the reply cannot be sent, the peer repeats its probe.
                self.send_in_session(session, &egress, packet.reply(), UNPADDED);
                if urgent {
                    self.emit(DriverEvent::UrgentProbe(peer));
                }
            }
            Kind::Reply { .. } => {
                let method = match from {
                    RecordSource::Udp(..) | RecordSource::Relay(_) => Method::Sleeve,
                    RecordSource::Quic(_) => Method::Quic,
                };
                self.on_probe_reply(peer, packet, method);
            }
            Kind::KeyConfirmation => {}
        }
        self.confirm_if_first_record(peer, session);
    }

    /// Tells the session's choice of port where a probe packet has arrived. Only the smallest probes count,
    /// because larger ones may exceed the MTU.
    fn note_port(&self, session: u32, from: RecordSource, packet: ProbePacket) {
        let RecordSource::Udp(port, _) = from else { return };
        if packet.len as usize != UNPADDED {
            return;
        }
        self.update_port_choice(session, |choice| match packet.kind {
            Kind::Request { .. } => choice.handle_request(port),
            Kind::Reply { .. } => choice.handle_reply(port),
            Kind::KeyConfirmation => {}
        });
    }

    /// Returns the transport back to where a record came from. `None` if its QUIC connection is gone.
    fn return_egress(&self, from: RecordSource) -> Option<Egress> {
        match from {
            RecordSource::Udp(port, _) => Some(Egress::UdpPort(port)),
            RecordSource::Relay(hop) => Some(Egress::Relay(hop)),
            RecordSource::Quic(peer) => self.quic_connection(peer).cloned().map(Egress::Quic),
        }
    }

    /// Confirms a session at once if it has received its first record, or the first one after a silence.
    fn confirm_if_first_record(&mut self, peer: PeerName, session: u32) {
        // Packets to an on-demand peer wait while its session is silent.
        let was_silent = self.sessions.get(session).is_some_and(|session| !session.is_live(Instant::now()));
        let packets_may_wait = was_silent && self.table.is_on_demand(peer);
        if !self.sessions.is_confirmed(session) || packets_may_wait {
            // The tick finds the record in the engine's counters, and marks the session as confirmed.
            self.on_tick();
            // The peer may have opened the session only now, and missed all records so far. Its packets wait
            // for one.
            self.send_key_confirmation(session);
            self.repeat_recent_probes(peer);
        }
    }

    /// Repeats the unpadded probes to a peer from the last [`REPEAT_WINDOW`]. The reply to an older one would
    /// distort the measured round trip time.
    fn repeat_recent_probes(&self, peer: PeerName) {
        // Nonces increase, so the last probe is the newest.
        for &PendingProbe { probe, sent } in self.pending_probes.values().rev() {
            if sent.elapsed() >= REPEAT_WINDOW {
                break;
            }
            let is_small = probe.packet_len as usize == UNPADDED;
            if probe.peer == peer && is_small && probe.path.method.is_encrypted() {
                self.probe_session(probe, request_packet(probe), UNPADDED);
            }
        }
    }

    /// Handles a probe packet from a VXLAN device.
    pub(super) fn on_vxlan_probe(&mut self, probe: ReceivedProbe) {
        let ReceivedProbe { from, packet } = probe;
        let Some(vtep) = self.table.vteps.iter().find(|vtep| vtep.peer == from) else { return };
        match packet.kind {
            Kind::Request { urgent } => {
                if let Err(error) = self.probers.towards(vtep.underlay).send(from, packet.reply(), UNPADDED) {
                    tracing::debug!(peer = %from, %error, "cannot answer a VXLAN probe");
                }
                if urgent {
                    self.emit(DriverEvent::UrgentProbe(from));
                }
            }
            Kind::Reply { .. } => self.on_probe_reply(from, packet, Method::FastDp),
            Kind::KeyConfirmation => {}
        }
    }

    /// Reports that a remote peer uses a direct path. This node then needs no keep-alive of its own there.
    fn report_contact(&self, peer: PeerName, from: RecordSource) {
        let method = match from {
            RecordSource::Udp(..) => Method::Sleeve,
            RecordSource::Quic(_) => Method::Quic,
            RecordSource::Relay(_) => return,
        };
        if self.table.remote_peers.contains(&peer) {
            self.emit(DriverEvent::Contact(peer, method));
        }
    }

    /// Finds the request that a reply answers: a probe of the router, or one of a test of offloads.
    fn on_probe_reply(&mut self, peer: PeerName, packet: ProbePacket, method: Method) {
        let now = Instant::now();
        let tested = TestedPath { peer, method };
        let Some(pending) = self.pending_probes.get(&packet.nonce) else {
            // The tests of offloads have their own nonces.
            self.offload_tests.handle_reply(tested, packet.nonce, packet.len, now);
            return;
        };
        if pending.matches_reply(peer, packet, method) {
            let probe = pending.probe;
            self.pending_probes.remove(&packet.nonce);
            self.report_reply(probe, packet, tested, now);
        }
    }

    /// Reports the reply to `probe` to the tests of offloads, and to the router unless the path damages
    /// packets.
    fn report_reply(&mut self, probe: Probe, packet: ProbePacket, tested: TestedPath, now: Instant) {
        let TestedPath { peer, method } = tested;
        if probe.path == Path::direct(method) && self.can_test_offloads(tested, packet) {
            let damages_packets = self.offload_tests.failed().contains(&tested);
            let is_selected = self.table.route(peer).is_some_and(|route| route.path == probe.path);
            if damages_packets || is_selected {
                self.offload_tests.handle_alive(tested, now);
            }
            if damages_packets {
                // The reply is withheld, so that the router selects another path.
                return;
            }
        }
        let reply = ProbeReply { peer, path: probe.path, nonce: packet.nonce, packet_len: packet.len };
        self.emit(DriverEvent::ProbeReply(reply));
    }

    /// Returns whether the offloads can be tested on the path on which `reply` has arrived.
    fn can_test_offloads(&self, path: TestedPath, reply: ProbePacket) -> bool {
        match path.method {
            Method::FastDp => matches!(reply.kind, Kind::Reply { answers_tcp: true }),
            Method::Sleeve => true,
            Method::Quic => {
                self.quic_connection(path.peer).is_some_and(|quic| quic.protocol() == Protocol::Udp)
            }
        }
    }

    pub(super) fn send_probe(&mut self, probe: Probe) {
        let now = Instant::now();
        self.forget_old_probes(now);

        let Probe { nonce, packet_len, .. } = probe;
        let packet = request_packet(probe);
        // No IP packet is longer.
        let len = packet_len.min(u16::MAX.into()) as usize;
        let is_sent = match probe.path.method {
            Method::FastDp => self.probe_vxlan(probe.peer, packet, len),
            Method::Sleeve | Method::Quic => self.probe_session(probe, packet, len),
        };
        if is_sent {
            self.pending_probes.insert(nonce, PendingProbe { probe, sent: now });
        }
    }

    fn forget_old_probes(&mut self, now: Instant) {
        // Nonces increase, so the first probe is the oldest.
        while let Some(oldest) = self.pending_probes.first_entry()
            && now >= oldest.get().sent + REPLY_TIMEOUT
        {
            oldest.remove();
        }
    }

    /// Sends a probe on a VXLAN device. Returns whether it was sent.
    fn probe_vxlan(&mut self, peer: PeerName, packet: ProbePacket, len: usize) -> bool {
        let Some(vtep) = self.table.vteps.iter().find(|vtep| vtep.peer == peer) else { return false };
        let prober = self.probers.towards(vtep.underlay);
        // A padded probe tests the MTU, so it must arrive whole. Routers fragment only IPv4.
        let sent = if len != UNPADDED && vtep.underlay.is_ipv4() {
            prober.send_unfragmented(peer, (vtep.underlay, self.settings.vxlan_port).into(), packet, len)
        } else {
            prober.send(peer, packet, len)
        };
        if let Err(error) = &sent {
            tracing::debug!(%peer, %error, "cannot send a VXLAN probe");
        }
        sent.is_ok()
    }

    /// Sends a probe in the peer's session. Returns whether it was sent.
    fn probe_session(&self, probe: Probe, packet: ProbePacket, len: usize) -> bool {
        let Some((index, _)) = self.sessions.session_for(probe.peer) else { return false };
        let Some(egress) = self.egress(probe.peer, probe.path) else { return false };
        if egress != Egress::Udp || len != UNPADDED {
            return self.send_in_session(index, &egress, packet, len);
        }

        // A small probe by UDP also selects the port, so it may be sent on both.
        let Some(ports) = self.update_port_choice(index, PortChoice::start_request) else { return false };
        let mut is_sent = false;
        for &port in ports {
            is_sent |= self.send_in_session(index, &Egress::UdpPort(port), packet, len);
        }
        is_sent
    }

    /// Returns the result of `update`. `None` if there is no tunnel or no such session.
    fn update_port_choice<T>(&self, session: u32, update: impl FnOnce(&mut PortChoice) -> T) -> Option<T> {
        let Ok(tunnel) = &self.tunnel else { return None };
        tunnel.engine.update_port_choice(session, update)
    }

    /// Returns the transport of records on a path to a peer. `None` if it lacks its QUIC connection.
    pub(super) fn egress(&self, peer: PeerName, path: Path) -> Option<Egress> {
        match path.via {
            Via::Relay(hop) => Some(Egress::Relay(hop)),
            Via::Direct if path.method == Method::Quic => {
                self.quic_connection(peer).cloned().map(Egress::Quic)
            }
            Via::Direct => Some(Egress::Udp),
        }
    }

    /// Sends a key confirmation in a session, over every transport that may reach the peer.
    pub(super) fn send_key_confirmation(&self, index: u32) {
        let Some(session) = self.sessions.get(index) else { return };
        let confirmation = ProbePacket::KEY_CONFIRMATION;

        // If this confirmation is lost, the next one serves as well.
        for port in Port::ALL {
            self.send_in_session(index, &Egress::UdpPort(port), confirmation, UNPADDED);
        }
        if let Some(quic) = self.quic_connection(session.peer) {
            self.send_in_session(index, &Egress::Quic(quic.clone()), confirmation, UNPADDED);
        }
        for &relay in self.mesh_handshakes.relays(session.peer) {
            self.send_in_session(index, &Egress::Relay(relay), confirmation, UNPADDED);
        }
    }

    /// Sends a probe packet that is padded to at least `len` bytes. Returns whether it was sent.
    pub(super) fn send_in_session(
        &self,
        index: u32,
        egress: &Egress,
        packet: ProbePacket,
        len: usize,
    ) -> bool {
        let Ok(tunnel) = &self.tunnel else { return false };
        tunnel.engine.probe(index, egress, &packet.to_bytes(), len.max(PROBE_LEN) + egress.overhead())
    }
}

const fn request_packet(probe: Probe) -> ProbePacket {
    ProbePacket { kind: Kind::Request { urgent: probe.urgent }, nonce: probe.nonce, len: probe.packet_len }
}
