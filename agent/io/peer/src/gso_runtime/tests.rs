use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::task::Waker;

use proptest::prelude::*;

use super::*;

/// A socket that records each call: the destination and the lengths of the datagrams.
#[derive(Debug)]
struct RecordingSocket {
    calls: Mutex<Vec<(SocketAddr, Vec<usize>)>>,
    bytes: Mutex<Vec<u8>>,
    /// Number of calls until it is full.
    room: AtomicUsize,
    segments: usize,
}

impl RecordingSocket {
    fn new(room: usize, segments: usize) -> Arc<Self> {
        let (calls, bytes) = (Mutex::default(), Mutex::default());
        Arc::new(Self { calls, bytes, room: AtomicUsize::new(room), segments })
    }

    fn calls(&self) -> Vec<Vec<usize>> {
        self.calls.lock().unwrap().iter().map(|(_, lengths)| lengths.clone()).collect()
    }
}

#[derive(Debug)]
struct Writable(Arc<RecordingSocket>);

impl UdpPoller for Writable {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.0.room.load(Ordering::SeqCst) > 0 {
            return Poll::Ready(Ok(()));
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl AsyncUdpSocket for RecordingSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable(self))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let accepted = self.room.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |room| room.checked_sub(1));
        accepted.map_err(|_| io::Error::from(io::ErrorKind::WouldBlock))?;
        let segment = transmit.segment_size.unwrap_or(transmit.contents.len());
        let lengths: Vec<_> = transmit.contents.chunks(segment).map(<[u8]>::len).collect();
        assert!(
            transmit.contents.len() <= MAX_BATCH_BYTES && lengths.len() <= MAX_SEGMENTS,
            "the batch is within the kernel's limits"
        );
        self.calls.lock().unwrap_or_else(PoisonError::into_inner).push((transmit.destination, lengths));
        self.bytes.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(transmit.contents);
        Ok(())
    }

    fn poll_recv(
        &self,
        _: &mut Context<'_>,
        _: &mut [IoSliceMut<'_>],
        _: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(SocketAddr::from(([0, 0, 0, 0], 0)))
    }

    fn max_transmit_segments(&self) -> usize {
        self.segments
    }
}

/// Datagrams that quinn sends in one call.
#[derive(Clone, Debug)]
struct Datagrams {
    /// The last byte of the destination address.
    to: u8,
    /// All are equal, except for the last, which may be smaller.
    lengths: Vec<usize>,
}

fn full(count: usize) -> Datagrams {
    Datagrams { to: 1, lengths: vec![1472; count] }
}

/// Sends datagrams whose bytes count on from `counter`.
fn send(socket: &Socket, Datagrams { to, lengths }: &Datagrams, counter: &mut u8) -> io::Result<()> {
    let next_byte = |_| {
        *counter = counter.wrapping_add(1);
        *counter
    };
    let contents: Vec<u8> = (0..lengths.iter().sum()).map(next_byte).collect();
    socket.try_send(&Transmit {
        destination: SocketAddr::from(([10, 0, 0, *to], 6783)),
        ecn: None,
        contents: &contents,
        segment_size: (lengths.len() > 1).then(|| lengths[0]),
        src_ip: None,
    })
}

/// Returns a task that sends one element of `polls` at each poll, and requests another poll while there are more.
fn task(recording: &Arc<RecordingSocket>, polls: Vec<Vec<Datagrams>>) -> BatchingTask {
    let socket: Arc<dyn AsyncUdpSocket> = Arc::clone(recording) as _;
    let batching = Socket(Arc::clone(&socket));
    let mut polls: VecDeque<_> = polls.into();
    let mut counter = 0;
    let driver = std::future::poll_fn(move |cx| {
        for datagrams in polls.pop_front().unwrap_or_default() {
            send(&batching, &datagrams, &mut counter).unwrap();
        }
        if polls.is_empty() {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    });
    let poller = Arc::clone(&socket).create_io_poller();
    BatchingTask { driver: Some(Box::pin(driver)), unsent: None, poller, socket }
}

fn finish(task: BatchingTask) {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(task);
}

#[test]
fn datagrams_of_one_poll_are_sent_in_full_batches() {
    let socket = RecordingSocket::new(usize::MAX, 64);
    // 44 datagrams fill 64 KiB.
    finish(task(&socket, vec![vec![full(10); 6]]));
    assert_eq!(socket.calls(), [vec![1472; 40], vec![1472; 20]]);
}

#[test]
fn batch_is_sent_when_the_poll_ends() {
    let socket = RecordingSocket::new(usize::MAX, 64);
    let mut task = task(&socket, vec![vec![full(10), full(9)]; 2]);
    let mut cx = Context::from_waker(Waker::noop());
    assert!(Pin::new(&mut task).poll(&mut cx).is_pending());
    assert_eq!(socket.calls(), [vec![1472; 19]]);
    assert!(Pin::new(&mut task).poll(&mut cx).is_ready());
    assert_eq!(socket.calls(), [vec![1472; 19], vec![1472; 19]]);
}

#[test]
fn two_full_polls_share_a_batch() {
    let socket = RecordingSocket::new(usize::MAX, 64);
    finish(task(&socket, vec![vec![full(10), full(10)]; 3]));
    assert_eq!(socket.calls(), [vec![1472; 40], vec![1472; 20]]);
}

#[test]
fn single_datagram_is_sent_at_once_and_in_order() {
    let socket = RecordingSocket::new(usize::MAX, 64);
    finish(task(&socket, vec![vec![full(10), Datagrams { to: 1, lengths: vec![50] }, full(10)]]));
    assert_eq!(socket.calls(), [vec![1472; 10], vec![50], vec![1472; 10]]);
}

#[test]
fn datagrams_outside_of_a_poll_are_sent_at_once() {
    let socket = RecordingSocket::new(usize::MAX, 64);
    let batching = Socket(Arc::clone(&socket) as _);
    send(&batching, &full(10), &mut 0).unwrap();
    assert_eq!(socket.calls(), [vec![1472; 10]]);
}

#[test]
fn socket_without_segmentation_gets_no_batches() {
    let socket = RecordingSocket::new(usize::MAX, 1);
    finish(task(&socket, vec![vec![full(1), full(1), full(1)]]));
    assert_eq!(socket.calls(), vec![vec![1472]; 3]);
}

#[test]
fn full_socket_gets_the_batch_later() {
    let socket = RecordingSocket::new(1, 64);
    let mut task = task(&socket, vec![vec![full(10), Datagrams { to: 2, lengths: vec![1000, 1000] }]]);
    let mut cx = Context::from_waker(Waker::noop());
    assert!(Pin::new(&mut task).poll(&mut cx).is_pending(), "the task must wait until the socket has room");
    assert_eq!(socket.calls(), [vec![1472; 10]]);
    socket.room.store(1, Ordering::SeqCst);
    assert!(Pin::new(&mut task).poll(&mut cx).is_ready());
    assert_eq!(socket.calls(), [vec![1472; 10], vec![1000; 2]]);
}

proptest! {
    #[test]
    fn batching_keeps_bytes_order_and_lengths(
        polls in proptest::collection::vec(
            proptest::collection::vec(
                (1_u8..3, 1_usize..11, prop_oneof![Just(1472_usize), 100_usize..9000], 1_usize..100),
                0..8,
            ),
            1..8,
        ),
    ) {
        let polls: Vec<Vec<Datagrams>> = polls.into_iter().map(|poll| {
            poll.into_iter().map(|(to, count, len, last)| {
                let mut lengths = vec![len.min(MAX_BATCH_BYTES / count); count];
                if last < 50 {
                    *lengths.last_mut().unwrap() = last;
                }
                Datagrams { to, lengths }
            }).collect()
        }).collect();
        let socket = RecordingSocket::new(usize::MAX, 64);
        finish(task(&socket, polls.clone()));

        let by_datagram = |calls: &[(SocketAddr, Vec<usize>)]| -> Vec<(SocketAddr, usize)> {
            calls.iter().flat_map(|(to, lengths)| lengths.iter().map(|&len| (*to, len))).collect()
        };
        let sent: Vec<_> = polls.into_iter().flatten()
            .map(|Datagrams { to, lengths }| (SocketAddr::from(([10, 0, 0, to], 6783)), lengths)).collect();
        prop_assert_eq!(by_datagram(&socket.calls.lock().unwrap()), by_datagram(&sent));
        let bytes = socket.bytes.lock().unwrap();
        let total: usize = sent.iter().flat_map(|(_, lengths)| lengths).sum();
        let expected: Vec<u8> = (0..total).map(|index| (index + 1) as u8).collect();
        prop_assert!(*bytes == expected);
    }
}
