//! Encrypts and sends the driver's probes.
//!
//! Unlike the packets of pods, a probe can name any open session and any transport. So it is sent from the
//! locked state, and not by the table of the packet threads.

use weave_sleeve::relay::RelayHeader;

use super::{EngineState, ResolvedEgress};
use crate::sleeve::endpoint::{Egress, Endpoint, EndpointWriter, JoinedRecords};
use crate::sleeve::socket::{SendOutcome, Socket};

impl EngineState {
    /// Sends a probe. Returns true if it was sent.
    pub(in crate::sleeve) fn probe(&mut self, probe: ProbeRequest<'_>, socket: &Socket) -> bool {
        let ProbeRequest { session: index, egress, content, len } = probe;
        let Some(session) = self.sessions.get(&index) else { return false };
        let Some(ResolvedEgress { endpoint, relay_header }) = self.resolve_egress(session, egress) else {
            return false;
        };
        let relay_bytes = relay_header.map(RelayHeader::to_bytes);
        let prefix: &[u8] = match &relay_bytes {
            Some(header) => header,
            None => &[],
        };
        let Some(params) = session.probe_params(len, prefix) else {
            return false;
        };

        let mut out = EndpointWriter::new(socket, &endpoint, &session.status.count);
        // A probe that cannot be encrypted counts as lost. The control plane repeats it.
        if self.encapsulator.push_probe(content, len, &params, &mut out).is_err() {
            return false;
        }
        let is_sent = out.outcome() == SendOutcome::Accepted;

        if let Some(session) = self.sessions.get_mut(&index) {
            session.on_probe_sealed();
        }
        is_sent
    }

    /// Sends probes of `len` bytes each by UDP, as one batch. Sends none if one cannot be encrypted, because
    /// a partial batch would look like a faulty NIC.
    pub(in crate::sleeve) fn probe_in_batch(
        &mut self,
        index: u32,
        contents: &[impl AsRef<[u8]>],
        len: usize,
        socket: &Socket,
    ) {
        let Some(session) = self.sessions.get_mut(&index) else { return };
        let mut records = JoinedRecords::default();
        for content in contents {
            let Some(params) = session.probe_params(len, &[]) else { return };
            if self.encapsulator.push_probe(content.as_ref(), len, &params, &mut records).is_err() {
                return;
            }
            session.on_probe_sealed();
        }
        let endpoint = Endpoint::Udp(session.destination());
        endpoint.send(socket, &[records.batch(len)], &session.status.count);
    }
}

/// A probe to send, with its session and its transport.
#[derive(Clone, Copy)]
pub(in crate::sleeve) struct ProbeRequest<'a> {
    pub(in crate::sleeve) session: u32,
    pub(in crate::sleeve) egress: &'a Egress,
    pub(in crate::sleeve) content: &'a [u8],
    /// Length of the datagram in bytes.
    pub(in crate::sleeve) len: usize,
}
