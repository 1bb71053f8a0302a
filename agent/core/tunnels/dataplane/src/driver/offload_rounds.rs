//! Sends the probes of the [tests of offloads](super::offload_test), by VXLAN, UDP or QUIC.
//!
//! A test sends *rounds* of probes: some that need the NIC's offloads, and a *control* that needs none. The
//! probes of a round share a nonce, and each has its number in the field `len`.

use std::io;
use std::net::IpAddr;
use std::ops::Range;

use weave_probes::packet::{PROBE_LEN, Padding, ProbePacket};
use weave_probes::tcp::SEGMENT_LEN;
use weave_proto::PeerName;
use weave_sleeve::header::OVERHEAD;

use super::Driver;
use super::offload_test::{CHECKSUMMED, CONTROL, SEGMENTED};
use crate::sleeve::Egress;

/// By so many bytes the control is shorter than the other probes in QUIC. That leaves room for an
/// acknowledgement in its packet.
const QUIC_CONTROL_MARGIN: usize = 64;

impl Driver {
    /// Sends a round, and stops at the first error. The control goes last: if it were answered while another
    /// probe was never sent, the NIC would look faulty.
    pub(super) fn send_vxlan_round(
        &mut self,
        peer: PeerName,
        underlay: IpAddr,
        nonce: u64,
    ) -> io::Result<()> {
        let prober = self.probers.towards(underlay);
        prober.send_in_tcp(peer, &requests(nonce, CHECKSUMMED))?;
        prober.send_in_tcp(peer, &requests(nonce, SEGMENTED))?;
        prober.send(peer, ProbePacket::request(nonce, CONTROL), Padding::UpTo(SEGMENT_LEN))
    }

    pub(super) fn send_udp_round(&self, peer: PeerName, nonce: u64) {
        let Ok(tunnel) = &self.tunnel else { return };
        let Some((session, _)) = self.sessions.session_for(peer) else { return };
        for numbers in [CHECKSUMMED, SEGMENTED, CONTROL..CONTROL + 1] {
            tunnel.engine.probe_in_batch(session, &requests(nonce, numbers), SEGMENT_LEN + OVERHEAD);
        }
    }

    /// quinn sends consecutive packets of one length as a batch. So each probe is too long to share a packet
    /// with another. The control goes first and is a little shorter, which keeps it out of the batch.
    pub(super) fn send_quic_round(&self, peer: PeerName, nonce: u64) {
        let Some((session, _)) = self.sessions.session_for(peer) else { return };
        let Some(quic) = self.quic_connection(peer) else { return };
        // More than half of a packet, with room to spare if the MTU shrinks.
        let len = quic.max_datagram() * 2 / 3;
        let egress = Egress::Quic(quic.clone());

        let control = ProbePacket::request(nonce, CONTROL);
        let control_len = len.saturating_sub(QUIC_CONTROL_MARGIN);
        self.send_in_session(session, &egress, control, Padding::UpTo(control_len));
        for number in CHECKSUMMED.chain(SEGMENTED) {
            self.send_in_session(session, &egress, ProbePacket::request(nonce, number), Padding::UpTo(len));
        }
    }
}

fn requests(nonce: u64, numbers: Range<u32>) -> Vec<[u8; PROBE_LEN]> {
    numbers.map(|number| ProbePacket::request(nonce, number).to_bytes()).collect()
}
