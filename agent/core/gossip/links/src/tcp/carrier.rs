//! Gives a QUIC endpoint a socket of two queues, and moves the datagrams between them and a TLS stream.

mod framing;

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller, VarInt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_rustls::TlsStream;
use weave_os::sync::lock;

use self::framing::{MAX_DATAGRAM, frame, read_datagrams, write_datagrams};

/// Capacity of each queue, in datagrams. QUIC's congestion control keeps them shorter. Beyond it, datagrams
/// to send are dropped.
const QUEUE_LEN: usize = 512;

/// The addresses of a TCP connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct StreamEnds {
    pub(super) local: SocketAddr,
    /// It may be the address of a proxy.
    pub(super) remote: SocketAddr,
}

/// What the QUIC endpoint on a stream does.
pub(super) enum Role {
    /// It only dials.
    Client,
    /// It accepts connections with these settings.
    Server(Box<quinn::ServerConfig>),
}

/// Moves datagrams between a QUIC endpoint and its TCP connection.
pub(crate) struct Carrier {
    endpoint: quinn::Endpoint,
    stream: Box<TlsStream<TcpStream>>,
    to_write: mpsc::Receiver<Vec<u8>>,
    received: mpsc::Sender<Vec<u8>>,
}

impl Carrier {
    /// Returns a QUIC endpoint on a stream, and its carrier.
    pub(super) fn open(
        stream: TlsStream<TcpStream>,
        ends: StreamEnds,
        role: Role,
    ) -> io::Result<(quinn::Endpoint, Self)> {
        let server = match role {
            Role::Client => None,
            Role::Server(config) => Some(*config),
        };
        let (outgoing, to_write) = mpsc::channel(QUEUE_LEN);
        let (received, incoming) = mpsc::channel(QUEUE_LEN);
        let socket = Arc::new(QueueSocket { ends, outgoing, incoming: Mutex::new(incoming) });

        let mut config = quinn::EndpointConfig::default();
        config.max_udp_payload_size(MAX_DATAGRAM).map_err(io::Error::other)?;
        let endpoint =
            quinn::Endpoint::new_with_abstract_socket(config, server, socket, Arc::new(quinn::TokioRuntime))?;
        Ok((endpoint.clone(), Self { endpoint, stream: Box::new(stream), to_write, received }))
    }

    /// Carries datagrams until `work` has ended and the QUIC connection that it made is closed. If the TCP
    /// connection ends first, closes the QUIC connection and still completes `work`.
    pub(crate) async fn run_beside(self, work: impl Future<Output = ()>) {
        let Self { endpoint, stream, to_write, received } = self;
        let (tcp, _) = stream.get_ref();
        // This copy only speeds up acknowledgements. The connection works without it.
        let mut socket = tcp
            .as_fd()
            .try_clone_to_owned()
            .inspect_err(|error| tracing::debug!(%error, "cannot duplicate a TCP socket"))
            .ok();
        let (reader, writer) = tokio::io::split(stream);

        let mut work = pin!(async {
            work.await;
            endpoint.wait_idle().await;
        });
        let ended = tokio::select! {
            () = &mut work => return,
            ended = read_datagrams(reader, || request_quick_ack(&mut socket), received) => ended,
            ended = write_datagrams(writer, to_write) => ended,
        };

        tracing::debug!(?ended, "TCP connection has ended");
        endpoint.close(VarInt::from_u32(0), b"");
        work.await;
    }
}

/// Makes the kernel acknowledge the next data at once. Closes `socket` if that fails.
///
/// A proxy with Nagle's algorithm holds data back until it has an acknowledgement, which the kernel may delay
/// for 40 ms. The kernel forgets this option, so it is set before each wait.
fn request_quick_ack(socket: &mut Option<OwnedFd>) {
    let Some(tcp) = socket else { return };
    let enabled = rustix::net::sockopt::set_tcp_quickack(tcp, true);
    if let Err(error) = enabled {
        tracing::debug!(%error, "continuing without TCP_QUICKACK");
        *socket = None;
    }
}

/// The socket of a QUIC endpoint on TCP. All its datagrams go to the remote end, and come from there.
#[derive(Debug)]
struct QueueSocket {
    ends: StreamEnds,
    outgoing: mpsc::Sender<Vec<u8>>,
    incoming: Mutex<mpsc::Receiver<Vec<u8>>>,
}

impl AsyncUdpSocket for QueueSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // If the queue is full or closed, the datagram is lost, as it can be on any network.
        let _ = self.outgoing.try_send(frame(transmit.contents)?);
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut datagrams = Vec::new();
        let count = ready!(lock(&self.incoming).poll_recv_many(context, &mut datagrams, buffers.len()));
        if count == 0 {
            // The TCP connection has ended, so no wake-up is needed. An error would stop quinn's driver,
            // while the carrier closes the endpoint in an orderly way.
            return Poll::Pending;
        }
        for ((datagram, buffer), meta) in datagrams.iter().zip(buffers).zip(metas) {
            // quinn's buffers hold `MAX_DATAGRAM` bytes, so nothing is cut off.
            let len = datagram.len().min(buffer.len());
            buffer[..len].copy_from_slice(&datagram[..len]);
            *meta = RecvMeta { addr: self.ends.remote, len, stride: len, ..RecvMeta::default() };
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.ends.local)
    }
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
