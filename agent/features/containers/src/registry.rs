//! Gives all parts of the agent access to the records of containers.
//!
//! Only the tracker publishes them. DNS, network policies, routes and the flow log read them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, watch};
use weave_container_records::{AttachedContainer, Input, LocalContainer, Records, Refusal};
use weave_flow_log::End;
use weave_os::changes::{ChangeFeed, ChangedKeys};
use weave_os::sync::lock;
use weave_proto::PeerName;
use weave_proto::containers::{ContainerTable, Declaration};
use weave_proto::identity::ContainerIdentity;
use weave_proto::labels::ContainerLabels;
use weave_proto::local::cni::{AttachmentKey, HostPorts, PortMapping, Runtime};
use weave_proto::local::status::AllocationStatus;
use weave_status::answers::policies::PublishedPort;

/// The workload of each pod that Kubernetes has put on this node, by `namespace/name`.
pub type OwnPods = BTreeMap<String, Arc<End>>;

/// The containers of this node. Empty in Kubernetes.
pub type LocalContainers = BTreeMap<AttachmentKey, LocalContainer>;

/// Access to the identities. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Identities {
    is_in_kubernetes: bool,
    pub(super) records: Arc<Mutex<Records>>,
    /// Wakes the tracker after an input.
    pub(super) reported: Arc<Notify>,
    pub(super) table: watch::Sender<ContainerTable>,
    /// Reports the changes of the table that concern rules, except those of this node's containers.
    pub(super) mesh: watch::Sender<()>,
    /// See [`History::misses_networks`](weave_container_records::History::misses_networks).
    pub(super) misses_networks: Arc<AtomicBool>,
    pub(super) remote_changes: ChangeFeed<IpAddr>,
    pub(super) local: watch::Sender<LocalContainers>,
    local_changes: ChangeFeed<(AttachmentKey, IpAddr)>,
    /// The containers that have ended before podman has reported them, the oldest first. The flow log still
    /// needs their names.
    pub(super) departed: watch::Sender<Vec<LocalContainer>>,
    /// The addresses of this node's containers that have an egress policy.
    pub confined: watch::Sender<BTreeSet<IpAddr>>,
    /// The ports that Docker publishes, by the ID of the container and by that of each of its endpoints.
    pub(super) published_ports: watch::Sender<BTreeMap<String, BTreeSet<PublishedPort>>>,
    /// The ports that the agent maps, by the container's address.
    host_ports: watch::Sender<BTreeMap<IpAddr, Vec<PortMapping>>>,
    /// The interfaces that containers have in other networks, by their host interfaces.
    pub other_interfaces: watch::Sender<BTreeMap<String, Vec<String>>>,
    /// Docker's containers of Compose projects that are in no network of weave, by ID.
    pub(super) unattached: watch::Sender<BTreeMap<String, UnattachedContainer>>,
    own_pods: watch::Sender<OwnPods>,
}

/// A container that has an address, but none of weave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnattachedContainer {
    pub namespace: String,
    pub name: String,
}

impl Identities {
    /// Returns Docker's containers of Compose projects that are in no network of weave.
    pub fn unattached(&self) -> Vec<UnattachedContainer> {
        // Docker is not watched without an attached container, so the list may be outdated.
        if self.local.borrow().is_empty() {
            return Vec::new();
        }
        let mut containers = self.unattached.borrow().clone();
        // Docker has no event for `weave attach`.
        for key in self.local.borrow().keys() {
            containers.remove(key.container.as_str());
        }
        containers.into_values().collect()
    }

    pub fn new(me: PeerName, is_in_kubernetes: bool) -> Self {
        let mut table = ContainerTable::new(me);
        // In Kubernetes, no task fills the table, so its readers must not wait.
        table.is_starting = !is_in_kubernetes;
        Self {
            is_in_kubernetes,
            records: Arc::default(),
            reported: Arc::default(),
            table: watch::Sender::new(table),
            mesh: watch::Sender::default(),
            misses_networks: Arc::default(),
            remote_changes: ChangeFeed::default(),
            local: watch::Sender::default(),
            local_changes: ChangeFeed::default(),
            departed: watch::Sender::default(),
            confined: watch::Sender::default(),
            published_ports: watch::Sender::default(),
            host_ports: watch::Sender::default(),
            other_interfaces: watch::Sender::default(),
            unattached: watch::Sender::default(),
            own_pods: watch::Sender::default(),
        }
    }

    pub const fn is_in_kubernetes(&self) -> bool {
        self.is_in_kubernetes
    }

    /// Returns a watch of all containers of the mesh.
    pub fn table(&self) -> watch::Receiver<ContainerTable> {
        self.table.subscribe()
    }

    /// Returns whether the containers in the table, or those of a peer whose listing is lost, have separate networks.
    pub fn needs_separation(&self, table: &ContainerTable) -> bool {
        table.needs_separation() || self.misses_networks.load(Ordering::Relaxed)
    }

    /// Returns a watch of this node's containers. It is empty while [`ContainerTable::is_starting`] is true.
    pub fn local(&self) -> watch::Receiver<LocalContainers> {
        self.local.subscribe()
    }

    /// Returns a reader of the keys and addresses of this node's containers that change from now on.
    pub fn local_changes(&self) -> ChangedKeys<(AttachmentKey, IpAddr)> {
        self.local_changes.subscribe()
    }

    /// Returns a watch of the rights of other nodes' containers and of the withheld addresses, and a reader of the addresses
    /// of those containers that change from now on.
    pub fn mesh_changes(&self) -> (watch::Receiver<()>, ChangedKeys<IpAddr>) {
        (self.mesh.subscribe(), self.remote_changes.subscribe())
    }

    /// Replaces some containers of this node. `None` removes one.
    pub(super) fn replace_local(&self, mut changes: BTreeMap<AttachmentKey, Option<LocalContainer>>) {
        self.local.send_if_modified(|local| {
            changes.retain(|key, new| local.get(key) != new.as_ref());
            let has_changed = !changes.is_empty();
            for (key, new) in changes {
                for container in local.remove(&key).iter().chain(&new) {
                    self.local_changes.mark(&(key.clone(), container.attached.port.address));
                }
                local.extend(new.map(|container| (key, container)));
            }
            has_changed
        });
    }

    /// Passes news to the records.
    pub(super) fn report(&self, input: Input) {
        let mut records = lock(&self.records);
        records.handle(input);
        if records.is_outdated() {
            self.reported.notify_one();
        }
    }

    /// See [`Records::admit`]. Kubernetes has neither such labels nor networks.
    pub fn admit(&self, declarations: &[Declaration], labels: &ContainerLabels) -> Result<(), Refusal> {
        if self.is_in_kubernetes {
            Ok(())
        } else {
            lock(&self.records).admit(&self.table.borrow(), declarations, labels)
        }
    }

    pub fn departed(&self) -> watch::Receiver<Vec<LocalContainer>> {
        self.departed.subscribe()
    }

    /// Returns the container that had an allocation, if it has ended before podman has reported it.
    pub fn departed_of(&self, allocation: &AllocationStatus) -> Option<LocalContainer> {
        self.departed
            .borrow()
            .iter()
            .rfind(|container| container.attached.key.container == allocation.container)
            .cloned()
    }

    /// Returns where the client of Kubernetes reports this node's pods.
    pub const fn own_pods(&self) -> &watch::Sender<OwnPods> {
        &self.own_pods
    }

    /// Returns the ports that Docker publishes for a container. Empty if Docker has not listed it.
    pub fn published_ports(&self, container: &LocalContainer) -> BTreeSet<PublishedPort> {
        let all = self.published_ports.borrow();
        let of_endpoint = container.attached.docker_endpoint_id().and_then(|id| all.get(id));
        // After `weave attach`, a container has no endpoint of weave, and is found by its own ID.
        let ports = of_endpoint.or_else(|| all.get(&container.attached.key.container));
        ports.cloned().unwrap_or_default()
    }

    /// Returns the ports that Docker publishes for the container of this node with this address.
    pub fn published_ports_at(&self, address: IpAddr) -> BTreeSet<PublishedPort> {
        let local = self.local.borrow();
        let container = local.values().find(|container| container.attached.port.address == address);
        container.map(|container| self.published_ports(container)).unwrap_or_default()
    }

    /// Records the host ports of all pods for [`Self::describe`].
    pub fn set_host_ports(&self, pods: &[HostPorts]) {
        let by_address =
            pods.iter().flat_map(|pod| pod.addresses.iter().map(|&address| (address, pod.mappings.clone())));
        self.host_ports.send_replace(by_address.collect());
        self.reported.notify_one();
    }

    /// Adds the identity, the networks, the host ports and the other interfaces to an allocation of this node.
    pub fn describe(&self, allocation: &mut AllocationStatus) {
        allocation.identity = self.of(allocation);
        let key = AttachmentKey {
            container: allocation.container.clone(),
            interface: allocation.interface.clone(),
        };
        allocation.networks =
            self.local.borrow().get(&key).map(|it| it.attached.networks.clone()).unwrap_or_default();
        allocation.host_ports =
            self.host_ports.borrow().get(&allocation.address).cloned().unwrap_or_default();
        let others = allocation
            .host_interface
            .as_ref()
            .and_then(|name| self.other_interfaces.borrow().get(name).cloned());
        allocation.other_interfaces = others.unwrap_or_default();
    }

    /// Returns the containers of a runtime whose networks are unknown or unnamed.
    pub(super) fn lacking_networks(&self, runtime: Runtime) -> Vec<AttachedContainer> {
        let local = self.local.borrow();
        let lacking =
            local.values().filter(|it| it.attached.runtime == runtime && it.must_ask_for_networks());
        lacking.map(|container| container.attached.clone()).collect()
    }

    /// Returns the container that has an allocation of this node.
    pub fn container_of(&self, allocation: &AllocationStatus) -> Option<LocalContainer> {
        let container = allocation.container.clone();
        let interface = allocation.interface.clone();
        self.local.borrow().get(&AttachmentKey { container, interface }).cloned()
    }

    /// Returns the identity of the container or pod that has an allocation of this node.
    pub fn of(&self, allocation: &AllocationStatus) -> Option<ContainerIdentity> {
        if !self.is_in_kubernetes {
            return Some(ContainerIdentity::from(&self.container_of(allocation)?.identity.ok()?));
        }

        let pod = allocation.pod.as_ref()?;
        let (namespace, name) = pod.split_once('/')?;
        let pods = self.own_pods.borrow();
        // Until the API server reports the pod, it counts as its own workload.
        let workload = pods.get(pod).and_then(|end| end.workload()).map_or(name, |workload| &workload.name);
        Some(ContainerIdentity { namespace: namespace.into(), workload: workload.into(), name: name.into() })
    }
}
