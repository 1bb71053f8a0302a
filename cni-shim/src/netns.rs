//! Opens the pod's network namespace, and a netlink socket inside it.
//!
//! A netlink socket always belongs to the namespace in which it was opened. The runtime starts the shim with all
//! capabilities, so the shim can open one inside the pod. The agent then configures the pod through this socket,
//! without entering the namespace.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, bind, recv, send, socket_with,
};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use weave_proto::local::cni::{AttachmentKey, CniError, ErrorCode};

/// Descriptors of a pod's network namespace and of a netlink socket inside it.
#[derive(Debug)]
pub struct PodNetns {
    namespace: OwnedFd,
    netlink: OwnedFd,
}

/// Why a path cannot be used as a pod's network namespace.
#[derive(Debug)]
pub enum NetnsError {
    /// The file does not exist, or is not a network namespace any more.
    Gone(String),
    /// It is the namespace of the node.
    Own(String),
    /// It cannot be entered.
    Inaccessible(String),
}

impl PodNetns {
    /// Opens the namespace at `path`.
    ///
    /// # Errors
    /// Returns an error if it does not exist, is the node's own, or cannot be entered.
    pub fn open(path: &str) -> Result<Self, NetnsError> {
        let gone =
            |error: &dyn std::fmt::Display| NetnsError::Gone(format!("network namespace {path:?}: {error}"));
        let inaccessible =
            |error: std::io::Error| NetnsError::Inaccessible(format!("network namespace {path:?}: {error}"));
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
        let namespace = rustix::fs::open(path, flags, Mode::empty()).map_err(|error| gone(&error))?;
        let own = std::fs::metadata("/proc/self/ns/net").map_err(inaccessible)?;
        let file = File::from(namespace);
        let this = file.metadata().map_err(inaccessible)?;
        if this.dev() != own.dev() {
            // All namespaces are on one file system (nsfs). A file elsewhere is none: for example, the file that an unmount
            // leaves.
            return Err(gone(&"not a network namespace"));
        }
        if this.ino() == own.ino() {
            return Err(NetnsError::Own(format!("network namespace {path:?} is the node's own")));
        }
        let namespace = OwnedFd::from(file);
        let netlink = open_netlink_inside(namespace.as_fd()).map_err(inaccessible)?;
        Ok(Self { namespace, netlink })
    }

    /// Returns the descriptors for the agent, in the order that it expects.
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.namespace.as_fd(), self.netlink.as_fd()]
    }

    /// Returns the MAC address of an interface. `None` if the pod has no such interface.
    pub fn mac(&self, interface: &str) -> std::io::Result<Option<[u8; 6]>> {
        Ok(device_mac(&exchange(&self.netlink, &device_request(RTM_GETLINK, interface))?))
    }

    /// Sets the pod's loopback interface up.
    pub fn set_loopback_up(&self) -> std::io::Result<()> {
        let mut request = device_request(RTM_SETLINK, LOOPBACK);
        // Set `ifi_flags`, and the same bit in `ifi_change`, the mask of the flags that change.
        request[FLAGS_OFFSET..HEADERS].copy_from_slice([IFF_UP.to_ne_bytes(); 2].as_flattened());
        exchange(&self.netlink, &request).map(drop)
    }

    /// Returns whether an interface exists and is up. For a veth pair, both ends must be up.
    pub fn is_up(&self, interface: &str) -> std::io::Result<bool> {
        let reply = exchange(&self.netlink, &device_request(RTM_GETLINK, interface))?;
        let flags = reply.get(FLAGS_OFFSET..).and_then(<[u8]>::first_chunk);
        Ok(flags.is_some_and(|flags| u32::from_ne_bytes(*flags) & IFF_LOWER_UP != 0))
    }

    /// Removes the attachment's veth pair from the pod. An interface with the same name but another MAC address stays:
    /// another program created it.
    pub fn remove_veth(&self, key: &AttachmentKey) -> std::io::Result<()> {
        let name = &key.interface;
        if self.mac(name)? == Some(key.pod_mac()) {
            exchange(&self.netlink, &device_request(RTM_DELLINK, name))?;
        }
        Ok(())
    }
}

impl From<NetnsError> for CniError {
    fn from(error: NetnsError) -> Self {
        match error {
            NetnsError::Gone(text) => Self::new(ErrorCode::UnknownContainer, text),
            NetnsError::Own(text) | NetnsError::Inaccessible(text) => {
                Self::new(ErrorCode::InvalidNetns, text)
            }
        }
    }
}

/// Opens the socket in a separate thread, so that the main thread never leaves its own namespace.
fn open_netlink_inside(namespace: BorrowedFd<'_>) -> std::io::Result<OwnedFd> {
    let inside = || -> std::io::Result<OwnedFd> {
        move_into_link_name_space(namespace, Some(LinkNameSpaceType::Network))?;
        // NETLINK_ROUTE is protocol 0, the default.
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
        bind(&socket, &SocketAddrNetlink::new(0, 0))?;
        Ok(socket)
    };
    std::thread::scope(|scope| scope.spawn(inside).join())
        .unwrap_or_else(|_| Err(std::io::Error::other("the thread that entered it panicked")))
}

const RTM_DELLINK: u16 = 17;
const RTM_GETLINK: u16 = 18;
const RTM_SETLINK: u16 = 19;
const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
/// Length of `struct nlmsghdr` and `struct ifinfomsg`. Attributes follow them.
const HEADERS: usize = 16 + 16;
/// Each attribute begins with its length and its type, in two bytes each. Attributes are also aligned to this length.
const ATTRIBUTE_HEADER: usize = 4;
/// Offset of `ifi_flags` in a message. Only `ifi_change` follows it in the headers.
const FLAGS_OFFSET: usize = HEADERS - 8;
const IFF_UP: u32 = 1;
const IFF_LOWER_UP: u32 = 1 << 16;
const LOOPBACK: &str = "lo";

/// Encodes a request for a device (rtnetlink(7)): header, empty `ifinfomsg`, and the device's name as an attribute.
fn device_request(kind: u16, name: &str) -> Vec<u8> {
    // The name ends with a zero byte.
    let attribute = ATTRIBUTE_HEADER + name.len() + 1;
    let length = HEADERS + attribute.next_multiple_of(ATTRIBUTE_HEADER);
    let mut message = Vec::with_capacity(length);
    message.extend_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_ne_bytes());
    message.extend_from_slice(&kind.to_ne_bytes());
    let flags = if kind == RTM_GETLINK { NLM_F_REQUEST } else { NLM_F_REQUEST | NLM_F_ACK };
    message.extend_from_slice(&flags.to_ne_bytes());
    message.resize(HEADERS, 0);
    message.extend_from_slice(&u16::try_from(attribute).unwrap_or(u16::MAX).to_ne_bytes());
    message.extend_from_slice(&IFLA_IFNAME.to_ne_bytes());
    message.extend_from_slice(name.as_bytes());
    message.resize(length, 0);
    message
}

/// Sends a request and returns the reply. The reply is empty if the device does not exist.
fn exchange(socket: &OwnedFd, request: &[u8]) -> std::io::Result<Vec<u8>> {
    send(socket, request, SendFlags::empty())?;
    let mut reply = vec![0; 32 * 1024];
    let (length, _) = recv(socket, reply.as_mut_slice(), RecvFlags::empty())?;
    reply.truncate(length);
    // The message type is at byte 4. `NLMSG_ERROR` has a negated errno at byte 16, where 0 means success.
    if read_u16(&reply, 4) != Some(NLMSG_ERROR) {
        return Ok(reply);
    }
    let code = reply.get(16..20).and_then(|bytes| bytes.try_into().ok()).map_or(0, i32::from_ne_bytes);
    if code == 0 || -code == Errno::NODEV.raw_os_error() {
        return Ok(Vec::new());
    }
    Err(std::io::Error::from_raw_os_error(-code))
}

/// Returns the MAC address in a reply about a device.
fn device_mac(reply: &[u8]) -> Option<[u8; 6]> {
    let mut offset = HEADERS;
    loop {
        let length = usize::from(read_u16(reply, offset)?);
        let kind = read_u16(reply, offset + 2)?;
        if length < ATTRIBUTE_HEADER {
            return None;
        }
        if kind == IFLA_ADDRESS {
            return reply.get(offset + ATTRIBUTE_HEADER..offset + length)?.try_into().ok();
        }
        offset += length.next_multiple_of(ATTRIBUTE_HEADER);
    }
}

fn read_u16(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(offset..offset + 2)?.try_into().ok()?))
}
