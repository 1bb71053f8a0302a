//! Follows who has the addresses of this node: its pods, its containers and the node itself.
//!
//! Each of these is the *holder* of its address, and appears in flows as an [`End`]. An [`Occupant`] describes
//! a holder to [`Holders`], which keeps the history of each address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::future::OptionFuture;
use tokio::sync::watch;
use weave_cni_server::attachments::AttachmentFiles;
use weave_dns::NameRegistry;
use weave_event_loop::Allocations;
use weave_flow_log::{End, Holders, HoldersAnswer, Naming, Occupant, Workload};
use weave_ipam::Allocation;
use weave_os::changes::ChangedKeys;
use weave_os::sync::lock;
use weave_proto::local::cni::{AttachmentKey, PodPort};
use weave_proto::local::status::AllocationStatus;
use weave_status::containers::{is_endpoint, label, short_id};

use super::clock::now_ms;
use weave_container_records::{LocalContainer, to_pod};
use weave_containers::Identities;

/// The holders of this node's addresses. Cheap to clone.
#[derive(Debug, Clone)]
pub struct LocalEnds {
    node_name: String,
    allocations: watch::Receiver<Vec<Allocation>>,
    platform: Platform,
    identities: Identities,
    /// Whether containers are ends of the type `workload`. The JSON of a node with `--policy-dir` has that
    /// form.
    merges_replicas: bool,
    attachments: AttachmentFiles,
    changes: Changes,
    known: Arc<Mutex<HolderState>>,
}

/// What has changed since the last update, in each source.
#[derive(Debug, Clone)]
struct Changes {
    allocations: ChangedKeys<(AttachmentKey, IpAddr)>,
    containers: ChangedKeys<(AttachmentKey, IpAddr)>,
    names: Option<ChangedKeys<IpAddr>>,
}

impl Changes {
    fn take(&self) -> BTreeSet<IpAddr> {
        let keyed = self.allocations.take().into_iter().chain(self.containers.take());
        keyed.map(|(_, address)| address).chain(self.names.iter().flat_map(ChangedKeys::take)).collect()
    }
}

/// The addresses whose holders an update reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Extent {
    Changed,
    All,
}

/// What runs on this node.
#[derive(Debug, Clone)]
enum Platform {
    Kubernetes,
    /// Containers of Docker or podman, with their DNS names.
    Containers(NameRegistry),
}

/// One holder of an address.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HolderKey {
    address: IpAddr,
    id: String,
}

/// Whether an address had a holder at the last update.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LastSeen {
    Free,
    Held,
}

#[derive(Debug, Default)]
struct HolderState {
    holders: Holders,
    /// The pods whose addresses are from another IPAM plugin. The allocator does not know them.
    external: Vec<AllocationStatus>,
    /// The holders with provisional names. The proper name of a short job may be known only after its end.
    unnamed: BTreeMap<HolderKey, AllocationStatus>,
}

impl LocalEnds {
    /// Creates the holders of a node. `dns_names` is `None` in Kubernetes.
    pub fn new(
        node_name: String,
        allocations: &Allocations,
        dns_names: Option<NameRegistry>,
        identities: Identities,
        attachments: AttachmentFiles,
    ) -> Self {
        let changes = Changes {
            allocations: allocations.changes(),
            containers: identities.local_changes(),
            names: dns_names.as_ref().map(NameRegistry::changed_addresses),
        };
        Self {
            node_name,
            allocations: allocations.subscribe(),
            platform: dns_names.map_or(Platform::Kubernetes, Platform::Containers),
            identities,
            merges_replicas: false,
            attachments,
            changes,
            known: Arc::default(),
        }
    }

    /// Notes each change of a holder at once, because a pod may be gone before its connections are read. Never
    /// returns.
    pub async fn follow(self) {
        let mut allocations = self.allocations.clone();
        let mut own_pods = self.identities.own_pods().subscribe();
        let mut containers = self.identities.local();
        let mut departed = self.identities.departed();
        let mut names = match &self.platform {
            Platform::Containers(names) => Some(names.subscribe()),
            Platform::Kubernetes => None,
        };
        let mut extent = Extent::All;
        loop {
            self.update(extent);
            extent = tokio::select! {
                Ok(()) = allocations.changed() => Extent::Changed,
                Ok(()) = own_pods.changed() => Extent::All,
                Ok(()) = containers.changed() => Extent::Changed,
                Ok(()) = departed.changed() => Extent::All,
                Some(Ok(())) = OptionFuture::from(names.as_mut().map(watch::Receiver::changed)) => Extent::Changed,
            };
        }
    }

    /// Sets whether the replicas of a service appear as one workload, instead of as single containers.
    #[must_use]
    pub fn with_merged_replicas(self, merges_replicas: bool) -> Self {
        Self { merges_replicas, ..self }
    }

    /// Reads the attachments of external pods, and updates all holders.
    pub(super) fn update_with_external(&self) {
        let attachments = self.attachments.list().into_iter();
        let external = attachments.filter_map(|attachment| {
            let port = attachment.external_port()?;
            Some(to_status(&attachment.key, port.address, Some(&port)))
        });
        self.known().external = external.collect();
        self.update(Extent::All);
    }

    /// Returns who had an address at `time_ms`.
    pub(super) fn name(&self, address: IpAddr, time_ms: u64) -> Naming {
        self.known().holders.name(address, time_ms, now_ms())
    }

    /// Returns the addresses that have a holder now.
    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        self.known().holders.addresses().collect()
    }

    /// Notes the new holder of an address. Returns the time in milliseconds at which the former one has left.
    pub(super) fn note_arrival(&self, address: IpAddr) -> Option<u64> {
        // One update notes all pods that start together.
        let is_noted =
            self.allocated_to(address).is_some_and(|id| self.known().holders.is_held_by(address, &id));
        if !is_noted {
            self.refresh(address);
        }
        self.known().holders.last_departure_ms(address)
    }

    /// Returns the ID of the container to which the allocator has given an address.
    fn allocated_to(&self, address: IpAddr) -> Option<String> {
        let allocations = self.allocations.borrow();
        let allocation = allocations.iter().find(|allocation| allocation.address == address)?;
        Some(allocation.key.container.clone())
    }

    /// Notes the present holder of an address, with its present name.
    pub(super) fn refresh(&self, address: IpAddr) {
        if self.allocated_to(address).is_some() {
            self.update(Extent::Changed);
        } else {
            self.update_with_external();
        }
    }

    /// Updates all holders, and returns the present and former ones of these addresses.
    pub(super) fn answer(&self, addresses: &[IpAddr]) -> HoldersAnswer {
        self.update(Extent::All);
        self.known().holders.answer(addresses, now_ms())
    }

    const fn is_in_kubernetes(&self) -> bool {
        matches!(self.platform, Platform::Kubernetes)
    }

    fn known(&self) -> MutexGuard<'_, HolderState> {
        lock(&self.known)
    }

    /// Notes the present holders of addresses, and the names of former ones that have become known.
    fn update(&self, extent: Extent) {
        // The lock comes first, so that no update overwrites a newer one.
        let mut known = self.known();
        let HolderState { holders, external, unnamed } = &mut *known;
        let changed = self.changes.take();
        if extent == Extent::Changed && changed.is_empty() {
            return;
        }
        let is_selected = |address| extent == Extent::All || changed.contains(&address);
        let allocations = self.described_allocations(external, is_selected);

        let mut earlier: BTreeMap<_, _> = unnamed.extract_if(.., |key, _| is_selected(key.address)).collect();
        let mut occupants = BTreeMap::new();
        for allocation in allocations {
            let address = allocation.address;
            let last_seen = if holders.is_held(address) { LastSeen::Held } else { LastSeen::Free };
            let occupant = self.occupant(&allocation, last_seen);
            let key = HolderKey { address, id: occupant.id.clone() };
            let described = match earlier.remove(&key) {
                // A container loses its DNS names before its address.
                Some(before) if !before.names.is_empty() => before,
                Some(_) | None => allocation,
            };
            if occupant.is_provisional {
                unnamed.insert(key, described);
            }
            occupants.insert(address, occupant);
        }
        match extent {
            Extent::Changed => holders.update_addresses(changed, occupants, now_ms()),
            Extent::All => holders.update(occupants, now_ms()),
        }

        // The remaining ones have left before their names were known.
        for (key, former) in earlier {
            let awaits_name = holders.rename_former(former.address, self.occupant(&former, LastSeen::Held));
            if awaits_name {
                unnamed.insert(key, former);
            }
        }
    }

    /// Returns the selected addresses of the `external` pods and those of the allocator, each with its DNS names.
    fn described_allocations(
        &self,
        external: &[AllocationStatus],
        is_selected: impl Fn(IpAddr) -> bool,
    ) -> Vec<AllocationStatus> {
        let mut allocations: Vec<_> =
            external.iter().filter(|pod| is_selected(pod.address)).cloned().collect();
        for Allocation { key, address, port, .. } in self.allocations.borrow().iter() {
            if is_selected(*address) {
                allocations.push(to_status(key, *address, port.as_ref()));
            }
        }
        if let Platform::Containers(names) = &self.platform {
            names.describe(&mut allocations);
        }
        allocations
    }

    /// Describes the holder of an allocation.
    fn occupant(&self, allocation: &AllocationStatus, last_seen: LastSeen) -> Occupant {
        let id = allocation.container.clone();
        if id == AttachmentKey::expose().container {
            let end = Arc::new(End::Node { name: self.node_name.clone(), address: Some(allocation.address) });
            return Occupant { id, end, is_provisional: false };
        }

        match &allocation.pod {
            Some(pod) if self.is_in_kubernetes() => self.pod_occupant(id, pod),
            Some(_) | None => self.container_occupant(allocation, last_seen),
        }
    }

    /// Returns the occupant for a pod of Kubernetes. It is provisional until the API server reports the pod.
    fn pod_occupant(&self, id: String, pod: &str) -> Occupant {
        if let Some(workload) = self.identities.own_pods().borrow().get(pod) {
            return Occupant { id, end: Arc::clone(workload), is_provisional: false };
        }

        // `pod` is `NAMESPACE/NAME`. Any other text is shown as a name without a namespace.
        let (namespace, name) = pod.split_once('/').unwrap_or(("", pod));
        let namespace = namespace.to_owned();
        let name = name.to_owned();
        let kind = "Pod".to_owned();
        let unreported = Workload { namespace, name, kind, is_partial: true, ..Workload::default() };
        Occupant { id, end: Arc::new(End::Workload(unreported)), is_provisional: true }
    }

    /// Returns the occupant for a container. It is provisional while a better name is expected.
    fn container_occupant(&self, allocation: &AllocationStatus, last_seen: LastSeen) -> Occupant {
        let id = allocation.container.clone();
        let container =
            self.identities.container_of(allocation).or_else(|| self.identities.departed_of(allocation));
        let name = container_name(allocation);
        if let Some(LocalContainer { identity: Ok(identity), attached, .. }) = &container {
            let workload = Workload::from(&to_pod(identity, &attached.networks));
            let end = if self.merges_replicas {
                End::Workload(workload)
            } else {
                let name = name.unwrap_or_else(|| identity.name.clone());
                End::Container { name, workload: Some(Box::new(workload)) }
            };
            return Occupant { id, end: Arc::new(end), is_provisional: false };
        }

        // Outside Kubernetes, each container with a port gets an identity, a moment after its address.
        let expects_identity = !self.is_in_kubernetes() && allocation.host_interface.is_some();
        let is_pending = container.map_or(expects_identity, |container| container.is_pending);
        // A container that is being detached has lost its DNS names, which must not be replaced by its ID.
        let expects_name = name.is_none() && (is_endpoint(allocation) || last_seen == LastSeen::Held);
        let is_provisional = is_pending || expects_name;
        let end = End::Container { name: name.unwrap_or_else(|| short_id(allocation)), workload: None };
        Occupant { id, end: Arc::new(end), is_provisional }
    }
}

/// Returns an address in the form for which the status finds names.
fn to_status(key: &AttachmentKey, address: IpAddr, port: Option<&PodPort>) -> AllocationStatus {
    let AttachmentKey { container, interface } = key.clone();
    AllocationStatus {
        container,
        interface,
        address,
        host_interface: port.map(|port| port.host_interface.clone()),
        mac: None,
        pod: port.and_then(|port| port.pod.clone()),
        identity: None,
        runtime_id: None,
        networks: Vec::new(),
        host_ports: Vec::new(),
        other_interfaces: Vec::new(),
        names: Vec::new(),
    }
}

/// Returns the field `name` of a container's end, without a namespace that only the runtime has made up.
fn container_name(allocation: &AllocationStatus) -> Option<String> {
    let label = label(allocation)?;
    match label.split_once('/') {
        // podman passes the name of a container as its namespace, too.
        Some((namespace, name)) if namespace == name || is_endpoint(allocation) => Some(name.to_owned()),
        Some(_) | None => Some(label),
    }
}
