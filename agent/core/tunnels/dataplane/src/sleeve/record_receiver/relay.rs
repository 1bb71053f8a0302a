//! Handles received relay frames: decrypts those for this node, and forwards the others.
//!
//! A *relay frame* is a record behind a header that names its final receiver. A *run* is a buffer with
//! several frames of the same length. Frames are forwarded in place and without decryption, and only if they
//! come from a peer with a session.

use std::sync::atomic::Ordering;

use weave_sleeve::encapsulate::Batch;
use weave_sleeve::relay::{HopLimitExceeded, RELAY_LEN, RelayHeader};

use super::{RecordReceiver, RunInfo, leading_len};
use crate::sleeve::endpoint::RecordSource;
use crate::sleeve::table::{ReceiveSession, Table};

impl RecordReceiver {
    /// Handles relay frames. Consecutive frames with the same next hop are handled together.
    pub(super) fn receive_relay_frames(&mut self, table: &Table, frames: &mut [u8], info: &RunInfo) {
        let segment = info.segment;
        let mut rest = frames;
        while !rest.is_empty() {
            let first_len = segment.min(rest.len());
            let Ok(header) = RelayHeader::parse(&rest[..first_len]) else {
                self.shared.count.relay_refused.increment();
                rest = &mut rest[first_len..];
                continue;
            };
            let len = leading_len(rest, segment, |frame| has_same_next_hop(&header, frame)).max(first_len);
            let (run, behind) = rest.split_at_mut(len);
            rest = behind;

            let Some(frame) = accept_frame(table, header, &info.source) else {
                self.shared.count.relay_refused.add(len.div_ceil(segment) as u64);
                continue;
            };
            if frame.header.to == self.shared.name {
                let info = RunInfo { source: RecordSource::Relay(frame.previous_hop.peer), ..*info };
                let records = run.chunks(segment).filter_map(|frame| frame.get(RELAY_LEN..));
                self.receive_records(table, records, &info);
            } else {
                self.forward(table, run, &frame, info);
            }
        }
    }

    /// Forwards frames with the same next hop.
    fn forward(&self, table: &Table, run: &mut [u8], frame: &AcceptedFrame<'_>, info: &RunInfo) {
        let AcceptedFrame { header, previous_hop } = frame;
        let count = &previous_hop.status.count;
        let frames = run.len().div_ceil(info.segment) as u64;
        let Some(route) = table.relay_route(header.to) else { return count.relay_no_route.add(frames) };
        let leads_back = route.next == previous_hop.peer || route.next == header.from;
        if leads_back {
            return count.relay_loops.add(frames);
        }
        if let Err(HopLimitExceeded) = rewrite_headers(run, info.segment, route.receiver) {
            return count.relay_loops.add(frames);
        }

        count.relayed.add(frames);
        route.status.relayed.fetch_add(frames, Ordering::Relaxed);
        let batch = Batch { datagrams: run, segment: info.segment, traffic_class: info.traffic_class };
        route.endpoint.send(&self.socket, &[batch], &route.status.count);
    }
}

/// A relay frame from a peer with a session.
struct AcceptedFrame<'t> {
    header: RelayHeader,
    previous_hop: &'t ReceiveSession,
}

/// Finds the session with the peer that sent a relay frame. `None` if the frame names no session, or does not
/// come from the address or connection of the session's peer.
#[inline]
fn accept_frame<'t>(
    table: &'t Table,
    header: RelayHeader,
    source: &RecordSource,
) -> Option<AcceptedFrame<'t>> {
    let session = table.session(header.receiver)?;
    let is_from_peer = match source {
        RecordSource::Udp(port, from) => session.remote[*port] == (*from).into(),
        RecordSource::Quic(peer) => session.peer == *peer,
        RecordSource::Relay(_) => false,
    };
    if is_from_peer { Some(AcceptedFrame { header, previous_hop: session }) } else { None }
}

/// Returns whether `frame` goes where the one with the header `first` does. False if it is malformed.
#[inline]
fn has_same_next_hop(first: &RelayHeader, frame: &[u8]) -> bool {
    RelayHeader::parse(frame).is_ok_and(|header| first.has_same_next_hop(&header))
}

/// Prepares each frame of a run for the next hop, which knows its session by `receiver`.
#[inline]
fn rewrite_headers(run: &mut [u8], segment: usize, receiver: u32) -> Result<(), HopLimitExceeded> {
    for frame in run.chunks_mut(segment) {
        RelayHeader::forward_in_place(frame, receiver)?;
    }
    Ok(())
}
