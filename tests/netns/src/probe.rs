//! Connectivity probes. A [`Probe`] sends one request, and tells a reply, a refusal and silence apart. If the request cannot be
//! sent at all, for example without the program `ping`, it returns an error.
//!
//! **A test that expects a reply** calls [`Probe::reply`], or one of its short forms such as [`ask_tcp`].
//!
//! **A test that expects no reply** calls [`Probe::ensure_dropped`] or one of its relatives. Silence alone proves little, since a
//! server that is not running is silent too. So the lab fails the test unless it has one of these controls:
//!
//! - the same probe gets a reply earlier or later in the test;
//! - a similar probe that is allowed gets a reply: [`Probe::with_control`];
//! - the counter of the rule that drops the request rises: [`Probe::ensure_counted`].

mod controls;
mod flow;
mod request;
mod server;

use std::fmt;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use etherparse::{IcmpEchoHeader, Icmpv4Header, Icmpv4Type, Ipv4Header};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};

pub(crate) use self::controls::ensure_controlled;
pub use self::flow::{FLOW_MARKER, Flow, FlowReport};
pub use self::request::Outcome;
use self::request::{Request, SILENCE_STEPS, STEP, Target, bind_for};
use self::server::read_greeting;
pub use self::server::{Answer, Server};
use crate::ns::Netns;
use crate::wait::{deadline, eventually, until};

/// The port of the pods' servers.
pub const PORT: u16 = 7000;

/// A request from inside a namespace, which a test can send any number of times.
#[derive(Debug, Clone)]
pub struct Probe<'a> {
    from: &'a Netns,
    target: Target,
    control: Option<Box<Self>>,
}

impl<'a> Probe<'a> {
    /// An ICMP echo request.
    pub fn ping(from: &'a Netns, address: impl Into<IpAddr>) -> Self {
        Self::ping_with(from, address, "")
    }

    /// An ICMP echo request with further options of `ping`, such as `-I ADDRESS`. A ping with other options is its control.
    pub fn ping_with(from: &'a Netns, address: impl Into<IpAddr>, options: &str) -> Self {
        Self::new(from, Target::Ping { address: address.into(), options: options.to_owned() })
    }

    /// An ICMP echo request in a packet of `size` bytes that must not be fragmented. If a router refuses the packet, Linux
    /// caches the path MTU for ten minutes. A refusal by that cache flushes it, so a caller can wait for the MTU to grow.
    pub fn ping_sized(from: &'a Netns, address: impl Into<IpAddr>, size: u32) -> Self {
        let address = address.into();
        let headers = if address.is_ipv4() { 28 } else { 48 };
        Self::ping_with(from, address, &format!("-M do -s {}", size.saturating_sub(headers)))
    }

    /// A TCP connection to a [`Server`]. The reply is its greeting.
    pub const fn tcp(from: &'a Netns, server: SocketAddr) -> Self {
        Self::new(from, Target::Tcp(server))
    }

    /// A TCP connection to any server. The reply is the completed handshake.
    pub const fn connect(from: &'a Netns, server: SocketAddr) -> Self {
        Self::new(from, Target::Connect(server))
    }

    /// A datagram to a [`Server`].
    pub const fn udp(from: &'a Netns, server: SocketAddr) -> Self {
        Self::new(from, Target::Udp(server))
    }

    const fn new(from: &'a Netns, target: Target) -> Self {
        Self { from, target, control: None }
    }

    /// Names a probe that differs only in what the rule under test looks at, for a request that is never allowed. Whenever
    /// this probe must get no reply, `control` must get one.
    #[must_use]
    pub fn with_control(self, control: Self) -> Self {
        Self { control: Some(Box::new(control)), ..self }
    }

    /// Sends the request once, and returns what has happened to it. For code that accepts several outcomes.
    pub fn send(&self) -> Result<Outcome> {
        self.wait(&mut self.start()?, SILENCE_STEPS)
    }

    /// Sends the request once, and waits for its reply, however slow the machine is. Returns the server's greeting, if any.
    ///
    /// # Errors
    /// Returns an error if the request is refused or lost. It counts as lost once a later request has had a response.
    pub fn reply(&self) -> Result<Option<Answer>> {
        let mut first = self.start()?;
        let mut outcome = self.wait(&mut first, SILENCE_STEPS)?;
        // TCP would now send its SYN again, and hide the loss.
        if outcome == Outcome::Silence && !first.is_connecting() {
            outcome = eventually(&format!("{self} gets a reply"), || {
                let later = self.send()?;
                let outcome = self.wait(&mut first, 1)?;
                ensure!(outcome != Outcome::Silence || later != Outcome::Silence, "silence");
                Ok(outcome)
            })?;
        }
        match outcome {
            Outcome::Reply(answer) => Ok(answer),
            Outcome::Refused(reason) => bail!("{self} is refused: {reason}"),
            Outcome::Silence => bail!("{self} is lost"),
        }
    }

    /// Checks that the request gets no response at all.
    pub fn ensure_dropped(&self) -> Result<()> {
        ensure_all_dropped(std::slice::from_ref(self))
    }

    /// Checks that the request is refused, and returns the reason: an ICMP error, a TCP reset, or an error of the local kernel.
    pub fn ensure_refused(&self) -> Result<String> {
        match self.send_forbidden()? {
            Outcome::Refused(reason) => Ok(reason),
            outcome @ (Outcome::Reply(_) | Outcome::Silence) => {
                bail!("{self} should be refused: {outcome:?}")
            }
        }
    }

    /// Checks that the request is dropped or refused. A closed port or a missing route passes too, so prefer
    /// [`Self::ensure_dropped`].
    pub fn ensure_blocked(&self) -> Result<()> {
        self.send_forbidden().map(drop)
    }

    /// Checks that the request is dropped or refused, and waits until `counter` has risen. This needs no other control.
    pub fn ensure_counted(&self, mut counter: impl FnMut() -> Result<u64>) -> Result<()> {
        let before = counter()?;
        self.wait_blocked(&mut self.start()?, SILENCE_STEPS)?;
        until(&format!("{self} raises a counter from {before}"), counter, |count| *count > before).map(drop)
    }

    fn send_forbidden(&self) -> Result<Outcome> {
        self.finish_forbidden(self.start()?, SILENCE_STEPS)
    }

    /// Fails if a request has got through. Otherwise sends the control, or leaves it to the lab to look for one.
    fn finish_forbidden(&self, mut request: Request, steps: u32) -> Result<Outcome> {
        let outcome = self.wait_blocked(&mut request, steps)?;
        let Some(control) = &self.control else {
            controls::record_blocked(self.from, &self.target);
            return Ok(outcome);
        };
        control.reply().with_context(|| format!("the control of {self} fails"))?;
        self.wait_blocked(&mut request, 1)
    }

    fn wait_blocked(&self, request: &mut Request, steps: u32) -> Result<Outcome> {
        let outcome = self.wait(request, steps)?;
        ensure!(!outcome.is_reply() && !request.is_connected(), "{self} should be blocked, but gets through");
        Ok(outcome)
    }

    fn start(&self) -> Result<Request> {
        Request::send(self.from, &self.target).with_context(|| format!("sending {self}"))
    }

    fn wait(&self, request: &mut Request, steps: u32) -> Result<Outcome> {
        let outcome = request.wait(steps).with_context(|| format!("{self} has failed"))?;
        match &outcome {
            Outcome::Reply(_) => controls::record_reply(self.from, &self.target),
            Outcome::Refused(reason) if reason.contains("too long") => {
                self.from.ip("-4 route flush cache")?;
                self.from.ip("-6 route flush cache")?;
            }
            Outcome::Refused(_) | Outcome::Silence => {}
        }
        Ok(outcome)
    }

    fn greeting(&self) -> Result<Answer> {
        self.reply()?.with_context(|| format!("the reply to {self} has no greeting"))
    }
}

impl fmt::Display for Probe<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} from {}", self.target, self.from.name())
    }
}

/// Does what [`Probe::ensure_dropped`] does for several probes, which wait at the same time.
pub fn ensure_all_dropped(probes: &[Probe<'_>]) -> Result<()> {
    let requests: Vec<_> = probes.iter().map(Probe::start).collect::<Result<_>>()?;
    for (index, (probe, request)) in probes.iter().zip(requests).enumerate() {
        let outcome = probe.finish_forbidden(request, if index == 0 { SILENCE_STEPS } else { 1 })?;
        ensure!(outcome == Outcome::Silence, "{probe} should be dropped: {outcome:?}");
    }
    Ok(())
}

/// Does what [`Probe::send`] does for several probes, which wait at the same time.
pub fn send_all(probes: &[Probe<'_>]) -> Result<Vec<Outcome>> {
    let requests: Vec<_> = probes.iter().map(Probe::start).collect::<Result<_>>()?;
    let mut outcomes = Vec::new();
    for (probe, mut request) in probes.iter().zip(requests) {
        let steps = if outcomes.contains(&Outcome::Silence) { 1 } else { SILENCE_STEPS };
        outcomes.push(probe.wait(&mut request, steps)?);
    }
    Ok(outcomes)
}

/// Sends a request by TCP, and returns the server's greeting. See [`Probe::reply`].
pub fn ask_tcp(from: &Netns, server: SocketAddr) -> Result<Answer> {
    Probe::tcp(from, server).greeting()
}

/// Sends a request by UDP, and returns the server's greeting. See [`Probe::reply`].
pub fn ask_udp(from: &Netns, server: SocketAddr) -> Result<Answer> {
    Probe::udp(from, server).greeting()
}

/// Sends an ICMP echo request, and waits for the reply. See [`Probe::reply`].
pub fn ping(from: &Netns, address: impl Into<IpAddr>) -> Result<()> {
    Probe::ping(from, address).reply().map(drop)
}

/// As [`ping`], with the packet of [`Probe::ping_sized`].
pub fn ping_sized(from: &Netns, address: impl Into<IpAddr>, size: u32) -> Result<()> {
    Probe::ping_sized(from, address, size).reply().map(drop)
}

/// Sends one UDP datagram from inside a namespace.
pub fn send_udp(from: &Netns, to: impl Into<SocketAddr>, payload: &[u8]) -> Result<()> {
    let to = to.into();
    let sent = from.enter(|| bind_for(to)?.send_to(payload, to))?;
    sent.with_context(|| format!("sending from {} to {to}", from.name())).map(drop)
}

/// As [`ping`], for measurements: on a busy machine, it takes seconds to start hundreds of programs. Gives up
/// after the first silence.
pub fn ping_by_socket(from: &Netns, address: Ipv4Addr) -> Result<()> {
    let echo = IcmpEchoHeader { id: 1, seq: 1 };
    let result = from.enter(|| -> Result<()> {
        let raw =
            socket_with(AddressFamily::INET, SocketType::RAW, SocketFlags::CLOEXEC, Some(ipproto::ICMP));
        let socket = UdpSocket::from(raw?);
        socket.set_read_timeout(Some(STEP * SILENCE_STEPS))?;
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
    let sent: Vec<u8> = (0..bytes).map(|index| (index * 31 % 251).to_le_bytes()[0]).collect();
    let result = from.enter(|| -> Result<()> {
        let mut stream = TcpStream::connect_timeout(&server, deadline()).context("connecting")?;
        stream.set_read_timeout(Some(deadline()))?;
        stream.set_write_timeout(Some(deadline()))?;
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
