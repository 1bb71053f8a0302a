//! Keeps the first packets to a peer until there is a session with it.
//!
//! Some peers get a session only on *demand*: the engine reports that packets wait, and the driver then negotiates keys.
//! Only packets without a route get here, so other packets neither take the lock nor allocate memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_proto::PeerName;

use super::counters::Counters;

/// How long a packet waits. A handshake that is lost is repeated after a second.
const PACKET_LIFETIME: Duration = Duration::from_secs(3);

/// Each packet counts as at least so many bytes. So the limits of bytes also limit the number of packets.
const MIN_PACKET_BYTES: usize = 2 << 10;

/// Limits the packets to one peer: 64 small ones. Most senders wait for a reply to their first packet.
const MAX_PEER_BYTES: usize = 128 << 10;

/// Limits the packets to all peers: 4,096 small ones.
const MAX_TOTAL_BYTES: usize = 8 << 20;

/// Minimum time between two reports that packets to a peer wait.
const DEMAND_INTERVAL: Duration = Duration::from_secs(1);

/// The packets that wait, by peer.
#[derive(Default)]
pub(super) struct WaitingPackets {
    peers: BTreeMap<PeerName, PeerQueue>,
    bytes: usize,
}

struct PeerQueue {
    /// The frames as they were read from the device, each with the time when it expires. The oldest comes first.
    frames: VecDeque<(Instant, Box<[u8]>)>,
    bytes: usize,
    next_report: Instant,
    count: Arc<Counters>,
}

impl WaitingPackets {
    /// Keeps a frame, or counts it as dropped if it exceeds a limit. Returns true if the demand must be reported.
    pub(super) fn push(&mut self, peer: PeerName, count: &Arc<Counters>, frame: &[u8], now: Instant) -> bool {
        let new =
            || PeerQueue { frames: VecDeque::new(), bytes: 0, next_report: now, count: Arc::clone(count) };
        let queue = self.peers.entry(peer).or_insert_with(new);
        let bytes = counted_bytes(frame);
        if queue.bytes + bytes <= MAX_PEER_BYTES && self.bytes + bytes <= MAX_TOTAL_BYTES {
            queue.frames.push_back((now + PACKET_LIFETIME, frame.into()));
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

    /// Drops and counts the frames that are too old. Passes the others of each peer to `send`, oldest first, until it returns
    /// false for one. That frame and the following ones wait on.
    pub(super) fn release(&mut self, mut send: impl FnMut(&mut [u8]) -> bool, now: Instant) {
        for queue in self.peers.values_mut() {
            while let Some((expires_at, frame)) = queue.frames.front_mut() {
                if now >= *expires_at {
                    queue.count.no_route.increment();
                } else if !send(frame) {
                    break;
                }
                queue.bytes -= counted_bytes(frame);
                self.bytes -= counted_bytes(frame);
                queue.frames.pop_front();
            }
        }
        self.peers.retain(|_, queue| !queue.frames.is_empty() || now < queue.next_report);
    }
}

fn counted_bytes(frame: &[u8]) -> usize {
    frame.len().max(MIN_PACKET_BYTES)
}

#[cfg(test)]
mod tests;
