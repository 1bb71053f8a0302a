//! A listener with a limited number of connections. It closes each connection whose client is too slow.

use std::fs;
use std::io;
use std::net::TcpListener as StdTcpListener;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener as StdUnixListener, UnixStream as StdUnixStream};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::net::SocketType;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep};
use weave_settings::ListenAddress;

/// Maximum number of connections. Others wait in the socket's queue. A few browsers and scrapers need far fewer.
pub(super) const MAX_CONNECTIONS: usize = 64;

/// Maximum number of connections in the socket's queue.
const BACKLOG: i32 = 128;

/// Time without progress after which a connection with a complete request is closed. Longer than any answer takes.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Time for a client to send a complete request, from the start of the connection or from the last answer. Without it,
/// silent or slow clients could use up [`MAX_CONNECTIONS`]. Clients are on this machine or nearby, and send a request in
/// one packet.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Time to wait after a failed accept, for example if there are no more file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A listener on a TCP port or a unix socket.
#[derive(Debug)]
pub(super) struct BoundedListener {
    socket: Socket,
    address: ListenAddress,
    slots: Arc<Semaphore>,
}

#[derive(Debug)]
enum Socket {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl BoundedListener {
    /// Starts to listen. Returns `None` if the address is `off`.
    pub(super) fn bind(address: &ListenAddress) -> io::Result<Option<Self>> {
        let (socket, address) = match address {
            ListenAddress::Off => return Ok(None),
            ListenAddress::Tcp(requested) => {
                let socket = weave_os::listen::open(*requested, SocketType::STREAM)?;
                rustix::net::listen(&socket, BACKLOG)?;
                let listener = StdTcpListener::from(socket);
                let bound = ListenAddress::Tcp(listener.local_addr()?);
                (Socket::Tcp(TcpListener::from_std(listener)?), bound)
            }
            ListenAddress::Unix(path) => (Socket::Unix(bind_unix(path)?), address.clone()),
        };
        Ok(Some(Self { socket, address, slots: Arc::new(Semaphore::new(MAX_CONNECTIONS)) }))
    }

    /// Returns the address, with the port that the system chose if port 0 was requested.
    pub(super) fn address(&self) -> &ListenAddress {
        &self.address
    }

    async fn accept_any(&self) -> io::Result<Box<dyn Stream>> {
        Ok(match &self.socket {
            Socket::Tcp(listener) => Box::new(listener.accept().await?.0),
            Socket::Unix(listener) => Box::new(listener.accept().await?.0),
        })
    }
}

/// Makes a unix socket at `path`. Replaces a stale socket there, but no other file.
fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    if is_stale_socket(path)? {
        fs::remove_file(path)?;
    }
    let listener = StdUnixListener::bind(path)?;
    // Every local user can connect, as to a TCP port.
    fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Returns whether `path` is a socket on which no process listens, or to which the agent may not connect.
fn is_stale_socket(path: &Path) -> io::Result<bool> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() => {}
        Ok(_) => return Ok(false),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(error),
    }
    match StdUnixStream::connect(path) {
        Ok(_) => Ok(false),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(true),
        // A security module such as SELinux can deny access to the socket that an earlier agent has left.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(true),
        Err(error) => Err(error),
    }
}

impl axum::serve::Listener for BoundedListener {
    type Io = TimedStream;
    type Addr = ListenAddress;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            let Ok(slot) = Arc::clone(&self.slots).acquire_owned().await else {
                unreachable!("the listener never closes its semaphore");
            };
            match self.accept_any().await {
                Ok(stream) => return (TimedStream::new(stream, slot), self.address.clone()),
                Err(error) => {
                    tracing::warn!(%error, address = %self.address, "cannot accept an HTTP connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        Ok(self.address.clone())
    }
}

/// A TCP or unix stream.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A connection that fails when its client is too slow.
///
/// ```text
///   Idle -- first line --> Request -- blank line --> Handling -- first write --> Answer -- flush --> Idle
///   '-- REQUEST_TIMEOUT in total --'                 '------ IDLE_TIMEOUT, restarts with each write ------'
/// ```
pub(super) struct TimedStream {
    stream: Box<dyn Stream>,
    stage: Stage,
    timeout: Pin<Box<Sleep>>,
    /// The connection's share of [`MAX_CONNECTIONS`].
    _slot: OwnedSemaphorePermit,
}

/// How far the exchange of a request and its answer is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// No request has begun. Blank lines before a request are ignored (RFC 9112, section 2.2).
    Idle,
    /// The request is incomplete.
    Request { is_line_empty: bool },
    /// The request is complete.
    Handling,
    /// A part of the answer is written.
    Answer,
}

impl TimedStream {
    fn new(stream: Box<dyn Stream>, slot: OwnedSemaphorePermit) -> Self {
        let timeout = Box::pin(tokio::time::sleep(REQUEST_TIMEOUT));
        Self { stream, stage: Stage::Idle, timeout, _slot: slot }
    }

    /// Handles bytes from the client. A request ends with the blank line after its header, because no request here has a
    /// body.
    fn on_read(&mut self, bytes: &[u8]) {
        for byte in bytes {
            match (self.stage, byte) {
                (Stage::Handling | Stage::Answer, _) | (_, b'\r') | (Stage::Idle, b'\n') => {}
                (Stage::Request { is_line_empty: true }, b'\n') => self.enter(Stage::Handling, IDLE_TIMEOUT),
                (Stage::Idle | Stage::Request { .. }, _) => {
                    self.stage = Stage::Request { is_line_empty: *byte == b'\n' };
                }
            }
        }
    }

    fn enter(&mut self, stage: Stage, timeout: Duration) {
        self.stage = stage;
        self.timeout.as_mut().reset(Instant::now() + timeout);
    }

    /// Returns an error if the time has run out.
    fn poll_timeout<T>(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        self.timeout.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for TimedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        match Pin::new(&mut self.stream).poll_read(context, buffer) {
            Poll::Ready(result) => {
                self.on_read(&buffer.filled()[before..]);
                Poll::Ready(result)
            }
            Poll::Pending => self.poll_timeout(context),
        }
    }
}

impl AsyncWrite for TimedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match Pin::new(&mut self.stream).poll_write(context, bytes) {
            Poll::Ready(result) => {
                self.enter(Stage::Answer, IDLE_TIMEOUT);
                Poll::Ready(result)
            }
            Poll::Pending => self.poll_timeout(context),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // hyper flushes when it has written all that it has, and also when it has written nothing.
        if self.stage == Stage::Answer {
            self.enter(Stage::Idle, REQUEST_TIMEOUT);
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn live_socket_of_another_type_is_not_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let _other = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
        assert!(bind_unix(&path).is_err());
    }

    #[tokio::test]
    async fn longer_timeout_lasts_from_complete_request_to_complete_answer() {
        let (server, _client) = tokio::io::duplex(64);
        let slot = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let mut stream = TimedStream::new(Box::new(server), slot);
        let is_long = |stream: &TimedStream| stream.timeout.deadline() > Instant::now() + REQUEST_TIMEOUT;
        stream.on_read(b"\r\n\r\n\nGET / HTTP/1.1\r\nHost: localhost\r\n");
        assert!(!is_long(&stream));
        stream.on_read(b"\r\n");
        stream.flush().await.unwrap();
        assert!(is_long(&stream));
        stream.write_all(b"HTTP/1.1 200").await.unwrap();
        assert!(is_long(&stream));
        stream.flush().await.unwrap();
        assert!(!is_long(&stream));
    }
}
