//! Makes the objects of a cluster from containers and peers. It has no I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weave_control_plane::NodeSnapshot;
use weave_policy::{ClusterState, Node, ObjectName, Pod};
use weave_policy_engine::ContainerNames;
use weave_proto::containers::{ContainerTable, Holder};
use weave_proto::identity::Identity;
use weave_proto::networks::Network;
use weave_proto::{Cidr, Ipv6Range, PeerName};

use super::content::FolderPolicies;
use super::node_names::HostNames;
use weave_container_records::{LocalContainer, to_pod};

/// What the objects for the nodes are made from. In a large mesh, comparing this is much faster than making them.
#[derive(PartialEq, Eq)]
pub(super) struct Nodes {
    /// A node gets only its overlay addresses.
    addresses: Vec<(PeerName, IpAddr)>,
    ipv6: Option<Ipv6Range>,
    /// The ranges of the peers that have policies. Any other address in these ranges is a container whose labels
    /// have not arrived.
    labelled_ranges: Vec<Cidr>,
    names: Arc<HostNames>,
}

impl Nodes {
    pub(super) fn new(
        me: PeerName,
        snapshot: Option<&NodeSnapshot>,
        table: &ContainerTable,
        names: Arc<HostNames>,
    ) -> Self {
        let mut nodes = Self { addresses: Vec::new(), ipv6: None, labelled_ranges: Vec::new(), names };
        let Some(snapshot) = snapshot else { return nodes };
        nodes.ipv6 = snapshot.ipv6;
        nodes
            .addresses
            .extend(snapshot.address.iter().chain(&snapshot.extra_addresses).map(|&own| (me, own)));
        for route in &snapshot.table.routes {
            nodes.addresses.push((route.peer, route.overlay));
            let in_range = |range: &Cidr| snapshot.peer_extra_addresses.range(range.first()..=range.last());
            nodes.addresses.extend(route.ranges.iter().flat_map(in_range).map(|&extra| (route.peer, extra)));
            if table.peers().get(&route.peer).is_some_and(|peer| peer.has_policies) {
                let twins = route.ranges.iter().filter_map(|&range| snapshot.ipv6?.part(range));
                nodes.labelled_ranges.extend(route.ranges.iter().copied().chain(twins));
            }
        }
        nodes
    }
}

/// The objects for the policy engine.
pub(super) struct Objects {
    pub(super) cluster: ClusterState,
    pub(super) names: ContainerNames,
    /// The addresses of this node's containers whose identities are pending.
    pub(super) pending: BTreeSet<IpAddr>,
    me: PeerName,
    ipv6: Option<Ipv6Range>,
}

impl Objects {
    /// Returns the objects of the folder. `snapshot` is `None` until the control plane has published one.
    pub(super) fn new(folder: FolderPolicies, me: PeerName, snapshot: Option<&NodeSnapshot>) -> Self {
        let FolderPolicies { policies, namespaces } = folder;
        let container_ranges = Some(BTreeSet::new());
        let cluster = ClusterState { policies, namespaces, container_ranges, ..ClusterState::default() };
        let mut objects =
            Self { cluster, names: ContainerNames::default(), pending: BTreeSet::new(), me, ipv6: None };
        if let Some(snapshot) = snapshot {
            objects.ipv6 = snapshot.ipv6;
            // The agent's own DNS server listens at the node's address.
            objects.cluster.resolvers.extend(snapshot.address);
            objects.cluster.resolvers.insert(weave_proto::ports::DNS_ADDRESS.into());
        }
        objects
    }

    /// Adds a labelled node for each peer, also for those that have no route yet.
    pub(super) fn add_nodes(&mut self, nodes: &Nodes) {
        for &(peer, address) in &nodes.addresses {
            let addresses = self.with_twin(address);
            self.node_mut(peer).addresses.extend(addresses);
        }
        for (peer, nickname) in &nodes.names.nicknames {
            self.node_mut(*peer).nickname = Some(nickname.clone());
        }
        self.cluster.label_nodes(nodes.names.naming);
        self.cluster.container_ranges =
            Some(nodes.labelled_ranges.iter().map(|&range| range.into()).collect());
    }

    fn node_mut(&mut self, peer: PeerName) -> &mut Node {
        self.cluster
            .nodes
            .entry(peer.to_string())
            .or_insert_with_key(|name| Node { name: name.clone(), ..Node::default() })
    }

    /// Adds the pod for a container of this node, if its labels are known and usable. If they are still
    /// expected, adds its addresses to the pending ones.
    pub(super) fn add_local(&mut self, container: &LocalContainer) {
        let port = &container.attached.port;
        if let Ok(identity) = &container.identity {
            let name = self.add_pod(self.me, port.address, identity, &container.attached.networks);
            self.names.insert(port, name);
        } else if container.is_pending {
            self.pending.extend(self.with_twin(port.address));
        }
    }

    /// Adds the pod for a container of another node, if its labels are known.
    pub(super) fn add_remote(&mut self, address: IpAddr, Holder { peer, record }: &Holder) {
        if let Some(identity) = &record.identity {
            self.add_pod(*peer, address, identity, &record.networks);
        }
    }

    /// Adds the pod for a container, and returns its name. If an earlier pod has the container's name, it is
    /// `NAME@ADDRESS`. The name of a container has no `@`, so no container can take the pod of another.
    fn add_pod(
        &mut self,
        peer: PeerName,
        address: IpAddr,
        identity: &Identity,
        networks: &[Network],
    ) -> ObjectName {
        let [plain, with_address] = pod_names(address, identity);
        let unique = if self.cluster.pods.contains_key(&plain) { with_address } else { plain };
        let pod = Pod {
            name: unique.name.clone(),
            addresses: self.with_twin(address).into(),
            node: peer.to_string().into(),
            ..to_pod(identity, networks)
        };
        self.cluster.pods.insert(unique.clone(), pod.into());
        unique
    }

    /// Returns an IPv4 address and, if containers have IPv6, the address that follows from it.
    pub(super) fn with_twin(&self, address: IpAddr) -> Vec<IpAddr> {
        let mut addresses = vec![address];
        if let Some(range) = self.ipv6
            && let Some(twin) = range.address(address)
        {
            addresses.push(twin.into());
        }
        addresses
    }
}

/// Returns the two names that the pod of a container can have: see [`Objects::add_pod`].
pub(super) fn pod_names(address: IpAddr, Identity { namespace, name, .. }: &Identity) -> [ObjectName; 2] {
    [ObjectName::new(namespace, name), ObjectName::new(namespace, &format!("{name}@{address}"))]
}
