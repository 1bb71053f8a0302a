//! Groups datagrams into *batches*, and sends several batches with one system call.
//!
//! A batch is what one send with `UDP_SEGMENT` accepts: datagrams of one length and one traffic class, of
//! which only the last may be shorter.

use etherparse::{Ipv6Header, UdpHeader};

use crate::relay::RELAYED_OVERHEAD;

/// Maximum number of records in a batch. All kernels with `UDP_SEGMENT` accept as many.
pub const MAX_RECORDS: usize = 64;

/// Maximum length of a batch: the UDP payload that an IPv6 packet can have. Over IPv4, a little more would
/// fit.
pub const MAX_BATCH_LEN: usize = u16::MAX as usize - Ipv6Header::LEN - UdpHeader::LEN;

/// Maximum number of batches for one system call. They have about 500 KB, and so stay in the processor's
/// cache.
pub const MAX_BATCHES: usize = 8;

/// Datagrams for one send with `UDP_SEGMENT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Batch<'b> {
    /// The datagrams, without gaps.
    pub datagrams: &'b [u8],
    /// Length of each datagram. The last one may be shorter.
    pub segment: usize,
    /// The IPv4 TOS or IPv6 traffic class byte for the outer IP header: the DSCP and ECN of all packets in
    /// the batch.
    pub traffic_class: u8,
}

/// Sends batches to the peer.
pub trait Transmit {
    /// Sends at most [`MAX_BATCHES`] batches in this order.
    fn transmit(&mut self, batches: &[Batch<'_>]);
}

/// A [`Batch`] without its bytes.
#[derive(Clone, Copy, Default)]
struct BatchShape {
    len: usize,
    segment: usize,
    traffic_class: u8,
}

/// The batches that wait to be sent. The last one is *open*: further datagrams can be added to it.
pub(super) struct BatchBuffer {
    /// The complete batches, then the open one, without gaps.
    datagrams: Box<[u8]>,
    /// The first `complete_count` elements are in use.
    complete: [BatchShape; MAX_BATCHES],
    complete_count: usize,
    open: BatchShape,
    /// Where the open batch starts in `datagrams`.
    open_start: usize,
    open_records: usize,
}

impl BatchBuffer {
    pub(super) fn new() -> Self {
        Self {
            datagrams: vec![0; MAX_BATCHES * MAX_BATCH_LEN + RELAYED_OVERHEAD].into_boxed_slice(),
            complete: [BatchShape::default(); MAX_BATCHES],
            complete_count: 0,
            open: BatchShape::default(),
            open_start: 0,
            open_records: 0,
        }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.complete_count == 0 && self.open_records == 0
    }

    /// Returns the traffic class that the next datagram gets.
    #[inline]
    pub(super) const fn traffic_class(&self) -> u8 {
        self.open.traffic_class
    }

    /// Completes the open batch, and gives the following datagrams this traffic class.
    #[inline]
    pub(super) fn change_traffic_class(&mut self, traffic_class: u8, out: &mut impl Transmit) {
        self.end_batch(out);
        self.open.traffic_class = traffic_class;
    }

    /// Adds a datagram of `len` bytes to the open batch, or to the next one if it does not fit. `write` fills
    /// in its bytes. `len` must be at most [`MAX_BATCH_LEN`].
    #[inline]
    pub(super) fn push(&mut self, len: usize, write: impl FnOnce(&mut [u8]), out: &mut impl Transmit) {
        if self.open_records > 0 && (len > self.open.segment || !self.has_room(len)) {
            self.end_batch(out);
        }
        if self.open_records == 0 {
            self.open.segment = len;
        }

        let at = self.open_start + self.open.len;
        write(&mut self.datagrams[at..at + len]);
        self.open.len += len;
        self.open_records += 1;

        // After a shorter datagram, no other may follow in the same batch.
        if len < self.open.segment || !self.has_room(self.open.segment) {
            self.end_batch(out);
        }
    }

    /// Returns whether the open batch can take another datagram of `len` bytes.
    #[inline]
    const fn has_room(&self, len: usize) -> bool {
        self.open_records < MAX_RECORDS && self.open.len + len <= MAX_BATCH_LEN
    }

    /// Sends one datagram of `len` bytes at once, without a traffic class. It uses the buffer, which must be
    /// empty.
    pub(super) fn send_single(&mut self, len: usize, write: impl FnOnce(&mut [u8]), out: &mut impl Transmit) {
        debug_assert!(self.is_empty());
        let datagram = &mut self.datagrams[..len];
        write(datagram);
        out.transmit(&[Batch { datagrams: datagram, segment: len, traffic_class: 0 }]);
    }

    /// Sends all batches, including the open one.
    #[inline]
    pub(super) fn flush(&mut self, out: &mut impl Transmit) {
        self.end_batch(out);
        self.transmit_complete(out);
    }

    /// Completes the open batch. Sends the batches if [`MAX_BATCHES`] are complete.
    #[inline]
    fn end_batch(&mut self, out: &mut impl Transmit) {
        if self.open_records == 0 {
            return;
        }
        self.complete[self.complete_count] = self.open;
        self.complete_count += 1;
        self.open_start += self.open.len;
        self.open.len = 0;
        self.open_records = 0;
        if self.complete_count == MAX_BATCHES {
            self.transmit_complete(out);
        }
    }

    /// Sends the complete batches. The open one must be empty.
    #[inline]
    fn transmit_complete(&mut self, out: &mut impl Transmit) {
        if self.complete_count == 0 {
            return;
        }

        // Mapping the whole array needs no allocation. The elements after `complete_count` have stale
        // lengths, but `rest` is empty by then, and they are not sent.
        let mut rest = &self.datagrams[..self.open_start];
        let batches = self.complete.map(|BatchShape { len, segment, traffic_class }| {
            let (datagrams, following) = rest.split_at(len.min(rest.len()));
            rest = following;
            Batch { datagrams, segment, traffic_class }
        });
        out.transmit(&batches[..self.complete_count]);

        self.complete_count = 0;
        self.open_start = 0;
    }
}
