//! The desired network of this node, as the rest of the agent describes it.
//!
//! The agent passes a `NodeSpec`, or *spec*, to `NodeNetwork::set_spec`. The module `net` then makes the kernel match it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::Arc;

use weave_exit_routes::forwarding::{Forwarding, Selection};
use weave_exit_routes::uplink::UplinkRules;
use weave_kernel::names::Mac;
pub use weave_nftables::SourcePorts;
use weave_proto::local::cni::PodPort;
use weave_proto::local::migration::OldNetwork;
use weave_proto::names::USUAL;
use weave_proto::routes::Route;
use weave_proto::{Cidr, Ipv6Range, Names, PeerName};

/// The port at which the agent listens for DNS queries. IANA has assigned it to no service. It is privileged, so that
/// no user can answer in place of a stopped agent, and no client gets it as its source port.
pub(crate) const DNS_LISTEN_PORT: u16 = 253;

/// Everything that determines the node's kernel state. Objects of the agent that do not follow from it are removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSpec {
    /// This peer's name.
    pub name: PeerName,
    /// The bridge's MAC address (see [`crate::net::own::bridge_mac`]).
    pub bridge_mac: Mac,
    /// The range that the peers share. Each of them owns some parts of it.
    pub mesh_range: Cidr,
    /// The node's own address in the overlay. Without it there are no routes to other peers, because these need a
    /// source address.
    pub address: Option<IpAddr>,
    /// More addresses of the node, from its own ranges. No route has them as its source.
    pub extra_addresses: Vec<IpAddr>,
    /// The ranges that this peer owns.
    pub own_ranges: Vec<Cidr>,
    /// The other peers.
    pub peers: Vec<PeerSpec>,
    /// More source addresses from which VXLAN packets are accepted. A node with several addresses may send from another
    /// one than the one it is reached at.
    pub vxlan_from: Vec<IpAddr>,
    /// Whether the data plane has created the TUN device.
    pub has_tun: bool,
    /// The pods of this node, also those with an address outside `mesh_range`. A pod that
    /// [`crate::net::NodeNetwork::attach`] has added stays, even if this list does not have it yet.
    pub pods: Vec<PodPort>,
    /// The overlay's MTU (see [`crate::net::mtu`]).
    pub mtu: u32,
    /// The operator's settings.
    pub options: HostOptions,
}

impl NodeSpec {
    /// Returns the addresses of all pods in each family.
    pub fn pod_ranges(&self) -> impl Iterator<Item = Cidr> + use<> {
        std::iter::once(self.mesh_range).chain(self.options.ipv6.map(Cidr::from))
    }
}

/// How the kernel reaches a peer's pods.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PeerSpec {
    /// The peer. Its name is also the MAC address of its VXLAN device.
    pub peer: PeerName,
    /// The address of its node on the underlay. `None` if no VXLAN packets may be exchanged with it.
    pub underlay: Option<IpAddr>,
    /// Its own address in the overlay, which is the next hop of routes to the VXLAN device.
    pub overlay: IpAddr,
    /// The ranges that the peer owns: the destinations of the routes.
    pub ranges: Arc<[Cidr]>,
    /// Whether the routes lead to the TUN device of the encrypted methods. Otherwise they lead to the VXLAN device.
    pub uses_tun: bool,
    /// The path's MTU, if it is smaller than the overlay's.
    pub mtu: Option<u32>,
}

/// The clients outside the overlay whose address a pod of this node sees. The others get the node's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeptClients {
    /// All of them (`NO_MASQ_LOCAL` of Weave Net).
    All,
    /// Those of published ports, but not those that route to the pod's own address.
    OfPublishedPorts,
    /// None of them.
    Nobody,
}

/// The operator's settings for the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostOptions {
    /// The names of the bridge and its ports, and the UDP port for VXLAN.
    pub names: &'static Names,
    /// The networks that see the addresses of pods, and need routes to them. Others see the node's address.
    pub no_masquerade: Vec<Cidr>,
    /// The underlay addresses of peers in the networks of `no_masquerade`. They still see the node's address,
    /// because they would drop a pod's.
    pub masqueraded_peers: BTreeSet<IpAddr>,
    /// Which clients outside the overlay keep their address when they connect to a pod of this node.
    pub kept_clients: KeptClients,
    /// How masquerading chooses the source ports of pods' connections to other networks.
    pub source_ports: SourcePorts,
    /// Whether other hosts may route packets into the mesh's range through this node.
    pub is_gateway: bool,
    /// The networks whose hosts may do so even if it is no gateway.
    pub gateway_clients: Vec<Cidr>,
    /// The addresses that `weave expose ADDRESS` has added to other nodes.
    pub peer_extra_addresses: BTreeSet<IpAddr>,
    /// Whether the agent enables forwarding for all packets, as Kubernetes requires. Otherwise it does so only for pods.
    pub forwards_all: bool,
    /// What to do if another program's firewall drops forwarded packets.
    pub forward_accept: ForwardAccept,
    /// Whether pods send DNS queries to the node's address.
    pub serves_dns: bool,
    /// The port at which the agent receives these queries: the result of `firewall::dns_listen_port`.
    pub dns_port: u16,
    /// The addresses of containers that no interface has, each with the address to which it leads. `None` in Kubernetes, which
    /// needs no rules for them.
    pub translations: Option<BTreeMap<IpAddr, IpAddr>>,
    /// The UDP port for links between agents. It is closed to pods.
    pub control_port: u16,
    /// The TCP port for links, if the agent has one. It is closed to pods.
    pub tcp_port: Option<u16>,
    /// The addresses at which other agents accept links by TCP. They are closed to pods.
    pub tcp_listeners: BTreeSet<SocketAddr>,
    /// The TCP ports for status and metrics. They are closed to pods on loopback addresses.
    pub http_ports: BTreeSet<u16>,
    /// Which pods reach the node's own programs.
    pub exposure: Exposure,
    /// Whether the firewall can close them to the pods of other nodes. Kubernetes needs no rules for that.
    pub filters_own_programs: bool,
    /// The IPv6 addresses that belong to the mesh's range. With `None`, the overlay carries only IPv4.
    pub ipv6: Option<Ipv6Range>,
    /// The IPv6 addresses of pods that the overlay does not carry here, such as those of another prefix. They get an unreachable
    /// route.
    pub unreachable_ipv6: BTreeSet<Cidr>,
    /// How many multicast and broadcast packets each pod may send per second. `None` if multicast is off.
    pub multicast_rate: Option<NonZeroU32>,
    /// The network from which the cluster migrates.
    pub old_network: Option<OldNetwork>,
    /// Whether the firewall counts connections for the flow log.
    pub has_flow_log: bool,
    /// Whether the mesh has routes through other nodes. The reconciler sets this from its [`RoutesSpec`].
    pub has_routes: bool,
}

/// Which containers reach the programs of the node itself. Other nodes always do, and an extra address is open to all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exposure {
    /// Those of all nodes: after `weave expose`, and by default in Kubernetes.
    Exposed,
    /// Only those of this node: the default on hosts.
    LocalOnly,
    /// As `LocalOnly`, but no container reaches the node's own address in the overlay (`weave hide`).
    Hidden,
}

/// The routes through other nodes, as this node must apply them. The default has no route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RoutesSpec {
    /// Where the packets of this node's pods go.
    pub forwarding: Forwarding,
    /// The interfaces that containers have in other networks, each with the routes that it must not bypass.
    pub second_interfaces: BTreeMap<Mac, Option<Selection>>,
    /// Whether a container is starting, and may have such an interface that is not known yet.
    pub has_starting_container: bool,
    /// The addresses that a default route leaves alone.
    pub nodes: BTreeSet<IpAddr>,
    /// The host's DNS servers. A default route leaves the queries to them alone.
    pub resolvers: BTreeSet<IpAddr>,
    /// The routes whose packets this node forwards as an exit node.
    pub served: Vec<Route>,
    /// Where these packets may leave, and with which source address.
    pub uplinks: UplinkRules,
}

/// What to do when another firewall drops forwarded packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardAccept {
    /// Add accept rules to the iptables FORWARD chain if a probe shows that they are needed.
    Auto,
    /// Only warn, and remove such rules of an earlier start.
    Never,
}

impl Default for HostOptions {
    fn default() -> Self {
        Self {
            names: &USUAL,
            no_masquerade: Vec::new(),
            masqueraded_peers: BTreeSet::new(),
            kept_clients: KeptClients::All,
            source_ports: SourcePorts::Keep,
            is_gateway: true,
            gateway_clients: Vec::new(),
            peer_extra_addresses: BTreeSet::new(),
            forwards_all: true,
            forward_accept: ForwardAccept::Auto,
            serves_dns: false,
            dns_port: DNS_LISTEN_PORT,
            translations: None,
            control_port: USUAL.control_port,
            tcp_port: None,
            tcp_listeners: BTreeSet::new(),
            http_ports: BTreeSet::new(),
            exposure: Exposure::Exposed,
            filters_own_programs: false,
            ipv6: None,
            unreachable_ipv6: BTreeSet::new(),
            multicast_rate: None,
            old_network: None,
            has_flow_log: false,
            has_routes: false,
        }
    }
}
