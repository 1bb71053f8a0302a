//! Serves one connection of the control socket: reads a request as a line of JSON, and writes the answer.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;
use weave_proto::local::control::{Answer, Failure, FailureCode, MAX_REQUEST, Request};
use weave_status::StatusReceiver;

use super::backend::Control;
use super::requests::handle_request;

/// The most bytes that are read and discarded after the answer, such as the rest of a request that is too
/// long.
const MAX_DRAINED_BYTES: u64 = 256 << 20;

/// Replaces an answer that cannot be encoded.
const ENCODING_FAILURE: &[u8] =
    br#"{"failed":{"code":"internal","message":"the agent cannot encode its answer: see its log"}}"#;

/// Maximum times to wait in one connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timeouts {
    /// For the client's request. The command line sends it at once.
    pub(super) request: Duration,
    /// For carrying out the request. The removal of a peer takes longest, because other peers must agree.
    /// A query to other peers has its own limit instead.
    pub(super) work: Duration,
    /// For the client to read the answer.
    pub(super) answer: Duration,
}

impl Timeouts {
    /// The command line waits a little longer than `work`.
    pub(super) const DEFAULT: Self = Self {
        request: Duration::from_secs(5),
        work: Duration::from_secs(30),
        answer: Duration::from_secs(10),
    };
}

/// Answers the one request of a connection.
pub(super) async fn serve_connection<C: Control>(
    mut stream: UnixStream,
    timeouts: Timeouts,
    status: &StatusReceiver,
    control: &C,
) {
    let answer = match authorize_and_read(&mut stream, timeouts.request).await {
        Ok(Some(request)) => {
            let limit = if let Request::Query(query) = &request { query.time_limit() } else { timeouts.work };
            match timeout(limit, handle_request(request, &mut stream, status, control)).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(failure)) => Answer::Failed(failure),
                Err(_) => timed_out(limit),
            }
        }
        Ok(None) => return,
        Err(failure) => Answer::Failed(failure),
    };

    let line = encode(&answer);
    match timeout(timeouts.answer, write_and_close(&mut stream, &line)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "cannot deliver the answer on the control socket"),
        Err(_) => tracing::debug!("client does not read the answer on the control socket"),
    }
}

/// Reads the request of an authorized client. Returns `None` if the client sends nothing, or an empty line.
async fn authorize_and_read(stream: &mut UnixStream, limit: Duration) -> Result<Option<Request>, Failure> {
    authorize(stream)?;

    let mut line = Vec::new();
    let mut reader = BufReader::new(stream.take(MAX_REQUEST as u64));
    match timeout(limit, reader.read_until(b'\n', &mut line)).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => return Err(invalid(format!("the request cannot be read: {error}"))),
        Err(_) => {
            return Err(invalid(format!("no complete request within {limit:?}: end it with a line end")));
        }
    }

    if line.ends_with(b"\n") {
        line.pop();
    }
    if line.len() >= MAX_REQUEST {
        return Err(invalid(format!("the request is longer than {MAX_REQUEST} bytes: split it")));
    }
    if line.is_empty() {
        return Ok(None);
    }
    match serde_json::from_slice(&line) {
        Ok(request) => Ok(Some(request)),
        Err(error) => Err(invalid(format!("the request is invalid: {error}"))),
    }
}

/// Returns an answer as a line of JSON.
fn encode(answer: &Answer) -> Vec<u8> {
    let mut line = match serde_json::to_vec(answer) {
        Ok(json) => json,
        Err(error) => {
            tracing::error!(%error, "cannot encode an answer as JSON");
            ENCODING_FAILURE.to_vec()
        }
    };
    line.push(b'\n');
    line
}

/// Writes the answer, reads what the client still sends, up to a limit, and closes the connection. If a
/// socket is closed with unread bytes, the client loses the answer.
async fn write_and_close(stream: &mut UnixStream, line: &[u8]) -> io::Result<()> {
    stream.write_all(line).await?;
    stream.shutdown().await?;
    tokio::io::copy(&mut stream.take(MAX_DRAINED_BYTES), &mut tokio::io::sink()).await?;
    Ok(())
}

/// Refuses a client unless it runs as root or as the agent's own user.
fn authorize(stream: &UnixStream) -> Result<(), Failure> {
    let client = stream
        .peer_cred()
        .map_err(|error| Failure::new(FailureCode::Denied, format!("cannot identify the client: {error}")))?;
    if client.uid() != 0 && client.uid() != rustix::process::geteuid().as_raw() {
        return Err(Failure::new(FailureCode::Denied, "only root may send requests to the agent"));
    }
    Ok(())
}

/// Returns the answer to a request that took too long. Only the wait ends: the event loop still carries out
/// the changes that it has accepted.
fn timed_out(limit: Duration) -> Answer {
    let message = format!("the agent did not finish within {limit:?}, but continues: see `weave status`");
    Answer::Failed(Failure::new(FailureCode::TimedOut, message))
}

fn invalid(message: String) -> Failure {
    Failure::new(FailureCode::Invalid, message)
}
