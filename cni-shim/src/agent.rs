//! Sends calls to the agent, each with its timeout, and turns failures and refusals into CNI errors.
//!
//! Calls that change an attachment carry the time from [`now`].

mod boot_time;
mod exchange;
mod unit;

use std::fmt;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use weave_proto::local::cni::{Answer, Call, CniError, ErrorCode, SOCKET};

pub use self::boot_time::now;
use self::exchange::{Deadline, ExchangeError, exchange};

/// ADD may wait for an address from another peer (10 s), and for a kernel that is busy with other pods.
const ADD_TIMEOUT: Duration = Duration::from_secs(60);

/// DEL also works without the agent, so it does not wait long.
const DEL_TIMEOUT: Duration = Duration::from_secs(5);

/// For CHECK and GC: more than an agent on a busy node needs.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// CRI-O sends STATUS twice per second, so a later answer is of no use.
const STATUS_TIMEOUT: Duration = Duration::from_millis(900);

/// Why the agent did not answer.
#[derive(Debug)]
pub struct AgentUnavailable {
    socket: PathBuf,
    reason: ExchangeError,
    /// The CNI error code to report. It depends on the verb that failed.
    code: ErrorCode,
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
    /// Whether the call is repeated while the agent starts or restarts.
    waits_for_start: bool,
    /// The CNI error code to report.
    code: ErrorCode,
}

impl CallPolicy {
    const fn new(call: &Call) -> Self {
        let usual = Self { timeout: CHECK_TIMEOUT, waits_for_start: false, code: ErrorCode::TryAgain };
        match call {
            // podman and Nomad do not repeat a failed ADD.
            Call::Add(_) | Call::Allocate(_) | Call::MapPorts(_) => {
                Self { timeout: ADD_TIMEOUT, waits_for_start: true, ..usual }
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
    let CallPolicy { timeout, waits_for_start, code } = CallPolicy::new(&call);
    let socket = run_dir.join(SOCKET);
    let deadline = Deadline::after(timeout);
    let attempt = || exchange(&socket, call.clone(), descriptors, deadline);
    let answer = if waits_for_start { across_start(run_dir, attempt) } else { attempt() };
    answer.map_err(|reason| AgentUnavailable { socket, reason, code })
}

/// Repeats a failed `attempt` if the agent restarts itself, or if systemd is starting it.
fn across_start(
    run_dir: &Path,
    attempt: impl Fn() -> Result<Answer, ExchangeError>,
) -> Result<Answer, ExchangeError> {
    let across_restart = || crate::restart::retry_if(run_dir, is_temporary, &attempt);
    let answer = across_restart();
    if !matches!(answer, Err(ExchangeError::Socket(_))) {
        return answer;
    }
    unit::wait_for_start();
    across_restart()
}

/// Returns whether the next agent may give a better answer. An agent that stops in the middle of a call refuses
/// it with [`ErrorCode::TryAgain`].
fn is_temporary(answer: &Result<Answer, ExchangeError>) -> bool {
    match answer {
        Ok(Answer::Refused(error)) => error.code == ErrorCode::TryAgain,
        Ok(Answer::Attached(_) | Answer::Allocated(_) | Answer::Done) => false,
        Err(_) => true,
    }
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
