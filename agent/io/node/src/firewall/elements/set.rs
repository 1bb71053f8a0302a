//! The sets of the nftables tables `inet weave` and `bridge weave`: their purposes, names and keys.
//!
//! A *block* is one of 256 equal parts of the pods' range. The *quote* of an ICMP error is the start of the packet
//! that caused the error. The *guard* is the anti-spoofing filter at the pods' ports.

use weave_nftables::{KeyField, Layer, MapValue, SetId, TableFamily};

use super::TABLE;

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
        let ethernet_header = Raw { layer: Layer::Link, offset: 0, length: 14 };
        // This is a frame's source and its type.
        let sender = Raw { layer: Layer::Link, offset: 6, length: 8 };
        // This is the IPv4 source address, or the end of the IPv6 one.
        let address_offset = if Self::OF_IPV6.contains(&self) { IPV6_SOURCE_END_AT } else { IPV4_SOURCE_AT };
        let address = Raw { layer: Layer::Network, offset: address_offset, length: 4 };
        let quoted_destination = Raw { layer: Layer::Transport, offset: 24, length: 4 };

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
