//! Decodes the elements of the sets in which the kernel counts connections.
//!
//! A counter's key normally has the source, the destination, the protocol and the port. If connections have
//! too many different keys, the kernel counts them together as an *excess*. [`CounterSet`] lists the kinds of
//! counters.

use std::net::IpAddr;
use std::time::Duration;

use super::sets::{CounterSet, LIFETIME};
use crate::element::{Count, listed_elements};
use crate::expression::address_from;
use crate::message::{attribute, be_u64};
use crate::uapi::{
    NFTA_DATA_VALUE, NFTA_EXPR_DATA, NFTA_SET_ELEM_EXPIRATION, NFTA_SET_ELEM_EXPR, NFTA_SET_ELEM_KEY,
};

/// The value of a counter. An address or a protocol is `None` if the keys of its set have no such field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowCounter {
    /// The address that opens the connections.
    pub source: Option<IpAddr>,
    /// The address that accepts them.
    pub destination: Option<IpAddr>,
    /// The IP protocol number.
    pub protocol: Option<u8>,
    /// The destination port. It is 0, as in the kernel's key, if the counter is not for one port.
    pub port: u16,
    /// Number of connections since the counter was created.
    pub connections: u64,
    /// The time since the last of them.
    pub idle: Duration,
}

impl CounterSet {
    /// Calls `found` with each counter in a reply to a request for the set's elements. Skips elements of
    /// another form, which the counting rules cannot have added.
    pub fn decode_all(self, reply: &[u8], found: impl FnMut(FlowCounter)) {
        listed_elements(reply).filter_map(|element| self.decode(element)).for_each(found);
    }

    /// Returns `None` if the element lacks an attribute, or its key does not have the form of this set.
    fn decode(self, element: &[u8]) -> Option<FlowCounter> {
        let key = attribute(element, NFTA_SET_ELEM_KEY)?;
        let key = attribute(key, NFTA_DATA_VALUE)?;
        let expression = attribute(element, NFTA_SET_ELEM_EXPR)?;
        let count = Count::decode(attribute(expression, NFTA_EXPR_DATA)?);
        let expiration = attribute(element, NFTA_SET_ELEM_EXPIRATION)?;
        let remaining = Duration::from_millis(be_u64(expiration)?);

        let mut counter = FlowCounter {
            source: None,
            destination: None,
            protocol: None,
            port: 0,
            connections: count.packets,
            idle: LIFETIME.saturating_sub(remaining),
        };
        match self {
            Self::SourceExcess | Self::Untracked => counter.source = Some(address_from(key)?),
            Self::DestinationExcess => counter.destination = Some(address_from(key)?),
            Self::PortExcess => {
                let key = PortKey::decode(key)?;
                counter.destination = Some(address_from(key.addresses)?);
                counter.protocol = Some(key.protocol);
                counter.port = key.port;
            }
            Self::Keys | Self::LateReplies => {
                let key = PortKey::decode(key)?;
                let (source, destination) = key.addresses.split_at(key.addresses.len() / 2);
                counter.source = Some(address_from(source)?);
                counter.destination = Some(address_from(destination)?);
                counter.protocol = Some(key.protocol);
                counter.port = key.port;
            }
        }
        Some(counter)
    }
}

/// A key that consists of one or two addresses, a protocol and a port.
struct PortKey<'a> {
    addresses: &'a [u8],
    protocol: u8,
    port: u16,
}

impl<'a> PortKey<'a> {
    fn decode(key: &'a [u8]) -> Option<Self> {
        // Protocol and port are each padded to four bytes.
        let (addresses, &[protocol, _, _, _, high, low, _, _]) = key.split_last_chunk()?;
        Some(Self { addresses, protocol, port: u16::from_be_bytes([high, low]) })
    }
}
