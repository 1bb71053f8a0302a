//! Checks the source addresses of decrypted packets, and writes the packets to the device `weave-tun`.
//!
//! If the kernel refuses a type of GSO packet, the packet is written in segments, and that type is no longer
//! *coalesced*.

use std::net::IpAddr;

use weave_kernel::tun::Queue;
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

/// Writes the packets of one peer to the device.
pub(super) struct DeviceWriter<'a> {
    pub(super) tun: &'a Queue,
    /// The engine's counters, not the peer's: a write may flush a coalesced packet that came from another
    /// peer.
    pub(super) count: &'a Counters,
    pub(super) table: &'a Table,
    /// The sending peer's index in `table.peers`. `None` if it owns no address.
    pub(super) slot: Option<u32>,
    /// Source addresses that every peer may use, while the cluster migrates from another network.
    pub(super) old_range: Option<&'a weave_proto::Cidr>,
    /// Number of packets with a source address of the peer.
    pub(super) accepted: u64,
    /// Disabled for the types of GSO packets that the device refuses.
    pub(super) coalescing: &'a mut Coalescing,
    pub(super) delivered: &'a mut DeliveredCounts,
}

impl PacketSink for DeviceWriter<'_> {
    #[inline]
    fn accepts_source(&mut self, source: IpAddr) -> bool {
        let is_of_peer = self.slot.is_some_and(|slot| self.table.ranges.lookup(source) == Some(slot))
            || self.old_range.is_some_and(|range| range.contains(source));
        self.accepted += u64::from(is_of_peer);
        is_of_peer
    }

    #[inline]
    fn deliver(&mut self, frame: &mut [u8]) {
        self.delivered.packets += 1;
        self.delivered.bursts += usize::from(is_burst(frame));
        match self.tun.write(frame) {
            Ok(()) => self.count.device_writes.increment(),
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
            Gso::None => return self.count.device_write_failures.increment(),
            Gso::TcpV4 | Gso::TcpV6 => self.coalescing.tcp = false,
            Gso::Udp => self.coalescing.udp = false,
        }

        let single = VnetHeader { gso: Gso::None, gso_size: 0, ..vnet };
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
    DeviceWriter {
        tun,
        count,
        table: &table,
        slot: None,
        old_range: None,
        accepted: 0,
        coalescing: &mut coalescing,
        delivered: &mut delivered,
    }
    .deliver_segments(frame);
    coalescing
}
