//! The sets of the nftables tables `inet weave` and `bridge weave`, and the encoding of their elements.
//!
//! The rules (`render.rs`) look packets up in these sets, and `desired.rs` fills them. A *block* is one of
//! 256 equal parts of the pods' range. The *quote* of an ICMP error is the start of the packet that caused
//! the error.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use weave_kernel::names::Mac;
use weave_nftables::{
    Batch, Element as RawElement, KeyField, Layer, MapValue, SetId, TableFamily, Verdict, octets,
};
use weave_proto::Ipv6Range;

/// The name of both tables.
pub const TABLE: &str = "weave";
/// The name of the inet table with the compiled network policies ([`crate::policy`]).
pub const POLICY_TABLE: &str = weave_policy::nftables::TABLE;
/// The name of the inet table that delays the first packets of containers.
pub const HOLD_TABLE: &str = "weave_hold";
/// The table families of both tables.
pub const TABLE_FAMILIES: [TableFamily; 2] = [TableFamily::Inet, TableFamily::Bridge];
/// The type of a frame that carries an IPv4 packet (RFC 894).
pub(crate) const IPV4: [u8; 2] = [8, 0];
/// The type of a frame that carries an IPv6 packet (RFC 2464).
pub(crate) const IPV6: [u8; 2] = [0x86, 0xdd];

/// Where the source address is in an IPv4 header, and where its last four bytes are in an IPv6 header.
const IPV4_SOURCE_AT: u32 = 12;
const IPV6_SOURCE_END_AT: u32 = 20;

// The sizes of sets. With a size, the kernel uses a faster hash table, but a full set refuses elements.
/// More than the largest mesh has.
const MAX_PEERS: u32 = 8192;
/// Leaves room for new blocks before old ones are removed.
const MAX_BLOCKS: u32 = 1024;
/// The bridge and both VXLAN devices.
const ORIGIN_DEVICES: u32 = 3;
/// The bridge's address and the broadcast address.
const ARP_RECEIVERS: u32 = 2;
/// The agent has only a few ports of each protocol.
const MAX_AGENT_PORTS: u32 = 8;

/// A set of the agent's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Set {
    /// Port, Ethernet header and source address of each pod's IPv4 packets.
    Frames,
    /// Port, MAC and IP address of each pod, for its ARP messages.
    Pods,
    /// Port and MAC address of each pod. With it, the guard distinguishes forged MAC addresses from forged IP
    /// addresses.
    PortMacs,
    /// Port and IP address of each pod. With it, the guard recognises a pod's ARP messages from a new MAC
    /// address.
    PortAddresses,
    /// The ports of pods. With it, the guard distinguishes unknown ports from forged MAC addresses.
    Ports,
    /// The address of each pod twice: as the source of an ICMP error, and as the destination of the packet
    /// that it quotes. A rule cannot compare two fields in another way. IPv6 uses the last 32 bits of both.
    OwnQuotes,
    /// IPv4 underlay addresses of peers.
    Peers4,
    /// IPv6 underlay addresses of peers.
    Peers6,
    /// IPv4 underlay addresses of peers in the networks of `--no-masquerade`, also of those that may send no
    /// VXLAN.
    Masqueraded4,
    /// [`Set::Masqueraded4`] for IPv6.
    Masqueraded6,
    /// MAC address of each peer, and the first and last address of each network (see `sources.rs`) in its
    /// ranges, for the inner source addresses of VXLAN packets.
    Sources,
    /// MAC address of each peer and the first address of each whole block in its ranges. These
    /// addresses are also in [`Set::Sources`], but one lookup finds them here.
    Blocks,
    /// MAC address of each peer. The elements count the VXLAN packets that are dropped for not being in
    /// [`Set::Sources`].
    Senders,
    /// Addresses of this node's external pods.
    ExternalPods,
    /// A map from the agent's devices to the chains for packets that arrive by them.
    Origins,
    /// The destinations that ARP messages of pods may have: the bridge's address and the broadcast address.
    Receivers,
    /// The UDP ports of the agents.
    AgentPorts,
    /// The agent's TCP ports for status and metrics.
    HttpPorts,
    /// The IPv4 address and the TCP port of each other agent that accepts links by TCP.
    Listeners,
    /// The node's own address in the overlay, after `weave hide`.
    Hidden,
    /// The other nodes' addresses in the overlay, which still reach a hidden one. Empty unless the node is
    /// hidden.
    Nodes,
    /// A map from further addresses of containers to those of their interfaces.
    Translations,
    /// [`Set::Translations`] for IPv6.
    Translations6,
    /// Each value of [`Set::Translations`] twice: as source and as destination.
    Hairpins,
    /// [`Set::Hairpins`] for IPv6.
    Hairpins6,
    /// [`Set::Pods`] for IPv6: the source of each pod's packets.
    Pods6,
    /// [`Set::Sources`] for IPv6, by the last 32 bits of the addresses.
    Sources6,
    /// [`Set::Blocks`] for IPv6, by the same bits.
    Blocks6,
    /// [`Set::Hidden`] for IPv6.
    Hidden6,
    /// [`Set::Nodes`] for IPv6.
    Nodes6,
    /// [`Set::Listeners`] for IPv6.
    Listeners6,
}

impl Set {
    /// All sets.
    pub const ALL: [Self; 31] = [
        Self::Frames,
        Self::Pods,
        Self::PortMacs,
        Self::PortAddresses,
        Self::Ports,
        Self::OwnQuotes,
        Self::Peers4,
        Self::Peers6,
        Self::Masqueraded4,
        Self::Masqueraded6,
        Self::Sources,
        Self::Blocks,
        Self::Senders,
        Self::ExternalPods,
        Self::Origins,
        Self::Receivers,
        Self::AgentPorts,
        Self::HttpPorts,
        Self::Listeners,
        Self::Hidden,
        Self::Nodes,
        Self::Translations,
        Self::Translations6,
        Self::Hairpins,
        Self::Hairpins6,
        Self::Pods6,
        Self::Sources6,
        Self::Blocks6,
        Self::Hidden6,
        Self::Nodes6,
        Self::Listeners6,
    ];

    /// The sets that exist only if pods have IPv6.
    pub const OF_IPV6: [Self; 8] = [
        Self::Hairpins6,
        Self::Pods6,
        Self::Blocks6,
        Self::Sources6,
        Self::Hidden6,
        Self::Nodes6,
        Self::Listeners6,
        Self::Translations6,
    ];

    /// The sets that exist only without Kubernetes.
    pub const OF_TRANSLATIONS: [Self; 4] =
        [Self::Translations, Self::Translations6, Self::Hairpins, Self::Hairpins6];

    /// The sets that exist only with `--no-masquerade`.
    pub const OF_NO_MASQUERADE: [Self; 2] = [Self::Masqueraded4, Self::Masqueraded6];

    /// The sets whose elements count the packets from peers. The keys start with the peer's MAC address.
    pub const COUNTED: [Self; 5] =
        [Self::Blocks, Self::Blocks6, Self::Sources, Self::Sources6, Self::Senders];

    /// The sets that grow with the number of peers.
    pub const OF_PEERS: [Self; 13] = [
        Self::Masqueraded4,
        Self::Masqueraded6,
        Self::Blocks6,
        Self::Peers4,
        Self::Peers6,
        Self::Sources,
        Self::Blocks,
        Self::Senders,
        Self::Nodes,
        Self::Sources6,
        Self::Nodes6,
        Self::Listeners,
        Self::Listeners6,
    ];

    /// Returns the set's name in the kernel.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Frames => "frames",
            Self::Pods => "pods",
            Self::PortMacs => "port_macs",
            Self::PortAddresses => "port_addresses",
            Self::Ports => "ports",
            Self::OwnQuotes => "own_quotes",
            Self::Peers4 => "peers4",
            Self::Peers6 => "peers6",
            Self::Masqueraded4 => "masqueraded4",
            Self::Masqueraded6 => "masqueraded6",
            Self::Sources => "sources",
            Self::Blocks => "blocks",
            Self::Senders => "senders",
            Self::ExternalPods => "guests",
            Self::Origins => "origins",
            Self::Receivers => "receivers",
            Self::AgentPorts => "agent_ports",
            Self::HttpPorts => "http_ports",
            Self::Hidden => "hidden",
            Self::Nodes => "nodes",
            Self::Translations => "translations",
            Self::Translations6 => "translations6",
            Self::Hairpins => "hairpins",
            Self::Hairpins6 => "hairpins6",
            Self::Pods6 => "pods6",
            Self::Sources6 => "sources6",
            Self::Blocks6 => "blocks6",
            Self::Hidden6 => "hidden6",
            Self::Nodes6 => "nodes6",
            Self::Listeners => "listeners",
            Self::Listeners6 => "listeners6",
        }
    }

    /// Describes the set for the kernel.
    pub fn description(self) -> weave_nftables::Set {
        use KeyField::{Device, Ipv4, Ipv6, Mac, Port, Raw};
        // `Raw` has the offset and the length of a field in a header.
        let ethernet_header = Raw(Layer::Link, 0, 14);
        // This is a frame's source and its type.
        let sender = Raw(Layer::Link, 6, 8);
        // This is the IPv4 source address, or the end of the IPv6 one.
        let address_offset = if Self::OF_IPV6.contains(&self) { IPV6_SOURCE_END_AT } else { IPV4_SOURCE_AT };
        let address = Raw(Layer::Network, address_offset, 4);
        let quoted_destination = Raw(Layer::Transport, 24, 4);

        let (key, size) = match self {
            Self::Frames => (vec![Device, ethernet_header, address], None),
            Self::Pods => (vec![Device, Mac, Ipv4], None),
            Self::PortMacs => (vec![Device, Mac], None),
            Self::PortAddresses => (vec![Device, Ipv4], None),
            Self::Ports => (vec![Device], None),
            Self::OwnQuotes => (vec![address, quoted_destination], None),
            Self::Peers4 => (vec![Ipv4], Some(MAX_PEERS)),
            Self::ExternalPods | Self::Hidden | Self::Nodes | Self::Masqueraded4 | Self::Translations => {
                (vec![Ipv4], None)
            }
            Self::Peers6 | Self::Hidden6 | Self::Nodes6 | Self::Masqueraded6 | Self::Translations6 => {
                (vec![Ipv6], None)
            }
            Self::Pods6 => (vec![Device, Mac, Ipv6], None),
            Self::Sources | Self::Sources6 => (vec![sender, address, address], None),
            Self::Blocks | Self::Blocks6 => (vec![sender, address], Some(MAX_BLOCKS)),
            Self::Listeners => (vec![Ipv4, Port], None),
            Self::Listeners6 => (vec![Ipv6, Port], None),
            Self::Hairpins => (vec![Ipv4, Ipv4], None),
            Self::Hairpins6 => (vec![Ipv6, Ipv6], None),
            Self::Senders => (vec![Mac], None),
            Self::Origins => (vec![Device], Some(ORIGIN_DEVICES)),
            Self::Receivers => (vec![Mac], Some(ARP_RECEIVERS)),
            Self::AgentPorts | Self::HttpPorts => (vec![Port], Some(MAX_AGENT_PORTS)),
        };

        let value = if self == Self::Origins {
            Some(MapValue::Verdict)
        } else if matches!(self, Self::Translations | Self::Translations6) {
            // An address is translated to one of the same family.
            Some(MapValue::Data(key[0]))
        } else {
            None
        };
        weave_nftables::Set {
            size,
            value,
            has_counters: Self::COUNTED.contains(&self),
            ..weave_nftables::Set::new(self.name(), key)
        }
    }

    /// Returns the table family of the set's table.
    pub const fn table_family(self) -> TableFamily {
        match self {
            Self::Frames
            | Self::Pods
            | Self::Pods6
            | Self::PortMacs
            | Self::PortAddresses
            | Self::Ports
            | Self::Receivers => TableFamily::Bridge,
            Self::OwnQuotes
            | Self::Peers4
            | Self::Peers6
            | Self::Masqueraded4
            | Self::Masqueraded6
            | Self::Sources
            | Self::Blocks
            | Self::Senders
            | Self::ExternalPods
            | Self::Origins
            | Self::AgentPorts
            | Self::HttpPorts
            | Self::Hidden
            | Self::Nodes
            | Self::Sources6
            | Self::Blocks6
            | Self::Hidden6
            | Self::Nodes6
            | Self::Listeners
            | Self::Listeners6
            | Self::Translations
            | Self::Translations6
            | Self::Hairpins
            | Self::Hairpins6 => TableFamily::Inet,
        }
    }

    /// Returns how requests to the kernel name the set.
    pub(crate) const fn id(self) -> SetId<'static> {
        SetId { table_family: self.table_family(), table: TABLE, set: self.name() }
    }
}

/// An element of one of these sets.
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
    /// The IPv6 addresses that belong to a [`Element::Source`].
    Source6 { mac: Mac, first: Ipv4Addr, last: Ipv4Addr },
    /// The IPv6 addresses that belong to a [`Element::Block`].
    Block6 { mac: Mac, first: Ipv4Addr },
    /// The MAC address of a peer's VXLAN device.
    Sender(Mac),
    /// The address of an external pod of this node.
    ExternalPod(Ipv4Addr),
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
            Self::Pod { address: IpAddr::V6(_), .. } => Set::Pods6,
            Self::Source6 { .. } => Set::Sources6,
            Self::Block6 { .. } => Set::Blocks6,
            Self::Hidden(IpAddr::V6(_)) => Set::Hidden6,
            Self::Node(IpAddr::V6(_)) => Set::Nodes6,
            Self::Frame { .. } => Set::Frames,
            Self::Pod { .. } => Set::Pods,
            Self::PortMac { .. } => Set::PortMacs,
            Self::PortAddress { .. } => Set::PortAddresses,
            Self::Port { .. } => Set::Ports,
            Self::OwnQuote(_) => Set::OwnQuotes,
            Self::Peer4(_) => Set::Peers4,
            Self::Peer6(_) => Set::Peers6,
            Self::Masqueraded(IpAddr::V4(_)) => Set::Masqueraded4,
            Self::Masqueraded(IpAddr::V6(_)) => Set::Masqueraded6,
            Self::Source { .. } => Set::Sources,
            Self::Block { .. } => Set::Blocks,
            Self::Sender(_) => Set::Senders,
            Self::ExternalPod(_) => Set::ExternalPods,
            Self::Origin { .. } => Set::Origins,
            Self::Receiver(_) => Set::Receivers,
            Self::AgentPort(_) => Set::AgentPorts,
            Self::HttpPort(_) => Set::HttpPorts,
            Self::Listener(SocketAddr::V4(_)) => Set::Listeners,
            Self::Listener(SocketAddr::V6(_)) => Set::Listeners6,
            Self::Hidden(_) => Set::Hidden,
            Self::Node(_) => Set::Nodes,
            Self::Translation { from: IpAddr::V4(_), .. } => Set::Translations,
            Self::Translation { from: IpAddr::V6(_), .. } => Set::Translations6,
            Self::Hairpin(IpAddr::V4(_)) => Set::Hairpins,
            Self::Hairpin(IpAddr::V6(_)) => Set::Hairpins6,
        }
    }

    /// Returns the element as the kernel stores it.
    pub(crate) fn encode(&self) -> RawElement {
        // Each field of a key is padded to a multiple of four bytes.
        let name = |port: &str| device(port).to_vec();
        RawElement::new(match self {
            Self::Frame { port, gateway, mac, address } => {
                let header = [&gateway.0[..], &mac.0, &IPV4, &[0, 0]].concat();
                [name(port), header, address.octets().to_vec()].concat()
            }
            Self::Pod { port, mac, address } => [name(port), mac_field(*mac), octets(*address)].concat(),
            Self::PortMac { port, mac } => [name(port), mac_field(*mac)].concat(),
            Self::PortAddress { port, address } => [name(port), address.octets().to_vec()].concat(),
            Self::Port { port } => name(port),
            Self::OwnQuote(address) => address.octets().repeat(2),
            Self::Hairpin(address) => octets(*address).repeat(2),
            Self::Peer4(address) | Self::ExternalPod(address) => address.octets().to_vec(),
            Self::Hidden(address) | Self::Node(address) | Self::Masqueraded(address) => octets(*address),
            Self::Peer6(address) => address.octets().to_vec(),
            Self::Block { mac, first } => [&mac.0[..], &IPV4, &first.octets()].concat(),
            Self::Receiver(mac) | Self::Sender(mac) => mac.0.to_vec(),
            Self::AgentPort(port) | Self::HttpPort(port) => port.to_be_bytes().to_vec(),
            Self::Listener(addr) => [&octets(addr.ip())[..], &addr.port().to_be_bytes(), &[0, 0]].concat(),
            Self::Source { mac, first, last } => {
                [&mac.0[..], &IPV4, &first.octets(), &last.octets()].concat()
            }
            Self::Source6 { mac, first, last } => {
                [&mac.0[..], &IPV6, &first.octets(), &last.octets()].concat()
            }
            Self::Block6 { mac, first } => [&mac.0[..], &IPV6, &first.octets()].concat(),
            Self::Translation { from, to } => {
                return RawElement { value: Some(octets(*to).into()), ..RawElement::new(octets(*from)) };
            }
            Self::Origin { device, chain } => {
                let verdict = Some(Verdict::Goto((*chain).to_owned()));
                return RawElement { verdict, ..RawElement::new(name(device)) };
            }
        })
    }
}

/// Returns the value that matches exactly this device name. Without the zeros it would match longer names,
/// too.
pub(crate) fn device(name: &str) -> [u8; 16] {
    let mut field = [0; 16];
    for (to, from) in field.iter_mut().zip(name.bytes()) {
        *to = from;
    }
    field
}

fn mac_field(mac: Mac) -> Vec<u8> {
    [&mac.0[..], &[0, 0]].concat()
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
