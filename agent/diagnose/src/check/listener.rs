//! Opens ports for test connections of other nodes, and connects to theirs.
//!
//! This is the TCP test of `weave check`. The *token* here is a random word for one connection, and not a join token.
//!
//! ```text
//!   testing node                           tested node
//!      | -- token, 32 KiB of data ---------> |   accepts one connection of this node with the right token
//!      | <-------------- the same bytes ---- |   and closes the port
//! ```

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Mutex;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;
use weave_os::random::random_bytes;
use weave_os::sync::lock;
use weave_os::task::{self, Task};
use weave_proto::local::control::{Failure, FailureCode};

use super::outcome::ConnectionError;
use super::schedule::CONNECTION_TIMEOUT;

/// The most ports that are open at a time. During a check, other agents open 20 per second. If a firewall drops the connections, each
/// stays open for [`PORT_TIMEOUT`].
pub(super) const MAX_PORTS: usize = 256;

/// The longest time that a port is open. The other node connects at once, or gives up after [`CONNECTION_TIMEOUT`].
const PORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of hexadecimal digits in a token.
const TOKEN_LEN: usize = 32;

/// Number of bytes that are sent in each direction: several packets of the largest size, also with jumbo frames.
const DATA_LEN: usize = 32 * 1024;

#[derive(Debug, Default)]
pub(super) struct ProbePorts(Mutex<Vec<Task>>);

impl ProbePorts {
    /// Opens a port on `address` for one connection from `client`. Returns the port, and the random token with which the
    /// connection must begin.
    pub(super) fn open(&self, address: Ipv4Addr, client: Ipv4Addr) -> Result<(u16, String), Failure> {
        let mut open = lock(&self.0);
        open.retain(|task| !task.is_finished());
        if open.len() >= MAX_PORTS {
            let message = "its agent has too many open test ports: try again in a few seconds";
            return Err(Failure::new(FailureCode::Refused, message));
        }
        let listen = || {
            let listener = std::net::TcpListener::bind((address, 0))?;
            listener.set_nonblocking(true)?;
            Ok((listener.local_addr()?.port(), TcpListener::from_std(listener)?))
        };
        let failed = |error: io::Error| {
            Failure::new(FailureCode::Internal, format!("its agent cannot open a port on {address}: {error}"))
        };
        let (port, listener) = listen().map_err(failed)?;
        let token = format!("{:0TOKEN_LEN$x}", u128::from_ne_bytes(random_bytes()));
        let expected = token.clone().into_bytes();
        open.push(task::spawn("test port", async move {
            // If this fails, the other node reports it.
            let _ = timeout(PORT_TIMEOUT, serve(listener, client, &expected)).await;
        }));
        Ok((port, token))
    }
}

/// Waits for a connection from `client` that has the right token, and sends its data back.
async fn serve(listener: TcpListener, client: Ipv4Addr, token: &[u8]) -> io::Result<()> {
    loop {
        let (mut stream, source) = listener.accept().await?;
        // Others do not get a byte, and cannot delay the test.
        if source.ip() != client {
            continue;
        }
        if let Ok(Ok(true)) = timeout(CONNECTION_TIMEOUT, has_token(&mut stream, token)).await {
            drop(listener);
            let mut data = vec![0; DATA_LEN];
            stream.read_exact(&mut data).await?;
            stream.write_all(&data).await?;
            return stream.shutdown().await;
        }
    }
}

async fn has_token(stream: &mut TcpStream, token: &[u8]) -> io::Result<bool> {
    let mut received = vec![0; token.len()];
    stream.read_exact(&mut received).await?;
    Ok(received == token)
}

/// Returns whether a token has the form that agents use. Another node must not choose what this one sends.
pub(super) fn is_token(text: &str) -> bool {
    text.len() == TOKEN_LEN && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Sends data to a port that another node has opened, and compares what comes back.
pub(super) async fn connect(from: Ipv4Addr, to: SocketAddr, token: &str) -> Result<(), ConnectionError> {
    let late = |_| io::Error::other(format!("no answer within {} s", CONNECTION_TIMEOUT.as_secs()));
    let connect = async {
        let socket = TcpSocket::new_v4()?;
        socket.bind((from, 0).into())?;
        socket.connect(to).await
    };
    let connected = timeout(CONNECTION_TIMEOUT, connect).await.map_err(late).flatten();
    let refused = |error| ConnectionError::NotConnected(format!("TCP port {}: {error}", to.port()));
    let mut stream = connected.map_err(refused)?;
    let exchange = async {
        let data: Vec<u8> = token.bytes().cycle().take(DATA_LEN).collect();
        stream.write_all(token.as_bytes()).await?;
        stream.write_all(&data).await?;
        let mut returned = vec![0; DATA_LEN];
        stream.read_exact(&mut returned).await?;
        if returned == data { Ok(()) } else { Err(io::Error::other("the data came back changed")) }
    };
    let exchanged = timeout(CONNECTION_TIMEOUT, exchange).await.map_err(late).flatten();
    exchanged.map_err(|error| ConnectionError::NoData(format!("TCP port {}: {error}", to.port())))
}
