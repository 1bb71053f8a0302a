//! Keeps the batches that wait for a QUIC connection. Each queue of `weave-tun` has its own list, served
//! round-robin.
//!
//! A *batch* is a buffer with several encrypted datagrams. The packet threads encrypt faster than quinn
//! sends, so a stream fills its list. Small requests use another queue, the express queue. So they wait for
//! at most one batch of each other queue.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;
use weave_links::Protocol;

/// Maximum number of bytes that wait per queue: a dozen GSO packets. More would only add delay.
const MAX_BYTES: usize = 1 << 20;
/// Replaces [`MAX_BYTES`] over TCP, which is for slower networks. This many bytes take 21 ms at 100 Mb/s.
const MAX_BYTES_OVER_TCP: usize = 256 << 10;

#[derive(Debug, PartialEq)]
pub(super) struct QueuedBatch {
    /// The datagrams, back to back.
    pub(super) datagrams: Bytes,
    /// The length of each datagram. The last one may be shorter.
    pub(super) segment: usize,
}

/// The queue has no room for a batch.
#[derive(Debug)]
pub(super) struct QueueFull;

pub(super) struct Backlog {
    max_bytes: usize,
    queues: BTreeMap<u8, Queue>,
    last_served: u8,
}

#[derive(Default)]
struct Queue {
    batches: VecDeque<QueuedBatch>,
    bytes: usize,
}

impl Backlog {
    pub(super) const fn new(protocol: Protocol) -> Self {
        let max_bytes = match protocol {
            Protocol::Udp => MAX_BYTES,
            Protocol::Tcp => MAX_BYTES_OVER_TCP,
        };
        Self { max_bytes, queues: BTreeMap::new(), last_served: 0 }
    }

    /// Adds a batch to the end of a queue.
    pub(super) fn push(&mut self, queue: u8, batch: QueuedBatch) -> Result<(), QueueFull> {
        let queue = self.queues.entry(queue).or_default();
        if queue.bytes + batch.datagrams.len() > self.max_bytes {
            return Err(QueueFull);
        }
        queue.bytes += batch.datagrams.len();
        queue.batches.push_back(batch);
        Ok(())
    }

    /// Takes the oldest batch of the next queue that has one.
    pub(super) fn pop(&mut self) -> Option<QueuedBatch> {
        let after_last = self.queues.range((Excluded(self.last_served), Unbounded));
        let (&next, _) = after_last.chain(&self.queues).find(|(_, queue)| !queue.batches.is_empty())?;
        self.last_served = next;
        let queue = self.queues.get_mut(&next)?;
        let batch = queue.batches.pop_front()?;
        queue.bytes -= batch.datagrams.len();
        Some(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The segment length identifies the batch.
    fn batch(number: usize) -> QueuedBatch {
        QueuedBatch { datagrams: Bytes::from(vec![0; MAX_BYTES / 4]), segment: number }
    }

    #[test]
    fn queues_take_turns_and_keep_their_order() {
        let mut backlog = Backlog::new(Protocol::Udp);
        for (queue, number) in [(1, 10), (1, 11), (1, 12), (2, 20), (2, 21)] {
            assert!(backlog.push(queue, batch(number)).is_ok());
        }
        assert_eq!(backlog.pop(), Some(batch(10)));
        assert!(backlog.push(0, batch(1)).is_ok());
        let rest: Vec<_> = std::iter::from_fn(|| backlog.pop()).map(|batch| batch.segment).collect();
        assert_eq!(rest, [20, 1, 11, 21, 12]);
    }

    #[test]
    fn full_queue_refuses_only_its_own_batches() {
        let mut backlog = Backlog::new(Protocol::Udp);
        assert!((0..4).all(|number| backlog.push(1, batch(number)).is_ok()));
        assert!(backlog.push(1, batch(4)).is_err());
        assert!(backlog.push(0, batch(5)).is_ok());
        assert_eq!(backlog.pop(), Some(batch(0)));
        assert!(backlog.push(1, batch(6)).is_ok());
    }
}
