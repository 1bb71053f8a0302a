//! The reasons for which the firewall drops packets. Each has a counter, which the status and the metrics show.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_nftables::{Count, TableFamily};
use weave_proto::local::cni::PodPort;

/// The counters of dropped packets.
pub type Counters = BTreeMap<DropReason, Count>;

/// The pods whose packets were dropped recently, by reason. With each comes the foreign IP address that it announced, if any.
pub type DroppedPods = BTreeMap<DropReason, Vec<(PodPort, Option<IpAddr>)>>;

/// Why a packet was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DropReason {
    /// A pod sent from an address that is not its own.
    ForgedAddress,
    /// A pod sent from a MAC address that is not its own.
    ForgedMac,
    /// A pod sent ARP with an address that is not its own, or announced a new MAC address.
    ForgedArp,
    /// A pod sent a frame to another MAC address than the bridge's.
    ToNeighbour,
    /// A pod sent multicast or broadcast without `--multicast`. With it: an invalid packet, or a query for groups.
    Multicast,
    /// A pod sent more multicast and broadcast than `--multicast-rate` allows.
    MulticastRate,
    /// A pod sent IPv6 without `--ipv6-prefix`. With it: IPv6 multicast, or neighbour discovery other than a solicitation.
    PodIpv6,
    /// A pod sent a frame that is neither IP nor ARP.
    OtherProtocol,
    /// A frame came from a port that is not attached to a pod.
    UnknownPort,
    /// A VXLAN packet came from an address that is not a peer's, or from a peer that must encrypt.
    ForgedVxlan,
    /// A VXLAN packet had an inner source address that the sending peer does not own, or a packet from outside the
    /// overlay had a source address in the pods' range.
    ForgedSource,
    /// A packet to the pods' range would have left by a device outside the overlay.
    AroundOverlay,
    /// A packet from the bridge or from a pod's port was a broadcast or multicast.
    NotUnicast,
    /// A pod or another host sent to the node's loopback addresses.
    ToLoopback,
    /// A pod sent to a port of the agents, or would have replied to one.
    PodToAgent,
    /// A pod connected to the node's own address after `weave hide`.
    ToHiddenNode,
    /// A pod sent an ICMP error about a packet that was not sent to it, or about the MTU between two nodes.
    ForgedIcmp,
    /// Another host sent to the pods' range through this node, which is no gateway.
    NoGateway,
    /// A host that may enter through this node sent to a port of a node.
    GatewayToNode,
    /// A container of another node sent to a program of this node before `weave expose`.
    NotExposed,
    /// A pod sent to a container on a bridge of Docker or podman, other than through a published port.
    UnpublishedPort,
    /// A peer sent a packet through a tunnel to an address outside the pods' range.
    OutsideRange,
}

impl DropReason {
    /// All reasons, first those of the anti-spoofing filter in the table family `bridge`.
    pub const ALL: [Self; 22] = [
        Self::ForgedAddress,
        Self::ForgedMac,
        Self::ForgedArp,
        Self::ToNeighbour,
        Self::Multicast,
        Self::MulticastRate,
        Self::PodIpv6,
        Self::OtherProtocol,
        Self::UnknownPort,
        Self::ForgedVxlan,
        Self::ForgedSource,
        Self::AroundOverlay,
        Self::NotUnicast,
        Self::ToLoopback,
        Self::PodToAgent,
        Self::ToHiddenNode,
        Self::ForgedIcmp,
        Self::NoGateway,
        Self::GatewayToNode,
        Self::NotExposed,
        Self::UnpublishedPort,
        Self::OutsideRange,
    ];

    /// Returns the counter's name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::ForgedAddress => "forged_address",
            Self::ForgedMac => "forged_mac",
            Self::ForgedArp => "forged_arp",
            Self::ToNeighbour => "to_neighbour",
            Self::Multicast => "multicast",
            Self::MulticastRate => "multicast_rate",
            Self::PodIpv6 => "pod_ipv6",
            Self::OtherProtocol => "other_protocol",
            Self::UnknownPort => "unknown_port",
            Self::ForgedVxlan => "forged_vxlan",
            Self::ForgedSource => "forged_source",
            Self::AroundOverlay => "around_overlay",
            Self::NotUnicast => "not_unicast",
            Self::ToLoopback => "to_loopback",
            Self::PodToAgent => "pod_to_agent",
            Self::ToHiddenNode => "to_hidden_node",
            Self::ForgedIcmp => "forged_icmp",
            Self::NoGateway => "no_gateway",
            Self::GatewayToNode => "gateway_to_node",
            Self::NotExposed => "not_exposed",
            Self::UnpublishedPort => "unpublished_port",
            Self::OutsideRange => "outside_range",
        }
    }

    /// Returns the table family of the table with the counter.
    pub const fn table_family(self) -> TableFamily {
        match self {
            Self::ForgedAddress
            | Self::ForgedMac
            | Self::ForgedArp
            | Self::ToNeighbour
            | Self::Multicast
            | Self::MulticastRate
            | Self::PodIpv6
            | Self::OtherProtocol
            | Self::UnknownPort => TableFamily::Bridge,
            Self::ForgedVxlan
            | Self::ForgedSource
            | Self::AroundOverlay
            | Self::NotUnicast
            | Self::ToLoopback
            | Self::PodToAgent
            | Self::ToHiddenNode
            | Self::ForgedIcmp
            | Self::NoGateway
            | Self::GatewayToNode
            | Self::NotExposed
            | Self::UnpublishedPort
            | Self::OutsideRange => TableFamily::Inet,
        }
    }
}
