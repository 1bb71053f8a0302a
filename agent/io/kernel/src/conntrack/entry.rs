//! The netlink messages about connection tracking entries (linux/netfilter/nfnetlink_conntrack.h).
//!
//! An entry is a list of attributes. Two of them are *tuples*: the addresses and ports of each direction.

use std::io;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST};
use rustix::io::Errno;
use weave_nftables::{IpFamily, Message, address_from, octets};

use crate::netlink::FAMILY_HEADER;
use crate::{Netlink, attribute, attributes, errno};

// The types of requests. The high byte is the subsystem of netfilter.
pub(super) const CHANGE: u16 = 1 << 8;
pub(super) const GET: u16 = CHANGE | 1;
pub(super) const DELETE: u16 = CHANGE | 2;
pub(super) const GET_STATISTICS: u16 = CHANGE | 5;

// The attributes of an entry.
pub(super) const TUPLE_ORIGINAL: u16 = 1;
pub(super) const TUPLE_REPLY: u16 = 2;
const ID: u16 = 12;
pub(super) const ZONE: u16 = 18;
pub(super) const LABELS: u16 = 22;

// A tuple has two parts. Each is followed by its own attributes.
pub(super) const ADDRESSES: u16 = 1;
pub(super) const IPV4_SOURCE: u16 = 1;
const IPV4_DESTINATION: u16 = 2;
const IPV6_SOURCE: u16 = 3;
const IPV6_DESTINATION: u16 = 4;
const TRANSPORT: u16 = 2;
const PROTOCOL: u16 = 1;
const SOURCE_PORT: u16 = 2;
const DESTINATION_PORT: u16 = 3;

/// The IP protocol number of UDP.
pub(super) const UDP: u8 = 17;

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
        let (addresses, transport) = (attribute(tuple, ADDRESSES)?, attribute(tuple, TRANSPORT)?);
        let address = |v4, v6| address_from(attribute(addresses, v4).or_else(|| attribute(addresses, v6))?);
        let port =
            |kind| attribute(transport, kind).and_then(|it| it.try_into().ok()).map_or(0, u16::from_be_bytes);
        Some(Self {
            source: address(IPV4_SOURCE, IPV6_SOURCE)?,
            destination: address(IPV4_DESTINATION, IPV6_DESTINATION)?,
            protocol: *attribute(transport, PROTOCOL)?.first()?,
            source_port: port(SOURCE_PORT),
            destination_port: port(DESTINATION_PORT),
        })
    }

    pub(super) fn encode(&self, tuple: &mut Message) {
        let (source, destination) = if self.source.is_ipv4() {
            (IPV4_SOURCE, IPV4_DESTINATION)
        } else {
            (IPV6_SOURCE, IPV6_DESTINATION)
        };
        tuple.nest(ADDRESSES, |addresses| {
            addresses.bytes(source, &octets(self.source));
            addresses.bytes(destination, &octets(self.destination));
        });
        tuple.nest(TRANSPORT, |transport| {
            transport.bytes(PROTOCOL, &[self.protocol]);
            transport.bytes(SOURCE_PORT, &self.source_port.to_be_bytes());
            transport.bytes(DESTINATION_PORT, &self.destination_port.to_be_bytes());
        });
    }
}

/// Reads the original direction of an entry, and that of the replies.
pub(super) fn tuples(entry: &[u8]) -> Option<(Tuple, Tuple)> {
    let direction = |kind| Tuple::decode(attribute(entry, kind)?);
    Some((direction(TUPLE_ORIGINAL)?, direction(TUPLE_REPLY)?))
}

pub(super) fn list_all(family: IpFamily) -> Vec<u8> {
    Message::new(GET, NLM_F_REQUEST | NLM_F_DUMP, family.number()).finish()
}

/// Requests a list of entries, and calls `on_entry` with the attributes of each. There can be a million of them.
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

/// Starts a request for exactly this entry.
pub(super) fn request_for(entry: &[u8], kind: u16) -> Message {
    let family = tuples(entry).map_or(IpFamily::V4, |(original, _)| IpFamily::of(original.source));
    let mut message = Message::new(kind, NLM_F_REQUEST | NLM_F_ACK, family.number());
    attributes(entry, |kind, value| match kind {
        TUPLE_ORIGINAL => message.nest(kind, |tuple| tuple.raw(value)),
        ID | ZONE => message.bytes(kind, value),
        _ => {}
    });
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
