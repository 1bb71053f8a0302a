//! The sets of the nftables tables `inet weave` and `bridge weave`: their purposes, names and keys.
//!
//! A *block* is one of 256 equal parts of the pods' range. The *quote* of an ICMP error is the start of the packet
//! that caused the error. The *guard* is the anti-spoofing filter at the pods' ports.

use weave_nftables::KeyField::{Device, Ipv4, Ipv6, Mac, Port, Raw};
use weave_nftables::TableFamily::{Bridge, Inet};
use weave_nftables::{KeyField, Layer, MapValue, SetId, TableFamily};

use super::TABLE;

// Lengths and positions in headers, in bytes.
const MAC_LEN: u32 = 6;
const ETHER_TYPE_LEN: u32 = 2;
const IPV4_LEN: u32 = 4;
const IPV6_LEN: u32 = 16;
const ICMP_HEADER_LEN: u32 = 8;
const IPV4_SOURCE_AT: u32 = 12;
const IPV4_DESTINATION_AT: u32 = 16;
const IPV6_SOURCE_AT: u32 = 8;

/// A frame's destination, source and type.
const ETHERNET_HEADER: KeyField = Raw { layer: Layer::Link, offset: 0, length: 2 * MAC_LEN + ETHER_TYPE_LEN };
/// A frame's source and type.
const SENDER: KeyField = Raw { layer: Layer::Link, offset: MAC_LEN, length: MAC_LEN + ETHER_TYPE_LEN };
const IPV4_SOURCE: KeyField = Raw { layer: Layer::Network, offset: IPV4_SOURCE_AT, length: IPV4_LEN };
/// The end of an IPv6 source address. A pod's IPv6 address ends with its IPv4 address.
const IPV6_SOURCE_END: KeyField =
    Raw { layer: Layer::Network, offset: IPV6_SOURCE_AT + IPV6_LEN - IPV4_LEN, length: IPV4_LEN };
/// The destination address in the quote of an ICMP error.
const QUOTED_DESTINATION: KeyField =
    Raw { layer: Layer::Transport, offset: ICMP_HEADER_LEN + IPV4_DESTINATION_AT, length: IPV4_LEN };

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

/// Declares [`Set`], [`Set::ALL`] and the [`Properties`] from one list, so that none of them can lack a set.
macro_rules! sets {
    ($($(#[$doc:meta])* $set:ident => $properties:expr,)+) => {
        /// A set of the agent's tables.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Set {
            $($(#[$doc])* $set,)+
        }

        impl Set {
            /// All sets, in the order in which the tables declare them.
            pub const ALL: [Self; [$(stringify!($set)),+].len()] = [$(Self::$set),+];

            const fn properties(self) -> Properties {
                match self {
                    $(Self::$set => const { $properties },)+
                }
            }
        }
    };
}

sets! {
    /// Port, Ethernet header and source address of each pod's IPv4 packets.
    Frames => Properties::new(Bridge, "frames", &[Device, ETHERNET_HEADER, IPV4_SOURCE]),
    /// Port, MAC and IP address of each pod, for its ARP messages.
    Pods => Properties::new(Bridge, "pods", &[Device, Mac, Ipv4]),
    /// Port and MAC address of each pod. With it, the guard distinguishes forged MAC addresses from forged IP
    /// addresses.
    PortMacs => Properties::new(Bridge, "port_macs", &[Device, Mac]),
    /// Port and IP address of each pod. With it, the guard recognises a pod's ARP messages from a new MAC
    /// address.
    PortAddresses => Properties::new(Bridge, "port_addresses", &[Device, Ipv4]),
    /// The ports of pods. With it, the guard distinguishes unknown ports from forged MAC addresses.
    Ports => Properties::new(Bridge, "ports", &[Device]),
    /// The address of each pod twice: as the source of an ICMP error, and as the destination of the packet
    /// that it quotes. A rule cannot compare two fields in another way. IPv6 uses the last 32 bits of both.
    OwnQuotes => Properties::new(Inet, "own_quotes", &[IPV4_SOURCE, QUOTED_DESTINATION]),
    /// IPv4 underlay addresses of peers.
    Peers4 => Properties::new(Inet, "peers4", &[Ipv4]).size(MAX_PEERS).per_peer(),
    /// IPv6 underlay addresses of peers. Unlike [`Set::Peers4`], it has no size: the kernel's fastest hash
    /// table takes only keys of four bytes, so a size would gain less here.
    Peers6 => Properties::new(Inet, "peers6", &[Ipv6]).per_peer(),
    /// IPv4 underlay addresses of peers in the networks of `--no-masquerade`, also of those that may send no
    /// VXLAN.
    Masqueraded4 => Properties::new(Inet, "masqueraded4", &[Ipv4]).per_peer().needs(&[Feature::NoMasquerade]),
    /// [`Set::Masqueraded4`] for IPv6.
    Masqueraded6 => Properties::new(Inet, "masqueraded6", &[Ipv6]).per_peer().needs(&[Feature::NoMasquerade]),
    /// MAC address of each peer, and the first and last address of each network (see `sources.rs`) in its
    /// ranges, for the inner source addresses of VXLAN packets.
    Sources => Properties::new(Inet, "sources", &[SENDER, IPV4_SOURCE, IPV4_SOURCE]).counted().per_peer(),
    /// MAC address of each peer and the first address of each whole block in its ranges. These
    /// addresses are also in [`Set::Sources`], but one lookup finds them here.
    Blocks => Properties::new(Inet, "blocks", &[SENDER, IPV4_SOURCE]).size(MAX_BLOCKS).counted().per_peer(),
    /// MAC address of each peer. The elements count the VXLAN packets that are dropped for not being in
    /// [`Set::Sources`].
    Senders => Properties::new(Inet, "senders", &[Mac]).counted().per_peer(),
    /// Addresses of this node's external pods. The kernel's name, `guests`, is an older word for them. It
    /// stays, because released versions use it.
    ExternalPods => Properties::new(Inet, "guests", &[Ipv4]),
    /// The bridges of Docker and podman. These elements follow the kernel's devices, not the spec.
    RuntimeBridges => Properties::new(Inet, "runtime_bridges", &[Device]),
    /// A map from the agent's devices to the chains for packets that arrive by them.
    Origins => Properties::new(Inet, "origins", &[Device]).size(ORIGIN_DEVICES).map_to(MapValue::Verdict),
    /// The destinations that ARP messages of pods may have: the bridge's address and the broadcast address.
    Receivers => Properties::new(Bridge, "receivers", &[Mac]).size(ARP_RECEIVERS),
    /// The UDP ports of the agents.
    AgentPorts => Properties::new(Inet, "agent_ports", &[Port]).size(MAX_AGENT_PORTS),
    /// The agent's TCP ports for status and metrics.
    HttpPorts => Properties::new(Inet, "http_ports", &[Port]).size(MAX_AGENT_PORTS),
    /// The IPv4 address and the TCP port of each other agent that accepts links by TCP.
    Listeners => Properties::new(Inet, "listeners", &[Ipv4, Port]).per_peer(),
    /// The node's own address in the overlay, after `weave hide`.
    Hidden => Properties::new(Inet, "hidden", &[Ipv4]),
    /// The other nodes' addresses in the overlay. They reach this node even if it is not exposed, and a gateway's
    /// clients do not reach them.
    Nodes => Properties::new(Inet, "nodes", &[Ipv4]).per_peer(),
    /// All tunnel devices after `weave expose`, and otherwise none. A change of the rules would reset the table's counters.
    ExposedTo => Properties::new(Inet, "exposed_to", &[Device]).needs(&[Feature::OwnPrograms]),
    /// A map from further addresses of containers to those of their interfaces.
    Translations => Properties::new(Inet, "translations", &[Ipv4])
        .map_to(MapValue::Data(Ipv4))
        .needs(&[Feature::Translations]),
    /// [`Set::Translations`] for IPv6.
    Translations6 => Properties::new(Inet, "translations6", &[Ipv6])
        .map_to(MapValue::Data(Ipv6))
        .needs(&[Feature::Ipv6, Feature::Translations]),
    /// Each value of [`Set::Translations`] twice: as source and as destination.
    Hairpins => Properties::new(Inet, "hairpins", &[Ipv4, Ipv4]).needs(&[Feature::Translations]),
    /// [`Set::Hairpins`] for IPv6.
    Hairpins6 => Properties::new(Inet, "hairpins6", &[Ipv6, Ipv6])
        .needs(&[Feature::Ipv6, Feature::Translations]),
    /// [`Set::Pods`] for IPv6: the source of each pod's packets.
    Pods6 => Properties::new(Bridge, "pods6", &[Device, Mac, Ipv6]).needs(&[Feature::Ipv6]),
    /// [`Set::Sources`] for IPv6, by the last 32 bits of the addresses.
    Sources6 => Properties::new(Inet, "sources6", &[SENDER, IPV6_SOURCE_END, IPV6_SOURCE_END])
        .counted()
        .per_peer()
        .needs(&[Feature::Ipv6]),
    /// [`Set::Blocks`] for IPv6, by the same bits.
    Blocks6 => Properties::new(Inet, "blocks6", &[SENDER, IPV6_SOURCE_END])
        .size(MAX_BLOCKS)
        .counted()
        .per_peer()
        .needs(&[Feature::Ipv6]),
    /// [`Set::Hidden`] for IPv6.
    Hidden6 => Properties::new(Inet, "hidden6", &[Ipv6]).needs(&[Feature::Ipv6]),
    /// [`Set::Nodes`] for IPv6.
    Nodes6 => Properties::new(Inet, "nodes6", &[Ipv6]).per_peer().needs(&[Feature::Ipv6]),
    /// [`Set::Listeners`] for IPv6.
    Listeners6 => Properties::new(Inet, "listeners6", &[Ipv6, Port]).per_peer().needs(&[Feature::Ipv6]),
}

impl Set {
    /// Returns the set's name in the kernel.
    pub const fn name(self) -> &'static str {
        self.properties().name
    }

    /// Returns the table family of the set's table.
    pub const fn table_family(self) -> TableFamily {
        self.properties().table_family
    }

    /// Returns whether the set's elements count the packets from peers. The keys of such a set start with the
    /// peer's MAC address.
    pub const fn is_counted(self) -> bool {
        self.properties().is_counted
    }

    /// Returns whether the set grows with the number of peers.
    pub const fn is_per_peer(self) -> bool {
        self.properties().is_per_peer
    }

    /// Returns the features that must all be on for the set to exist.
    pub(crate) const fn needed_features(self) -> &'static [Feature] {
        self.properties().needed_features
    }

    /// Describes the set for the kernel.
    pub fn description(self) -> weave_nftables::Set {
        let Properties { name, key, size, value, is_counted, .. } = self.properties();
        let plain = weave_nftables::Set::new(name, key.to_vec());
        weave_nftables::Set { size, value, has_counters: is_counted, ..plain }
    }

    /// Returns how requests to the kernel name the set.
    pub(crate) const fn id(self) -> SetId<'static> {
        SetId { table_family: self.table_family(), table: TABLE, set: self.name() }
    }
}

/// An optional part of the firewall that has sets of its own.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Feature {
    /// Pods have IPv6.
    Ipv6,
    /// Further addresses of containers are translated. That is only done without Kubernetes.
    Translations,
    /// The node's own programs can be closed. That, too, is only done without Kubernetes.
    OwnPrograms,
    /// `--no-masquerade` names a network.
    NoMasquerade,
}

/// Everything in which one set differs from another. The methods of [`Set`] explain the fields.
#[derive(Clone, Copy)]
struct Properties {
    table_family: TableFamily,
    name: &'static str,
    key: &'static [KeyField],
    /// The most elements. `None` for a set without a limit.
    size: Option<u32>,
    /// `None` unless the set is a map.
    value: Option<MapValue>,
    is_counted: bool,
    is_per_peer: bool,
    needed_features: &'static [Feature],
}

impl Properties {
    const fn new(table_family: TableFamily, name: &'static str, key: &'static [KeyField]) -> Self {
        Self {
            table_family,
            name,
            key,
            size: None,
            value: None,
            is_counted: false,
            is_per_peer: false,
            needed_features: &[],
        }
    }

    const fn size(self, size: u32) -> Self {
        Self { size: Some(size), ..self }
    }

    const fn map_to(self, value: MapValue) -> Self {
        Self { value: Some(value), ..self }
    }

    const fn counted(self) -> Self {
        Self { is_counted: true, ..self }
    }

    const fn per_peer(self) -> Self {
        Self { is_per_peer: true, ..self }
    }

    const fn needs(self, needed_features: &'static [Feature]) -> Self {
        Self { needed_features, ..self }
    }
}
