//! Follows who has the addresses of this node: its pods, its containers and the node itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;
use weave_base::time::unix_time_ms;
use weave_cni_server::attachments::AttachmentFiles;
use weave_dns::NameRegistry;
use weave_flow_log::{End, Holders, HoldersAnswer, Naming, Occupant, Workload};
use weave_proto::local::cni::AttachmentKey;
use weave_proto::local::status::AllocationStatus;

use crate::status::StatusReceiver;
use crate::status::containers::{is_endpoint, label, short_id};

/// The workload of each pod that Kubernetes has put on this node, by `namespace/name`.
pub(crate) type OwnPods = BTreeMap<String, Arc<End>>;

/// The holders of this node's addresses. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct LocalEnds {
    status: StatusReceiver,
    /// `None` in Kubernetes.
    dns_names: Option<NameRegistry>,
    own_pods: watch::Sender<OwnPods>,
    data_dir: PathBuf,
    known: Arc<Mutex<Known>>,
}

#[derive(Debug, Default)]
struct Known {
    holders: Holders,
    /// The pods whose addresses are from another IPAM plugin. The status does not list them.
    external: Vec<AllocationStatus>,
}

impl LocalEnds {
    /// Creates the holders of the node with this status. `dns_names` is `None` in Kubernetes.
    pub(crate) fn new(status: StatusReceiver, dns_names: Option<NameRegistry>, data_dir: PathBuf) -> Self {
        Self { status, dns_names, own_pods: watch::Sender::default(), data_dir, known: Arc::default() }
    }

    /// Notes each change of a holder at once, because a pod may be gone before its connections are read. Ends with the event loop.
    pub(crate) async fn follow(self) {
        let (mut status, mut own_pods) = (self.status.clone(), self.own_pods.subscribe());
        loop {
            self.update();
            tokio::select! {
                changed = status.changed() => if changed.is_err() { return },
                _ = own_pods.changed() => {}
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
            Some(AllocationStatus {
                container: attachment.key.container,
                interface: attachment.key.interface,
                address: port.address,
                host_interface: None,
                mac: None,
                pod: port.pod,
                runtime_id: None,
                names: Vec::new(),
            })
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
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self) {
        // The lock comes first, so that no update overwrites a newer one.
        let mut known = self.known();
        let status = self.status.borrow().clone();
        let Some(ipam) = &status.ipam else { return };
        let mut allocations: Vec<_> = known.external.iter().chain(&ipam.allocations).cloned().collect();
        if let Some(names) = &self.dns_names {
            names.describe(&mut allocations);
        }
        let mut occupants: BTreeMap<_, _> =
            allocations.iter().map(|it| (it.address, self.occupant(it))).collect();
        for &address in status.node.address.iter().chain(&status.node.extra_addresses) {
            let end = Arc::new(End::Node { name: status.nickname.to_string(), address: Some(address) });
            // Until the bridge has the address, only its allocation is known. So that ID must stay.
            let id = occupants.remove(&address).map(|occupant| occupant.id).unwrap_or_default();
            occupants.insert(address, Occupant { id, end, is_provisional: false });
        }
        known.holders.update(occupants, unix_time_ms());
    }

    fn occupant(&self, allocation: &AllocationStatus) -> Occupant {
        let id = allocation.container.clone();
        let is_in_kubernetes = self.dns_names.is_none();
        let Some(pod) = allocation.pod.as_ref().filter(|_| is_in_kubernetes) else {
            let end = Arc::new(End::Container { name: container_name(allocation) });
            // Docker reports a name only after the start. The agent's own addresses are the node's once the bridge has them.
            let is_provisional = (is_endpoint(allocation) && allocation.pod.is_none())
                || id == AttachmentKey::expose().container;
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

/// Returns the name that `weave ps` shows, without a namespace that only the runtime has made up.
fn container_name(allocation: &AllocationStatus) -> String {
    let Some(label) = label(allocation) else { return short_id(allocation) };
    match label.split_once('/') {
        // podman passes the name of a container as its namespace, too.
        Some((namespace, name)) if namespace == name || is_endpoint(allocation) => name.to_owned(),
        Some(_) | None => label,
    }
}
