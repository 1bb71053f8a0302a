//! A netlink socket: sends requests to the kernel and returns its replies.
//!
//! The kernel processes a request within `send`: when `send` returns, the replies are queued on the socket.
//! So several requests can share one `send`, and a read waits only if there is a bug. A receive timeout turns
//! that into an error.
//!
//! All netlink protocols use this socket. [`message`] reads the header and the error message that they have in
//! common. For requests about devices, addresses, routes and neighbours see [`route`].

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use netlink_packet_core::{NLM_F_DUMP_INTR, NLM_F_MULTIPART, NLMSG_DONE, NLMSG_ERROR, NLMSG_NOOP};
use netlink_sys::protocols::NETLINK_NETFILTER;
use netlink_sys::{Socket, SocketAddr};
use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{RecvFlags, SendFlags, sockopt};

use weave_nftables::describe;
pub use weave_nftables::{attribute, attributes};
use weave_os::sync::lock;

pub(crate) use self::message::acknowledgement;
pub use self::message::{Header, each_message, read_u32, split};
use self::message::{NLMSG_ALIGNTO, SEQUENCE_AT, error_number};
use crate::error::{KernelError, errno, ignore_unavailable_option, with_text};

mod message;
pub mod route;

/// Length of the header that netfilter and generic netlink put before the attributes.
pub const FAMILY_HEADER: usize = 4;
/// Larger than any datagram of the kernel: it divides lists into datagrams of at most 32 KiB.
const RECEIVE_BUFFER: usize = 64 * 1024;
/// Requests per `send`. Each causes a reply of about 1 KiB, and all must fit into the socket's receive buffer
/// (208 KiB by default).
const REQUESTS_PER_SEND: usize = 48;
/// Longest datagram that fits into the default send buffer. That has 208 KiB, of which the kernel needs a
/// part.
const SEND_BUFFER: usize = 128 * 1024;
/// The kernel replies before `send` returns. So a reply that takes this long will never arrive.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// For how long a list is requested again if it keeps changing while it is read, as that of devices does when
/// a node is drained.
const DUMP_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two such requests. The changes need the same lock in the kernel.
const DUMP_RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// One message of a reply, without its header.
#[derive(Debug)]
pub struct Reply {
    /// The message's type.
    pub kind: u16,
    payload: Vec<u8>,
}

impl Reply {
    /// Returns the attributes of a message of netfilter or of generic netlink.
    pub fn attributes(&self) -> &[u8] {
        self.payload.get(FAMILY_HEADER..).unwrap_or_default()
    }
}

/// How the kernel has ended a list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListEnd {
    Complete,
    /// The objects have changed meanwhile, so some may be missing or repeated.
    Interrupted,
}

/// A socket of one netlink protocol. It belongs to the network namespace in which it was opened.
#[derive(Debug)]
pub struct Netlink {
    socket: OwnedFd,
    /// Locked from a request to its last reply, so that threads cannot read each other's replies.
    exchange: Mutex<Exchange>,
}

/// The sequence number of the last request, and the buffer for replies.
#[derive(Debug)]
struct Exchange {
    sequence: u32,
    /// Only the kernel writes to it, so the part that no reply has reached takes no memory.
    buffer: Vec<u8>,
}

impl Netlink {
    /// Opens a socket of `protocol` (`netlink_sys::protocols`) in the network namespace of the calling
    /// thread.
    pub fn open(protocol: isize) -> io::Result<Self> {
        let mut socket = Socket::new(protocol)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        // Newer kernels have error texts and filters in dumps. Without them errors lack a text, and dumps are
        // longer.
        ignore_unavailable_option(socket.set_ext_ack(true))?;
        ignore_unavailable_option(socket.set_cap_ack(true))?;
        ignore_unavailable_option(socket.set_netlink_get_strict_chk(true))?;
        Self::from_fd(socket.as_fd().try_clone_to_owned()?)
    }

    /// Opens a socket for nftables and connection tracking in the network namespace of the calling thread.
    pub fn open_netfilter() -> Result<Self, KernelError> {
        Self::open(NETLINK_NETFILTER)
            .map_err(|error| KernelError::Socket { what: "netfilter netlink", error })
    }

    /// Uses a socket that is open and bound.
    fn from_fd(socket: OwnedFd) -> io::Result<Self> {
        sockopt::set_socket_timeout(&socket, sockopt::Timeout::Recv, Some(REPLY_TIMEOUT))?;
        let exchange = Exchange { sequence: 0, buffer: Vec::with_capacity(RECEIVE_BUFFER) };
        Ok(Self { socket, exchange: Mutex::new(exchange) })
    }

    /// Returns the socket's port number. The kernel names the sender of a change by it.
    pub fn port(&self) -> Result<u32, KernelError> {
        let address = rustix::net::getsockname(&self.socket).and_then(SocketAddrNetlink::try_from);
        Ok(address.map_err(|error| KernelError::Socket { what: "netlink", error: error.into() })?.pid())
    }

    /// Sends requests and returns the result of each, in order. Each request is a whole message that asks for
    /// an acknowledgement. This function fills in the sequence numbers. A failed request does not stop the
    /// later ones.
    pub fn requests(&self, messages: &[Vec<u8>]) -> io::Result<Vec<io::Result<()>>> {
        let mut exchange = self.exchange();
        let mut results = Vec::with_capacity(messages.len());
        for chunk in messages.chunks(REQUESTS_PER_SEND) {
            let first = exchange.sequence.wrapping_add(1);
            self.send(&exchange.next_datagram(chunk))?;
            results.extend(self.receive_acknowledgements(&mut exchange, first, chunk.len())?);
        }
        Ok(results)
    }

    /// Waits for the results of `count` requests, whose sequence numbers begin at `first`.
    fn receive_acknowledgements(
        &self,
        exchange: &mut Exchange,
        first: u32,
        count: usize,
    ) -> io::Result<impl Iterator<Item = io::Result<()>> + use<>> {
        let mut results: Vec<Option<io::Result<()>>> = (0..count).map(|_| None).collect();
        while results.iter().any(Option::is_none) {
            let datagram = self.receive(exchange, RecvFlags::empty())?;
            for (header, payload) in each_message(datagram) {
                if header.is_acknowledgement()
                    && let Some(slot) = results.get_mut(header.position_after(first))
                {
                    *slot = Some(acknowledgement(header.flags, payload));
                }
            }
        }
        Ok(results.into_iter().flatten())
    }

    /// Sends messages that form one transaction, as one datagram. Only one of them asks for an
    /// acknowledgement, so the first reply is the result of all. An error names the object of the message
    /// that failed.
    pub fn transaction(&self, messages: &[Vec<u8>]) -> io::Result<()> {
        let mut exchange = self.exchange();
        let first = exchange.sequence.wrapping_add(1);
        let datagram = exchange.next_datagram(messages);
        if datagram.len() > SEND_BUFFER {
            // Without CAP_NET_ADMIN the buffer keeps its size. `send` fails if that is too small.
            ignore_unavailable_option(sockopt::set_socket_send_buffer_size_force(
                &self.socket,
                datagram.len() * 2,
            ))?;
        }
        self.send(&datagram)?;

        loop {
            let replies = match self.receive(&mut exchange, RecvFlags::empty()) {
                Ok(replies) => replies,
                // Each failed message has a reply. If they overflow the socket, the first ones are still queued.
                Err(error) if errno(&error) == Some(Errno::NOBUFS) => continue,
                Err(error) => return Err(error),
            };
            if let Some(result) = transaction_result(replies, first, messages) {
                self.discard_replies(&mut exchange);
                return result;
            }
        }
    }

    /// Empties the socket's queue. After an overflow, the kernel drops all replies until it is empty.
    ///
    /// Also stops if the socket cannot be read. That must not replace the result of a finished transaction,
    /// and the next request reports it.
    fn discard_replies(&self, exchange: &mut Exchange) {
        loop {
            let Err(error) = self.receive(exchange, RecvFlags::DONTWAIT) else { continue };
            if errno(&error) != Some(Errno::NOBUFS) {
                return;
            }
        }
    }

    /// Requests a list. `message` is a whole request with the dump flag.
    pub fn dump(&self, message: &[u8]) -> io::Result<Vec<Reply>> {
        self.dump_with(message, |kind, payload| Some(Reply { kind, payload: payload.to_vec() }))
    }

    /// Requests a list, and returns what `parse` makes of the type and payload of each message.
    fn dump_with<T>(&self, message: &[u8], parse: impl Fn(u16, &[u8]) -> Option<T>) -> io::Result<Vec<T>> {
        let deadline = Instant::now() + DUMP_TIMEOUT;
        while Instant::now() < deadline {
            let mut list = Vec::new();
            let end = self.for_each_reply(message, |kind, payload| list.extend(parse(kind, payload)))?;
            if end == ListEnd::Complete {
                return Ok(list);
            }
            std::thread::sleep(DUMP_RETRY_INTERVAL);
        }
        Err(io::Error::new(io::ErrorKind::Interrupted, "the list kept changing while it was read"))
    }

    /// Requests one object.
    pub fn get(&self, message: &[u8]) -> io::Result<Reply> {
        let mut found = self.dump(message)?;
        found.pop().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the kernel's reply is empty"))
    }

    /// Sends a request and calls `on_reply` with the type and payload of each message of the reply. So a long
    /// list needs little memory.
    pub(crate) fn for_each_reply(
        &self,
        message: &[u8],
        mut on_reply: impl FnMut(u16, &[u8]),
    ) -> io::Result<ListEnd> {
        let mut exchange = self.exchange();
        self.send(&exchange.next_datagram(&[message]))?;
        let sequence = exchange.sequence;

        let mut end = ListEnd::Complete;
        loop {
            let datagram = self.receive(&mut exchange, RecvFlags::empty())?;
            for (header, payload) in each_message(datagram) {
                // The rest of the reply to an earlier request may still be queued.
                if header.sequence != sequence {
                    continue;
                }
                if header.flags & NLM_F_DUMP_INTR != 0 {
                    end = ListEnd::Interrupted;
                }
                match header.kind {
                    NLMSG_NOOP => {}
                    NLMSG_DONE => return error_number(payload).map(|()| end),
                    NLMSG_ERROR => return acknowledgement(header.flags, payload).map(|()| end),
                    kind => {
                        on_reply(kind, payload);
                        if header.flags & NLM_F_MULTIPART == 0 {
                            return Ok(end);
                        }
                    }
                }
            }
        }
    }

    fn exchange(&self) -> MutexGuard<'_, Exchange> {
        lock(&self.exchange)
    }

    fn send(&self, datagram: &[u8]) -> io::Result<()> {
        rustix::net::send(&self.socket, datagram, SendFlags::empty())?;
        Ok(())
    }

    /// Reads the next datagram into the buffer, and returns it.
    fn receive<'a>(&self, exchange: &'a mut Exchange, flags: RecvFlags) -> io::Result<&'a [u8]> {
        let buffer = &mut exchange.buffer;
        buffer.clear();
        rustix::io::retry_on_intr(|| rustix::net::recv(&self.socket, spare_capacity(buffer), flags))?;
        Ok(&exchange.buffer)
    }
}

impl Exchange {
    /// Joins messages into one datagram, and numbers them. Panics if a message lacks its header.
    fn next_datagram(&mut self, messages: &[impl AsRef<[u8]>]) -> Vec<u8> {
        let mut datagram = Vec::new();
        for message in messages {
            self.sequence = self.sequence.wrapping_add(1);
            let start = datagram.len();
            datagram.extend_from_slice(message.as_ref());
            datagram[start + SEQUENCE_AT..][..4].copy_from_slice(&self.sequence.to_ne_bytes());
            datagram.resize(datagram.len().next_multiple_of(NLMSG_ALIGNTO), 0);
        }
        datagram
    }
}

impl AsFd for Netlink {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Returns the first result in `replies` for one of the `messages`, whose sequence numbers begin at `first`.
fn transaction_result(replies: &[u8], first: u32, messages: &[Vec<u8>]) -> Option<io::Result<()>> {
    for (header, payload) in each_message(replies) {
        if header.is_acknowledgement()
            && let Some(message) = messages.get(header.position_after(first))
        {
            let result = acknowledgement(header.flags, payload);
            return Some(result.map_err(|error| with_text(error, describe(message).to_string())));
        }
    }
    None
}

#[cfg(test)]
mod tests;
