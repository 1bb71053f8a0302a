//! The elements of the sets in the nftables tables `inet weave` and `bridge weave`, and their encoding.
//!
//! The rules (`render.rs`) look packets up in the sets, and `desired.rs` fills them. A *block* is one of
//! 256 equal parts of the pods' range. A pod's *port* is its device on the bridge.

mod set;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use weave_kernel::names::Mac;
pub use weave_nftables::packet_path::{HOLD_TABLE, POLICY_TABLE, PORTS_TABLE, ROUTES_TABLE, TABLE};
use weave_nftables::{Batch, Element as RawElement, TableFamily, Verdict, octets};
use weave_proto::Ipv6Range;

pub(crate) use self::set::Feature;
pub use self::set::Set;

/// The table families of both tables.
pub const TABLE_FAMILIES: [TableFamily; 2] = [TableFamily::Inet, TableFamily::Bridge];
/// The prefix of the names of the VXLAN and TUN devices.
pub(super) const TUNNEL_PREFIX: &str = "weave-";
/// The type of a frame that carries an IPv4 packet (RFC 894).
pub const IPV4: [u8; 2] = [8, 0];
/// The type of a frame that carries an IPv6 packet (RFC 2464).
pub const IPV6: [u8; 2] = [0x86, 0xdd];

/// The length of a device's name in a key (`IFNAMSIZ`).
const NAME_LEN: usize = 16;
/// Each field of a key with several fields is padded to a multiple of this length.
const FIELD_ALIGNMENT: usize = 4;

/// An element of a [`Set`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Element {
    /// Port, Ethernet header and source address of a pod's packets. `gateway` is the bridge's MAC address.
    Frame { port: String, gateway: Mac, mac: Mac, address: Ipv4Addr },
    /// A pod's port and both of its addresses.
    Pod { port: String, mac: Mac, address: IpAddr },
    /// A pod's port and MAC address.
    PortMac { port: String, mac: Mac },
    /// A pod's port and IP address.
    PortAddress { port: String, address: Ipv4Addr },
    /// A pod's port.
    Port { port: String },
    /// A pod's address, about which it may send ICMP errors.
    OwnQuote(Ipv4Addr),
    /// A peer's IPv4 underlay address.
    Peer4(Ipv4Addr),
    /// A peer's IPv6 underlay address.
    Peer6(Ipv6Addr),
    /// A peer's underlay address to which packets are masqueraded despite `--no-masquerade`.
    Masqueraded(IpAddr),
    /// A network of overlay addresses of the peer whose VXLAN device has this MAC address.
    Source { mac: Mac, first: Ipv4Addr, last: Ipv4Addr },
    /// A whole block of overlay addresses of that peer.
    Block { mac: Mac, first: Ipv4Addr },
    /// [`Element::Source`] for IPv6. A pod's IPv6 address ends with its IPv4 address, and the key has only that.
    Source6 { mac: Mac, first: Ipv4Addr, last: Ipv4Addr },
    /// [`Element::Block`] for IPv6, by the same part of the address.
    Block6 { mac: Mac, first: Ipv4Addr },
    /// The MAC address of a peer's VXLAN device.
    Sender(Mac),
    /// The address of an external pod of this node.
    ExternalPod(Ipv4Addr),
    /// A bridge of Docker or podman.
    RuntimeBridge(String),
    /// The chain for packets that arrive by a device.
    Origin { device: &'static str, chain: &'static str },
    /// A destination that ARP messages of pods may have.
    Receiver(Mac),
    /// A UDP port of the agents.
    AgentPort(u16),
    /// A TCP port of the agent for status or metrics.
    HttpPort(u16),
    /// An address at which another agent accepts links by TCP.
    Listener(SocketAddr),
    /// The node's own address in the overlay, which is closed to pods.
    Hidden(IpAddr),
    /// Another node's address in the overlay.
    Node(IpAddr),
    /// A tunnel device by which all containers reach the node's own programs.
    ExposedTo(&'static str),
    /// A further address of a container, and that of its interface.
    Translation { from: IpAddr, to: IpAddr },
    /// The address of a container that can reach itself through a translation.
    Hairpin(IpAddr),
}

impl Element {
    /// Returns the element for a peer's underlay address.
    pub(crate) fn peer(underlay: IpAddr) -> Self {
        // A dual-stack socket reports IPv4 addresses as IPv6-mapped ones. The firewall sees the IPv4 address.
        match underlay.to_canonical() {
            IpAddr::V4(v4) => Self::Peer4(v4),
            IpAddr::V6(v6) => Self::Peer6(v6),
        }
    }

    /// Returns the same element for the IPv6 addresses. `None` if IPv6 needs none, or they are not in the
    /// range.
    #[expect(clippy::wildcard_enum_match_arm, reason = "only these sets have a twin")]
    pub(crate) fn ipv6_twin(&self, range: Ipv6Range) -> Option<Self> {
        let twin = |address: &IpAddr| range.address(*address).map(IpAddr::V6);
        Some(match self {
            Self::Pod { port, mac, address } => {
                Self::Pod { port: port.clone(), mac: *mac, address: twin(address)? }
            }
            &Self::Source { mac, first, last } => Self::Source6 { mac, first, last },
            &Self::Block { mac, first } => Self::Block6 { mac, first },
            Self::Hidden(address) => Self::Hidden(twin(address)?),
            Self::Node(address) => Self::Node(twin(address)?),
            Self::Translation { from, to } => Self::Translation { from: twin(from)?, to: twin(to)? },
            Self::Hairpin(address) => Self::Hairpin(twin(address)?),
            _ => return None,
        })
    }

    /// Returns the set to which the element belongs.
    pub(crate) const fn set(&self) -> Set {
        match self {
            Self::Frame { .. } => Set::Frames,
            Self::Pod { address: IpAddr::V4(_), .. } => Set::Pods,
            Self::Pod { address: IpAddr::V6(_), .. } => Set::Pods6,
            Self::PortMac { .. } => Set::PortMacs,
            Self::PortAddress { .. } => Set::PortAddresses,
            Self::Port { .. } => Set::Ports,
            Self::OwnQuote(_) => Set::OwnQuotes,
            Self::Peer4(_) => Set::Peers4,
            Self::Peer6(_) => Set::Peers6,
            Self::Masqueraded(IpAddr::V4(_)) => Set::Masqueraded4,
            Self::Masqueraded(IpAddr::V6(_)) => Set::Masqueraded6,
            Self::Source { .. } => Set::Sources,
            Self::Source6 { .. } => Set::Sources6,
            Self::Block { .. } => Set::Blocks,
            Self::Block6 { .. } => Set::Blocks6,
            Self::Sender(_) => Set::Senders,
            Self::ExternalPod(_) => Set::ExternalPods,
            Self::RuntimeBridge(_) => Set::RuntimeBridges,
            Self::Origin { .. } => Set::Origins,
            Self::Receiver(_) => Set::Receivers,
            Self::AgentPort(_) => Set::AgentPorts,
            Self::HttpPort(_) => Set::HttpPorts,
            Self::Listener(SocketAddr::V4(_)) => Set::Listeners,
            Self::Listener(SocketAddr::V6(_)) => Set::Listeners6,
            Self::Hidden(IpAddr::V4(_)) => Set::Hidden,
            Self::Hidden(IpAddr::V6(_)) => Set::Hidden6,
            Self::Node(IpAddr::V4(_)) => Set::Nodes,
            Self::Node(IpAddr::V6(_)) => Set::Nodes6,
            Self::ExposedTo(_) => Set::ExposedTo,
            Self::Translation { from: IpAddr::V4(_), .. } => Set::Translations,
            Self::Translation { from: IpAddr::V6(_), .. } => Set::Translations6,
            Self::Hairpin(IpAddr::V4(_)) => Set::Hairpins,
            Self::Hairpin(IpAddr::V6(_)) => Set::Hairpins6,
        }
    }

    /// Returns the element as the kernel stores it.
    pub(crate) fn encode(&self) -> RawElement {
        let mut element = RawElement::new(self.key());
        if let Self::Translation { to, .. } = self {
            element.value = Some(octets(*to).into());
        } else if let Self::Origin { chain, .. } = self {
            element.verdict = Some(Verdict::Goto((*chain).to_owned()));
        }
        element
    }

    /// Returns the key, with the fields that [`Set::description`] declares.
    fn key(&self) -> Vec<u8> {
        match self {
            Self::Frame { port, gateway, mac, address } => {
                let ethernet_header = [&gateway.0[..], &mac.0, &IPV4].concat();
                join(&[&device(port), &ethernet_header, &address.octets()])
            }
            Self::Pod { port, mac, address } => join(&[&device(port), &mac.0, &octets(*address)]),
            Self::PortMac { port, mac } => join(&[&device(port), &mac.0]),
            Self::PortAddress { port, address } => join(&[&device(port), &address.octets()]),
            Self::Port { port: name } | Self::RuntimeBridge(name) => device(name).to_vec(),
            Self::Origin { device: name, .. } | Self::ExposedTo(name) => device(name).to_vec(),
            // These two sets test whether two fields of a packet have the same address.
            Self::OwnQuote(address) => address.octets().repeat(2),
            Self::Hairpin(address) => octets(*address).repeat(2),
            Self::Peer4(address) | Self::ExternalPod(address) => address.octets().to_vec(),
            Self::Peer6(address) => address.octets().to_vec(),
            Self::Hidden(address) | Self::Node(address) | Self::Masqueraded(address) => octets(*address),
            Self::Translation { from, .. } => octets(*from),
            Self::Receiver(mac) | Self::Sender(mac) => mac.0.to_vec(),
            Self::AgentPort(port) | Self::HttpPort(port) => port.to_be_bytes().to_vec(),
            Self::Listener(address) => join(&[&octets(address.ip()), &address.port().to_be_bytes()]),
            Self::Block { mac, first } => join(&[&sender(*mac, IPV4), &first.octets()]),
            Self::Block6 { mac, first } => join(&[&sender(*mac, IPV6), &first.octets()]),
            Self::Source { mac, first, last } => {
                join(&[&sender(*mac, IPV4), &first.octets(), &last.octets()])
            }
            Self::Source6 { mac, first, last } => {
                join(&[&sender(*mac, IPV6), &first.octets(), &last.octets()])
            }
        }
    }
}

/// Joins several fields to one key.
pub(crate) fn join(fields: &[&[u8]]) -> Vec<u8> {
    let mut key = Vec::new();
    for field in fields {
        key.extend_from_slice(field);
        key.resize(key.len().next_multiple_of(FIELD_ALIGNMENT), 0);
    }
    key
}

/// Returns the source and the type of a frame as one field.
fn sender(mac: Mac, ether_type: [u8; 2]) -> Vec<u8> {
    [&mac.0[..], &ether_type].concat()
}

/// Returns the value that matches exactly this device name. Without the zeros it would match longer names,
/// too.
pub(crate) fn device(name: &str) -> [u8; NAME_LEN] {
    let mut field = [0; NAME_LEN];
    for (to, from) in field.iter_mut().zip(name.bytes()) {
        *to = from;
    }
    field
}

/// Returns the messages of a transaction that first removes and then adds elements.
pub fn transaction(add: &BTreeSet<(Set, RawElement)>, remove: &BTreeSet<(Set, RawElement)>) -> Vec<Vec<u8>> {
    let mut batch = Batch::new();
    for set in Set::ALL {
        batch.remove_elements(set.id(), elements_of(remove, set));
    }
    for set in Set::ALL {
        batch.add_elements(set.id(), elements_of(add, set));
    }
    batch.finish()
}

fn elements_of(list: &BTreeSet<(Set, RawElement)>, set: Set) -> impl Iterator<Item = &RawElement> {
    list.iter().filter(move |(of, _)| *of == set).map(|(_, element)| element)
}

#[cfg(test)]
mod tests;
