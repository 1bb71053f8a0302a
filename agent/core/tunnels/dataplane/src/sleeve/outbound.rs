//! Reads packets from one queue of the device `weave-tun`, encrypts them and sends them to peers.
//!
//! Consecutive packets to one peer are collected in a *batch*, which is sent with one system call. When the
//! device is empty, the last batch is sent even if it is not full. So no packet waits for a timer, and under
//! load one wake-up serves many packets.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use arc_swap::Cache;
use etherparse::Ipv6Header;
use weave_kernel::tun::Queue;
use weave_sleeve::encapsulate::{EncapsulateError, Encapsulator, SendParams};
use weave_sleeve::segment::TunPacket;
use weave_sleeve::vnet::VNET_LEN;

use super::counters::Counters;
use super::endpoint::EndpointWriter;
use super::shared::{Event, Shared, Turn, Worker};
use super::socket::Socket;
use super::table::{PeerSlot, SendRoute, Table};
use super::waiting::{Frame, Release};

/// Length of a virtio header and the longest packet. An IPv6 packet's length field does not count its header.
const BUFFER_LEN: usize = VNET_LEN + Ipv6Header::LEN + u16::MAX as usize;

/// Maximum number of packets that are read before the thread serves its socket again.
pub(super) const READS_PER_TURN: usize = 256;

pub(super) struct Outbound {
    queue: usize,
    tun: Arc<Queue>,
    socket: Arc<Socket>,
    shared: Arc<Shared>,
    encapsulator: Encapsulator,
    buffer: Box<[u8]>,
    /// The route of the packets in the present batch.
    route: Option<Arc<SendRoute>>,
    /// Only the first error of the device is logged, because each read may repeat it.
    has_logged_error: bool,
}

impl Outbound {
    pub(super) fn new(worker: Worker) -> Self {
        let Worker { queue, tun, socket, shared } = worker;
        let buffer = vec![0; BUFFER_LEN].into_boxed_slice();
        let encapsulator = Encapsulator::new();
        Self { queue, tun, socket, shared, encapsulator, buffer, route: None, has_logged_error: false }
    }

    /// Reads up to `limit` packets from the device, and sends them.
    pub(super) fn turn(&mut self, limit: usize) -> Turn {
        // The buffer moves out, because sending a packet in it borrows all of `self`.
        let mut buffer = std::mem::take(&mut self.buffer);
        let turn = self.read_and_push(&mut buffer, limit);
        self.buffer = buffer;
        self.flush();
        self.route = None;
        turn
    }

    fn read_and_push(&mut self, buffer: &mut [u8], limit: usize) -> Turn {
        // Checking it for a new table costs one atomic load.
        let mut table = None;
        for _ in 0..limit {
            match self.tun.read(buffer) {
                Ok(len) => {
                    self.shared.count.device_reads.increment();
                    let table = table.get_or_insert_with(|| Cache::new(Arc::clone(&self.shared.table)));
                    self.push_packet(&mut buffer[..len], table.load());
                }
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return Turn::Drained,
                Err(error) => {
                    // If the device was removed, the thread's next `poll` reports that.
                    if !self.has_logged_error {
                        self.has_logged_error = true;
                        tracing::debug!(%error, "cannot read from the tunnel device");
                    }
                    return Turn::Drained;
                }
            }
        }
        Turn::LimitReached
    }

    fn push_packet(&mut self, frame: &mut [u8], table: &Arc<Table>) {
        let count = &self.shared.count;
        let Ok(packet) = TunPacket::parse(frame) else { return count.unsendable.increment() };
        let Some(peer) = table.receiver(&packet) else {
            return count.no_route.increment();
        };
        let Some(route) = &peer.route else {
            let source = packet.inner.source(packet.bytes);
            return self.hold_back(peer, &Frame { source, bytes: frame }, table);
        };

        if !self.route.as_ref().is_some_and(|current| Arc::ptr_eq(current, route)) {
            self.flush();
            self.route = Some(Arc::clone(route));
        }
        let Some((params, mut out)) = prepare_send(route, self.queue, &self.socket) else {
            return peer.count.no_route.increment();
        };
        if let Err(error) = self.encapsulator.push(packet, &params, &mut out) {
            count_drop(error, &peer.count);
        }
    }

    /// Handles a packet without a route. It waits if the peer gets its session on demand, and is dropped
    /// otherwise.
    #[cold]
    fn hold_back(&mut self, peer: &PeerSlot, frame: &Frame<'_>, table: &Arc<Table>) {
        let Some(name) = peer.on_demand else { return peer.count.no_route.increment() };
        self.flush();

        let mut waiting = self.shared.waiting();
        let now = Instant::now();
        let is_report_due = waiting.push(name, &peer.count, frame, now);
        if is_report_due {
            self.shared.emit(Event::Demand(name));
        }

        // The route may have come since this thread read the table. Nothing else would send the packet then.
        let newest = self.shared.table.load_full();
        if !Arc::ptr_eq(&newest, table) {
            let send =
                |frame: &mut [u8]| send_now(frame, &newest, self.queue, &self.socket, &mut self.encapsulator);
            waiting.release(send, now);
        }
    }

    fn flush(&mut self) {
        let Some(route) = &self.route else { return };
        if self.encapsulator.is_empty() {
            return;
        }
        let Some((params, mut out)) = prepare_send(route, self.queue, &self.socket) else { return };
        if let Err(error) = self.encapsulator.flush(&params, &mut out) {
            count_drop(error, &route.status.count);
        }
    }
}

/// Sends one packet that has waited for a session. `encapsulator` must be empty.
pub(super) fn send_now(
    frame: &mut [u8],
    table: &Table,
    queue: usize,
    socket: &Socket,
    encapsulator: &mut Encapsulator,
) -> Release {
    // `push_packet` has parsed the frame before it began to wait.
    let Ok(packet) = TunPacket::parse(frame) else { return Release::KeepWaiting };
    let Some(peer) = table.receiver(&packet) else { return Release::KeepWaiting };
    let Some((params, mut out)) = peer.route.as_ref().and_then(|route| prepare_send(route, queue, socket))
    else {
        return Release::KeepWaiting;
    };

    let pushed = encapsulator.push(packet, &params, &mut out);
    let flushed = encapsulator.flush(&params, &mut out);
    if let Err(error) = pushed.and(flushed) {
        count_drop(error, &peer.count);
    }
    Release::Done
}

fn count_drop(error: EncapsulateError, count: &Counters) {
    match error {
        EncapsulateError::Segment(_) => count.unsendable.increment(),
        EncapsulateError::Exhausted(_) => count.exhausted.increment(),
    }
}

/// Returns the parameters to encrypt packets of this queue, and the writer for its batches. `None` if the
/// session has no queue.
#[inline]
fn prepare_send<'a>(
    route: &'a SendRoute,
    queue: usize,
    socket: &'a Socket,
) -> Option<(SendParams<'a>, EndpointWriter<'a>)> {
    let keys = &route.send_keys.keys;
    // The session may have fewer queues than the device. Some threads then share a key.
    let at = queue.checked_rem(keys.len())?;
    let key = keys.get(at)?;
    let confirmed = route.status.opened_epoch.load(Ordering::Relaxed);
    let relay_header = route.relay_headers.get(at).map_or(&[][..], |relay_header| relay_header);
    let out = EndpointWriter::new(socket, &route.endpoint, &route.status.count);
    let datagram_len = route.endpoint.max_datagram(route.datagram_len);
    Some((SendParams { key, confirmed, datagram_len, relay_header }, out))
}
