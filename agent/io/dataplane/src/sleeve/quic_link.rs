//! A QUIC connection as a transport of records: sends batches as datagrams.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use quinn::{Connection, SendDatagramError, VarInt};
use weave_proto::PeerName;
use weave_sleeve::encapsulate::Batch;

use super::counters::Counters;

/// A QUIC connection with a peer that carries records. It is equal only to its clones.
#[derive(Clone)]
pub struct QuicLink(Arc<Inner>);

struct Inner {
    connection: Connection,
    peer: PeerName,
    max_datagram: AtomicUsize,
}

impl QuicLink {
    pub(super) fn new(peer: PeerName, connection: Connection) -> Self {
        let max_datagram = AtomicUsize::new(connection.max_datagram_size().unwrap_or(0));
        Self(Arc::new(Inner { connection, peer, max_datagram }))
    }

    /// Returns the peer at the other end.
    #[must_use]
    pub fn peer(&self) -> PeerName {
        self.0.peer
    }

    /// Returns the present maximum length of a datagram in bytes. 0 if the peer accepts none.
    #[must_use]
    pub fn max_datagram(&self) -> usize {
        self.0.max_datagram.load(Ordering::Relaxed)
    }

    /// Returns quinn's statistics.
    #[cfg(test)]
    pub(super) fn stats(&self) -> quinn::ConnectionStats {
        self.0.connection.stats()
    }

    /// Closes the connection with a reason.
    pub fn close(&self, reason: &str) {
        self.0.connection.close(VarInt::from_u32(0), reason.as_bytes());
    }

    pub(super) fn send(&self, batch: &Batch<'_>, count: &Counters) {
        let Batch { datagrams, segment, .. } = *batch;
        let Self(link) = self;
        let records_from = |at: usize| (datagrams.len() - at).div_ceil(segment) as u64;
        if link.connection.datagram_send_buffer_space() < datagrams.len() {
            return count.quic_queue_full.add(records_from(0));
        }
        let whole = Bytes::copy_from_slice(datagrams);
        let mut at = 0;
        while at < whole.len() {
            let end = whole.len().min(at + segment);
            match link.connection.send_datagram(whole.slice(at..end)) {
                Ok(()) => {}
                Err(SendDatagramError::TooLarge) => count.too_long_sent.one(),
                Err(_) => return count.send_failures.add(records_from(at)),
            }
            at = end;
        }
        count.batches_sent.one();
        count.bytes_sent.add(whole.len() as u64);
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.0.connection
    }

    /// Updates the maximum length of a datagram. Returns it if it has changed.
    pub(super) fn update_max_datagram(&self) -> Option<usize> {
        let Self(link) = self;
        let now = link.connection.max_datagram_size().unwrap_or(0);
        (link.max_datagram.swap(now, Ordering::Relaxed) != now).then_some(now)
    }
}

impl PartialEq for QuicLink {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for QuicLink {}

impl fmt::Debug for QuicLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "QuicLink({} at {})", self.0.peer, self.0.connection.remote_address())
    }
}
