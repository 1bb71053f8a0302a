//! Requests about devices, addresses, routes and neighbours (rtnetlink(7)), as types instead of bytes.

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::link::{LinkAttribute, LinkExtentMask, LinkMessage};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use netlink_sys::protocols::NETLINK_ROUTE;
use rtnetlink::{LinkUnspec, RouteMessageBuilder};
use rustix::io::Errno;
use rustix::net::sockopt::{socket_domain, socket_protocol};
use weave_proto::addr::family_bits;

use super::message::{FLAGS_AT, HEADER, KIND_AT, LENGTH_AT};
use super::{Netlink, errno};
use crate::KernelError;

/// A change of one kernel object. Errors name it by the text `step`.
#[derive(Debug)]
pub struct ChangeRequest {
    step: String,
    message: Vec<u8>,
}

impl ChangeRequest {
    /// Creates an object. The kernel refuses it if the object exists.
    pub fn create(step: impl Into<String>, message: RouteNetlinkMessage) -> Self {
        Self { step: step.into(), message: encode(message, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL) }
    }

    /// Creates an object, or adds a value to the one with the same key.
    pub fn append(step: impl Into<String>, message: RouteNetlinkMessage) -> Self {
        Self { step: step.into(), message: encode(message, NLM_F_ACK | NLM_F_CREATE | NLM_F_APPEND) }
    }

    /// Creates an object, or replaces the one with the same key.
    pub fn replace(step: impl Into<String>, message: RouteNetlinkMessage) -> Self {
        Self { step: step.into(), message: encode(message, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE) }
    }

    /// Changes or removes an object that exists.
    pub fn modify(step: impl Into<String>, message: RouteNetlinkMessage) -> Self {
        Self { step: step.into(), message: encode(message, NLM_F_ACK) }
    }
}

impl Netlink {
    /// Opens a route netlink socket in the network namespace of the calling thread.
    pub fn open_route() -> Result<Self, KernelError> {
        Self::open(NETLINK_ROUTE).map_err(|error| KernelError::Socket { what: "route netlink", error })
    }

    /// Uses a route netlink socket that another process opened, and thus that process's network namespace.
    pub fn from_passed(socket: OwnedFd) -> io::Result<Self> {
        // NETLINK_ROUTE is protocol 0, which rustix shows as `None`.
        let is_netlink = socket_domain(&socket)? == rustix::net::AddressFamily::NETLINK;
        if !is_netlink || socket_protocol(&socket)?.is_some() {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a route netlink socket"));
        }
        Self::from_fd(socket)
    }

    /// Applies changes in order, and returns the first error. The kernel applies the later changes
    /// nevertheless.
    pub fn apply(&self, changes: Vec<ChangeRequest>) -> Result<(), KernelError> {
        let (steps, messages): (Vec<_>, Vec<_>) =
            changes.into_iter().map(|change| (change.step, change.message)).unzip();
        let Some(first) = steps.first() else { return Ok(()) };
        let results =
            self.requests(&messages).map_err(|error| KernelError::Step { step: first.clone(), error })?;
        for (step, result) in steps.into_iter().zip(results) {
            result.map_err(|error| KernelError::Step { step, error })?;
        }
        Ok(())
    }

    /// Returns the objects of a list that [`decode`] can read. So one unusual object of another program cannot
    /// hide all others. A caller that needs the decoding errors uses [`Self::list_with`].
    pub fn list_objects(
        &self,
        what: &'static str,
        request: RouteNetlinkMessage,
    ) -> Result<Vec<RouteNetlinkMessage>, KernelError> {
        self.list_with(what, request, |kind, payload| decode(kind, payload).ok())
    }

    /// Returns what `parse` makes of the type and payload of each message of a list. The lists of a large
    /// mesh have thousands of messages, and `parse` need not [`decode`] or keep all of them.
    pub fn list_with<T>(
        &self,
        what: &'static str,
        request: RouteNetlinkMessage,
        parse: impl Fn(u16, &[u8]) -> Option<T>,
    ) -> Result<Vec<T>, KernelError> {
        self.dump_with(&encode(request, NLM_F_DUMP), parse)
            .map_err(|error| KernelError::Observe { what, error })
    }

    /// Returns the one object that `request` asks for.
    pub fn find(&self, request: RouteNetlinkMessage) -> io::Result<RouteNetlinkMessage> {
        let reply = self.get(&encode(request, 0))?;
        decode(reply.kind, &reply.payload)
    }

    /// Returns the index of the device by which packets to `to` leave. Without a route, the kernel answers
    /// with an error. `None` if the route has no device.
    pub fn output_index(&self, from: Option<IpAddr>, to: IpAddr) -> io::Result<Option<u32>> {
        let mut request = route_query().destination_prefix(to, family_bits(to)).map_err(invalid_route)?;
        if let Some(from) = from {
            request = request.source_prefix(from, family_bits(from)).map_err(invalid_route)?;
        }

        let reply = self.find(RouteNetlinkMessage::GetRoute(request.build()))?;
        let RouteNetlinkMessage::NewRoute(route) = reply else { return Err(unexpected_reply()) };
        Ok(output_index_of(&route))
    }

    /// Returns the device with this name. `None` if there is none.
    pub fn device(&self, name: &str) -> Result<Option<LinkMessage>, KernelError> {
        let request = LinkUnspec::new_with_name(name).append_extra_attribute(skip_statistics()).build();
        let error = match self.find(RouteNetlinkMessage::GetLink(request)) {
            Ok(RouteNetlinkMessage::NewLink(device)) => return Ok(Some(device)),
            Err(error) if errno(&error) == Some(Errno::NODEV) => return Ok(None),
            Ok(_) => unexpected_reply(),
            Err(error) => error,
        };
        Err(KernelError::Step { step: format!("look up the device {name}"), error })
    }
}

/// Starts a request that lists or looks up routes. It clears the builder's default table, protocol and type.
/// With strict checking, the kernel filters a list by them, and refuses a lookup that has them.
pub fn route_query() -> RouteMessageBuilder {
    RouteMessageBuilder::<IpAddr>::new()
        .table_id(RouteHeader::RT_TABLE_UNSPEC.into())
        .protocol(RouteProtocol::Unspec)
        .kind(RouteType::Unspec)
}

/// Converts the error of a route's builder, which refuses addresses of different families. `rtnetlink` does not
/// export the error's type.
pub fn invalid_route(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, error)
}

/// Returns the attribute that requests devices without their statistics, which are most of the data.
pub fn skip_statistics() -> LinkAttribute {
    LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats])
}

/// Returns whether [`Netlink::output_index`] has failed because there is no route, or one of the type
/// `unreachable`, `prohibit` or `blackhole`.
pub fn is_unroutable(error: &io::Error) -> bool {
    matches!(errno(error), Some(Errno::NETUNREACH | Errno::HOSTUNREACH | Errno::ACCESS | Errno::INVAL))
}

fn unexpected_reply() -> io::Error {
    io::ErrorKind::InvalidData.into()
}

/// Returns the index of a route's output device.
pub fn output_index_of(route: &RouteMessage) -> Option<u32> {
    for attribute in &route.attributes {
        if let RouteAttribute::Oif(index) = attribute {
            return Some(*index);
        }
    }
    None
}

/// Returns the IP address in an attribute of a route. `None` for another kind of address, such as an MPLS
/// label.
#[expect(clippy::wildcard_enum_match_arm, reason = "the library adds kinds of addresses")]
pub fn ip_of(address: &RouteAddress) -> Option<IpAddr> {
    match *address {
        RouteAddress::Inet(v4) => Some(v4.into()),
        RouteAddress::Inet6(v6) => Some(v6.into()),
        _ => None,
    }
}

/// Returns the family of an address, for the header of a message.
pub const fn family_of(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

/// Encodes a request with `flags`.
pub fn encode(message: RouteNetlinkMessage, flags: u16) -> Vec<u8> {
    let mut message = NetlinkMessage::from(message);
    message.header.flags = NLM_F_REQUEST | flags;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

/// Decodes a message from its type and payload. Fails if this program does not know a part of it.
pub fn decode(kind: u16, payload: &[u8]) -> io::Result<RouteNetlinkMessage> {
    // `deserialize` expects a whole message, so put a header with the length and the type before the payload.
    let length = u32::try_from(HEADER + payload.len()).map_err(io::Error::other)?;
    let mut bytes = [&[0; HEADER], payload].concat();
    bytes[LENGTH_AT..KIND_AT].copy_from_slice(&length.to_ne_bytes());
    bytes[KIND_AT..FLAGS_AT].copy_from_slice(&kind.to_ne_bytes());
    let decoded = NetlinkMessage::deserialize(&bytes)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    let NetlinkPayload::InnerMessage(message) = decoded.payload else { return Err(unexpected_reply()) };
    Ok(message)
}
