//! Reads any bytes as the stream of a TCP carrier. Checks that writing the datagrams again gives the same
//! bytes, and that the reader stops only at an incomplete or too long datagram.
//!
//! The first byte of the input decides the size of the pieces in which the stream arrives.

#![no_main]

// The crate of this file would bring QUIC, TLS and netlink into the build.
#[path = "../../../../agent/core/gossip/links/src/tcp/carrier/framing.rs"]
mod framing;

use std::io::{self, ErrorKind};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use framing::{MAX_DATAGRAM, frame, read_datagrams, write_datagrams};
use libfuzzer_sys::fuzz_target;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::mpsc;

/// A stream that makes its reader wait before each piece.
struct Pieces<'a> {
    rest: &'a [u8],
    piece_len: usize,
    is_ready: bool,
}

impl AsyncRead for Pieces<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.is_ready = !self.is_ready;
        if !self.is_ready {
            return Poll::Pending;
        }
        let (piece, rest) = self.rest.split_at(self.piece_len.min(self.rest.len()).min(buffer.remaining()));
        buffer.put_slice(piece);
        self.rest = rest;
        Poll::Ready(Ok(()))
    }
}

fn complete<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
    }
}

fuzz_target!(|input: &[u8]| {
    let Some((&size, stream)) = input.split_first() else { return };
    let pieces = Pieces { rest: stream, piece_len: usize::from(size).pow(2) + 1, is_ready: true };
    let (received, mut datagrams) = mpsc::channel(input.len());
    let error = complete(read_datagrams(pieces, || (), received)).unwrap_err();

    let (outgoing, to_write) = mpsc::channel(input.len());
    while let Ok(datagram) = datagrams.try_recv() {
        assert!(datagram.len() <= MAX_DATAGRAM.into());
        outgoing.try_send(frame(&datagram).unwrap()).unwrap();
    }
    drop(outgoing);
    let mut written = Vec::new();
    complete(write_datagrams(&mut written, to_write)).unwrap();

    let rest = stream.strip_prefix(&written[..]).expect("the datagrams are the start of the stream");
    let next = rest.split_first_chunk().map(|(&len, content)| (u16::from_be_bytes(len), content));
    if next.is_some_and(|(len, _)| len > MAX_DATAGRAM) {
        assert_eq!(error.kind(), ErrorKind::InvalidData);
    } else {
        assert!(next.is_none_or(|(len, content)| content.len() < len.into()), "a datagram was left unread");
        assert_eq!(error.kind(), ErrorKind::UnexpectedEof);
    }
});
