//! The UDP socket of QUIC, whose segmentation offload (GSO) can be turned off while connections use it.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Runtime as _, TokioRuntime, UdpPoller};

/// quinn's own socket with a switch for GSO. quinn's setting for that is fixed when a connection begins.
#[derive(Debug)]
pub(super) struct QuicSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    uses_gso: AtomicBool,
}

impl QuicSocket {
    /// Needs a tokio runtime.
    pub(super) fn new(socket: std::net::UdpSocket) -> io::Result<Arc<Self>> {
        let inner = TokioRuntime.wrap_udp_socket(socket)?;
        Ok(Arc::new(Self { inner, uses_gso: AtomicBool::new(true) }))
    }

    pub(super) fn set_gso(&self, uses_gso: bool) {
        self.uses_gso.store(uses_gso, Ordering::Relaxed);
    }
}

impl AsyncUdpSocket for QuicSocket {
    fn max_transmit_segments(&self) -> usize {
        if self.uses_gso.load(Ordering::Relaxed) { self.inner.max_transmit_segments() } else { 1 }
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.inner.try_send(transmit)
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(context, buffers, metas)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
