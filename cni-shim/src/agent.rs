//! Sends a request to the agent and reads the answer: one JSON line each, before a deadline.
//!
//! The socket of an agent that is stopped or hangs still exists. So each step can block: the connect if the
//! queue of connections is full, the write, and the read. The kernel's socket timeouts limit all of them.

use std::fmt;
use std::io::{self, IoSlice, Read};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketAddrUnix, SocketFlags,
    SocketType, connect, sendmsg, socket_with,
};
use rustix::time::{ClockId, clock_gettime};
use weave_proto::local::cni::{
    Answer, BootTime, Call, CniError, ErrorCode, MAX_LINE, PROTOCOL, Request, SOCKET,
};

use crate::log::warn;

/// ADD may wait for an address from another peer (10 s), and for a kernel that is busy with other pods.
const ADD_TIMEOUT: Duration = Duration::from_secs(60);

/// DEL also works without the agent, so it does not wait long.
const DEL_TIMEOUT: Duration = Duration::from_secs(5);

/// For CHECK and GC: more than an agent on a busy node needs.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// CRI-O sends STATUS twice per second, so a later answer is of no use.
const STATUS_TIMEOUT: Duration = Duration::from_millis(900);

/// A request passes at most the pod's network namespace and a netlink socket.
const MAX_DESCRIPTORS: usize = 2;

/// Bytes per read. Most responses fit into one.
const READ_SIZE: usize = 4096;

const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

const NANOSECONDS_PER_SECOND: u64 = 1_000_000_000;

/// Why the agent did not answer.
#[derive(Debug)]
pub struct AgentUnavailable {
    socket: PathBuf,
    reason: ExchangeError,
    /// The CNI error code to report. It depends on the verb that failed.
    code: ErrorCode,
}

/// The step of a request that has failed.
#[derive(Debug)]
enum ExchangeError {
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

impl fmt::Display for AgentUnavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the weave agent does not answer at {}: {}", self.socket.display(), self.reason)
    }
}

impl std::error::Error for AgentUnavailable {}

impl From<AgentUnavailable> for CniError {
    fn from(unavailable: AgentUnavailable) -> Self {
        Self::new(unavailable.code, unavailable.to_string())
            .with_details("is the agent running on this node? see its log, or `weave status`")
    }
}

/// What a call does if the agent does not answer.
struct CallPolicy {
    timeout: Duration,
    /// Whether the call is repeated while the agent restarts.
    waits_for_restart: bool,
    /// The CNI error code to report.
    code: ErrorCode,
}

impl CallPolicy {
    const fn new(call: &Call) -> Self {
        let usual = Self { timeout: CHECK_TIMEOUT, waits_for_restart: false, code: ErrorCode::TryAgain };
        match call {
            // podman and Nomad do not repeat a failed ADD.
            Call::Add(_) | Call::Allocate(_) => {
                Self { timeout: ADD_TIMEOUT, waits_for_restart: true, ..usual }
            }
            Call::Del(_) | Call::Release(_) => Self { timeout: DEL_TIMEOUT, ..usual },
            Call::Check(_) | Call::Verify(_) | Call::Gc(_) | Call::Prune(_) | Call::Describe(_) => usual,
            Call::Status => Self { timeout: STATUS_TIMEOUT, code: ErrorCode::NotAvailable, ..usual },
        }
    }
}

/// Sends `call` to the agent that listens in `run_dir`, and returns the answer. A refusal by the agent is an
/// answer, too.
///
/// # Errors
/// Returns an error if there is no agent, or no valid answer in time.
pub fn request(
    run_dir: &Path,
    call: Call,
    descriptors: &[BorrowedFd<'_>],
) -> Result<Answer, AgentUnavailable> {
    let CallPolicy { timeout, waits_for_restart, code } = CallPolicy::new(&call);
    let socket = run_dir.join(SOCKET);
    let deadline = Deadline(Instant::now() + timeout);
    let attempt = || exchange(&socket, call.clone(), descriptors, deadline);
    let answer = if waits_for_restart { crate::restart::retry(run_dir, attempt) } else { attempt() };
    answer.map_err(|reason| AgentUnavailable { socket, reason, code })
}

/// Like [`request`], but turns a refusal by the agent into an error.
pub fn request_accepted(
    run_dir: &Path,
    call: Call,
    descriptors: &[BorrowedFd<'_>],
) -> Result<Answer, CniError> {
    match request(run_dir, call, descriptors)? {
        Answer::Refused(error) => Err(error),
        answer @ (Answer::Attached(_) | Answer::Allocated(_) | Answer::Done) => Ok(answer),
    }
}

/// Sends a call whose only good answer is [`Answer::Done`].
pub fn perform(run_dir: &Path, call: Call, descriptors: &[BorrowedFd<'_>]) -> Result<(), CniError> {
    expect_done(request(run_dir, call, descriptors)?)
}

/// Returns an error unless the answer is [`Answer::Done`].
pub fn expect_done(answer: Answer) -> Result<(), CniError> {
    match answer {
        Answer::Done => Ok(()),
        Answer::Refused(error) => Err(error),
        Answer::Attached(_) | Answer::Allocated(_) => Err(unexpected(&answer)),
    }
}

/// Returns the error for an answer that belongs to another verb. This is a bug of the shim or the agent.
pub fn unexpected(answer: &Answer) -> CniError {
    let msg = format!("the weave agent gave an answer of the wrong kind: {answer:?}");
    CniError::new(ErrorCode::Internal, msg)
}

fn exchange(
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
struct Deadline(Instant);

impl Deadline {
    /// Returns the time until the deadline, or an error if it has passed.
    fn remaining(self) -> Result<Duration, ExchangeError> {
        let remaining = self.0.saturating_duration_since(Instant::now());
        // For the kernel, a timeout of zero means no timeout.
        if remaining < Duration::from_millis(1) { Err(ExchangeError::TimedOut) } else { Ok(remaining) }
    }
}

/// Returns the current time since boot, by which the agent orders the calls for an attachment.
///
/// If the boot id cannot be read, this warns and leaves the id empty, so that the call can go on. The agent
/// then cannot order this call against those that have an id: see [`BootTime::is_after`].
pub fn now() -> BootTime {
    let boot = match std::fs::read_to_string(BOOT_ID_FILE) {
        Ok(line) => line.trim().to_owned(),
        Err(error) => {
            warn(format_args!("cannot read {BOOT_ID_FILE}: {error}"));
            String::new()
        }
    };
    // This clock is never negative.
    let time = clock_gettime(ClockId::Boottime);
    let nanoseconds = time.tv_sec as u64 * NANOSECONDS_PER_SECOND + time.tv_nsec as u64;
    BootTime { boot, nanoseconds }
}
