//! Keeps the first packets to a peer until there is a session with it.
//!
//! Some peers get a session only on *demand*: the engine reports that packets wait, and the driver then
//! negotiates keys. Only packets without a route get here, so other packets neither take the lock nor
//! allocate memory.
//!
//! A source address may hold at most half of the space that the other sources leave. So a flood of one pod
//! leaves room for the others.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_proto::PeerName;

use super::counters::Counters;

/// How long a packet waits. A handshake that is lost is repeated after a second.
const PACKET_LIFETIME: Duration = Duration::from_secs(3);

/// Each packet counts as at least so many bytes. So the limits of bytes also limit the number of packets.
const MIN_PACKET_BYTES: usize = 2 << 10;

/// Limits the packets to one peer: 64 small ones of a single source. Most senders wait for a reply to their
/// first packet.
const MAX_PEER_BYTES: usize = 256 << 10;

/// Limits the packets to all peers: 4,096 small ones.
const MAX_TOTAL_BYTES: usize = 8 << 20;

/// Minimum time between two reports that packets to a peer wait.
const DEMAND_INTERVAL: Duration = Duration::from_secs(1);

/// The packets that wait, by peer.
#[derive(Default)]
pub(super) struct WaitingPackets {
    peers: BTreeMap<PeerName, PeerQueue>,
    bytes: usize,
    bytes_by_source: BTreeMap<IpAddr, usize>,
}

/// A packet as it was read from the device, and its source address.
pub(super) struct Frame<'a> {
    pub(super) source: IpAddr,
    pub(super) bytes: &'a [u8],
}

/// The result of an attempt to send a waiting frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    /// The frame was sent, or was dropped and counted.
    Done,
    /// The frame still has no route.
    KeepWaiting,
}

struct WaitingFrame {
    expires_at: Instant,
    source: IpAddr,
    bytes: Box<[u8]>,
}

struct PeerQueue {
    /// The oldest comes first.
    frames: VecDeque<WaitingFrame>,
    bytes: usize,
    next_report: Instant,
    count: Arc<Counters>,
}

impl WaitingPackets {
    /// Keeps a frame, or counts it as dropped if it exceeds a limit. Returns true if the demand must be
    /// reported.
    pub(super) fn push(
        &mut self,
        peer: PeerName,
        count: &Arc<Counters>,
        frame: &Frame<'_>,
        now: Instant,
    ) -> bool {
        let queue = self.peers.entry(peer).or_insert_with(|| PeerQueue::new(Arc::clone(count), now));
        let source = frame.source;
        let bytes = counted_bytes(frame.bytes);
        let own_in_all = self.bytes_by_source.get(&source).copied().unwrap_or(0);
        let peer_share = share(MAX_PEER_BYTES, queue.bytes, queue.bytes_from(source));
        let total_share = share(MAX_TOTAL_BYTES, self.bytes, own_in_all);

        if bytes <= peer_share.min(total_share) {
            let expires_at = now + PACKET_LIFETIME;
            queue.frames.push_back(WaitingFrame { expires_at, source, bytes: frame.bytes.into() });
            self.bytes_by_source.insert(source, own_in_all + bytes);
            queue.bytes += bytes;
            self.bytes += bytes;
        } else {
            count.no_route.increment();
        }

        let is_due = now >= queue.next_report;
        if is_due {
            queue.next_report = now + DEMAND_INTERVAL;
        }
        is_due
    }

    /// Drops and counts the frames that are too old.
    pub(super) fn drop_expired(&mut self, now: Instant) {
        self.release(|_| Release::KeepWaiting, now);
    }

    /// Drops and counts the frames that are too old. Passes the others of each peer to `send`, oldest first,
    /// until one must keep waiting. The frames behind it wait, too.
    pub(super) fn release(&mut self, mut send: impl FnMut(&mut [u8]) -> Release, now: Instant) {
        for queue in self.peers.values_mut() {
            while let Some(WaitingFrame { expires_at, source, bytes: frame }) = queue.frames.front_mut() {
                if now >= *expires_at {
                    queue.count.no_route.increment();
                } else {
                    match send(frame) {
                        Release::Done => {}
                        Release::KeepWaiting => break,
                    }
                }
                let bytes = counted_bytes(frame);
                queue.bytes -= bytes;
                self.bytes -= bytes;
                self.bytes_by_source.entry(*source).and_modify(|own| *own -= bytes);
                queue.frames.pop_front();
            }
        }

        self.bytes_by_source.retain(|_, own| *own > 0);
        self.peers.retain(|_, queue| !queue.frames.is_empty() || now < queue.next_report);
    }
}

impl PeerQueue {
    const fn new(count: Arc<Counters>, now: Instant) -> Self {
        Self { frames: VecDeque::new(), bytes: 0, next_report: now, count }
    }

    fn bytes_from(&self, source: IpAddr) -> usize {
        let frames = self.frames.iter().filter(|frame| frame.source == source);
        frames.map(|frame| counted_bytes(&frame.bytes)).sum()
    }
}

/// Returns how many more bytes a source may add to a space of `max` bytes. Of the `used` ones, `own` are from
/// this source.
const fn share(max: usize, used: usize, own: usize) -> usize {
    // `own <= used <= max`, because no frame is kept that exceeds its share.
    let left_by_others = max - (used - own);
    (left_by_others / 2).saturating_sub(own)
}

fn counted_bytes(frame: &[u8]) -> usize {
    frame.len().max(MIN_PACKET_BYTES)
}

#[cfg(test)]
mod tests;
