//! Follows who has the addresses of this node: its pods, its containers and the node itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::future::OptionFuture;
use tokio::sync::watch;
use weave_base::sync::lock;
use weave_base::time::unix_time_ms;
use weave_cni_server::attachments::AttachmentFiles;
use weave_dns::NameRegistry;
use weave_flow_log::{End, Holders, HoldersAnswer, Naming, Occupant, Workload};
use weave_ipam::Allocation;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::local::status::AllocationStatus;

use crate::status::containers::{is_endpoint, label, short_id};

/// The workload of each pod that Kubernetes has put on this node, by `namespace/name`. With `--policy-dir`, that of each
/// container, by its [`AttachmentKey`].
pub(crate) type OwnPods = BTreeMap<String, Arc<End>>;

/// The holders of this node's addresses. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct LocalEnds {
    node_name: String,
    allocations: watch::Receiver<Vec<Allocation>>,
    /// `None` in Kubernetes.
    dns_names: Option<NameRegistry>,
    own_pods: watch::Sender<OwnPods>,
    data_dir: PathBuf,
    known: Arc<Mutex<Known>>,
}

#[derive(Debug, Default)]
struct Known {
    holders: Holders,
    /// The pods whose addresses are from another IPAM plugin. The allocator does not know them.
    external: Vec<AllocationStatus>,
}

impl LocalEnds {
    /// Creates the holders of a node. `dns_names` is `None` in Kubernetes.
    pub(crate) fn new(
        node_name: String,
        allocations: watch::Receiver<Vec<Allocation>>,
        dns_names: Option<NameRegistry>,
        data_dir: PathBuf,
    ) -> Self {
        Self {
            node_name,
            allocations,
            dns_names,
            own_pods: watch::Sender::default(),
            data_dir,
            known: Arc::default(),
        }
    }

    /// Notes each change of a holder at once, because a pod may be gone before its connections are read. Ends with the event loop.
    pub(crate) async fn follow(self) {
        let (mut allocations, mut own_pods) = (self.allocations.clone(), self.own_pods.subscribe());
        let mut names = self.dns_names.as_ref().map(NameRegistry::subscribe);
        loop {
            self.update();
            tokio::select! {
                changed = allocations.changed() => if changed.is_err() { return },
                _ = own_pods.changed() => {}
                Some(_) = OptionFuture::from(names.as_mut().map(watch::Receiver::changed)) => {}
            }
        }
    }

    pub(super) fn own_pods(&self) -> watch::Sender<OwnPods> {
        self.own_pods.clone()
    }

    /// Reads the attachments of external pods from the disk, and updates all holders.
    pub(super) fn update_with_external(&self) {
        let attachments = AttachmentFiles::new(&self.data_dir).list().into_iter();
        let external = attachments.filter_map(|attachment| {
            let port = attachment.port?;
            Some(to_status(&attachment.key, port.address, port.pod))
        });
        self.known().external = external.collect();
        self.update();
    }

    /// Returns who had an address at `time_ms`.
    pub(super) fn name(&self, address: IpAddr, time_ms: u64) -> Naming {
        self.known().holders.name(address, time_ms, unix_time_ms())
    }

    /// Returns the addresses that have a holder now.
    pub(super) fn addresses(&self) -> BTreeSet<IpAddr> {
        self.known().holders.addresses().collect()
    }

    pub(super) fn answer(&self, addresses: &[IpAddr]) -> HoldersAnswer {
        self.update();
        self.known().holders.answer(addresses, unix_time_ms())
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        lock(&self.known)
    }

    fn update(&self) {
        // The lock comes first, so that no update overwrites a newer one.
        let mut known = self.known();
        let mut allocations = known.external.clone();
        for Allocation { key, address, port, .. } in self.allocations.borrow().iter() {
            allocations.push(to_status(key, *address, port.as_ref().and_then(|port| port.pod.clone())));
        }
        if let Some(names) = &self.dns_names {
            names.describe(&mut allocations);
        }
        let held: BTreeSet<_> = known.holders.addresses().collect();
        let occupants = allocations
            .iter()
            .map(|it| (it.address, self.occupant(it, held.contains(&it.address))))
            .collect();
        known.holders.update(occupants, unix_time_ms());
    }

    /// Returns what has an address. `was_held` is true if the address had a holder at the last update.
    fn occupant(&self, allocation: &AllocationStatus, was_held: bool) -> Occupant {
        let id = allocation.container.clone();
        if id == AttachmentKey::expose().container {
            let end = Arc::new(End::Node { name: self.node_name.clone(), address: Some(allocation.address) });
            return Occupant { id, end, is_provisional: false };
        }
        let is_in_kubernetes = self.dns_names.is_none();
        let Some(pod) = allocation.pod.as_ref().filter(|_| is_in_kubernetes) else {
            let key = AttachmentKey { container: id.clone(), interface: allocation.interface.clone() };
            if let Some(workload) = self.own_pods.borrow().get(&key.to_string()) {
                return Occupant { id, end: Arc::clone(workload), is_provisional: false };
            }
            let end = Arc::new(End::Container { name: container_name(allocation) });
            // Docker reports a name only after the start. And a container that is being detached has lost its DNS names, which
            // must not be replaced by its ID.
            let is_provisional = label(allocation).is_none() && (is_endpoint(allocation) || was_held);
            return Occupant { id, end, is_provisional };
        };
        if let Some(workload) = self.own_pods.borrow().get(pod) {
            return Occupant { id, end: Arc::clone(workload), is_provisional: false };
        }
        let (namespace, name) = pod.split_once('/').unwrap_or(("", pod));
        let (namespace, name, kind) = (namespace.to_owned(), name.to_owned(), "Pod".to_owned());
        let unreported = Workload { namespace, name, kind, is_partial: true, ..Workload::default() };
        Occupant { id, end: Arc::new(End::Workload(unreported)), is_provisional: true }
    }
}

/// Returns an address in the form for which the status finds names.
fn to_status(key: &AttachmentKey, address: IpAddr, pod: Option<String>) -> AllocationStatus {
    let AttachmentKey { container, interface } = key.clone();
    AllocationStatus {
        container,
        interface,
        address,
        host_interface: None,
        mac: None,
        pod,
        runtime_id: None,
        names: Vec::new(),
    }
}

/// Returns the name that `weave ps` shows, without a namespace that only the runtime has made up.
fn container_name(allocation: &AllocationStatus) -> String {
    let Some(label) = label(allocation) else { return short_id(allocation) };
    match label.split_once('/') {
        // podman passes the name of a container as its namespace, too.
        Some((namespace, name)) if namespace == name || is_endpoint(allocation) => name.to_owned(),
        Some(_) | None => label,
    }
}
