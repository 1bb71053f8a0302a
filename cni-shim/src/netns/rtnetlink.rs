//! Reads, sets up and deletes a device by its name, with rtnetlink(7).
//!
//! The shim needs only these three requests, so it encodes them itself and links no netlink library.

use std::io;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};

const RTM_DELLINK: u16 = 17;
const RTM_GETLINK: u16 = 18;
const RTM_SETLINK: u16 = 19;
const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFF_UP: u32 = 1;
const IFF_LOWER_UP: u32 = 1 << 16;

/// Offset of `nlmsg_type` in a message.
const TYPE_OFFSET: usize = 4;
/// Length of `struct nlmsghdr`.
const NLMSG_HDRLEN: usize = 16;
/// Length of `struct ifinfomsg`.
const IFINFOMSG_LEN: usize = 16;
/// Length of both headers. Attributes follow them.
const HEADERS_LEN: usize = NLMSG_HDRLEN + IFINFOMSG_LEN;
/// Each attribute begins with its length and its type, in two bytes each. Attributes are also aligned to this
/// length.
const ATTRIBUTE_HEADER_LEN: usize = 4;
/// Offset of `ifi_flags` in a message. Only `ifi_change` follows it in the headers.
const FLAGS_OFFSET: usize = HEADERS_LEN - 2 * size_of::<u32>();
/// The kernel's largest netlink datagram, in bytes.
const MAX_REPLY: usize = 32 * 1024;

/// What a request does with its device.
#[derive(Clone, Copy)]
enum Operation {
    Get,
    /// Sets the flag `IFF_UP`.
    SetUp,
    Delete,
}

/// What the kernel has replied to a request.
enum Reply {
    /// A whole message that describes the device.
    Device(Vec<u8>),
    Acknowledged,
    NoSuchDevice,
}

/// Returns the MAC address of a device. `None` if it does not exist, or has no Ethernet address.
pub(super) fn mac(socket: &OwnedFd, name: &str) -> io::Result<Option<[u8; 6]>> {
    let Some(device) = get_device(socket, name)? else { return Ok(None) };
    match find_attribute(&device, IFLA_ADDRESS)? {
        Some(&[a, b, c, d, e, f]) => Ok(Some([a, b, c, d, e, f])),
        Some(_) | None => Ok(None),
    }
}

/// Returns whether a device exists and has `IFF_LOWER_UP`.
pub(super) fn has_carrier(socket: &OwnedFd, name: &str) -> io::Result<bool> {
    let Some(device) = get_device(socket, name)? else { return Ok(false) };
    let flags = u32::from_ne_bytes(read_bytes(&device, FLAGS_OFFSET)?);
    Ok(flags & IFF_LOWER_UP != 0)
}

/// Sets a device up, if it exists.
pub(super) fn set_up(socket: &OwnedFd, name: &str) -> io::Result<()> {
    change_device(socket, Operation::SetUp, name)
}

/// Deletes a device, if it exists.
pub(super) fn delete(socket: &OwnedFd, name: &str) -> io::Result<()> {
    change_device(socket, Operation::Delete, name)
}

fn change_device(socket: &OwnedFd, operation: Operation, name: &str) -> io::Result<()> {
    match exchange(socket, &device_request(operation, name)?)? {
        Reply::Acknowledged | Reply::NoSuchDevice => Ok(()),
        Reply::Device(_) => Err(malformed_reply()),
    }
}

/// Returns the message that describes a device. `None` if it does not exist.
fn get_device(socket: &OwnedFd, name: &str) -> io::Result<Option<Vec<u8>>> {
    match exchange(socket, &device_request(Operation::Get, name)?)? {
        Reply::Device(message) => Ok(Some(message)),
        Reply::NoSuchDevice => Ok(None),
        Reply::Acknowledged => Err(malformed_reply()),
    }
}

/// Encodes a request for a device (rtnetlink(7)): `nlmsghdr`, `ifinfomsg`, and the device's name as an
/// attribute.
fn device_request(operation: Operation, name: &str) -> io::Result<Vec<u8>> {
    let (nlmsg_type, nlmsg_flags) = match operation {
        Operation::Get => (RTM_GETLINK, NLM_F_REQUEST),
        Operation::SetUp => (RTM_SETLINK, NLM_F_REQUEST | NLM_F_ACK),
        Operation::Delete => (RTM_DELLINK, NLM_F_REQUEST | NLM_F_ACK),
    };
    let (ifi_flags, ifi_change) = match operation {
        Operation::SetUp => (IFF_UP, IFF_UP),
        Operation::Get | Operation::Delete => (0, 0),
    };

    // The name ends with a zero byte.
    let attribute_len = u16::try_from(ATTRIBUTE_HEADER_LEN + name.len() + 1)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    let length = HEADERS_LEN + usize::from(attribute_len).next_multiple_of(ATTRIBUTE_HEADER_LEN);

    let mut message = Vec::with_capacity(length);
    message.extend_from_slice(&(length as u32).to_ne_bytes());
    message.extend_from_slice(&nlmsg_type.to_ne_bytes());
    message.extend_from_slice(&nlmsg_flags.to_ne_bytes());
    // The fields in between stay zero. Without an `ifi_index`, the kernel finds the device by its name.
    message.resize(FLAGS_OFFSET, 0);
    message.extend_from_slice(&ifi_flags.to_ne_bytes());
    message.extend_from_slice(&ifi_change.to_ne_bytes());

    message.extend_from_slice(&attribute_len.to_ne_bytes());
    message.extend_from_slice(&IFLA_IFNAME.to_ne_bytes());
    message.extend_from_slice(name.as_bytes());
    message.resize(length, 0);
    Ok(message)
}

/// Sends a request and waits for the reply.
fn exchange(socket: &OwnedFd, request: &[u8]) -> io::Result<Reply> {
    send(socket, request, SendFlags::empty())?;
    let mut reply = vec![0; MAX_REPLY];
    let (length, _) = recv(socket, reply.as_mut_slice(), RecvFlags::empty())?;
    reply.truncate(length);
    if read_u16(&reply, TYPE_OFFSET)? != NLMSG_ERROR {
        return Ok(Reply::Device(reply));
    }

    // A negated errno follows the header.
    match -i32::from_ne_bytes(read_bytes(&reply, NLMSG_HDRLEN)?) {
        0 => Ok(Reply::Acknowledged),
        errno if errno == Errno::NODEV.raw_os_error() => Ok(Reply::NoSuchDevice),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

/// Returns the value of the attribute with the type `wanted` in a reply about a device.
fn find_attribute(reply: &[u8], wanted: u16) -> io::Result<Option<&[u8]>> {
    let mut offset = HEADERS_LEN;
    while offset < reply.len() {
        let length = usize::from(read_u16(reply, offset)?);
        let kind = read_u16(reply, offset + size_of::<u16>())?;
        // This also refuses a length below that of the header, so the loop always advances.
        let value = reply.get(offset + ATTRIBUTE_HEADER_LEN..offset + length).ok_or_else(malformed_reply)?;
        if kind == wanted {
            return Ok(Some(value));
        }
        offset += length.next_multiple_of(ATTRIBUTE_HEADER_LEN);
    }
    Ok(None)
}

fn read_u16(bytes: &[u8], offset: usize) -> io::Result<u16> {
    read_bytes(bytes, offset).map(u16::from_ne_bytes)
}

fn read_bytes<const N: usize>(bytes: &[u8], offset: usize) -> io::Result<[u8; N]> {
    bytes.get(offset..).and_then(<[u8]>::first_chunk).copied().ok_or_else(malformed_reply)
}

fn malformed_reply() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed netlink reply")
}
