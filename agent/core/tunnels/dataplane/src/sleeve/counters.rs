//! Counts the engine's packets, records, errors and drops.
//!
//! Each peer has its own [`Counters`], and the engine has one more for events without a known peer. An event
//! is counted in exactly one of them. The totals are added up when they are read.
//!
//! In the names, *sealed* means encrypted, and *opened* means decrypted and authentic. The *device* is
//! `weave-tun`.

use std::collections::BTreeMap;
use std::ops::Add;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use weave_proto::PeerName;

macro_rules! counters {
    ($($(#[$doc:meta])+ $name:ident,)+) => {
        /// The counters of one peer, or those of events without a known peer.
        #[derive(Debug, Default)]
        pub struct Counters {
            $($(#[$doc])+ pub(super) $name: Counter,)+
        }

        /// The counters at one moment.
        #[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
        pub struct CountersSnapshot {
            $($(#[$doc])+ pub $name: u64,)+
        }

        impl Counters {
            /// Returns the current values.
            pub fn snapshot(&self) -> CountersSnapshot {
                CountersSnapshot { $($name: self.$name.get(),)+ }
            }
        }

        impl Add for CountersSnapshot {
            type Output = Self;

            fn add(self, other: Self) -> Self {
                Self { $($name: self.$name + other.$name,)+ }
            }
        }
    };
}

counters! {
    /// Packets read from the device. A GSO packet counts as one.
    device_reads,
    /// Packets written to the device. A GSO packet counts as one.
    device_writes,
    /// Packets that the device refused.
    device_write_failures,
    /// GSO packets that the kernel did not support, and that were segmented by the agent.
    device_splits,
    /// Batches sent. The kernel segments a batch into datagrams.
    batches_sent,
    /// Bytes of UDP payload sent.
    bytes_sent,
    /// Records that could not be sent.
    send_failures,
    /// Batches that were sent record by record, because the kernel or the device could not segment them.
    unsegmented_batches,
    /// Records that exceed the path MTU.
    too_long_to_send,
    /// Buffers received, each with one or more datagrams of one sender.
    batches_received,
    /// Authentic records received.
    records_opened,
    /// Bytes of UDP payload received.
    bytes_received,
    /// Authentic packets with a source address of their peer. A GSO packet counts as one.
    packets_opened,
    /// Bytes of the decrypted records with packets.
    packet_bytes_opened,
    /// Packets to an address without an owner, or whose owner has no session.
    no_route,
    /// Packets from the device that cannot be sent: malformed, or too long for the path.
    unsendable,
    /// Packets not sent because a key has reached its limit.
    exhausted,
    /// Datagrams that are not records, or belong to an unknown session or epoch.
    unknown_records,
    /// Records whose counter was already received or is too old.
    replayed,
    /// Records that failed authentication.
    forged,
    /// Authentic packets whose source address does not belong to the sending peer.
    foreign_source,
    /// Authentic records with malformed packets.
    malformed,
    /// Relay frames forwarded for other peers.
    relayed,
    /// Relay frames that are malformed, have no session, or do not come from the session's peer.
    relay_refused,
    /// Relay frames to a peer without a route.
    relay_no_route,
    /// Relay frames without hops left, or whose route leads back.
    relay_loops,
    /// Records dropped because the queue of a QUIC connection was full.
    quic_queue_full,
    /// Packets dropped because of a congestion mark that they cannot carry (RFC 6040).
    congestion_drops,
}

/// The counters of all peers. A peer keeps its counters when its session is replaced.
#[derive(Default)]
pub(super) struct PeerCounters {
    peers: BTreeMap<PeerName, Arc<Counters>>,
    /// The sum of the peers that are gone.
    former: CountersSnapshot,
}

impl PeerCounters {
    /// Returns the counters of a peer. They are kept while a clone of the result exists.
    pub(super) fn get_or_insert(&mut self, peer: PeerName) -> Arc<Counters> {
        Arc::clone(self.peers.entry(peer).or_default())
    }

    /// Forgets the peers that no session and no table refers to. Their counts stay in the total.
    pub(super) fn forget_unused(&mut self) {
        let unused = self.peers.extract_if(.., |_, count| Arc::get_mut(count).is_some());
        for (_, count) in unused {
            self.former = self.former + count.snapshot();
        }
    }

    pub(super) fn by_peer(&self) -> impl Iterator<Item = (PeerName, CountersSnapshot)> {
        self.peers.iter().map(|(&peer, count)| (peer, count.snapshot()))
    }

    /// Returns the sum of all present and former peers.
    pub(super) fn total(&self) -> CountersSnapshot {
        self.by_peer().fold(self.former, |sum, (_, count)| sum + count)
    }
}

#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    #[inline]
    pub(super) fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    #[inline]
    pub(super) fn increment(&self) {
        self.add(1);
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_keeps_the_counts_of_a_forgotten_peer() {
        let mut counters = PeerCounters::default();
        let in_table = counters.get_or_insert(PeerName::from_bits([2, 0, 0, 0, 0, 1]));
        counters.forget_unused();
        in_table.forged.add(3);
        assert_eq!((counters.by_peer().count(), counters.total().forged), (1, 3));
        drop(in_table);
        counters.forget_unused();
        assert_eq!((counters.by_peer().count(), counters.total().forged), (0, 3));
    }
}
