//! Writes datagrams to a stream, and reads them from it. Each follows its length, in two bytes in network order.
//!
//! The fuzz target `tcp_framing` includes this file, so it may use only `std` and `tokio`.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::mpsc;

const JUMBO_MTU: u16 = 9000;
const IPV4_AND_UDP_HEADERS: u16 = 28;
/// The longest datagram in bytes. It is also the longest on UDP.
pub(super) const MAX_DATAGRAM: u16 = JUMBO_MTU - IPV4_AND_UDP_HEADERS;
/// Maximum number of datagrams that are written with one call.
pub(super) const DATAGRAMS_PER_WRITE: usize = 16;
/// Size of the buffer for reading, in bytes.
const READ_BUFFER: usize = 64 << 10;

/// Returns a datagram with its length before it.
pub(super) fn frame(datagram: &[u8]) -> io::Result<Vec<u8>> {
    let len = u16::try_from(datagram.len()).map_err(io::Error::other)?;
    Ok([&len.to_be_bytes(), datagram].concat())
}

/// Passes on the datagrams of a stream. Calls `before_wait` whenever it has used up all received bytes
/// between two datagrams.
pub(super) async fn read_datagrams(
    stream: impl AsyncRead + Unpin,
    mut before_wait: impl FnMut(),
    received: mpsc::Sender<Vec<u8>>,
) -> io::Result<()> {
    let mut stream = BufReader::with_capacity(READ_BUFFER, stream);
    loop {
        if stream.buffer().is_empty() {
            before_wait();
        }

        let len = stream.read_u16().await?;
        if len > MAX_DATAGRAM {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("a datagram of {len} bytes is too long"),
            ));
        }
        let mut datagram = vec![0; len.into()];
        stream.read_exact(&mut datagram).await?;
        let sent = received.send(datagram).await;
        if sent.is_err() {
            // The endpoint has dropped its socket.
            return Ok(());
        }
    }
}

/// Writes the queued datagrams, each of which is a [`frame`] already.
pub(super) async fn write_datagrams(
    mut stream: impl AsyncWrite + Unpin,
    mut queue: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let mut datagrams = Vec::new();
    while queue.recv_many(&mut datagrams, DATAGRAMS_PER_WRITE).await > 0 {
        stream.write_all(&datagrams.concat()).await?;
        stream.flush().await?;
        datagrams.clear();
    }
    Ok(())
}
