//! Opens the pod's network namespace, and a netlink socket inside it.
//!
//! A netlink socket always belongs to the namespace in which it was opened. The runtime starts the shim with
//! all capabilities, so the shim can open one inside the pod. The agent then configures the pod through this
//! socket, without entering the namespace.

mod rtnetlink;

use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use weave_proto::local::cni::{AttachmentKey, CniError, ErrorCode};

/// The name of the loopback interface.
pub const LOOPBACK: &str = "lo";

/// Descriptors of a pod's network namespace and of a netlink socket inside it.
#[derive(Debug)]
pub struct PodNetns {
    namespace: OwnedFd,
    netlink: OwnedFd,
}

/// Why a path cannot be used as a pod's network namespace.
#[derive(Debug)]
#[expect(missing_docs, reason = "each variant has the namespace's path, and the cause if there is one")]
pub enum NetnsError {
    /// The file does not exist, or is not a network namespace any more.
    Gone { path: String, error: io::Error },
    /// It is the namespace of the node.
    Own { path: String },
    /// It cannot be opened or entered.
    Inaccessible { path: String, error: io::Error },
}

impl PodNetns {
    /// Opens the namespace at `path`.
    ///
    /// # Errors
    /// Returns an error if it does not exist, is the node's own, or cannot be entered.
    pub fn open(path: &str) -> Result<Self, NetnsError> {
        let gone = |error| NetnsError::Gone { path: path.to_owned(), error };
        let inaccessible = |error| NetnsError::Inaccessible { path: path.to_owned(), error };

        // Without NONBLOCK, opening a FIFO by mistake would block forever.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let file = match rustix::fs::open(path, flags, Mode::empty()) {
            Ok(descriptor) => File::from(descriptor),
            // A path below /proc/PID can fail with ESRCH when its process has exited.
            Err(errno @ (Errno::NOENT | Errno::NOTDIR | Errno::SRCH)) => return Err(gone(errno.into())),
            Err(errno) => return Err(inaccessible(errno.into())),
        };
        let own = std::fs::metadata("/proc/self/ns/net").map_err(inaccessible)?;
        let opened = file.metadata().map_err(inaccessible)?;
        if opened.dev() != own.dev() {
            // All namespaces are on one file system (nsfs). A file elsewhere is none: for example, the file
            // that an unmount leaves.
            return Err(gone(io::Error::other("not a network namespace")));
        }
        if opened.ino() == own.ino() {
            return Err(NetnsError::Own { path: path.to_owned() });
        }

        let namespace = OwnedFd::from(file);
        let netlink = open_netlink_inside(namespace.as_fd()).map_err(inaccessible)?;
        Ok(Self { namespace, netlink })
    }

    /// Returns the descriptors for the agent, in the order that it expects.
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.namespace.as_fd(), self.netlink.as_fd()]
    }

    /// Returns the MAC address of an interface. `None` if the pod has no such interface, or it is not Ethernet.
    pub fn mac(&self, interface: &str) -> io::Result<Option<[u8; 6]>> {
        rtnetlink::mac(&self.netlink, interface)
    }

    /// Sets the pod's loopback interface up.
    pub fn set_loopback_up(&self) -> io::Result<()> {
        rtnetlink::set_up(&self.netlink, LOOPBACK)
    }

    /// Returns whether an interface exists and has a carrier: it is up, and so is the other end of a veth
    /// pair.
    pub fn has_carrier(&self, interface: &str) -> io::Result<bool> {
        rtnetlink::has_carrier(&self.netlink, interface)
    }

    /// Removes the attachment's veth pair from the pod. An interface with the same name but another MAC
    /// address stays: another program created it.
    pub fn remove_veth(&self, key: &AttachmentKey) -> io::Result<()> {
        let name = &key.interface;
        if self.mac(name)? == Some(key.pod_mac()) {
            rtnetlink::delete(&self.netlink, name)?;
        }
        Ok(())
    }
}

impl fmt::Display for NetnsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Gone { path, error } | Self::Inaccessible { path, error } => {
                write!(f, "network namespace {path:?}: {error}")
            }
            Self::Own { path } => write!(f, "network namespace {path:?} is the node's own"),
        }
    }
}

impl std::error::Error for NetnsError {}

impl From<NetnsError> for CniError {
    fn from(error: NetnsError) -> Self {
        let code = match error {
            NetnsError::Gone { .. } => ErrorCode::UnknownContainer,
            NetnsError::Own { .. } | NetnsError::Inaccessible { .. } => ErrorCode::InvalidNetns,
        };
        Self::new(code, error.to_string())
    }
}

/// Opens the socket in a separate thread, so that the main thread never leaves its own namespace.
fn open_netlink_inside(namespace: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || enter_and_open_netlink(namespace))?;
        thread.join().unwrap_or_else(|_panic| Err(io::Error::other("the thread that entered it panicked")))
    })
}

fn enter_and_open_netlink(namespace: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    move_into_link_name_space(namespace, Some(LinkNameSpaceType::Network))?;
    // NETLINK_ROUTE is protocol 0, the default.
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    // The kernel chooses the port ID, and the socket joins no multicast group.
    bind(&socket, &SocketAddrNetlink::new(0, 0))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_path_is_gone_but_unopenable_path_is_inaccessible() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("netns");
        let path = path.to_str().unwrap();
        assert!(matches!(PodNetns::open(path), Err(NetnsError::Gone { .. })));

        std::os::unix::fs::symlink(path, path).unwrap();
        assert!(matches!(PodNetns::open(path), Err(NetnsError::Inaccessible { .. })));
    }
}
