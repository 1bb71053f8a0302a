//! Receives the notifications of netlink multicast groups.

use std::future::poll_fn;
use std::io;

use netlink_sys::{AsyncSocket, SocketAddr, TokioSocket};
use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::net::{RecvFlags, sockopt};
use weave_kernel::KernelError;
use weave_kernel::netlink::{FAMILY_HEADER, Header, attribute, each_message};

/// Larger than any datagram with notifications. One about a device has about 2 KiB.
const RECEIVE_BUFFER: usize = 32 * 1024;
/// Most bytes of queued notifications. The default holds about 200, and after an overflow all objects must be
/// read.
const MAX_QUEUED_BYTES: usize = 2 * 1024 * 1024;

/// A socket that receives the notifications of some groups.
///
/// Its readers pass a function `classify`. It returns a notification's *class*, or `None` to ignore it. A
/// higher class is more important. Readers that need no classes use [`Self::wait_for`] and
/// [`Self::drain_for`].
pub(super) struct Subscription {
    socket: TokioSocket,
    buffer: Vec<u8>,
}

impl Subscription {
    pub(super) fn open(protocol: isize, groups: &[u32]) -> Result<Self, KernelError> {
        let mut socket = TokioSocket::new(protocol).map_err(socket_error)?;
        socket.socket_mut().bind(&SocketAddr::new(0, 0)).map_err(socket_error)?;
        // Needs CAP_NET_ADMIN. With the default size, the socket only overflows earlier.
        if let Err(error) = sockopt::set_socket_recv_buffer_size_force(socket.socket_ref(), MAX_QUEUED_BYTES)
        {
            tracing::debug!(%error, "cannot enlarge the buffer for the kernel's notifications");
        }
        let mut subscription = Self { socket, buffer: Vec::with_capacity(RECEIVE_BUFFER) };
        subscription.join(groups)?;
        Ok(subscription)
    }

    pub(super) fn join(&mut self, groups: &[u32]) -> Result<(), KernelError> {
        let socket = self.socket.socket_mut();
        groups.iter().try_for_each(|&group| socket.add_membership(group)).map_err(socket_error)
    }

    /// Waits until a notification is relevant, or some were lost.
    pub(super) async fn wait_for(&mut self, mut is_relevant: impl FnMut(Header, &[u8]) -> bool) {
        self.wait((), &mut |header, payload| only_class(is_relevant(header, payload))).await;
    }

    /// Reads the queued notifications. Returns whether one is relevant, or some were lost.
    pub(super) fn drain_for(&mut self, mut is_relevant: impl FnMut(Header, &[u8]) -> bool) -> bool {
        self.drain((), &mut |header, payload| only_class(is_relevant(header, payload))).is_some()
    }

    /// Waits for a notification that is not ignored. Returns the highest class of all queued ones. Lost
    /// notifications count as `lost`.
    pub(super) async fn wait<T: Ord + Copy>(
        &mut self,
        lost: T,
        classify: &mut impl FnMut(Header, &[u8]) -> Option<T>,
    ) -> T {
        loop {
            self.buffer.clear();
            let received = poll_fn(|context| self.socket.poll_recv(context, &mut self.buffer)).await;
            let first = match received {
                Ok(()) => highest_class(&self.buffer, classify),
                Err(error) => {
                    tracing::debug!(%error, "lost notifications of the kernel");
                    Some(lost)
                }
            };
            let queued = self.drain(lost, classify);
            // `None` is less than any class.
            if let Some(found) = first.max(queued) {
                return found;
            }
        }
    }

    /// Reads the queued notifications, and returns their highest class. Lost notifications count as `lost`.
    pub(super) fn drain<T: Ord + Copy>(
        &mut self,
        lost: T,
        classify: &mut impl FnMut(Header, &[u8]) -> Option<T>,
    ) -> Option<T> {
        let mut found = None;
        loop {
            self.buffer.clear();
            let space = spare_capacity(&mut self.buffer);
            match rustix::net::recv(self.socket.socket_ref(), space, RecvFlags::DONTWAIT) {
                Ok(_) => found = found.max(highest_class(&self.buffer, classify)),
                Err(Errno::AGAIN) => return found,
                Err(Errno::INTR) => {}
                // The queue has overflowed. Later notifications arrive again.
                Err(Errno::NOBUFS) => found = found.max(Some(lost)),
                // The socket cannot be read, so anything may have changed.
                Err(error) => {
                    tracing::debug!(%error, "lost notifications of the kernel");
                    return found.max(Some(lost));
                }
            }
        }
    }
}

/// Classifies each notification in a datagram. `None` if all are ignored.
fn highest_class<T: Ord>(
    datagram: &[u8],
    classify: &mut impl FnMut(Header, &[u8]) -> Option<T>,
) -> Option<T> {
    each_message(datagram).filter_map(|(header, payload)| classify(header, payload)).max()
}

/// Puts all relevant notifications into the same class.
const fn only_class(is_relevant: bool) -> Option<()> {
    if is_relevant { Some(()) } else { None }
}

const fn socket_error(error: io::Error) -> KernelError {
    KernelError::Socket { what: "notification", error }
}

/// Returns an attribute of a notification about nftables or about settings. Both have a header of the same
/// length.
pub(super) fn notified_attribute(payload: &[u8], wanted: u16) -> Option<&[u8]> {
    attribute(payload.get(FAMILY_HEADER..)?, wanted)
}
