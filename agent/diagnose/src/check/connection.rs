//! The client of the TCP test: sends data to a port that another node has opened, and expects the same bytes
//! back.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use weave_nftables::flow_counters::TEST_TTL;
use weave_os::random::random_bytes;

use super::outcome::ConnectionError;
use super::schedule::CONNECTION_TIMEOUT;

/// Number of hexadecimal digits in a token: 128 random bits.
const TOKEN_LEN: usize = 32;

/// Number of bytes that are sent in each direction: several packets of the largest size, also with jumbo
/// frames.
pub(super) const DATA_LEN: usize = 32 * 1024;

/// The random text with which a test connection begins. The listener recognises its client by it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ProbeToken(String);

impl ProbeToken {
    pub(super) fn random() -> Self {
        Self(format!("{:0TOKEN_LEN$x}", u128::from_ne_bytes(random_bytes())))
    }

    /// Returns `None` unless the text is [`TOKEN_LEN`] hexadecimal digits. The text comes from a peer, which
    /// must not be able to make this node send arbitrary bytes.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if text.len() != TOKEN_LEN || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        Some(Self(text.to_owned()))
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl From<ProbeToken> for String {
    fn from(token: ProbeToken) -> Self {
        token.0
    }
}

/// Connects to a test port, sends the token and the data, and compares what comes back.
pub(super) async fn test(from: Ipv4Addr, to: SocketAddr, token: &ProbeToken) -> Result<(), ConnectionError> {
    let port = to.port();
    let mut stream = with_timeout(connect(from, to))
        .await
        .map_err(|error| ConnectionError::NotConnected(format!("TCP port {port}: {error}")))?;
    with_timeout(exchange_data(&mut stream, token))
        .await
        .map_err(|error| ConnectionError::NoData(format!("TCP port {port}: {error}")))
}

async fn with_timeout<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match timeout(CONNECTION_TIMEOUT, step).await {
        Ok(result) => result,
        Err(Elapsed { .. }) => {
            let message = format!("no answer within {} s", CONNECTION_TIMEOUT.as_secs());
            Err(io::Error::new(io::ErrorKind::TimedOut, message))
        }
    }
}

async fn connect(from: Ipv4Addr, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    // The flow log leaves out connections that begin with this TTL.
    rustix::net::sockopt::set_ip_ttl(&socket, TEST_TTL.into())?;
    socket.bind((from, 0).into())?;
    socket.connect(to).await
}

async fn exchange_data(stream: &mut TcpStream, token: &ProbeToken) -> io::Result<()> {
    let data: Vec<u8> = token.as_bytes().iter().copied().cycle().take(DATA_LEN).collect();
    stream.write_all(token.as_bytes()).await?;
    stream.write_all(&data).await?;

    let mut returned = vec![0; DATA_LEN];
    stream.read_exact(&mut returned).await?;
    if returned != data {
        return Err(io::Error::other("the data came back changed"));
    }
    Ok(())
}
