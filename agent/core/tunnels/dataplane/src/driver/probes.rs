//! Sends the control plane's probes, and key confirmations. [`super::received_probes`] handles the replies.
//!
//! A *key confirmation* is a record that only shows the peer that this node has the keys of a new session. A
//! session is *confirmed* once a record has arrived in it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weave_paths::{Method, Path, Probe, Via};
use weave_probes::packet::{Kind, LOSS_PROBE_LEN, PROBE_LEN, Padding, ProbePacket};
use weave_proto::PeerName;
use weave_sessions::ports::{Port, PortChoice};

use super::Driver;
use crate::sleeve::Egress;

/// How long a sent probe is remembered. The control plane waits less for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum age of the probes that are repeated when a session is confirmed. The peer may have lacked the keys
/// for them. In a LAN, both ends open a session within this time.
const REPEAT_WINDOW: Duration = Duration::from_millis(50);

/// A sent probe that waits for its reply.
pub(super) struct PendingProbe {
    pub(super) probe: Probe,
    sent: Instant,
}

impl PendingProbe {
    /// Returns whether a reply has the peer, the length and the encryption of this probe.
    pub(super) fn matches_reply(&self, peer: PeerName, reply: ProbePacket, method: Method) -> bool {
        self.probe.peer == peer
            && request_packet(self.probe).len == reply.len
            && self.probe.path.method.is_encrypted() == method.is_encrypted()
    }
}

impl Driver {
    /// Sends a probe of the control plane, and remembers it until its reply. An unsent probe counts as lost.
    pub(super) fn send_probe(&mut self, probe: Probe) {
        let now = Instant::now();
        self.forget_old_probes(now);

        let packet = request_packet(probe);
        let padding = Padding::for_len(probe.packet_len);
        let is_sent = match probe.path.method {
            Method::FastDp => self.probe_vxlan(probe, packet, padding),
            Method::Sleeve | Method::Quic => self.probe_session(probe, packet, padding),
        };
        if is_sent {
            self.pending_probes.insert(probe.nonce, PendingProbe { probe, sent: now });
        }
    }

    /// Repeats the unpadded probes to a peer from the last [`REPEAT_WINDOW`]. The reply to an older one would
    /// distort the measured round trip time.
    pub(super) fn repeat_recent_probes(&self, peer: PeerName) {
        // Nonces increase, so the last probe is the newest.
        for &PendingProbe { probe, sent } in self.pending_probes.values().rev() {
            if sent.elapsed() >= REPEAT_WINDOW {
                break;
            }
            let is_small = Padding::for_len(probe.packet_len) == Padding::None;
            if probe.peer == peer && is_small && probe.path.method.is_encrypted() {
                self.probe_session(probe, request_packet(probe), Padding::None);
            }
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
    fn probe_vxlan(&mut self, probe: Probe, packet: ProbePacket, padding: Padding) -> bool {
        let peer = probe.peer;
        let Some(vtep) = self.table.vteps.iter().find(|vtep| vtep.peer == peer) else { return false };
        let prober = self.probers.towards(vtep.underlay);
        // A padded probe tests the MTU, so it must arrive whole. Routers fragment only IPv4.
        let sent = if padding.total_len() > PROBE_LEN && vtep.underlay.is_ipv4() {
            prober.send_unfragmented(peer, (vtep.underlay, self.settings.vxlan_port).into(), packet, padding)
        } else if probe.varies_port {
            prober.send_from_any_port(peer, packet)
        } else {
            prober.send(peer, packet, padding)
        };
        if let Err(error) = &sent {
            tracing::debug!(%peer, %error, "cannot send a VXLAN probe");
        }
        sent.is_ok()
    }

    /// Sends a probe in the peer's session. Returns whether it was sent.
    fn probe_session(&self, probe: Probe, packet: ProbePacket, padding: Padding) -> bool {
        let Some((index, _)) = self.sessions.session_for(probe.peer) else { return false };
        let Some(egress) = self.egress(probe.peer, probe.path) else { return false };
        if egress != Egress::Udp || padding != Padding::None {
            return self.send_in_session(index, &egress, packet, padding);
        }

        // A small probe by UDP also selects the port, so it may be sent on both.
        let Some(ports) = self.update_port_choice(index, PortChoice::start_request) else { return false };
        let mut is_sent = false;
        for &port in ports {
            is_sent |= self.send_in_session(index, &Egress::UdpPort(port), packet, padding);
        }
        is_sent
    }

    /// Returns the result of `update`. `None` if there is no tunnel or no such session.
    pub(super) fn update_port_choice<T>(
        &self,
        session: u32,
        update: impl FnOnce(&mut PortChoice) -> T,
    ) -> Option<T> {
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
        let Some(session) = self.sessions.open_sessions().get(index) else { return };
        let confirmation = ProbePacket::KEY_CONFIRMATION;

        // If this confirmation is lost, the next one serves as well.
        for port in Port::ALL {
            self.send_in_session(index, &Egress::UdpPort(port), confirmation, Padding::None);
        }
        if let Some(quic) = self.quic_connection(session.peer) {
            self.send_in_session(index, &Egress::Quic(quic.clone()), confirmation, Padding::None);
        }
        let mut relays: BTreeSet<PeerName> = self.sessions.relays(session.peer).iter().copied().collect();
        // A peer with a link may need a relay, too.
        if let Some(Via::Relay(relay)) = self.table.route(session.peer).map(|route| route.path.via) {
            relays.insert(relay);
        }
        for relay in relays {
            self.send_in_session(index, &Egress::Relay(relay), confirmation, Padding::None);
        }
    }

    /// Sends a probe packet in the session with this own index. Returns whether it was sent.
    pub(super) fn send_in_session(
        &self,
        index: u32,
        egress: &Egress,
        packet: ProbePacket,
        padding: Padding,
    ) -> bool {
        let Ok(tunnel) = &self.tunnel else { return false };
        tunnel.engine.probe(index, egress, &packet.to_bytes(), padding.total_len() + egress.overhead())
    }
}

const fn request_packet(probe: Probe) -> ProbePacket {
    let len = if probe.varies_port { LOSS_PROBE_LEN } else { probe.packet_len };
    ProbePacket { kind: Kind::Request { urgent: probe.urgent }, nonce: probe.nonce, len }
}
