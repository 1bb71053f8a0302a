//! Handles received probe packets: answers the requests of peers, and reports replies to the control plane.
//!
//! A request is *urgent* if its sender suspects that its pods' packets are lost. Any probe packet in a
//! session also *confirms* that session: it shows that the peer has the keys.

use std::time::Instant;

use weave_links::Protocol;
use weave_paths::{Method, Path, Probe, ProbeReply};
use weave_probes::frame::ReceivedProbe;
use weave_probes::packet::{Kind, LOSS_PROBE_LEN, Padding, ProbePacket};
use weave_proto::PeerName;

use super::offload_test::TestedPath;
use super::{Driver, DriverEvent};
use crate::sleeve::{Egress, RecordSource};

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
        if packet.kind != Kind::Reply {
            self.report_contact(peer, from);
        }
        self.note_port(session, from, packet);

        match packet.kind {
            Kind::Request { urgent } => {
                let Some(egress) = self.return_egress(from) else { return };
                // If the reply cannot be sent, the peer repeats its probe.
                self.send_in_session(session, &egress, packet.reply(), Padding::None);
                if urgent {
                    self.emit(DriverEvent::UrgentProbe(peer));
                }
            }
            Kind::Reply => {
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
        if Padding::for_len(packet.len) != Padding::None {
            return;
        }
        self.update_port_choice(session, |choice| match packet.kind {
            Kind::Request { .. } => choice.handle_request(port),
            Kind::Reply => choice.handle_reply(port),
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
        let is_on_demand = self.table.is_on_demand(peer);
        if self.update_sessions(|sessions, _, now| sessions.handle_probe(session, is_on_demand, now)) {
            self.mark_dirty();
            self.repeat_recent_probes(peer);
        }
    }

    /// Handles a probe packet from a VXLAN device.
    pub(super) fn on_vxlan_probe(&mut self, probe: ReceivedProbe) {
        let ReceivedProbe { from, packet } = probe;
        let Some(vtep) = self.table.vteps.iter().find(|vtep| vtep.peer == from) else { return };
        match packet.kind {
            Kind::Request { urgent } => {
                let prober = self.probers.towards(vtep.underlay);
                let sent = if packet.len == LOSS_PROBE_LEN {
                    prober.send_from_any_port(from, packet.reply())
                } else {
                    prober.send(from, packet.reply(), Padding::None)
                };
                if let Err(error) = sent {
                    tracing::debug!(peer = %from, %error, "cannot answer a VXLAN probe");
                }
                if urgent {
                    self.emit(DriverEvent::UrgentProbe(from));
                }
            }
            Kind::Reply => {
                self.probers.towards(vtep.underlay).handle_reply(from, packet.nonce);
                self.on_probe_reply(from, packet, Method::FastDp);
            }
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

    /// Finds the request that a reply answers: a probe of the control plane, or one of a test of offloads.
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

    /// Reports the reply to `probe` to the tests of offloads, and to the control plane unless the path damages
    /// packets.
    fn report_reply(&mut self, probe: Probe, packet: ProbePacket, tested: TestedPath, now: Instant) {
        let TestedPath { peer, method } = tested;
        if probe.path == Path::direct(method) && self.can_test_offloads(tested) {
            let damages_packets = self.offload_tests.failed().contains(&tested);
            let is_selected = self.table.route(peer).is_some_and(|route| route.path == probe.path);
            if damages_packets || is_selected {
                self.offload_tests.handle_alive(tested, now);
            }
            if damages_packets {
                // The reply is withheld, so that the control plane selects another path.
                return;
            }
        }
        let reply = ProbeReply { peer, path: probe.path, nonce: packet.nonce, packet_len: packet.len };
        self.emit(DriverEvent::ProbeReply(reply));
    }

    /// Returns whether the offloads can be tested on a path.
    fn can_test_offloads(&self, path: TestedPath) -> bool {
        match path.method {
            Method::FastDp | Method::Sleeve => true,
            Method::Quic => {
                self.quic_connection(path.peer).is_some_and(|quic| quic.protocol() == Protocol::Udp)
            }
        }
    }
}
