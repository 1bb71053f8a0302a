//! Makes the objects of a cluster from containers and peers. It has no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weave_cni_server::descriptions::AttachedContainer;
use weave_flow_log::{End, Workload};
use weave_node::policy::ContainerNames;
use weave_policy::{ClusterState, Node, ObjectName, Pod, ipv4};
use weave_proto::peer::directory::MAX_NAME_LEN;
use weave_proto::peer::labels::{
    ContainerLabels, LabelledContainer, MAX_LABEL_BYTES, MAX_LABELS, NAMESPACE_LABEL, are_valid_labels,
    is_name_character, is_valid_label, is_valid_namespace,
};
use weave_proto::{Ipv6Range, PeerName};
use weave_router::NodeSnapshot;

use super::content::FolderPolicies;
use crate::flow_log::OwnPods;

/// How the keys of Compose's own labels begin.
const COMPOSE_PREFIX: &str = "com.docker.compose.";
const COMPOSE_PROJECT: &str = "com.docker.compose.project";
const COMPOSE_SERVICE: &str = "com.docker.compose.service";
/// How many characters of its ID name a container that has no name. Runtimes show as many.
const SHORT_ID_LEN: usize = 12;

/// Why a container has no pod. Network policies isolate it then.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unlabelled {
    #[error("Docker or podman has not reported its labels")]
    Unreported,
    #[error("its namespace must have 1 to 63 small letters, digits and hyphens")]
    InvalidNamespace,
    #[error("it has more than {MAX_LABELS} labels, or more than {MAX_LABEL_BYTES} bytes in them")]
    TooManyLabels,
    #[error("it has no IPv4 address")]
    NoIpv4,
}

/// Returns a container of this node as the peers get it.
pub(super) fn labelled(container: &AttachedContainer) -> Result<LabelledContainer, Unlabelled> {
    let description = container.description.as_ref().ok_or(Unlabelled::Unreported)?;
    let address = ipv4(container.port.address).ok_or(Unlabelled::NoIpv4)?;
    let namespace = namespace(&description.labels);
    if !is_valid_namespace(&namespace) {
        return Err(Unlabelled::InvalidNamespace);
    }
    let mut labels = description.labels.clone();
    labels.retain(|key, value| is_selectable(key, value));
    if !are_valid_labels(&labels) {
        return Err(Unlabelled::TooManyLabels);
    }
    Ok(LabelledContainer { address, namespace, name: name(container), labels })
}

/// Returns the container's name, or else the beginning of its ID.
pub(super) fn name(container: &AttachedContainer) -> String {
    let given = container.description.as_ref().and_then(|description| description.name.as_deref());
    let (text, max_len) = match given {
        Some(name) if !name.is_empty() => (name, MAX_NAME_LEN),
        Some(_) | None => (container.key.container.as_str(), SHORT_ID_LEN),
    };
    text.chars().take(max_len).map(|it| if is_name_character(it) { it } else { '-' }).collect()
}

fn namespace(labels: &ContainerLabels) -> String {
    if let Some(namespace) = labels.get(NAMESPACE_LABEL) {
        namespace.clone()
    } else if let Some(project) = labels.get(COMPOSE_PROJECT) {
        // The name of a project can have underscores, but a manifest cannot name such a namespace.
        project.replace('_', "-")
    } else {
        "default".to_owned()
    }
}

/// Returns whether selectors see a label. Most labels of Compose have paths, or hashes that change with each start.
fn is_selectable(key: &str, value: &str) -> bool {
    let is_internal = key.starts_with(COMPOSE_PREFIX) && ![COMPOSE_PROJECT, COMPOSE_SERVICE].contains(&key);
    is_valid_label(key, value) && key != NAMESPACE_LABEL && !is_internal
}

/// The objects for the policy engine.
pub(super) struct Objects {
    pub(super) cluster: ClusterState,
    pub(super) names: ContainerNames,
    /// This node's containers, for the flow log.
    pub(super) own_pods: OwnPods,
    me: PeerName,
    ipv6: Option<Ipv6Range>,
}

impl Objects {
    /// Returns the objects of the folder, and a node for each peer. A node has no labels, and only its addresses in the range.
    pub(super) fn new(folder: FolderPolicies, me: PeerName, snapshot: Option<&NodeSnapshot>) -> Self {
        let FolderPolicies { policies, namespaces } = folder;
        let container_ranges = Some(BTreeSet::new());
        let cluster = ClusterState { policies, namespaces, container_ranges, ..ClusterState::default() };
        let mut objects =
            Self { cluster, names: ContainerNames::default(), own_pods: OwnPods::new(), me, ipv6: None };
        if let Some(snapshot) = snapshot {
            objects.ipv6 = snapshot.ipv6;
            // The agent's own DNS server listens at the node's address.
            objects.cluster.resolvers.extend(snapshot.address);
            objects.cluster.resolvers.insert(weave_proto::ports::DNS_ADDRESS.into());
            snapshot
                .address
                .iter()
                .chain(&snapshot.extra_addresses)
                .for_each(|&own| objects.add_node(me, own));
            snapshot.table.routes.iter().for_each(|route| objects.add_node(route.peer, route.overlay));
        }
        objects
    }

    /// Adds the ranges and the extra addresses of the peers that list their containers. Any other address in these ranges is
    /// a container whose labels have not arrived.
    pub(super) fn add_labelling_peers(
        &mut self,
        peers: &BTreeMap<PeerName, Vec<IpAddr>>,
        snapshot: &NodeSnapshot,
    ) {
        for route in &snapshot.dual_stack_table().routes {
            if let Some(extra_addresses) = peers.get(&route.peer) {
                extra_addresses.iter().for_each(|&address| self.add_node(route.peer, address));
                let ranges = self.cluster.container_ranges.get_or_insert_default();
                route.ranges.iter().for_each(|&range| _ = ranges.insert(range.into()));
            }
        }
    }

    fn add_node(&mut self, peer: PeerName, address: IpAddr) {
        let addresses = self.with_twin(address);
        let new = || Node { name: peer.to_string(), ..Node::default() };
        self.cluster.nodes.entry(peer.to_string()).or_insert_with(new).addresses.extend(addresses);
    }

    /// Adds the pod for a container of this node, if its labels are known and usable.
    pub(super) fn add_local(&mut self, container: &AttachedContainer) {
        if let Ok(labelled) = labelled(container) {
            let name = self.add_pod(self.me, &labelled);
            let workload = Workload::from(&*self.cluster.pods[&name]);
            self.own_pods.insert(container.key.to_string(), Arc::new(End::Workload(workload)));
            self.names.insert(&container.port, name);
        }
    }

    /// Adds the pod for a container, and returns its name. If an earlier pod has the container's name, it is `NAME@ADDRESS`.
    /// The name of a container has no `@`, so no container can take the pod of another.
    pub(super) fn add_pod(&mut self, peer: PeerName, container: &LabelledContainer) -> ObjectName {
        let LabelledContainer { address, namespace, name, labels } = container;
        let mut unique = ObjectName::new(namespace, name);
        if self.cluster.pods.contains_key(&unique) {
            unique = ObjectName::new(namespace, &format!("{name}@{address}"));
        }
        let workload = match labels.get(COMPOSE_SERVICE) {
            Some(service) => format!("{service}[Compose]"),
            None => format!("{name}[Container]"),
        };
        let pod = Pod {
            namespace: unique.namespace.clone(),
            name: unique.name.clone(),
            workload: workload.into(),
            labels: labels.iter().collect(),
            addresses: self.with_twin((*address).into()).into(),
            node: peer.to_string().into(),
            ..Pod::default()
        };
        self.cluster.pods.insert(unique.clone(), pod.into());
        unique
    }

    /// Returns an IPv4 address and, if containers have IPv6, the address that follows from it.
    fn with_twin(&self, address: IpAddr) -> Vec<IpAddr> {
        let twin = self.ipv6.and_then(|range| range.address(address));
        [address].into_iter().chain(twin.map(IpAddr::V6)).collect()
    }
}
