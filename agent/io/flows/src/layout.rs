//! The keys and values of the maps, as `bpf/cache.c` declares them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use weave_kernel::conntrack::Tuple;
use weave_proto::PeerName;
use weave_proto::local::status::ReceivedTraffic;

/// `struct flow`, and where its fields begin.
pub(crate) type FlowBytes = [u8; 56];
const SOURCE_MAC: usize = 10;
const TYPE: usize = 16;
const PROTOCOL: usize = 18;
const ENDS: usize = 20;

/// `struct entry`, and where its fields begin.
pub(crate) type EntryBytes = [u8; 104];
const BYTES: usize = 8;
const TRANSLATED: usize = 16;
const IS_CLOSED: usize = 52;
const IS_RESET: usize = 54;
const SKIPPED_PORT: usize = 56;

/// Where the fields of `struct ends` begin.
const DESTINATION: usize = 16;
const SOURCE_PORT: usize = 32;
const DESTINATION_PORT: usize = 34;

/// The type of frames with IPv4 packets.
const IPV4: [u8; 2] = [8, 0];

/// One direction of a connection, as its packets arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Flow(pub(crate) FlowBytes);

impl Flow {
    /// Returns the index of the device by which the packets arrive.
    pub(crate) fn device(&self) -> u32 {
        u32::from_ne_bytes(field(&self.0, 0))
    }

    /// Returns the sender of a flow that arrives by VXLAN.
    pub(crate) fn peer(&self) -> PeerName {
        PeerName::from_bits(field(&self.0, SOURCE_MAC))
    }

    pub(crate) fn tuple(&self) -> Tuple {
        let address = |at| match field(&self.0, TYPE) {
            IPV4 => IpAddr::V4(Ipv4Addr::from(field::<4>(&self.0, at))),
            _ => IpAddr::V6(Ipv6Addr::from(field::<16>(&self.0, at))),
        };
        Tuple {
            source: address(ENDS),
            destination: address(ENDS + DESTINATION),
            protocol: self.0[PROTOCOL],
            source_port: u16::from_be_bytes(field(&self.0, ENDS + SOURCE_PORT)),
            destination_port: u16::from_be_bytes(field(&self.0, ENDS + DESTINATION_PORT)),
        }
    }
}

/// What the programs know about a flow with a permit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Entry(pub(crate) EntryBytes);

impl Entry {
    /// Creates the entry of a flow whose packets leave with these addresses and ports. It has no lease.
    pub(crate) fn new(translated: Tuple, skipped_port: Option<u32>) -> Self {
        let mut bytes = [0; size_of::<EntryBytes>()];
        bytes[SKIPPED_PORT..][..4].copy_from_slice(&skipped_port.unwrap_or(0).to_ne_bytes());
        let mut put =
            |at: usize, value: &[u8]| bytes[TRANSLATED + at..][..value.len()].copy_from_slice(value);
        for (at, address) in [(0, translated.source), (DESTINATION, translated.destination)] {
            match address {
                IpAddr::V4(address) => put(at, &address.octets()),
                IpAddr::V6(address) => put(at, &address.octets()),
            }
        }
        put(SOURCE_PORT, &translated.source_port.to_be_bytes());
        put(DESTINATION_PORT, &translated.destination_port.to_be_bytes());
        Self(bytes)
    }

    /// Returns what has not taken the ordinary way.
    pub(crate) fn traffic(&self) -> ReceivedTraffic {
        let [packets, bytes] = [0, BYTES].map(|at| u64::from_ne_bytes(field(&self.0, at)));
        ReceivedTraffic { packets, bytes }
    }

    /// Returns whether a packet has opened or closed a TCP connection with these ends.
    pub(crate) const fn is_closed(&self) -> bool {
        self.0[IS_CLOSED] != 0
    }

    /// Returns whether the flow's last packet was a reset of TCP.
    pub(crate) const fn is_reset(&self) -> bool {
        self.0[IS_RESET] != 0
    }
}

fn field<const LEN: usize>(bytes: &[u8], at: usize) -> [u8; LEN] {
    std::array::from_fn(|position| bytes[at + position])
}
