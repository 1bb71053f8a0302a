//! Decrypts received records and writes their packets to the device.
//!
//! A *run* is a buffer with several datagrams of the same length, as UDP GRO returns them. Runs come from a
//! UDP socket ([`super::inbound`]) or a QUIC connection ([`super::quic`]).
//!
//! A datagram is either a record or a *relay frame*: a record behind a header that names its final receiver.
//! [`relay`] handles those frames. To *open* a record is to decrypt it. Consecutive packets of a flow are
//! *coalesced*: written to `weave-tun` as one GSO packet. An *epoch* is one generation of a session's keys.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use weave_kernel::tun::Queue;
use weave_os::sync::lock;
use weave_sleeve::decapsulate::{Coalescing, Decapsulator, Opened, Record};
use weave_sleeve::ecn::Ecn;
use weave_sleeve::header::{Header, OVERHEAD};
use weave_sleeve::keys::AuthenticationFailed;
use weave_sleeve::relay::RelayHeader;
use weave_sleeve::replay::Replayed;

use super::counters::Counters;
use super::device_writer::{DeliveredCounts, DeviceWriter, SourceFilter};
use super::endpoint::RecordSource;
use super::shared::{Event, Shared, Worker};
use super::socket::Socket;
use super::table::{ReceiveQueue, ReceiveSession, Table};

mod relay;

/// The properties that all datagrams of a run share.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunInfo {
    pub(super) source: RecordSource,
    /// Length of each datagram in bytes. The last one may be shorter. Never 0 in a run with data.
    pub(super) segment: usize,
    /// The IPv4 TOS or IPv6 traffic class byte. Zero if it is unknown.
    pub(super) traffic_class: u8,
}

pub(super) struct RecordReceiver {
    tun: Arc<Queue>,
    socket: Arc<Socket>,
    shared: Arc<Shared>,
    /// The table of the last run. It only serves to notice a new one.
    last_table: Weak<Table>,
    decapsulator: Decapsulator,
    coalescing: Coalescing,
    delivered: DeliveredCounts,
}

/// Where the records of one batch come from. They share a key and a replay window.
struct BatchOrigin<'a> {
    session: &'a ReceiveSession,
    queue: &'a ReceiveQueue,
    /// The header of the first record.
    first: Header,
    info: &'a RunInfo,
}

impl BatchOrigin<'_> {
    /// Returns whether a record has the session, the queue and the epoch of the first one.
    #[inline]
    const fn includes(&self, header: &Header) -> bool {
        header.receiver == self.first.receiver
            && header.queue == self.first.queue
            && header.epoch == self.first.epoch
    }
}

/// What the authentic records of one batch have contained.
#[derive(Default)]
struct OpenedBatch {
    records: u64,
    /// Packets with a source address of the peer.
    packets: u64,
    packet_bytes: usize,
    /// The epoch of this node's keys that the last authentic record confirms. `None` without such a record.
    confirmed: Option<u8>,
    /// Whether a record was newer than all earlier ones of its queue.
    has_newest: bool,
}

impl RecordReceiver {
    pub(super) fn new(worker: &Worker) -> Self {
        let Worker { tun, socket, shared, .. } = worker.clone();
        // Writing GSO packets needs no offload of the device. The first write shows whether the kernel
        // supports them.
        let coalescing = Coalescing { tcp: true, udp: true };
        let decapsulator = Decapsulator::new(coalescing);
        let delivered = DeliveredCounts::default();
        Self { tun, socket, shared, last_table: Weak::new(), decapsulator, coalescing, delivered }
    }

    /// Handles a run. Relay frames for other peers are changed in place and forwarded.
    pub(super) fn receive_run(&mut self, datagrams: &mut [u8], info: &RunInfo) {
        let table = self.shared.table.load();
        if Arc::as_ptr(&table) != self.last_table.as_ptr() {
            self.flush();
            self.last_table = Arc::downgrade(&table);
        }
        let count = &self.shared.count;
        count.batches_received.increment();
        count.bytes_received.add(datagrams.len() as u64);

        let mut rest = datagrams;
        while !rest.is_empty() {
            let is_relayed = RelayHeader::is_relay_frame(rest);
            let len = leading_len(rest, info.segment, |datagram| {
                RelayHeader::is_relay_frame(datagram) == is_relayed
            });
            let (same_kind, behind) = rest.split_at_mut(len);
            rest = behind;
            if is_relayed {
                self.receive_relay_frames(&table, same_kind, info);
            } else {
                self.receive_records(&table, same_kind.chunks(info.segment), info);
            }
        }
    }

    /// Writes the packet that is still being coalesced. Must be called when there is nothing more to receive.
    pub(super) fn flush(&mut self) {
        let table = self.shared.table.load();
        let mut device = DeviceWriter {
            tun: &self.tun,
            count: &self.shared.count,
            sources: SourceFilter::refusing_all(&table),
            coalescing: &mut self.coalescing,
            delivered: &mut self.delivered,
        };
        self.decapsulator.flush(&mut device);
    }

    /// Returns what was written to the device since the last call.
    #[inline]
    pub(super) fn take_delivered(&mut self) -> DeliveredCounts {
        std::mem::take(&mut self.delivered)
    }

    /// Decrypts records.
    fn receive_records<'r>(
        &mut self,
        table: &Table,
        records: impl Iterator<Item = &'r [u8]>,
        info: &RunInfo,
    ) {
        let mut rest = records.peekable();
        while let Some(record) = rest.peek() {
            let Some(origin) = self.find_origin(table, record, info) else {
                rest.next();
                continue;
            };
            self.receive_batch(table, &origin, &mut rest);
        }
    }

    /// Finds the session and the key for a record. Counts the record as unknown if there are none.
    #[inline]
    fn find_origin<'a>(&self, table: &'a Table, record: &[u8], info: &'a RunInfo) -> Option<BatchOrigin<'a>> {
        if let Ok(first) = Header::parse(record)
            && let Some(session) = table.session(first.receiver)
        {
            if let Some(keys) = session.keys(first.epoch)
                && let Some(queue) = keys.queues.get(usize::from(first.queue))
            {
                return Some(BatchOrigin { session, queue, first, info });
            }
            session.status.count.unknown_records.increment();
        } else {
            self.shared.count.unknown_records.increment();
        }
        None
    }

    /// Handles the next records of the same session, queue and epoch. Normally that is the entire batch.
    fn receive_batch<'r>(
        &mut self,
        table: &Table,
        origin: &BatchOrigin<'_>,
        records: &mut std::iter::Peekable<impl Iterator<Item = &'r [u8]>>,
    ) {
        let BatchOrigin { session, first, info, .. } = *origin;
        let count = &*session.status.count;
        let opened = self.open_batch(table, origin, records);
        count.records_opened.add(opened.records);
        count.packets_opened.add(opened.packets);
        count.packet_bytes_opened.add(opened.packet_bytes as u64);
        // The device may have refused a type of GSO packet during this batch.
        self.decapsulator.set_coalescing(self.coalescing);
        if let Some(confirmed) = opened.confirmed {
            session.status.received.fetch_add(opened.records, Ordering::Relaxed);
            // Only the newest record may change the peer's address: an older one can come from its former
            // address.
            let newest_source = if opened.has_newest { Some(info.source) } else { None };
            self.update_session(session, &first, confirmed, newest_source);
        }
        count_drops(&mut self.decapsulator, count);
    }

    /// Decrypts the next records of one origin, and writes their packets to the device. Counts the replayed
    /// and forged ones.
    #[inline]
    fn open_batch<'r>(
        &mut self,
        table: &Table,
        origin: &BatchOrigin<'_>,
        records: &mut std::iter::Peekable<impl Iterator<Item = &'r [u8]>>,
    ) -> OpenedBatch {
        let BatchOrigin { session, queue, info, .. } = *origin;
        let count = &*session.status.count;
        let Self { tun, shared, coalescing, delivered, .. } = self;
        let sources = SourceFilter::new(table, session.slot, shared.old_range.get());
        let mut device = DeviceWriter { tun, count: &shared.count, sources, coalescing, delivered };

        let mut window = lock(&queue.window);
        let next_counter_before = window.next_counter();
        let outer = Ecn::of(info.traffic_class);
        let mut opened = OpenedBatch::default();
        while let Some(record) = records.peek() {
            // `find_origin` has parsed the first record, so each call consumes at least that one. It also
            // counts the malformed record that ends a batch.
            let Ok(record) = Record::parse(record, outer) else { break };
            let header = record.header;
            if !origin.includes(&header) {
                break;
            }
            records.next();

            if !window.is_fresh(header.counter) {
                count.replayed.increment();
                continue;
            }
            match self.decapsulator.open(&record, &queue.key, &mut device) {
                Ok(Opened::Packets) => opened.packet_bytes += record.bytes.len().saturating_sub(OVERHEAD),
                Ok(Opened::Probe(plain)) => shared.emit(Event::Probe {
                    peer: session.peer,
                    session: session.index,
                    from: info.source,
                    content: plain.into(),
                }),
                Err(AuthenticationFailed) => {
                    count.forged.increment();
                    continue;
                }
            }

            // Cannot fail: the counter was fresh, and the window is still locked.
            let _: Result<(), Replayed> = window.mark_received(header.counter);
            opened.records += 1;
            opened.confirmed = Some(header.confirmed);
        }
        self.decapsulator.end_batch(&mut device);
        opened.packets = device.sources.accepted();
        opened.has_newest = window.next_counter() > next_counter_before;
        opened
    }

    /// Reports a new epoch, a new confirmation or a new address of the peer. Most batches have none.
    #[inline]
    fn update_session(
        &self,
        session: &ReceiveSession,
        header: &Header,
        confirmed: u8,
        source: Option<RecordSource>,
    ) {
        let status = &session.status;
        if header.epoch != status.opened_epoch.load(Ordering::Relaxed) {
            self.shared.on_opened(session.index, header.epoch);
        }
        let is_confirmation_known = status.ever_confirmed.load(Ordering::Relaxed)
            && status.confirmed_epoch.load(Ordering::Relaxed) == confirmed;
        if !is_confirmation_known {
            self.shared.on_confirmed(session.index, confirmed);
        }
        if let Some(RecordSource::Udp(port, from)) = source
            && session.remote[port] != from.into()
        {
            self.shared.on_roamed(session, port, from);
        }
    }
}

/// Returns the length of the first datagrams of a run for which `holds` returns true, in bytes.
#[inline]
fn leading_len(run: &[u8], segment: usize, holds: impl Fn(&[u8]) -> bool) -> usize {
    run.chunks(segment).take_while(|datagram| holds(datagram)).map(<[u8]>::len).sum()
}

fn count_drops(decapsulator: &mut Decapsulator, count: &Counters) {
    let dropped = decapsulator.take_drop_counts();
    if dropped.malformed > 0 {
        count.malformed.add(dropped.malformed);
    }
    if dropped.source > 0 {
        count.foreign_source.add(dropped.source);
    }
    if dropped.congested > 0 {
        count.congestion_drops.add(dropped.congested);
    }
}
