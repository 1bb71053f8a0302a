//! Sends a request to the agent and reads the answer: one JSON line each, before a deadline.
//!
//! The socket of an agent that is stopped or hangs still exists. So each step can block: the connect if the
//! queue of connections is full, the write, and the read. The kernel's socket timeouts limit all of them.

use std::fmt;
use std::io::{self, IoSlice, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags,
    SocketType, connect, sendmsg, socket_with,
};
use weave_proto::local::cni::{Answer, Call, MAX_LINE, PROTOCOL, Request};

/// A request passes at most the pod's network namespace and a netlink socket.
const MAX_DESCRIPTORS: usize = 2;

/// Bytes per read. Most responses fit into one.
const READ_SIZE: usize = 4096;

/// Connects to `socket`, sends the call with the descriptors, and returns the answer.
pub(super) fn exchange(
    socket: &Path,
    call: Call,
    descriptors: &[BorrowedFd<'_>],
    deadline: Deadline,
) -> Result<Answer, ExchangeError> {
    let mut stream = dial(socket, deadline)?;
    let mut line =
        serde_json::to_vec(&Request { protocol: PROTOCOL, call }).map_err(ExchangeError::Encode)?;
    line.push(b'\n');
    send(&stream, &line, descriptors, deadline)?;
    let answer = receive(&mut stream, deadline)?;
    serde_json::from_slice(&answer).map_err(ExchangeError::Decode)
}

fn dial(socket: &Path, deadline: Deadline) -> Result<UnixStream, ExchangeError> {
    let address = SocketAddrUnix::new(socket).map_err(dial_error)?;
    let fd = socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None)
        .map_err(dial_error)?;
    // On a unix socket, the send timeout also limits `connect`, which then fails with EAGAIN.
    set_socket_timeout(&fd, Timeout::Send, Some(deadline.remaining()?)).map_err(dial_error)?;
    connect(&fd, &address).map_err(dial_error)?;
    Ok(fd.into())
}

fn dial_error(error: Errno) -> ExchangeError {
    if error == Errno::AGAIN { ExchangeError::QueueFull } else { ExchangeError::Socket(error.into()) }
}

fn send(
    stream: &UnixStream,
    line: &[u8],
    descriptors: &[BorrowedFd<'_>],
    deadline: Deadline,
) -> Result<(), ExchangeError> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !descriptors.is_empty() {
        let has_room = control.push(SendAncillaryMessage::ScmRights(descriptors));
        if !has_room {
            return Err(ExchangeError::TooManyDescriptors(descriptors.len()));
        }
    }

    let mut unsent = line;
    while !unsent.is_empty() {
        stream.set_write_timeout(Some(deadline.remaining()?)).map_err(ExchangeError::Socket)?;
        match sendmsg(stream.as_fd(), &[IoSlice::new(unsent)], &mut control, SendFlags::NOSIGNAL) {
            Ok(sent) => {
                unsent = &unsent[sent..];
                // The kernel has passed the descriptors with the first byte.
                control.clear();
            }
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => return Err(ExchangeError::TimedOut),
            Err(error) => return Err(ExchangeError::Send(error.into())),
        }
    }
    Ok(())
}

fn receive(stream: &mut UnixStream, deadline: Deadline) -> Result<Vec<u8>, ExchangeError> {
    let mut answer = Vec::new();
    let mut buffer = [0; READ_SIZE];
    loop {
        stream.set_read_timeout(Some(deadline.remaining()?)).map_err(ExchangeError::Socket)?;
        let length = match stream.read(&mut buffer) {
            Ok(0) => return Err(ExchangeError::Closed),
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                return Err(ExchangeError::TimedOut);
            }
            Err(error) => return Err(ExchangeError::Receive(error)),
        };
        answer.extend_from_slice(&buffer[..length]);
        if answer.ends_with(b"\n") {
            return Ok(answer);
        }
        if answer.len() > MAX_LINE {
            return Err(ExchangeError::TooLong);
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct Deadline(Instant);

impl Deadline {
    pub(super) fn after(timeout: Duration) -> Self {
        Self(Instant::now() + timeout)
    }

    /// Returns the time until the deadline, or an error if it has passed.
    fn remaining(self) -> Result<Duration, ExchangeError> {
        let remaining = self.0.saturating_duration_since(Instant::now());
        // For the kernel, a timeout of zero means no timeout.
        if remaining < Duration::from_millis(1) { Err(ExchangeError::TimedOut) } else { Ok(remaining) }
    }
}

/// The step of a request that has failed.
#[derive(Debug)]
pub(super) enum ExchangeError {
    Socket(io::Error),
    QueueFull,
    TimedOut,
    Encode(serde_json::Error),
    TooManyDescriptors(usize),
    Send(io::Error),
    Receive(io::Error),
    Closed,
    TooLong,
    Decode(serde_json::Error),
}

impl fmt::Display for ExchangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(error) => write!(f, "{error}"),
            Self::QueueFull => f.write_str("timed out: its queue of connections is full"),
            Self::TimedOut => f.write_str("timed out"),
            Self::Encode(error) => write!(f, "cannot encode the request: {error}"),
            Self::TooManyDescriptors(count) => write!(f, "cannot pass {count} descriptors"),
            Self::Send(error) => write!(f, "cannot send the request: {error}"),
            Self::Receive(error) => write!(f, "cannot read the answer: {error}"),
            Self::Closed => f.write_str("it closed the connection without an answer"),
            Self::TooLong => write!(f, "its answer is longer than {MAX_LINE} bytes"),
            Self::Decode(error) => write!(f, "invalid answer: {error}"),
        }
    }
}
