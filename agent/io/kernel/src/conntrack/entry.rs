//! The netlink messages about connection tracking entries (linux/netfilter/nfnetlink_conntrack.h).
//!
//! An entry is a list of attributes. Two of them are *tuples*: the addresses and ports of each direction.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST};
use rustix::io::Errno;
use weave_nftables::uapi::NFNL_SUBSYS_CTNETLINK;
use weave_nftables::{IpFamily, Message, address_from, octets};

use crate::netlink::FAMILY_HEADER;
use crate::uapi::{
    CTA_ID, CTA_IP_V4_DST, CTA_IP_V4_SRC, CTA_IP_V6_DST, CTA_IP_V6_SRC, CTA_LABELS, CTA_PROTO_DST_PORT,
    CTA_PROTO_NUM, CTA_PROTO_SRC_PORT, CTA_TUPLE_IP, CTA_TUPLE_ORIG, CTA_TUPLE_PROTO, CTA_TUPLE_REPLY,
    CTA_ZONE, IPCTNL_MSG_CT_GET,
};
use crate::{Netlink, attribute, attributes, errno};

/// The high byte of a message's type.
pub(super) const SUBSYSTEM: u16 = NFNL_SUBSYS_CTNETLINK << 8;

/// The addresses of one direction of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tuple {
    /// The sender's address.
    pub source: IpAddr,
    /// The receiver's address.
    pub destination: IpAddr,
    /// The IP protocol number.
    pub protocol: u8,
    /// 0 if the protocol has no ports.
    pub source_port: u16,
    /// 0 if the protocol has no ports.
    pub destination_port: u16,
}

impl Tuple {
    fn decode(tuple: &[u8]) -> Option<Self> {
        let addresses = attribute(tuple, CTA_TUPLE_IP)?;
        let transport = attribute(tuple, CTA_TUPLE_PROTO)?;
        Some(Self {
            source: read_address(addresses, CTA_IP_V4_SRC, CTA_IP_V6_SRC)?,
            destination: read_address(addresses, CTA_IP_V4_DST, CTA_IP_V6_DST)?,
            protocol: *attribute(transport, CTA_PROTO_NUM)?.first()?,
            source_port: read_port(transport, CTA_PROTO_SRC_PORT),
            destination_port: read_port(transport, CTA_PROTO_DST_PORT),
        })
    }

    pub(super) fn encode(&self, tuple: &mut Message) {
        let (source, destination) = if self.source.is_ipv4() {
            (CTA_IP_V4_SRC, CTA_IP_V4_DST)
        } else {
            (CTA_IP_V6_SRC, CTA_IP_V6_DST)
        };
        tuple.nest(CTA_TUPLE_IP, |addresses| {
            addresses.bytes(source, &octets(self.source));
            addresses.bytes(destination, &octets(self.destination));
        });
        tuple.nest(CTA_TUPLE_PROTO, |transport| {
            transport.bytes(CTA_PROTO_NUM, &[self.protocol]);
            transport.bytes(CTA_PROTO_SRC_PORT, &self.source_port.to_be_bytes());
            transport.bytes(CTA_PROTO_DST_PORT, &self.destination_port.to_be_bytes());
        });
    }
}

/// Reads whichever of the attributes for IPv4 and IPv6 the list has.
fn read_address(addresses: &[u8], ipv4: u16, ipv6: u16) -> Option<IpAddr> {
    let octets = attribute(addresses, ipv4).or_else(|| attribute(addresses, ipv6))?;
    address_from(octets)
}

/// Returns 0 if the protocol has no ports.
fn read_port(transport: &[u8], kind: u16) -> u16 {
    match attribute(transport, kind) {
        Some(&[high, low]) => u16::from_be_bytes([high, low]),
        _ => 0,
    }
}

/// Reads an attribute of 32 bits in network byte order.
pub(super) fn read_number(entry: &[u8], kind: u16) -> Option<u32> {
    let bytes = attribute(entry, kind)?.try_into().ok()?;
    Some(u32::from_be_bytes(bytes))
}

/// Reads the original direction of an entry, and that of the replies.
pub(super) fn tuples(entry: &[u8]) -> Option<(Tuple, Tuple)> {
    let original = Tuple::decode(attribute(entry, CTA_TUPLE_ORIG)?)?;
    let replies = Tuple::decode(attribute(entry, CTA_TUPLE_REPLY)?)?;
    Some((original, replies))
}

/// Returns whether an entry has one of the bits of `label`. The kernel keeps 128 such bits per connection.
pub(super) fn has_label(entry: &[u8], label: [u8; 16]) -> bool {
    // The attribute is missing if the connection has no label.
    attribute(entry, CTA_LABELS)
        .is_some_and(|labels| labels.iter().zip(label).any(|(byte, bit)| byte & bit != 0))
}

/// Returns the request for all entries of a family.
pub(super) fn list_all(family: IpFamily) -> Vec<u8> {
    Message::new(SUBSYSTEM | IPCTNL_MSG_CT_GET, NLM_F_REQUEST | NLM_F_DUMP, family.number()).finish()
}

/// Requests a list of entries, and calls `on_entry` with the attributes of each. There can be a million of
/// them.
pub(super) fn for_each_entry(
    netfilter: &Netlink,
    request: &[u8],
    mut on_entry: impl FnMut(&[u8]),
) -> io::Result<()> {
    // Connections that begin or end meanwhile do not interrupt the list.
    netfilter
        .for_each_reply(request, |_, payload| on_entry(payload.get(FAMILY_HEADER..).unwrap_or_default()))?;
    Ok(())
}

/// Starts a request for exactly this entry. `kind` is one of `IPCTNL_MSG_CT_…`.
///
/// `original` is the entry's original direction, from [`tuples`].
pub(super) fn request_for(entry: &[u8], original: Tuple, kind: u16) -> Message {
    let family = IpFamily::of(original.source);
    let mut message = Message::new(SUBSYSTEM | kind, NLM_F_REQUEST | NLM_F_ACK, family.number());
    for (field, value) in attributes(entry) {
        match field {
            CTA_TUPLE_ORIG => message.nest(field, |tuple| tuple.raw(value)),
            CTA_ID | CTA_ZONE => message.bytes(field, value),
            _ => {}
        }
    }
    message
}

/// Sends requests that change or delete entries. An entry may have expired meanwhile, which is no error.
pub(super) fn change(netfilter: &Netlink, requests: &[Vec<u8>]) -> io::Result<()> {
    netfilter.requests(requests)?.into_iter().try_for_each(ignore_expired)
}

/// Turns the error for an entry that no longer exists into success.
pub(super) fn ignore_expired(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if errno(&error) == Some(Errno::NOENT) => Ok(()),
        other => other,
    }
}
