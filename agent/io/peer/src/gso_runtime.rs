//! Sends quinn's datagrams in larger batches, by UDP segmentation offload (GSO).
//!
//! quinn sends at most ten datagrams per system call, and at most twenty per poll of a task. A system call costs more than
//! ten packets in it. So this module collects what a quinn task sends with segmentation, and polls a busy one twice. It sends
//! the batch when the polls return, or when 64 KiB are full. Single datagrams, and datagrams that are sent outside of such
//! a poll, are not delayed.
//!
//! The batch belongs to the thread during the poll, so connections on other threads do not wait. If the socket is full at
//! the end, the task keeps the batch and sends it later.

use std::cell::RefCell;
use std::fmt;
use std::future::Future;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};

/// Maximum number of bytes per batch: the longest UDP payload that fits into an IPv4 and an IPv6 packet.
const MAX_BATCH_BYTES: usize = 65_535 - 40 - 8;

/// Maximum number of datagrams per batch, in every kernel with `UDP_SEGMENT`.
const MAX_SEGMENTS: usize = 64;

/// The number of datagrams after which quinn ends a poll.
const DATAGRAMS_PER_POLL: usize = 20;

/// A task of quinn's.
type Driver = Pin<Box<dyn Future<Output = ()> + Send>>;

thread_local! {
    /// The batch of the quinn task that this thread polls. `None` between polls.
    static BATCH: RefCell<Option<GsoBatch>> = const { RefCell::new(None) };
    /// The buffer of the last batch, for reuse.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Returns the runtime and the socket for a QUIC endpoint.
pub(super) fn wrap_socket(
    socket: std::net::UdpSocket,
) -> io::Result<(Arc<dyn Runtime>, Arc<dyn AsyncUdpSocket>)> {
    let socket = Arc::new(Socket(TokioRuntime.wrap_udp_socket(socket)?));
    Ok((Arc::new(GsoRuntime(Arc::clone(&socket))), socket))
}

/// The tokio runtime, with a [`BatchingTask`] around each task.
#[derive(Debug)]
struct GsoRuntime(Arc<Socket>);

impl Runtime for GsoRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, driver: Driver) {
        TokioRuntime.spawn(Box::pin(BatchingTask {
            driver: Some(driver),
            unsent: None,
            poller: Arc::clone(&self.0.0).create_io_poller(),
            socket: Arc::clone(&self.0.0),
        }));
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Arc::new(Socket(TokioRuntime.wrap_udp_socket(socket)?)))
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

/// A socket that adds datagrams to the thread's batch, if there is one.
#[derive(Debug)]
struct Socket(Arc<dyn AsyncUdpSocket>);

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.0).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        BATCH.with_borrow_mut(|batch| match batch {
            Some(batch) => batch.add(transmit, &*self.0),
            None => self.0.try_send(transmit),
        })
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_recv(cx, buffers, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.0.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }
}

/// Datagrams for one system call. All have the same length, except for the last, which may be shorter.
struct GsoBatch {
    bytes: Vec<u8>,
    /// `None` if the batch is empty.
    key: Option<BatchKey>,
}

/// The properties that all datagrams of a batch have in common.
#[derive(Clone, Copy, PartialEq, Eq)]
struct BatchKey {
    destination: SocketAddr,
    source: Option<IpAddr>,
    ecn: Option<EcnCodepoint>,
    segment: usize,
}

impl GsoBatch {
    /// Adds datagrams. If they do not fit, sends the batch first. Sends datagrams without segmentation at once.
    fn add(&mut self, transmit: &Transmit<'_>, socket: &dyn AsyncUdpSocket) -> io::Result<()> {
        let Transmit { destination, ecn, contents, segment_size, src_ip: source } = *transmit;
        let segment = segment_size.filter(|_| socket.max_transmit_segments() > 1);
        let key = segment.map(|segment| BatchKey { destination, source, ecn, segment });
        if key.is_none() || key != self.key || !self.has_room(contents.len()) {
            self.send(socket)?;
        }
        if key.is_none() {
            return socket.try_send(transmit);
        }
        self.bytes.extend_from_slice(contents);
        self.key = key;
        Ok(())
    }

    /// Returns true if quinn has probably stopped at its limit, and as many datagrams fit again.
    fn has_one_full_poll(&self) -> bool {
        let len = self.bytes.len();
        self.key.is_some_and(|key| len >= DATAGRAMS_PER_POLL * key.segment) && self.has_room(len)
    }

    /// Returns true if `len` more bytes fit. A shorter datagram ends the batch.
    fn has_room(&self, len: usize) -> bool {
        let Some(BatchKey { segment, .. }) = self.key else { return true };
        let total = self.bytes.len() + len;
        self.bytes.len().is_multiple_of(segment) && total <= MAX_BATCH_BYTES.min(MAX_SEGMENTS * segment)
    }

    /// Sends the batch and empties it. Keeps it if the socket is full.
    fn send(&mut self, socket: &dyn AsyncUdpSocket) -> io::Result<()> {
        let Some(BatchKey { destination, source, ecn, segment }) = self.key else { return Ok(()) };
        let segment_size = (segment < self.bytes.len()).then_some(segment);
        socket.try_send(&Transmit {
            destination,
            ecn,
            contents: &self.bytes,
            segment_size,
            src_ip: source,
        })?;
        self.bytes.clear();
        self.key = None;
        Ok(())
    }
}

/// A task of quinn's whose datagrams are sent in batches.
struct BatchingTask {
    /// `None` if the task has ended and only `unsent` is left.
    driver: Option<Driver>,
    /// The batch that the full socket did not accept.
    unsent: Option<GsoBatch>,
    poller: Pin<Box<dyn UdpPoller>>,
    socket: Arc<dyn AsyncUdpSocket>,
}

impl fmt::Debug for BatchingTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchingTask").finish_non_exhaustive()
    }
}

impl Future for BatchingTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.send_unsent(cx);
        // While the socket is full, quinn must see the error of each send, so there is no batch.
        if self.unsent.is_none() {
            BATCH.set(Some(GsoBatch { bytes: BUFFER.take(), key: None }));
        }
        self.poll_driver(cx);
        if BATCH.with_borrow(|batch| batch.as_ref().is_some_and(GsoBatch::has_one_full_poll)) {
            self.poll_driver(cx);
        }
        if let Some(mut batch) = BATCH.take() {
            if batch.send(&*self.socket).is_ok() {
                BUFFER.set(batch.bytes);
            } else {
                self.unsent = Some(batch);
                self.send_unsent(cx);
            }
        }
        if self.driver.is_none() && self.unsent.is_none() { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl BatchingTask {
    fn poll_driver(&mut self, cx: &mut Context<'_>) {
        self.driver.take_if(|driver| driver.as_mut().poll(cx).is_ready());
    }

    /// Sends the batch that is left. If the socket is still full, the task wakes up when it has room.
    fn send_unsent(&mut self, cx: &mut Context<'_>) {
        while let Some(batch) = &mut self.unsent {
            // After any other error than a full socket, the batch is lost, as on the network.
            let full =
                batch.send(&*self.socket).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
            if !full {
                self.unsent = None;
            } else if self.poller.as_mut().poll_writable(cx).is_pending() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests;
