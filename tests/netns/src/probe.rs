//! Connectivity probes: servers that report their name and the client's address, requests to them, and continuous flows
//! that count lost messages.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Ipv4Header};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};

use crate::ns::Netns;
use crate::wait::{eventually_true, pause};

/// The port of the pods' servers.
pub const PORT: u16 = 7000;
/// How long a request may take. Less than the delay of TCP's first retransmission (1 s), so that a lost packet is noticed.
const REPLY_TIMEOUT: Duration = Duration::from_millis(900);
/// The first bytes of every message of a [`Flow`]. They are visible in a capture only if packets are not encrypted.
pub const FLOW_MARKER: &[u8; 20] = b"weave-lab-plain-text";
/// How long a [`Flow`] may wait for an echo. TCP doubles its timeout after each loss, so the wait outlasts an outage.
const ECHO_TIMEOUT: Duration = Duration::from_secs(30);
/// How many lost messages a [`FlowReport`] names.
const MAX_MISSING: usize = 8;
/// How long a server may take to notice that it must end.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A TCP and UDP server in a namespace. It ends when dropped.
#[derive(Debug)]
pub struct Server {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<()>>>,
}

/// A server's greeting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The server's name.
    pub server: String,
    /// The client's address, as the server sees it.
    pub client: SocketAddr,
}

impl Server {
    /// Serves on all addresses of the namespace. The server sends a greeting with its name and the client's address to each
    /// TCP client and for each datagram. Then it echoes the received bytes.
    pub fn start(namespace: &Netns, name: &str, port: u16) -> Result<Self> {
        Self::start_at(namespace, name, (Ipv4Addr::UNSPECIFIED, port).into())
    }

    /// As [`Self::start`], on one address. In a namespace with several addresses, this address is then also the source of
    /// replies by UDP.
    pub fn start_at(namespace: &Netns, name: &str, address: SocketAddr) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let listener = namespace
            .enter(|| TcpListener::bind(address))?
            .with_context(|| format!("listening on TCP {address} in {}", namespace.name()))?;
        let socket = namespace
            .enter(|| UdpSocket::bind(address))?
            .with_context(|| format!("listening on UDP {address} in {}", namespace.name()))?;
        let (tcp_name, udp_name) = (name.to_owned(), name.to_owned());
        let (tcp_stop, udp_stop) = (Arc::clone(&stop), Arc::clone(&stop));
        let threads = vec![
            namespace.spawn(move || serve_tcp(&listener, &tcp_name, &tcp_stop))?,
            namespace.spawn(move || serve_udp(&socket, &udp_name, &udp_stop))?,
        ];
        Ok(Self { stop, threads })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Sends a request by TCP from inside a namespace.
pub fn ask_tcp(from: &Netns, server: SocketAddr) -> Result<Answer> {
    let answer = from.enter(|| -> Result<Answer> {
        let mut stream = TcpStream::connect_timeout(&server, REPLY_TIMEOUT).context("connecting")?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        read_greeting(&mut stream)
    })?;
    answer.with_context(|| format!("TCP from {} to {server}", from.name()))
}

/// Sends one request by UDP from inside a namespace.
pub fn ask_udp(from: &Netns, server: SocketAddr) -> Result<Answer> {
    let answer = from.enter(|| -> Result<Answer> {
        let socket = bind_for(server)?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        socket.connect(server).context("connecting")?;
        socket.send(b"?").context("sending")?;
        let mut buffer = [0; 256];
        let length = socket.recv(&mut buffer).context("waiting for the reply")?;
        parse_greeting(&String::from_utf8_lossy(&buffer[..length]))
    })?;
    answer.with_context(|| format!("UDP from {} to {server}", from.name()))
}

/// Opens a UDP socket of the destination's family.
fn bind_for(destination: SocketAddr) -> std::io::Result<UdpSocket> {
    UdpSocket::bind(if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })
}

/// Sends one UDP datagram from inside a namespace.
pub fn send_udp(from: &Netns, to: impl Into<SocketAddr>, payload: &[u8]) -> Result<()> {
    let to = to.into();
    let sent = from.enter(|| bind_for(to)?.send_to(payload, to))?;
    sent.with_context(|| format!("sending from {} to {to}", from.name())).map(drop)
}

/// Sends one ICMP echo request, and waits for the reply for a second.
pub fn ping(from: &Netns, address: impl Into<IpAddr>) -> Result<()> {
    from.run(&format!("ping -n -q -c 1 -W 1 {}", address.into())).map(drop)
}

/// As [`ping`], for measurements: on a busy machine, it takes seconds to start hundreds of programs.
pub fn ping_by_socket(from: &Netns, address: Ipv4Addr) -> Result<()> {
    let echo = IcmpEchoHeader { id: 1, seq: 1 };
    let result = from.enter(|| -> Result<()> {
        let raw =
            socket_with(AddressFamily::INET, SocketType::RAW, SocketFlags::CLOEXEC, Some(ipproto::ICMP));
        let socket = UdpSocket::from(raw?);
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        socket.connect((address, 0))?;
        socket.send(&Icmpv4Header::with_checksum(Icmpv4Type::EchoRequest(echo), &[]).to_bytes())?;
        let mut packet = [0; 128];
        // The socket also receives the other side's requests.
        loop {
            let length = socket.recv(&mut packet).context("waiting for the reply")?;
            let (_, message) = Ipv4Header::from_slice(&packet[..length])?;
            if Icmpv4Header::from_slice(message)?.0.icmp_type == Icmpv4Type::EchoReply(echo) {
                return Ok(());
            }
        }
    })?;
    result.with_context(|| format!("ping from {} to {address}", from.name()))
}

/// As [`ping`], with a packet of `size` bytes that must not be fragmented. If a router refuses the packet, its ICMP
/// message is part of the error. Linux then caches the path MTU for ten minutes. A refusal by that cache flushes it, so a
/// caller can wait for the MTU to grow.
pub fn ping_sized(from: &Netns, address: impl Into<IpAddr>, size: u32) -> Result<()> {
    let address = address.into();
    let (headers, family) = if address.is_ipv4() { (28, "-4") } else { (48, "-6") };
    let result = from.run(&format!("ping -n -c 1 -W 1 -M do -s {} {address}", size.saturating_sub(headers)));
    if result.as_ref().is_err_and(|error| format!("{error:#}").contains("too long")) {
        from.ip(&format!("{family} route flush cache"))?;
    }
    result.map(drop)
}

/// Reaches a server by ping, TCP and UDP, and returns the answer by TCP.
///
/// # Errors
/// Returns an error if a server with another name answers.
pub fn reach(from: &Netns, server: SocketAddr, name: &str) -> Result<Answer> {
    ping(from, server.ip())?;
    let (tcp, udp) = (ask_tcp(from, server)?, ask_udp(from, server)?);
    ensure!(tcp.server == name, "{server} should be {name} and is {} (TCP)", tcp.server);
    ensure!(udp.server == name, "{server} should be {name} and is {} (UDP)", udp.server);
    Ok(tcp)
}

/// Sends many bytes to a server by TCP, and compares them with the echo.
pub fn transfer(from: &Netns, server: SocketAddr, bytes: usize) -> Result<()> {
    // TCP doubles its timeout after each loss of the same segment: the seventh is 25 s. With a loss of 10 % in each
    // direction, five losses in a row are common.
    const STALL_TIMEOUT: Duration = Duration::from_secs(30);
    // With a loss of 10 %, the first three packets of a connection may be lost.
    const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
    let sent: Vec<u8> = (0..bytes).map(|index| (index * 31 % 251).to_le_bytes()[0]).collect();
    let result = from.enter(|| -> Result<()> {
        let mut stream = TcpStream::connect_timeout(&server, CONNECT_TIMEOUT).context("connecting")?;
        stream.set_read_timeout(Some(STALL_TIMEOUT))?;
        stream.set_write_timeout(Some(STALL_TIMEOUT))?;
        read_greeting(&mut stream)?;
        let mut writer = stream.try_clone()?;
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| writer.write_all(&sent).context("sending"));
            let mut echo = vec![0; bytes];
            let read = stream.read_exact(&mut echo).context("reading the echo");
            writing.join().map_err(|_| anyhow!("the writing thread panicked"))??;
            read?;
            ensure!(echo == sent, "the echo differs from the sent bytes");
            Ok(())
        })
    })?;
    result.with_context(|| format!("{bytes} bytes by TCP from {} to {server}", from.name()))
}

/// The result of a [`Flow`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FlowReport {
    /// The number of messages.
    pub sent: u64,
    /// The number of messages without an echo, including those that could not be sent.
    pub lost: u64,
    /// The first lost messages, counted from zero.
    pub missing: Vec<u64>,
    /// The number of messages that the local kernel refused to send.
    pub refused: u64,
    /// The kernel's last reason for a refusal.
    pub last_error: Option<String>,
    /// The longest time without an echo. An outage that lasts until the last message counts too.
    pub longest_gap: Duration,
}

/// A continuous exchange of messages in the background. It ends when dropped.
#[derive(Debug)]
pub struct Flow {
    stop: Arc<AtomicBool>,
    echoes: Arc<AtomicU64>,
    echo_timeout: Duration,
    thread: Option<JoinHandle<Result<FlowReport>>>,
}

impl Flow {
    /// Sends a numbered datagram to a server per `interval`, whether or not earlier ones have been echoed.
    pub fn udp(from: &Netns, server: SocketAddr, interval: Duration) -> Result<Self> {
        Self::start(from, move |stop, echoes| udp_flow(server, interval, stop, echoes))
    }

    /// Exchanges numbered messages over one TCP connection, with a pause of `interval` after each echo. Returns once the
    /// server has accepted the connection, so the caller may block the path next.
    pub fn tcp(from: &Netns, server: SocketAddr, interval: Duration) -> Result<Self> {
        Self::tcp_with_timeout(from, server, interval, ECHO_TIMEOUT)
    }

    /// Like [`Self::tcp`], with another limit on the wait for an echo.
    pub fn tcp_with_timeout(
        from: &Netns,
        server: SocketAddr,
        interval: Duration,
        echo_timeout: Duration,
    ) -> Result<Self> {
        let stream = from.enter(|| connect_flow(server, echo_timeout))??;
        let mut flow = Self::start(from, move |stop, echoes| tcp_flow(stream, interval, stop, echoes))?;
        flow.echo_timeout = echo_timeout;
        Ok(flow)
    }

    /// Waits for `count` more echoes. A TCP flow resumes only at its next retransmission, seconds after an outage.
    pub fn wait_echoes(&self, count: u64) -> Result<()> {
        let expected = self.echoes.load(Ordering::Relaxed) + count;
        eventually_true(self.echo_timeout, "a flow receives echoes", || {
            self.echoes.load(Ordering::Relaxed) >= expected
        })
    }

    /// Returns the number of echoes so far.
    pub fn echoes(&self) -> u64 {
        self.echoes.load(Ordering::Relaxed)
    }

    /// Ends the flow and returns its report.
    ///
    /// # Errors
    /// Returns an error if the TCP connection has failed.
    pub fn finish(mut self) -> Result<FlowReport> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().context("the flow has ended already")?;
        thread.join().map_err(|_| anyhow!("a flow's thread panicked"))?
    }

    fn start(
        from: &Netns,
        work: impl FnOnce(&AtomicBool, &AtomicU64) -> Result<FlowReport> + Send + 'static,
    ) -> Result<Self> {
        let (stop, echoes) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (seen, counted) = (Arc::clone(&stop), Arc::clone(&echoes));
        Ok(Self {
            stop,
            echoes,
            echo_timeout: ECHO_TIMEOUT,
            thread: Some(from.spawn(move || work(&seen, &counted))?),
        })
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn udp_flow(
    server: SocketAddr,
    interval: Duration,
    stop: &AtomicBool,
    echoes: &AtomicU64,
) -> Result<FlowReport> {
    let socket = bind_for(server)?;
    let (mut report, mut gaps) = (FlowReport::default(), GapTimer::new());
    let (mut echoed, mut next) = (BTreeSet::new(), Instant::now());
    let mut last_sent = next;
    // After the last message, the flow waits for echoes that are still on their way.
    while !stop.load(Ordering::Relaxed) || last_sent.max(next).elapsed() < REPLY_TIMEOUT {
        if !stop.load(Ordering::Relaxed) && next <= Instant::now() {
            // Without a route to the server, only this message is lost.
            if let Err(error) = socket.send_to(&message(report.sent), server) {
                report.refused += 1;
                report.last_error = Some(error.to_string());
            }
            report.sent += 1;
            (next, last_sent) = (next + interval, Instant::now());
        }
        let left = next.saturating_duration_since(Instant::now());
        socket.set_read_timeout(Some(left.clamp(Duration::from_millis(1), POLL_INTERVAL)))?;
        let mut buffer = [0; 256];
        if let Ok(length) = socket.recv(&mut buffer)
            && let Some((_, number)) = buffer[..length].split_last_chunk::<8>()
        {
            echoed.insert(u64::from_be_bytes(*number));
            gaps.on_echo();
            echoes.fetch_add(1, Ordering::Relaxed);
        }
    }
    report.lost = report.sent - echoed.len() as u64;
    report.missing = (0..report.sent).filter(|number| !echoed.contains(number)).take(MAX_MISSING).collect();
    report.longest_gap = gaps.longest.max(last_sent.saturating_duration_since(gaps.last));
    Ok(report)
}

fn connect_flow(server: SocketAddr, echo_timeout: Duration) -> Result<TcpStream> {
    let mut stream = TcpStream::connect_timeout(&server, REPLY_TIMEOUT).context("connecting the flow")?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(echo_timeout))?;
    read_greeting(&mut stream)?;
    Ok(stream)
}

fn tcp_flow(
    mut stream: TcpStream,
    interval: Duration,
    stop: &AtomicBool,
    echoes: &AtomicU64,
) -> Result<FlowReport> {
    let (mut sent, mut gaps) = (0, GapTimer::new());
    while !stop.load(Ordering::Relaxed) {
        let message = message(sent);
        stream.write_all(&message).with_context(|| format!("the flow failed at message {sent}"))?;
        let mut echo = vec![0; message.len()];
        stream.read_exact(&mut echo).with_context(|| format!("the flow failed at message {sent}"))?;
        ensure!(echo == message, "the echo of message {sent} differs");
        gaps.on_echo();
        echoes.fetch_add(1, Ordering::Relaxed);
        sent += 1;
        pause(interval);
    }
    Ok(FlowReport { sent, longest_gap: gaps.longest, ..FlowReport::default() })
}

fn message(number: u64) -> Vec<u8> {
    [&FLOW_MARKER[..], &number.to_be_bytes()].concat()
}

/// Measures the longest time between two echoes.
struct GapTimer {
    last: Instant,
    longest: Duration,
}

impl GapTimer {
    fn new() -> Self {
        Self { last: Instant::now(), longest: Duration::ZERO }
    }

    fn on_echo(&mut self) {
        self.longest = self.longest.max(self.last.elapsed());
        self.last = Instant::now();
    }
}

fn serve_tcp(listener: &TcpListener, name: &str, stop: &Arc<AtomicBool>) -> Result<()> {
    listener.set_nonblocking(true)?;
    let mut clients = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        match listener.accept() {
            Ok((stream, client)) => {
                let (stop, greeting) = (Arc::clone(stop), greeting(name, client));
                clients.push(std::thread::spawn(move || echo(stream, &greeting, &stop)));
            }
            // A short interval, because a client waits for its greeting.
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => pause(POLL_INTERVAL / 50),
            // The client has given up, or the namespace is being deleted.
            Err(_) => pause(POLL_INTERVAL),
        }
    }
    for client in clients {
        let _ = client.join();
    }
    Ok(())
}

fn echo(mut stream: TcpStream, greeting: &str, stop: &AtomicBool) {
    let prepared = stream
        .set_nonblocking(false)
        .and_then(|()| stream.set_nodelay(true))
        .and_then(|()| stream.set_read_timeout(Some(POLL_INTERVAL)))
        .and_then(|()| stream.write_all(greeting.as_bytes()));
    let mut buffer = [0; 4096];
    while prepared.is_ok() && !stop.load(Ordering::Relaxed) {
        match stream.read(&mut buffer) {
            Ok(0) => return,
            Ok(length) if stream.write_all(&buffer[..length]).is_err() => return,
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Err(_) => return,
        }
    }
}

fn serve_udp(socket: &UdpSocket, name: &str, stop: &AtomicBool) -> Result<()> {
    socket.set_read_timeout(Some(POLL_INTERVAL))?;
    let mut buffer = [0; 2048];
    while !stop.load(Ordering::Relaxed) {
        if let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let mut answer = greeting(name, client).into_bytes();
            answer.extend_from_slice(&buffer[..length]);
            let _ = socket.send_to(&answer, client);
        }
    }
    Ok(())
}

fn greeting(name: &str, client: SocketAddr) -> String {
    format!("{name} {client}\n")
}

fn read_greeting(stream: &mut TcpStream) -> Result<Answer> {
    let mut text = Vec::new();
    let mut byte = [0];
    while byte != *b"\n" {
        stream.read_exact(&mut byte).context("waiting for the greeting")?;
        text.extend_from_slice(&byte);
    }
    parse_greeting(&String::from_utf8_lossy(&text))
}

fn parse_greeting(text: &str) -> Result<Answer> {
    let line = text.lines().next().unwrap_or_default();
    let (server, client) = line.split_once(' ').with_context(|| format!("{line:?} is not a greeting"))?;
    let client = client.parse().with_context(|| format!("{client:?} is not an address"))?;
    Ok(Answer { server: server.to_owned(), client })
}
