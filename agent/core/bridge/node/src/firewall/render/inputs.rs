//! The settings on which the rules depend. If pods have IPv6, each rule about their addresses exists for both
//! families.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU32;

use weave_kernel::names::Mac;
use weave_nftables::{IpFamily, Rule, SourcePorts};
use weave_proto::local::migration::OldNetwork;
use weave_proto::ports::SLEEVE_PORT;
use weave_proto::{Cidr, Ipv6Range, Names};

use super::common::equals_network;
use crate::firewall::elements::Set;
use crate::spec::{KeptClients, NodeSpec};

/// Everything that the *skeleton* depends on. The skeleton is both tables without the elements of their sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SkeletonInputs {
    /// The names of the bridge and its ports, and the UDP port for VXLAN.
    pub names: &'static Names,
    /// The bridge's MAC address.
    pub mac: Mac,
    pub mesh_range: Cidr,
    /// The node's overlay address.
    pub address: Option<IpAddr>,
    /// Where the agent's DNS server listens, if it has one.
    pub dns_server: Option<SocketAddr>,
    /// Whether containers can have addresses without an interface.
    pub has_translations: bool,
    /// The IPv6 addresses that belong to the mesh's range, if pods have IPv6.
    pub ipv6: Option<Ipv6Range>,
    /// The destinations to which packets of pods are not masqueraded.
    pub no_masquerade: Vec<Cidr>,
    /// Whether clients outside the overlay keep their address towards local pods.
    pub kept_clients: KeptClients,
    pub source_ports: SourcePorts,
    /// Whether other hosts may route packets into the mesh's range through this node.
    pub is_gateway: bool,
    /// The networks whose hosts may do so even if it is no gateway.
    pub gateway_clients: Vec<Cidr>,
    /// Whether the node's own programs can be closed to the containers of other nodes.
    pub filters_own_programs: bool,
    /// The UDP port for links between agents.
    pub control_port: u16,
    /// The TCP port for links.
    pub tcp_port: Option<u16>,
    /// The TCP ports on which the agent serves status and metrics.
    pub http_ports: BTreeSet<u16>,
    /// How many multicast packets each pod may send per second. `None` if multicast is off.
    pub multicast_rate: Option<NonZeroU32>,
    /// The network from which the cluster migrates.
    pub old_network: Option<OldNetwork>,
    /// Whether the firewall counts connections for the flow log.
    pub has_flow_log: bool,
    /// Whether the mesh has routes through other nodes.
    pub has_routes: bool,
}

/// What the rules need to know about one family of the pods' addresses.
pub(super) struct PodFamily {
    pub(super) ip: IpFamily,
    /// The addresses of the mesh.
    pub(super) range: Cidr,
    /// The node's own address in `range`.
    pub(super) address: Option<IpAddr>,
    pub(super) loopback: Prefix,
    pub(super) multicast: Prefix,
    /// The sets with the peers' underlay addresses, the node's hidden addresses, and the other nodes'
    /// addresses.
    pub(super) peers: Set,
    pub(super) hidden: Set,
    pub(super) nodes: Set,
    /// The set with the addresses at which other agents accept links by TCP.
    pub(super) listeners: Set,
}

/// A block of special addresses.
#[derive(Clone, Copy)]
pub(super) struct Prefix {
    pub(super) first: IpAddr,
    pub(super) bits: u8,
}

impl PodFamily {
    /// Matches packets whose source is in the range.
    pub(super) fn sent_from_range(&self, rule: Rule) -> Rule {
        equals_network(rule.ip(self.ip), self.ip.source(), self.range)
    }

    /// Matches packets whose destination is in the range.
    pub(super) fn sent_to_range(&self, rule: Rule) -> Rule {
        equals_network(rule.ip(self.ip), self.ip.destination(), self.range)
    }
}

impl SkeletonInputs {
    /// Takes the inputs from a spec.
    pub(crate) fn new(spec: &NodeSpec) -> Self {
        let dns_address = if spec.options.serves_dns { spec.address } else { None };
        Self {
            names: spec.options.names,
            mac: spec.bridge_mac,
            mesh_range: spec.mesh_range,
            address: spec.address,
            dns_server: dns_address.map(|address| (address, spec.options.dns_port).into()),
            has_translations: spec.options.translations.is_some(),
            ipv6: spec.options.ipv6,
            no_masquerade: spec.options.no_masquerade.clone(),
            kept_clients: spec.options.kept_clients,
            source_ports: spec.options.source_ports,
            is_gateway: spec.options.is_gateway,
            gateway_clients: spec.options.gateway_clients.clone(),
            filters_own_programs: spec.options.filters_own_programs,
            control_port: spec.options.control_port,
            tcp_port: spec.options.tcp_port,
            http_ports: spec.options.http_ports.clone(),
            multicast_rate: spec.options.multicast_rate,
            old_network: spec.options.old_network,
            has_flow_log: spec.options.has_flow_log,
            has_routes: spec.options.has_routes,
        }
    }

    pub(crate) fn is_in_mesh(&self, address: IpAddr) -> bool {
        self.mesh_range.contains(address) || self.ipv6.is_some_and(|range| range.cidr().contains(address))
    }

    /// Returns the UDP ports of the agents.
    pub(crate) fn agent_ports(&self) -> BTreeSet<u16> {
        [self.control_port, self.names.vxlan_port, SLEEVE_PORT].into()
    }

    /// Returns IPv4, and IPv6 if pods have it.
    pub(super) fn families(&self) -> Vec<PodFamily> {
        let ipv4 = PodFamily {
            ip: IpFamily::V4,
            range: self.mesh_range,
            address: self.address,
            loopback: Prefix { first: [127, 0, 0, 0].into(), bits: 8 },
            multicast: Prefix { first: [224, 0, 0, 0].into(), bits: 4 },
            peers: Set::Peers4,
            hidden: Set::Hidden,
            nodes: Set::Nodes,
            listeners: Set::Listeners,
        };
        let Some(range) = self.ipv6 else { return vec![ipv4] };

        let ipv6 = PodFamily {
            ip: IpFamily::V6,
            range: range.cidr(),
            address: self.address.and_then(|address| range.address(address)).map(IpAddr::V6),
            loopback: Prefix { first: Ipv6Addr::LOCALHOST.into(), bits: 128 },
            multicast: Prefix { first: [0xff00, 0, 0, 0, 0, 0, 0, 0].into(), bits: 8 },
            peers: Set::Peers6,
            hidden: Set::Hidden6,
            nodes: Set::Nodes6,
            listeners: Set::Listeners6,
        };
        vec![ipv4, ipv6]
    }
}
