//! Measures throughput, packet rate and round trips between two namespaces.
//!
//! Sender and receiver are threads with blocking sockets. For a single flow, each thread is pinned to its own processor.
//! Otherwise the scheduler's placement of the threads would change the result more than the networks under test do.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use quinn_udp::{Transmit, UdpSockRef, UdpSocketState};
use rustix::net::sockopt;
use rustix::thread::{CpuSet, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};

use crate::ns::Netns;
use crate::wait::pause;

/// How long a stream runs before the measurement. Then TCP has left slow start.
const WARM_UP: Duration = Duration::from_millis(150);
/// The bytes that a TCP thread passes to one system call.
const CHUNK: usize = 128 * 1024;
/// How long a connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The payload length of the smallest packets.
const SMALL: usize = 18;

/// The two ends of a measurement.
#[derive(Debug, Clone, Copy)]
pub struct Path<'a> {
    /// The sender's namespace.
    pub from: &'a Netns,
    /// The receiver's namespace.
    pub to: &'a Netns,
    /// The receiver's address.
    pub address: IpAddr,
    /// The address of a Service that leads to the receiver, if the sender uses it.
    pub service: Option<IpAddr>,
}

impl<'a> Path<'a> {
    /// Creates a path without a Service.
    pub fn new(from: &'a Netns, to: &'a Netns, address: impl Into<IpAddr>) -> Self {
        Self { from, to, address: address.into(), service: None }
    }

    /// Returns where to send, in order to reach a socket of the receiver.
    fn target(self, socket: SocketAddr) -> SocketAddr {
        SocketAddr::new(self.service.unwrap_or(self.address), socket.port())
    }
}

/// Returns the throughput of `streams` TCP connections together, in Gb/s.
pub fn tcp_gigabits(path: Path<'_>, streams: usize, period: Duration) -> Result<f64> {
    let load = TcpLoad::start(path, streams)?;
    pause(WARM_UP);
    let (before, start) = (load.received(), Instant::now());
    pause(period);
    let (bytes, elapsed) = (load.received() - before, start.elapsed());
    load.finish()?;
    Ok(as_f64(bytes) * 8.0 / elapsed.as_secs_f64() / 1e9)
}

/// Sends by one TCP connection for `period`, and returns the number of received bytes.
pub fn tcp_bytes(path: Path<'_>, period: Duration) -> Result<f64> {
    let load = TcpLoad::start(path, 1)?;
    pause(period);
    let received = Arc::clone(&load.received);
    load.finish()?;
    Ok(as_f64(received.load(Ordering::Relaxed)))
}

/// A flood of UDP packets from one sender on one processor.
///
/// In a lab on one machine, the kernel carries a packet through both nodes during the sender's system call, on the sender's
/// processor. That processor is the bottleneck, so the packet rate is the inverse of the cost per packet.
#[derive(Debug, Clone, Copy)]
pub struct Flood {
    /// Payload bytes per packet.
    pub payload_len: usize,
    /// Packets per system call. With more than one, the kernel segments the payload (UDP GSO).
    pub batch: usize,
}

impl Flood {
    /// The smallest packets, one per system call.
    pub const SMALLEST: Self = Self { payload_len: SMALL, batch: 1 };
}

/// The result of a [`Flood`].
#[derive(Debug, Clone, Copy)]
pub struct FloodRate {
    /// Thousands of received packets per second.
    pub kilopackets: f64,
    /// Processor time of the sender's thread per packet, in nanoseconds. It includes the work of both nodes, unless the kernel
    /// accounts interrupts separately (`CONFIG_IRQ_TIME_ACCOUNTING`).
    pub nanoseconds: f64,
}

/// Measures a flood.
pub fn udp_flood(path: Path<'_>, flood: Flood, period: Duration) -> Result<FloodRate> {
    let (sender, receiver) = udp_sockets(path)?;
    let payload = vec![0; flood.payload_len * flood.batch];
    let segmenting = UdpSocketState::new(UdpSockRef::from(&sender))?;
    sender.set_nonblocking(false)?;
    let transmit = Transmit {
        destination: sender.peer_addr()?,
        ecn: None,
        contents: &payload,
        segment_size: Some(flood.payload_len),
        src_ip: None,
    };
    let (ending, received) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        scope.spawn(|| {
            pin_to_processor(1);
            let mut buffer = [0; 2048];
            while !ending.load(Ordering::Relaxed) {
                if receiver.recv(&mut buffer).is_ok() {
                    received.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        let sending = scope.spawn(|| {
            pin_to_processor(0);
            let (mut sent, start) = (0, processor_time());
            while !ending.load(Ordering::Relaxed) {
                let is_sent = if flood.batch > 1 {
                    segmenting.try_send(UdpSockRef::from(&sender), &transmit).is_ok()
                } else {
                    sender.send(&payload).is_ok()
                };
                sent += if is_sent { flood.batch as u64 } else { 0 };
            }
            (processor_time() - start) * 1e9 / as_f64(sent)
        });
        pause(WARM_UP);
        let (before, start) = (received.load(Ordering::Relaxed), Instant::now());
        pause(period);
        let packets = received.load(Ordering::Relaxed) - before;
        let kilopackets = as_f64(packets) / start.elapsed().as_secs_f64() / 1e3;
        ending.store(true, Ordering::Relaxed);
        let nanoseconds = sending.join().map_err(|_| anyhow!("the sending thread panicked"))?;
        Ok(FloodRate { kilopackets, nanoseconds })
    })
}

/// Returns how many TCP connections per second a client can open, one after the other.
pub fn connections_per_second(path: Path<'_>, period: Duration) -> Result<f64> {
    let listener = path.to.enter(|| TcpListener::bind((path.address, 0)))?.context("listening")?;
    let server = path.target(listener.local_addr()?);
    let ending = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            pin_to_processor(1);
            while !ending.load(Ordering::Relaxed) {
                drop(listener.accept());
            }
        });
        let counted = path.from.enter(|| -> Result<f64> {
            pin_to_processor(0);
            let (mut count, start) = (0, Instant::now());
            while start.elapsed() < period {
                let stream = TcpStream::connect_timeout(&server, CONNECT_TIMEOUT).context("connecting")?;
                // Without a delay for late packets, the client does not run out of ports.
                sockopt::set_socket_linger(&stream, Some(Duration::ZERO))?;
                count += 1;
            }
            Ok(as_f64(count) / start.elapsed().as_secs_f64())
        });
        ending.store(true, Ordering::Relaxed);
        // Wakes the server.
        let _ = path.from.enter(|| TcpStream::connect_timeout(&server, CONNECT_TIMEOUT));
        counted?
    })
}

/// Returns the rate of whole short connections: connect, one byte each way, and an orderly close. One thread runs both ends.
pub fn requests_per_second(path: Path<'_>, period: Duration) -> Result<f64> {
    let listener = path.to.enter(|| TcpListener::bind((path.address, 0)))?.context("listening")?;
    let target = path.target(listener.local_addr()?);
    // This limits `accept`, and accepted sockets inherit it.
    sockopt::set_socket_timeout(&listener, sockopt::Timeout::Recv, Some(CONNECT_TIMEOUT))?;
    path.from.enter(|| {
        pin_to_processor(0);
        let start = Instant::now();
        let mut count = 0;
        while start.elapsed() < period {
            let mut client = TcpStream::connect_timeout(&target, CONNECT_TIMEOUT).context("connecting")?;
            client.set_read_timeout(Some(CONNECT_TIMEOUT))?;
            let (mut server, _) = listener.accept()?;
            client.write_all(b"?")?;
            server.read_exact(&mut [0])?;
            server.write_all(b"!")?;
            client.read_exact(&mut [0])?;
            // The end that closes first keeps TIME_WAIT. On the client, that would use up ports.
            drop(server);
            count += 1;
        }
        Ok(as_f64(count) / start.elapsed().as_secs_f64())
    })?
}

/// Percentiles of the round-trip time of small datagrams, in microseconds.
#[derive(Debug, Clone, Copy)]
pub struct RoundTrips {
    /// The median.
    pub p50: f64,
    /// The 99th percentile.
    pub p99: f64,
}

/// Measures round trips, one at a time.
pub fn round_trips(path: Path<'_>, period: Duration) -> Result<RoundTrips> {
    let (client, server) = udp_sockets(path)?;
    client.set_read_timeout(Some(Duration::from_millis(200)))?;
    let ending = AtomicBool::new(false);
    let mut samples = thread::scope(|scope| {
        scope.spawn(|| {
            pin_to_processor(1);
            let mut buffer = [0; 64];
            while !ending.load(Ordering::Relaxed) {
                if let Ok((length, client)) = server.recv_from(&mut buffer) {
                    let _ = server.send_to(&buffer[..length], client);
                }
            }
        });
        let requests = scope.spawn(|| {
            pin_to_processor(0);
            sample_round_trips(&client, period)
        });
        let samples = requests.join().map_err(|_| anyhow!("the client's thread panicked"));
        ending.store(true, Ordering::Relaxed);
        samples
    })?;
    samples.sort_by(f64::total_cmp);
    let at = |percent: usize| samples.get(samples.len() * percent / 100).copied().context("no round trip");
    Ok(RoundTrips { p50: at(50)?, p99: at(99)? })
}

/// Measures round trips while one TCP stream fills the same path.
pub fn round_trips_loaded(path: Path<'_>, period: Duration) -> Result<RoundTrips> {
    let load = TcpLoad::start(path, 1)?;
    pause(WARM_UP);
    let measured = round_trips(path, period);
    load.finish()?;
    measured
}

/// Returns the median. NaN if there are no values.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => f64::NAN,
        length if length % 2 == 1 => sorted[middle],
        _ => f64::midpoint(sorted[middle - 1], sorted[middle]),
    }
}

/// Returns a socket at the path's start that is connected to the other, which is at its end.
fn udp_sockets(path: Path<'_>) -> Result<(UdpSocket, UdpSocket)> {
    let receiver = path.to.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
    receiver.set_read_timeout(Some(Duration::from_millis(20)))?;
    if let IpAddr::V4(group) = path.address
        && group.is_multicast()
    {
        receiver.join_multicast_v4(&group, &Ipv4Addr::UNSPECIFIED)?;
    }
    let sender = path.from.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
    sender.connect(path.target(receiver.local_addr()?))?;
    Ok((sender, receiver))
}

/// Runs the calling thread on one processor only. A machine with fewer processors uses one of them.
fn pin_to_processor(processor: usize) {
    let count = thread::available_parallelism().map_or(1, usize::from);
    let mut set = CpuSet::new();
    set.set(processor % count);
    // Without the permission, the results only vary more.
    let _ = sched_setaffinity(None, &set);
}

/// Returns the processor time of the calling thread, in seconds.
#[expect(clippy::cast_precision_loss, reason = "seconds of one measurement are far below 2^52")]
fn processor_time() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// TCP connections at full speed.
struct TcpLoad {
    ending: Arc<AtomicBool>,
    received: Arc<AtomicU64>,
    threads: Vec<thread::JoinHandle<Result<()>>>,
}

impl TcpLoad {
    fn start(path: Path<'_>, streams: usize) -> Result<Self> {
        let listener = path.to.enter(|| TcpListener::bind((path.address, 0)))??;
        let target = path.target(listener.local_addr()?);
        let mut load = Self { ending: Arc::default(), received: Arc::default(), threads: Vec::new() };
        let pinned = streams == 1;
        for _ in 0..streams {
            let sender =
                path.from.enter(|| TcpStream::connect_timeout(&target, Duration::from_secs(3)))??;
            let (receiver, _) = listener.accept()?;
            let (ending, received) = (Arc::clone(&load.ending), Arc::clone(&load.received));
            load.threads.push(thread::spawn(move || send_until(sender, pinned, &ending)));
            load.threads.push(thread::spawn(move || receive_all(receiver, pinned, &received)));
        }
        Ok(load)
    }

    fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    fn finish(self) -> Result<()> {
        self.ending.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().map_err(|_| anyhow!("a TCP thread panicked"))??;
        }
        Ok(())
    }
}

fn send_until(mut stream: TcpStream, pinned: bool, ending: &AtomicBool) -> Result<()> {
    if pinned {
        pin_to_processor(0);
    }
    stream.set_write_timeout(Some(Duration::from_secs(5)))?;
    let chunk = vec![0; CHUNK];
    while !ending.load(Ordering::Relaxed) {
        stream.write_all(&chunk).context("sending by TCP")?;
    }
    Ok(())
}

fn receive_all(mut stream: TcpStream, pinned: bool, received: &AtomicU64) -> Result<()> {
    if pinned {
        pin_to_processor(1);
    }
    let mut buffer = vec![0; CHUNK];
    loop {
        let length = stream.read(&mut buffer).context("receiving by TCP")?;
        if length == 0 {
            return Ok(());
        }
        received.fetch_add(length as u64, Ordering::Relaxed);
    }
}

/// Returns round-trip times in microseconds.
fn sample_round_trips(client: &UdpSocket, period: Duration) -> Vec<f64> {
    let (start, mut samples, mut buffer) = (Instant::now(), Vec::new(), [0; 64]);
    while start.elapsed() < period {
        let sent_at = Instant::now();
        if client.send(&[0; SMALL]).is_ok() && client.recv(&mut buffer).is_ok() {
            samples.push(sent_at.elapsed().as_secs_f64() * 1e6);
        }
    }
    samples
}

#[expect(clippy::cast_precision_loss, reason = "counts of one measurement are far below 2^52")]
const fn as_f64(count: u64) -> f64 {
    count as f64
}
