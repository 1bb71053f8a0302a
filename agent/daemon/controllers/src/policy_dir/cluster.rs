//! Makes the objects of a cluster from containers and peers. It has no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_node::policy::ContainerNames;
use weave_policy::{ClusterState, Node, ObjectName, Pod};
use weave_proto::peer::labels::LabelledContainer;
use weave_proto::{Ipv6Range, PeerName};
use weave_router::NodeSnapshot;

use super::content::FolderPolicies;
use super::node_names::HostNames;
use crate::identity::{LocalContainer, to_pod};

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
    /// Returns the objects of the folder, and a node for each peer. A node gets only its overlay
    /// addresses. `snapshot` is `None` until the router has published one.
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
            for &own in snapshot.address.iter().chain(&snapshot.extra_addresses) {
                objects.add_node_address(me, own);
            }
            for route in &snapshot.table.routes {
                objects.add_node_address(route.peer, route.overlay);
                let extra_addresses = &snapshot.peer_extra_addresses;
                for &address in
                    route.ranges.iter().flat_map(|range| extra_addresses.range(range.first()..=range.last()))
                {
                    objects.add_node_address(route.peer, address);
                }
            }
        }
        objects
    }

    /// Adds the ranges of the peers that list their containers. Any other address in
    /// these ranges is a container whose labels have not arrived.
    pub(super) fn add_labelling_peers(
        &mut self,
        peers: &BTreeMap<PeerName, Vec<IpAddr>>,
        snapshot: &NodeSnapshot,
    ) {
        for route in &snapshot.dual_stack_table().routes {
            if peers.contains_key(&route.peer) {
                let ranges = self.cluster.container_ranges.get_or_insert_default();
                for &range in route.ranges.iter() {
                    ranges.insert(range.into());
                }
            }
        }
    }

    fn add_node_address(&mut self, peer: PeerName, address: IpAddr) {
        let addresses = self.with_twin(address);
        self.node_mut(peer).addresses.extend(addresses);
    }

    /// Labels the nodes, and adds those that have no route yet.
    pub(super) fn name_nodes(&mut self, names: HostNames) {
        for (peer, nickname) in names.nicknames {
            self.node_mut(peer).nickname = Some(nickname);
        }
        self.cluster.label_nodes(names.naming);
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
            let name = self.add_pod(self.me, identity);
            self.names.insert(port, name);
        } else if container.is_pending {
            self.pending.extend(self.with_twin(port.address));
        }
    }

    /// Adds the pod for a container, and returns its name. If an earlier pod has the container's name, it is
    /// `NAME@ADDRESS`. The name of a container has no `@`, so no container can take the pod of another.
    pub(super) fn add_pod(&mut self, peer: PeerName, container: &LabelledContainer) -> ObjectName {
        let [plain, with_address] = pod_names(container);
        let unique = if self.cluster.pods.contains_key(&plain) { with_address } else { plain };
        let pod = Pod {
            name: unique.name.clone(),
            addresses: self.with_twin(container.address.into()).into(),
            node: peer.to_string().into(),
            ..to_pod(container)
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
pub(super) fn pod_names(
    LabelledContainer { address, namespace, name, .. }: &LabelledContainer,
) -> [ObjectName; 2] {
    [ObjectName::new(namespace, name), ObjectName::new(namespace, &format!("{name}@{address}"))]
}
