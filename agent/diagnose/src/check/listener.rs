//! Opens ports for the test connections of other nodes. [`super::connection`] is the other end.
//!
//! This is the TCP test of `weave check`:
//!
//! ```text
//!   testing node                           tested node
//!      | -- token, 32 KiB of data ---------> |   accepts one connection of this node with the right token
//!      | <-------------- the same bytes ---- |   and closes the port
//! ```

use std::io;
use std::net::Ipv4Addr;
use std::sync::Mutex;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use weave_os::sync::lock;
use weave_os::task::{self, Task};
use weave_proto::local::control::{Failure, FailureCode};

use super::connection::{DATA_LEN, ProbeToken};
use super::schedule::CONNECTION_TIMEOUT;

/// The most ports that are open at a time. During a check, other agents open 20 per second. If a firewall
/// drops the connections, each stays open for [`PORT_TIMEOUT`].
pub(super) const MAX_PORTS: usize = 256;

/// The longest time that a port is open. The other node connects at once, or gives up after
/// [`CONNECTION_TIMEOUT`].
const PORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The test ports that are open. Each has a task, which ends when the port closes.
#[derive(Debug, Default)]
pub(super) struct ProbePorts {
    tasks: Mutex<Vec<Task>>,
}

/// A port that waits for one connection.
#[derive(Debug)]
pub(super) struct OpenPort {
    pub(super) port: u16,
    /// The connection must begin with this token.
    pub(super) token: ProbeToken,
}

impl ProbePorts {
    /// Opens a port on `address` for one connection from `client`.
    ///
    /// The operator reads an error on another node, so its text calls this agent "its agent".
    pub(super) fn open(&self, address: Ipv4Addr, client: Ipv4Addr) -> Result<OpenPort, Failure> {
        let mut tasks = lock(&self.tasks);
        tasks.retain(|task| !task.is_finished());
        if tasks.len() >= MAX_PORTS {
            let message = "its agent has too many open test ports: try again in a few seconds";
            return Err(Failure::new(FailureCode::Refused, message));
        }

        let (listener, port) = listen_on_free_port(address).map_err(|error| {
            Failure::new(FailureCode::Internal, format!("its agent cannot open a port on {address}: {error}"))
        })?;
        let token = ProbeToken::random();
        let expected = token.clone();
        tasks.push(task::spawn("test port", async move {
            // The client reports the result of the test to the operator.
            match timeout(PORT_TIMEOUT, serve(listener, client, &expected)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::debug!(%error, %client, "a test connection failed"),
                Err(_elapsed) => tracing::debug!(%client, "a test port timed out"),
            }
        }));
        Ok(OpenPort { port, token })
    }
}

/// Returns a listener, and the port that the kernel has chosen for it.
fn listen_on_free_port(address: Ipv4Addr) -> io::Result<(TcpListener, u16)> {
    let listener = std::net::TcpListener::bind((address, 0))?;
    listener.set_nonblocking(true)?;
    let port = listener.local_addr()?.port();
    Ok((TcpListener::from_std(listener)?, port))
}

/// Waits for a connection from `client` that has the right token. Then closes the port, and sends the data
/// back.
async fn serve(listener: TcpListener, client: Ipv4Addr, token: &ProbeToken) -> io::Result<()> {
    let mut stream = loop {
        let (mut stream, source) = listener.accept().await?;
        // Other hosts do not get a byte, and cannot delay the test.
        if source.ip() != client {
            continue;
        }
        match read_token(&mut stream, token).await {
            Ok(()) => break stream,
            Err(error) => tracing::debug!(%error, %client, "refused a test connection"),
        }
    };
    drop(listener);

    let mut data = vec![0; DATA_LEN];
    stream.read_exact(&mut data).await?;
    stream.write_all(&data).await?;
    stream.shutdown().await
}

/// Reads the client's token. Returns an error if it is late, or differs from `expected`.
async fn read_token(stream: &mut TcpStream, expected: &ProbeToken) -> io::Result<()> {
    let mut received = vec![0; expected.as_bytes().len()];
    timeout(CONNECTION_TIMEOUT, stream.read_exact(&mut received)).await??;
    if received != expected.as_bytes() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the token is wrong"));
    }
    Ok(())
}
