//! One request of a probe, from the moment it is sent until its outcome is known.

use std::fmt;
use std::io::{self, ErrorKind, Read as _};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::os::fd::AsFd;
use std::process::{ChildStdout, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, connect, socket_with};

use super::server::{Answer, parse_greeting};
use crate::command::{self, ChildGuard};
use crate::ns::Netns;
use crate::wait::deadline;

/// Silence is counted in short sleeps, not by the clock. On a busy machine, each of them ends late, so the wait grows with the
/// delay of the threads that have to reply.
pub(super) const STEP: Duration = Duration::from_millis(10);
/// On an idle machine, this many steps take less than TCP's first retransmission (1 s), so a lost SYN is noticed.
pub(super) const SILENCE_STEPS: u32 = 85;

/// What has happened to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The destination has replied. A [`Server`](super::Server) sends a greeting.
    Reply(Option<Answer>),
    /// The sender has received an ICMP error or a TCP reset, or its own kernel has refused the packet.
    Refused(String),
    /// Nothing has come back.
    Silence,
}

impl Outcome {
    /// Returns whether the destination has replied.
    pub const fn is_reply(&self) -> bool {
        matches!(self, Self::Reply(_))
    }
}

/// The protocol and the destination of a request.
#[derive(Debug, Clone)]
pub(super) enum Target {
    Ping { address: IpAddr, options: String },
    Tcp(SocketAddr),
    Connect(SocketAddr),
    Udp(SocketAddr),
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ping { address, .. } => write!(formatter, "a ping to {address}"),
            Self::Tcp(server) | Self::Connect(server) => write!(formatter, "a TCP connection to {server}"),
            Self::Udp(server) => write!(formatter, "a UDP request to {server}"),
        }
    }
}

/// A request that has been sent.
#[derive(Debug)]
pub(super) enum Request {
    Ping(ChildGuard, ChildStdout),
    Tcp(TcpStream),
    Connect(TcpStream),
    Udp(UdpSocket),
    Finished(Outcome),
}

impl Request {
    pub(super) fn send(from: &Netns, target: &Target) -> Result<Self> {
        let sent = match target {
            Target::Ping { address, options } => return start_ping(from, *address, options),
            Target::Tcp(server) => from.enter(|| start_connecting(*server))?.map(Self::Tcp),
            Target::Connect(server) => from.enter(|| start_connecting(*server))?.map(Self::Connect),
            Target::Udp(server) => from.enter(|| send_datagram(*server))?.map(Self::Udp),
        };
        sent.or_else(|error| refusal(error).map(Self::Finished))
    }

    /// Waits for a response for at most this many [`STEP`]s.
    pub(super) fn wait(&mut self, steps: u32) -> Result<Outcome> {
        for _ in 0..steps {
            let outcome = self.step()?;
            if outcome != Outcome::Silence {
                *self = Self::Finished(outcome.clone());
                return Ok(outcome);
            }
        }
        Ok(Outcome::Silence)
    }

    /// Returns whether a TCP handshake is under way.
    pub(super) fn is_connecting(&self) -> bool {
        matches!(self, Self::Tcp(_) | Self::Connect(_)) && !self.is_connected()
    }

    /// Returns whether a TCP handshake has completed, although there is no reply yet.
    pub(super) fn is_connected(&self) -> bool {
        matches!(self, Self::Tcp(stream) | Self::Connect(stream) if stream.peer_addr().is_ok())
    }

    fn step(&mut self) -> Result<Outcome> {
        let mut buffer = [0; 256];
        let received = match self {
            Self::Finished(outcome) => return Ok(outcome.clone()),
            Self::Ping(ping, output) => {
                // Without events, poll returns only when `ping` has closed the pipe.
                let has_ended = is_ready(output, PollFlags::empty())?;
                return if has_ended { finish_ping(ping, output) } else { Ok(Outcome::Silence) };
            }
            Self::Connect(stream) => {
                let is_open = is_ready(stream, PollFlags::OUT)? && stream.peer_addr().is_ok();
                let outcome = if is_open { Outcome::Reply(None) } else { Outcome::Silence };
                return stream.take_error()?.map_or(Ok(outcome), refusal);
            }
            Self::Tcp(stream) => {
                is_ready(stream, PollFlags::IN)?;
                // `read` does not return an ICMP error that has arrived during the call of `connect`.
                stream.take_error()?.map_or_else(|| stream.read(&mut buffer), Err)
            }
            Self::Udp(socket) => {
                is_ready(socket, PollFlags::IN)?;
                socket.recv(&mut buffer)
            }
        };
        match received {
            Ok(length) => {
                Ok(Outcome::Reply(Some(parse_greeting(&String::from_utf8_lossy(&buffer[..length]))?)))
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(Outcome::Silence),
            Err(error) => refusal(error),
        }
    }
}

/// Sleeps for one [`STEP`], unless the file has one of these events or an error before. Returns whether it has.
fn is_ready(file: &impl AsFd, events: PollFlags) -> Result<bool> {
    match poll(&mut [PollFd::new(file, events)], Some(&STEP.try_into()?)) {
        Err(Errno::INTR) => Ok(false),
        ready => Ok(ready? > 0),
    }
}

/// Returns the outcome for an error with which the network refuses a packet. Any other error is a fault of the test.
fn refusal(error: io::Error) -> Result<Outcome> {
    use ErrorKind::{
        ConnectionRefused, ConnectionReset, HostUnreachable, NetworkUnreachable, PermissionDenied,
    };
    let refusals =
        [ConnectionRefused, ConnectionReset, HostUnreachable, NetworkUnreachable, PermissionDenied];
    if refusals.contains(&error.kind()) { Ok(Outcome::Refused(error.to_string())) } else { Err(error.into()) }
}

fn start_connecting(server: SocketAddr) -> io::Result<TcpStream> {
    let family = if server.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    match connect(&socket, &server) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket.into()),
        Err(error) => Err(error.into()),
    }
}

fn send_datagram(server: SocketAddr) -> io::Result<UdpSocket> {
    let socket = bind_for(server)?;
    socket.set_nonblocking(true)?;
    socket.connect(server)?;
    socket.send(b"?")?;
    Ok(socket)
}

/// Opens a UDP socket of the destination's family.
pub(super) fn bind_for(destination: SocketAddr) -> io::Result<UdpSocket> {
    UdpSocket::bind(if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })
}

/// Starts `ping`, and returns once it prints its heading, which it does just before it sends the request.
fn start_ping(from: &Netns, address: IpAddr, options: &str) -> Result<Request> {
    // Without stdbuf, ping would keep the heading in its buffer. After an error of the local kernel, it ends one interval later.
    let timeout = deadline().as_secs();
    let mut command = command::line(&format!("stdbuf -oL ping -n -c 1 -i 0.02 -W {timeout}"));
    command.args(options.split_whitespace()).arg(address.to_string());
    command.env("LC_ALL", "C").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut ping = ChildGuard(from.start(command)?);
    let output = ping.0.stdout.take().context("ping has no standard output")?;
    poll(&mut [PollFd::new(&output, PollFlags::IN)], Some(&deadline().try_into()?))?;
    Ok(Request::Ping(ping, output))
}

fn finish_ping(ping: &mut ChildGuard, output: &mut ChildStdout) -> Result<Outcome> {
    let mut errors = ping.0.stderr.take().context("ping has no standard error")?;
    let text = io::read_to_string(output)? + &io::read_to_string(&mut errors)?;
    ping_outcome(ping.0.wait()?.code(), text.trim())
}

/// Interprets the end of `ping`, which exits with 1 if it has no reply, and with 2 after any other error.
fn ping_outcome(code: Option<i32>, text: &str) -> Result<Outcome> {
    let has_no_route =
        ["Network is unreachable", "No route to host"].iter().any(|cause| text.contains(cause));
    match code {
        Some(0) => Ok(Outcome::Reply(None)),
        Some(1) if text.contains("+1 errors") => Ok(Outcome::Refused(text.to_owned())),
        Some(2) if has_no_route => Ok(Outcome::Refused(text.to_owned())),
        _ => bail!("ping has ended with {code:?}: {text}"),
    }
}
