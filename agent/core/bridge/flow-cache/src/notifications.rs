//! Notices that the kernel has changed objects of one kind, without reading what has changed.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use netlink_sys::{Socket, SocketAddr};
use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

/// A subscription to netlink groups. Its descriptor is readable after a change.
pub(crate) struct Notifications(Socket);

impl Notifications {
    pub(crate) fn subscribe(protocol: isize, groups: u32) -> io::Result<Self> {
        let mut socket = Socket::new(protocol)?;
        socket.bind(&SocketAddr::new(0, groups))?;
        Ok(Self(socket))
    }

    /// Discards the waiting notifications. Returns whether there were any, or the kernel has dropped some.
    pub(crate) fn take_changed(&self) -> bool {
        let mut has_changed = false;
        while matches!(recv(&self.0, &mut [0; 1], RecvFlags::DONTWAIT), Ok(_) | Err(Errno::NOBUFS)) {
            has_changed = true;
        }
        has_changed
    }
}

impl AsFd for Notifications {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
