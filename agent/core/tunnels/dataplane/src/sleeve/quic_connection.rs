//! A QUIC connection as a transport of records: sends batches as datagrams.
//!
//! A *batch* is a buffer with several encrypted datagrams. The packet threads put batches into the backlog
//! with `send`. The connection's task passes them to quinn with `send_backlog`. The receiving side is in
//! `quic.rs`.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use quinn::{Connection, SendDatagramError, VarInt};
use tokio::sync::Notify;
use weave_links::Protocol;
use weave_os::sync::lock;
use weave_proto::PeerName;
use weave_sleeve::encapsulate::Batch;

use super::backlog::{Backlog, QueueFull, QueuedBatch};
use super::counters::Counters;
use super::socket::SendOutcome;

/// A QUIC connection with a peer that carries records. It is equal only to its clones.
#[derive(Clone)]
pub struct QuicConnection(Arc<Inner>);

struct Inner {
    connection: Connection,
    peer: PeerName,
    protocol: Protocol,
    max_datagram: AtomicUsize,
    backlog: Mutex<Backlog>,
    has_backlog: Notify,
}

impl QuicConnection {
    pub(super) fn new(peer: PeerName, connection: Connection, protocol: Protocol) -> Self {
        let max_datagram = AtomicUsize::new(connection.max_datagram_size().unwrap_or(0));
        let backlog = Mutex::new(Backlog::new(protocol));
        let has_backlog = Notify::new();
        Self(Arc::new(Inner { connection, peer, protocol, max_datagram, backlog, has_backlog }))
    }

    /// Returns the peer at the other end.
    pub fn peer(&self) -> PeerName {
        self.0.peer
    }

    pub(crate) fn protocol(&self) -> Protocol {
        self.0.protocol
    }

    /// Returns the present maximum length of a datagram in bytes. 0 if the peer accepts none.
    pub fn max_datagram(&self) -> usize {
        self.0.max_datagram.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn stats(&self) -> quinn::ConnectionStats {
        self.0.connection.stats()
    }

    /// Closes the connection with a reason.
    pub fn close(&self, reason: &str) {
        self.0.connection.close(VarInt::from_u32(0), reason.as_bytes());
    }

    /// Adds a batch to the backlog of a queue, or counts why it is dropped. A queued batch counts as sent.
    pub(super) fn send(&self, queue: u8, batch: &Batch<'_>, count: &Counters) -> SendOutcome {
        let Batch { datagrams, segment, .. } = *batch;
        let records = datagrams.len().div_ceil(segment) as u64;
        if segment.min(datagrams.len()) > self.max_datagram() {
            count.too_long_to_send.add(records);
            return SendOutcome::Dropped;
        }
        let copy = QueuedBatch { datagrams: Bytes::copy_from_slice(datagrams), segment };
        let pushed = self.backlog().push(queue, copy);
        if let Err(QueueFull) = pushed {
            count.quic_queue_full.add(records);
            return SendOutcome::Dropped;
        }
        self.0.has_backlog.notify_one();
        count.batches_sent.increment();
        count.bytes_sent.add(datagrams.len() as u64);
        SendOutcome::Accepted
    }

    /// Passes the backlog to quinn as fast as that sends. Never returns.
    pub(super) async fn send_backlog(&self, count: &Counters) {
        loop {
            let Some(QueuedBatch { mut datagrams, segment }) = self.backlog().pop() else {
                self.0.has_backlog.notified().await;
                continue;
            };
            while !datagrams.is_empty() {
                let datagram = datagrams.split_to(segment.min(datagrams.len()));
                match self.connection().send_datagram_wait(datagram).await {
                    Ok(()) => {}
                    Err(SendDatagramError::TooLarge) => count.too_long_to_send.increment(),
                    // The receiving half reports these: as a lost connection, or as a maximum length of 0.
                    Err(
                        SendDatagramError::ConnectionLost(_)
                        | SendDatagramError::UnsupportedByPeer
                        | SendDatagramError::Disabled,
                    ) => count.send_failures.increment(),
                }
            }
            // A failed send returns at once. Yield now and then, so that the receiving half of this task
            // still runs.
            tokio::task::consume_budget().await;
        }
    }

    fn backlog(&self) -> MutexGuard<'_, Backlog> {
        lock(&self.0.backlog)
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.0.connection
    }

    /// Updates the maximum length of a datagram. Returns it if it has changed.
    pub(super) fn update_max_datagram(&self) -> Option<usize> {
        let new = self.0.connection.max_datagram_size().unwrap_or(0);
        let old = self.0.max_datagram.swap(new, Ordering::Relaxed);
        if new == old { None } else { Some(new) }
    }
}

impl PartialEq for QuicConnection {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for QuicConnection {}

impl fmt::Debug for QuicConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "QuicConnection({} at {})", self.0.peer, self.0.connection.remote_address())
    }
}
