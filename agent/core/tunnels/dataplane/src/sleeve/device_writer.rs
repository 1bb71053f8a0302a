//! Checks the source addresses of decrypted packets, and writes the packets to the device `weave-tun`.
//!
//! If the kernel refuses a type of GSO packet, the packet is written in segments. That type is then no longer
//! *coalesced*: consecutive packets of a flow are not joined to one GSO packet any more.
//!
//! Errors are counted and not logged, because each packet can cause one.

use std::net::IpAddr;

use weave_kernel::tun::Queue;
use weave_proto::Cidr;
use weave_sleeve::decapsulate::{Coalescing, PacketSink};
use weave_sleeve::segment::{Segmenter, TunPacket};
use weave_sleeve::vnet::{Gso, VnetHeader};

use super::counters::Counters;
use super::table::Table;

/// Numbers of packets that were written to the device.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DeliveredCounts {
    /// All packets. A GSO packet counts as one.
    pub(super) packets: usize,
    /// *Bursts* are GSO packets of UDP. Their segments reach a socket all at once.
    pub(super) bursts: usize,
}

/// Decides which source addresses the packets of one peer may have.
pub(super) struct SourceFilter<'a> {
    table: &'a Table,
    /// The peer's index in `table.peers`. `None` if it owns no address.
    slot: Option<u32>,
    /// Source addresses that every peer may use, while the cluster migrates from another network.
    old_range: Option<&'a Cidr>,
    accepted: u64,
}

impl<'a> SourceFilter<'a> {
    #[inline]
    pub(super) const fn new(table: &'a Table, slot: Option<u32>, old_range: Option<&'a Cidr>) -> Self {
        Self { table, slot, old_range, accepted: 0 }
    }

    /// Returns a filter for a writer that only flushes packets whose source is checked already.
    #[inline]
    pub(super) const fn refusing_all(table: &'a Table) -> Self {
        Self::new(table, None, None)
    }

    /// Returns the number of packets that have passed the filter.
    #[inline]
    pub(super) const fn accepted(&self) -> u64 {
        self.accepted
    }

    #[inline]
    fn allows(&self, source: IpAddr) -> bool {
        let is_of_peer = self.slot.is_some_and(|slot| self.table.ranges.lookup(source) == Some(slot));
        is_of_peer
            || self.old_range.is_some_and(|range| range.contains(source))
            || self.slot.is_some_and(|slot| self.table.accepts_reply(slot, source))
    }
}

/// Writes the packets of one peer to the device.
pub(super) struct DeviceWriter<'a> {
    pub(super) tun: &'a Queue,
    /// The engine's counters, not the peer's: a write may flush a coalesced packet that came from another
    /// peer.
    pub(super) count: &'a Counters,
    pub(super) sources: SourceFilter<'a>,
    /// Disabled for the types of GSO packets that the device refuses.
    pub(super) coalescing: &'a mut Coalescing,
    pub(super) delivered: &'a mut DeliveredCounts,
}

impl PacketSink for DeviceWriter<'_> {
    #[inline]
    fn accepts_source(&mut self, source: IpAddr) -> bool {
        let is_allowed = self.sources.allows(source);
        self.sources.accepted += u64::from(is_allowed);
        is_allowed
    }

    #[inline]
    fn deliver(&mut self, frame: &mut [u8]) {
        self.delivered.packets += 1;
        self.delivered.bursts += usize::from(is_burst(frame));
        match self.tun.write(frame) {
            Ok(()) => self.count.device_writes.increment(),
            // The kernel returns EINVAL for a type of GSO that it does not know.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => self.deliver_segments(frame),
            Err(_) => self.count.device_write_failures.increment(),
        }
    }
}

impl DeviceWriter<'_> {
    /// Segments a GSO packet that the kernel does not support, and disables coalescing for its type.
    fn deliver_segments(&mut self, frame: &mut [u8]) {
        let Ok(packet) = TunPacket::parse(frame) else { return self.count.device_write_failures.increment() };
        let vnet = packet.vnet;
        let inner = packet.inner;
        match vnet.gso {
            // The kernel has refused a plain packet, so segments would not help.
            Gso::None => return self.count.device_write_failures.increment(),
            Gso::TcpV4 | Gso::TcpV6 => self.coalescing.tcp = false,
            Gso::Udp => self.coalescing.udp = false,
        }

        let single = VnetHeader { gso: Gso::None, gso_size: 0, ..vnet };
        // No path limits the length here, so the segments keep the packet's `gso_size`.
        let Ok(mut segmenter) = Segmenter::new(packet, usize::MAX) else {
            return self.count.device_write_failures.increment();
        };
        self.count.device_splits.increment();
        while let Some((_, segment)) = segmenter.next_segment() {
            inner.fill_in_headers(segment);
            match self.tun.write_parts(&single.to_bytes(), segment) {
                Ok(()) => self.count.device_writes.increment(),
                Err(_) => self.count.device_write_failures.increment(),
            }
        }
    }
}

/// Returns true if the frame is a GSO packet of UDP.
#[inline]
pub(super) fn is_burst(frame: &[u8]) -> bool {
    let vnet = frame.first_chunk().and_then(|head| VnetHeader::parse(head).ok());
    vnet.is_some_and(|vnet| vnet.gso == Gso::Udp)
}

/// Handles a GSO packet as if the kernel had refused it.
#[cfg(test)]
pub(super) fn refuse_gso(tun: &Queue, count: &Counters, frame: &mut [u8]) -> Coalescing {
    let mut coalescing = Coalescing { tcp: true, udp: true };
    let table = Table::default();
    let mut delivered = DeliveredCounts::default();
    let sources = SourceFilter::refusing_all(&table);
    let mut device =
        DeviceWriter { tun, count, sources, coalescing: &mut coalescing, delivered: &mut delivered };
    device.deliver_segments(frame);
    coalescing
}
