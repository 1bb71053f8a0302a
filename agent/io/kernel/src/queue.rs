//! Reads the packets that firewall rules pass to a queue of netfilter (linux/netfilter/nfnetlink_queue.h).
//!
//! The kernel holds each packet until the reader releases it. If the socket has no room for a packet, that packet passes at once.

use std::io;
use std::time::Duration;

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST};
use netlink_sys::protocols::NETLINK_NETFILTER;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, sockopt};
use weave_nftables::Message;

use crate::netlink::FAMILY_HEADER;
use crate::{Netlink, attribute, split};

// The types of messages (`NFQNL_MSG_…`). The high byte is the subsystem of netfilter.
const PACKET: u16 = 3 << 8;
const VERDICT: u16 = PACKET | 1;
const CONFIGURE: u16 = PACKET | 2;
const VERDICT_BATCH: u16 = PACKET | 3;
// The attributes of packets and verdicts (`NFQA_…`).
const PACKET_HEADER: u16 = 1;
const VERDICT_HEADER: u16 = 2;
const PAYLOAD: u16 = 10;
// The attributes of a configuration (`NFQA_CFG_…`), and their values.
const COMMAND: u16 = 1;
const COPY_PARAMETERS: u16 = 2;
const MAX_LENGTH: u16 = 3;
const FLAGS_MASK: u16 = 4;
const FLAGS: u16 = 5;
const BIND: [u8; 4] = [1, 0, 0, 0];
/// Copy up to 65,535 bytes (the first four bytes), and not only metadata (the last).
const WHOLE_PACKETS: [u8; 5] = [0, 0, 0xff, 0xff, 2];
const FAIL_OPEN: u32 = 1;
/// The verdict `NF_ACCEPT`.
const ACCEPT: u32 = 1;

/// The memory for packets that wait. This limits the queue, because the kernel reports an overflow of the socket.
const SOCKET_BUFFER: usize = 16 * 1024 * 1024;

/// The reader's end of a queue. When it is dropped, the kernel drops the packets that it still holds.
#[derive(Debug)]
pub struct PacketQueue {
    socket: Netlink,
    number: u16,
}

/// A packet that the kernel holds.
#[derive(Debug)]
pub struct HeldPacket {
    /// Its number, for [`PacketQueue::release`].
    pub id: u32,
    /// The hook whose rule has queued it (`NF_INET_…`).
    pub hook: u8,
    /// Its content, from the IP header on.
    pub bytes: Vec<u8>,
}

impl PacketQueue {
    /// The length of the buffer for [`Self::receive`]: the largest packet, and its metadata.
    pub const BUFFER_LEN: usize = 68 * 1024;

    /// Becomes the reader of a queue. [`Self::receive`] will wait for at most `timeout`.
    ///
    /// # Errors
    /// Returns an error if the kernel has no queues, or another program reads this one.
    pub fn bind(number: u16, timeout: Duration) -> io::Result<Self> {
        let queue = Self { socket: Netlink::open(NETLINK_NETFILTER)?, number };
        // Needs CAP_NET_ADMIN in the first user namespace. Without it, the socket overflows earlier.
        let _not_permitted = sockopt::set_socket_recv_buffer_size_force(&queue.socket, SOCKET_BUFFER);
        let mut message = queue.message(CONFIGURE, NLM_F_REQUEST | NLM_F_ACK);
        message.bytes(COMMAND, &BIND);
        message.bytes(COPY_PARAMETERS, &WHOLE_PACKETS);
        message.number(MAX_LENGTH, u32::MAX);
        message.number(FLAGS_MASK, FAIL_OPEN);
        message.number(FLAGS, FAIL_OPEN);
        queue.socket.requests(&[message.finish()])?.into_iter().collect::<io::Result<()>>()?;
        sockopt::set_socket_timeout(&queue.socket, sockopt::Timeout::Recv, Some(timeout))?;
        Ok(queue)
    }

    /// Returns the next packet. `None` after the timeout, and after the last packet before [`Self::close`].
    ///
    /// # Errors
    /// Returns the error ENOBUFS once after packets have passed unread.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<HeldPacket>> {
        let length = match rustix::io::retry_on_intr(|| {
            rustix::net::recv(&self.socket, &mut *buffer, RecvFlags::empty())
        }) {
            Ok((length, _)) => length,
            Err(Errno::AGAIN) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        // A datagram has only one message.
        let mut packet = None;
        split(&buffer[..length], &mut |header, payload| {
            if header.kind == PACKET {
                packet = HeldPacket::decode(payload);
            }
        });
        Ok(packet)
    }

    /// Lets the packet with this ID continue, and all earlier ones.
    pub fn release(&self, id: u32) -> io::Result<()> {
        self.accept(VERDICT_BATCH, id)
    }

    /// Lets only the packet with this ID continue.
    pub fn release_only(&self, id: u32) -> io::Result<()> {
        self.accept(VERDICT, id)
    }

    fn accept(&self, kind: u16, id: u32) -> io::Result<()> {
        let mut message = self.message(kind, NLM_F_REQUEST);
        message.bytes(VERDICT_HEADER, &[ACCEPT.to_be_bytes(), id.to_be_bytes()].concat());
        self.send(message)
    }

    /// Makes all further packets pass at once. The kernel's acknowledgement ends a [`Self::receive`] that waits.
    pub fn close(&self) -> io::Result<()> {
        let mut message = self.message(CONFIGURE, NLM_F_REQUEST | NLM_F_ACK);
        message.number(MAX_LENGTH, 0);
        self.send(message)
    }

    fn message(&self, kind: u16, flags: u16) -> Message {
        let [high, low] = self.number.to_be_bytes();
        Message::with_header(kind, flags, [0, 0, high, low])
    }

    fn send(&self, message: Message) -> io::Result<()> {
        rustix::net::send(&self.socket, &message.finish(), SendFlags::empty())?;
        Ok(())
    }
}

impl HeldPacket {
    fn decode(payload: &[u8]) -> Option<Self> {
        let attributes = payload.get(FAMILY_HEADER..)?;
        // The header has the ID, the EtherType and the hook.
        let (id, &[_, _, hook]) = attribute(attributes, PACKET_HEADER)?.split_first_chunk()? else {
            return None;
        };
        let bytes = attribute(attributes, PAYLOAD).unwrap_or_default().to_vec();
        Some(Self { id: u32::from_be_bytes(*id), hook, bytes })
    }
}
