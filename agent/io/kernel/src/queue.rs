//! Reads the packets that firewall rules pass to a queue of netfilter (linux/netfilter/nfnetlink_queue.h).
//!
//! The kernel holds each packet until the reader releases it. If the socket has no room for a packet, that
//! packet passes at once.

use std::io;
use std::time::Duration;

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST};
use netlink_sys::protocols::NETLINK_NETFILTER;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, sockopt};
use weave_nftables::Message;
use weave_nftables::uapi::{NF_ACCEPT, NFNL_SUBSYS_QUEUE};

use crate::error::ignore_unavailable_option;
use crate::netlink::{FAMILY_HEADER, acknowledgement, each_message};
use crate::uapi::{
    NFQA_CFG_CMD, NFQA_CFG_F_FAIL_OPEN, NFQA_CFG_FLAGS, NFQA_CFG_MASK, NFQA_CFG_PARAMS,
    NFQA_CFG_QUEUE_MAXLEN, NFQA_PACKET_HDR, NFQA_PAYLOAD, NFQA_VERDICT_HDR, NFQNL_CFG_CMD_BIND,
    NFQNL_COPY_PACKET, NFQNL_MSG_CONFIG, NFQNL_MSG_PACKET, NFQNL_MSG_VERDICT, NFQNL_MSG_VERDICT_BATCH,
};
use crate::{Netlink, attribute};

/// The high byte of a message's type.
const SUBSYSTEM: u16 = NFNL_SUBSYS_QUEUE << 8;

/// A `struct nfqnl_msg_config_cmd`.
const BIND: [u8; 4] = [NFQNL_CFG_CMD_BIND, 0, 0, 0];
/// A `struct nfqnl_msg_config_params`: copy up to 65,535 bytes of each packet.
const WHOLE_PACKETS: [u8; 5] = [0, 0, 0xff, 0xff, NFQNL_COPY_PACKET];

/// The memory for packets that wait. The queue's own length is unlimited: the kernel reports an overflow of
/// the socket to the reader, but not one of the queue.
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
    /// Its number, for [`PacketQueue::release_up_to`] or [`PacketQueue::release_only`].
    pub id: u32,
    /// The hook whose rule has queued it (`NF_INET_…`).
    pub hook: u8,
    /// Its content, from the IP header on.
    pub bytes: Vec<u8>,
}

/// What has ended the wait of [`PacketQueue::receive`].
#[derive(Debug)]
pub enum QueueEvent {
    /// The kernel holds a new packet.
    Packet(HeldPacket),
    /// Nothing has arrived within the timeout.
    TimedOut,
    /// The kernel has acknowledged [`PacketQueue::close`]. No packet follows.
    Closed,
    /// The kernel has refused an earlier request, and the queue stays usable. For example, a release fails
    /// with ENOENT if the packet was dropped together with its device.
    Refused(io::Error),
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
        ignore_unavailable_option(sockopt::set_socket_recv_buffer_size_force(&queue.socket, SOCKET_BUFFER))?;

        let mut message = queue.message(NFQNL_MSG_CONFIG, NLM_F_REQUEST | NLM_F_ACK);
        message.bytes(NFQA_CFG_CMD, &BIND);
        message.bytes(NFQA_CFG_PARAMS, &WHOLE_PACKETS);
        message.number(NFQA_CFG_QUEUE_MAXLEN, u32::MAX);
        message.number(NFQA_CFG_MASK, NFQA_CFG_F_FAIL_OPEN);
        message.number(NFQA_CFG_FLAGS, NFQA_CFG_F_FAIL_OPEN);
        for result in queue.socket.requests(&[message.finish()])? {
            result?;
        }

        sockopt::set_socket_timeout(&queue.socket, sockopt::Timeout::Recv, Some(timeout))?;
        Ok(queue)
    }

    /// Waits for the next packet, or for the kernel's reply to a request.
    ///
    /// # Errors
    /// Returns ENOBUFS once after packets have passed unread, and `InvalidData` for a malformed message.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<QueueEvent> {
        let received =
            rustix::io::retry_on_intr(|| rustix::net::recv(&self.socket, &mut *buffer, RecvFlags::empty()));
        let length = match received {
            Ok((length, _)) => length,
            Err(Errno::AGAIN) => return Ok(QueueEvent::TimedOut),
            Err(error) => return Err(error.into()),
        };

        // A datagram has only one message.
        match each_message(&buffer[..length]).next() {
            Some((header, payload)) if header.kind == SUBSYSTEM | NFQNL_MSG_PACKET => {
                let packet = HeldPacket::decode(payload).ok_or(io::ErrorKind::InvalidData)?;
                Ok(QueueEvent::Packet(packet))
            }
            Some((header, payload)) if header.is_acknowledgement() => {
                match acknowledgement(header.flags, payload) {
                    // After `bind`, only `close` asks for an acknowledgement.
                    Ok(()) => Ok(QueueEvent::Closed),
                    Err(error) => Ok(QueueEvent::Refused(error)),
                }
            }
            Some(_) | None => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Lets the packet with this ID continue, and all earlier ones.
    pub fn release_up_to(&self, id: u32) -> io::Result<()> {
        self.accept(NFQNL_MSG_VERDICT_BATCH, id)
    }

    /// Lets only the packet with this ID continue.
    pub fn release_only(&self, id: u32) -> io::Result<()> {
        self.accept(NFQNL_MSG_VERDICT, id)
    }

    fn accept(&self, kind: u16, id: u32) -> io::Result<()> {
        let mut message = self.message(kind, NLM_F_REQUEST);
        message.bytes(NFQA_VERDICT_HDR, &[NF_ACCEPT.to_be_bytes(), id.to_be_bytes()].concat());
        self.send(message)
    }

    /// Makes all further packets pass at once. The kernel's acknowledgement ends a [`Self::receive`] that
    /// waits.
    pub fn close(&self) -> io::Result<()> {
        let mut message = self.message(NFQNL_MSG_CONFIG, NLM_F_REQUEST | NLM_F_ACK);
        message.number(NFQA_CFG_QUEUE_MAXLEN, 0);
        self.send(message)
    }

    fn message(&self, kind: u16, flags: u16) -> Message {
        let [high, low] = self.number.to_be_bytes();
        let nfgenmsg = [libc::AF_UNSPEC as u8, libc::NFNETLINK_V0 as u8, high, low];
        Message::with_header(SUBSYSTEM | kind, flags, nfgenmsg)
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
        let (id, &[_, _, hook]) = attribute(attributes, NFQA_PACKET_HDR)?.split_first_chunk()? else {
            return None;
        };
        // A packet without content must be released, too.
        let bytes = attribute(attributes, NFQA_PAYLOAD).unwrap_or_default().to_vec();
        Some(Self { id: u32::from_be_bytes(*id), hook, bytes })
    }
}

#[cfg(test)]
mod tests;
