//! DEL: removes a pod's veth pair, its host ports, the state of its port, its file and its address, in this order.
//!
//! The stored attachment names the veth pair. Without it, the veth pair is searched by the names that this
//! attachment can have, and recognised by its alias. If it is not found, and the shim could open the pod's
//! namespace, the pod's end is removed. Any of these objects may be gone already. DEL succeeds if nothing is
//! left.
//!
//! The *shim* is the CNI plugin `weave-net`, which passes the runtime's requests to the agent.

use std::net::IpAddr;
use std::sync::Arc;

use weave_ipam::Allocation;
use weave_kernel::{KernelError, Netlink};
use weave_os::sync::lock;
use weave_proto::local::cni::{AttachmentKey, BootTime, CniError, Del, ErrorCode, PodPort};
use weave_proto::{Ipv6Range, Names};

use super::descriptions::is_podman_container;
use super::device::{FoundDevice, MAX_NAME_ATTEMPTS, find_device, remove_device};
use super::docker_names::{container_name, is_endpoint};
use super::pod::PodNetns;
use super::server::ShimConnection;
use super::{AddressAllocator, Cni, PortManager, routes};

/// Which veth pairs belong to an ADD after the request, so that their attachments must stay.
#[derive(Debug, Clone)]
pub(super) enum Keep {
    /// Those whose ADD started after this time.
    NewerThan(BootTime),
    /// All. The caller has just found none.
    AnyVeth,
}

#[derive(Debug)]
pub(super) struct DetachRequest<'a> {
    pub(super) key: &'a AttachmentKey,
    pub(super) keep: Keep,
    /// The name of the veth pair on the node, if the runtime knows it.
    pub(super) host_interface: Option<&'a str>,
}

#[derive(PartialEq)]
enum VethRemoval {
    /// The veth pair does not exist any more.
    Removed,
    /// The veth pair belongs to a later ADD, and stays.
    Newer,
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Detaches a pod.
    ///
    /// # Errors
    /// Returns an error if something could not be removed. The runtime then repeats the DEL.
    pub(super) async fn del(
        &self,
        del: &Del,
        pod: Option<Arc<PodNetns>>,
        shim: ShimConnection<'_>,
    ) -> Result<(), CniError> {
        let _lock = self.locks.lock(&del.key).await;
        // A shim that has disconnected has saved this DEL as a file, and `pending_dels` performs it.
        shim.check_connected()?;
        let keep = Keep::NewerThan(del.begun.clone());
        self.detach_locked(DetachRequest { key: &del.key, keep, host_interface: None }, pod).await
    }

    /// Removes an attachment at the agent's own initiative.
    pub(super) async fn detach(
        &self,
        request: DetachRequest<'_>,
        pod: Option<Arc<PodNetns>>,
    ) -> Result<(), CniError> {
        let _lock = self.locks.lock(request.key).await;
        self.detach_locked(request, pod).await
    }

    /// Removes an attachment, whenever it was created. The caller holds its lock.
    pub(super) async fn detach_now_locked(&self, key: &AttachmentKey) -> Result<(), CniError> {
        let keep = Keep::NewerThan(self.now());
        self.detach_locked(DetachRequest { key, keep, host_interface: None }, None).await
    }

    /// Removes an attachment, unless it is newer than the request. The caller holds its lock.
    pub(super) async fn detach_locked(
        &self,
        request: DetachRequest<'_>,
        pod: Option<Arc<PodNetns>>,
    ) -> Result<(), CniError> {
        let key = request.key;
        let allocation = self.addresses.lookup(key.clone()).await?;
        let port = match allocation.as_ref().and_then(|allocation| allocation.port.clone()) {
            Some(port) => Some(port),
            None => self.external_port(key).await,
        };

        let search = VethSearch::new(request, port.as_ref(), &self.boot, self.paths.names);
        let ipv6 = self.ipv6();
        let removal =
            self.with_netlink(move |host| search.remove_with_rules(host, pod.as_deref(), ipv6)).await?;
        if removal == VethRemoval::Newer {
            tracing::info!(container = %key, "ignored a DEL that is older than the attachment");
            return Ok(());
        }

        if let Some(names) = &self.names {
            names.remove_container(key);
        }
        self.unmap_ports(key).await?;
        if let Some(port) = port {
            let name = port.host_interface.clone();
            self.ports.detach(port).await.map_err(|reason| {
                CniError::new(ErrorCode::Kernel, format!("cannot remove the port {name} of {key}: {reason}"))
            })?;
        }
        self.remove_attachment_file(key).await?;

        // The node's own addresses have reserved keys, and no DEL frees them.
        if key.is_reserved() {
            return Ok(());
        }
        self.free_address(key, allocation).await?;
        // The container is gone even if the kernel refuses the new rules. The status reports that.
        if let Err(error) = self.ports.update_containers().await {
            tracing::debug!(container = %key, %error, "cannot update the network policies after a DEL");
        }
        Ok(())
    }

    /// Frees the address of a removed attachment, and remembers which container may get it back.
    async fn free_address(
        &self,
        key: &AttachmentKey,
        allocation: Option<Allocation>,
    ) -> Result<(), CniError> {
        match allocation {
            Some(allocation) => {
                self.addresses.free(key.clone(), Some(allocation.generation)).await?;
                lock(&self.former_addresses).add(allocation.address, holder(&allocation));
                tracing::info!(container = %key, address = %allocation.address, "ipalloc: address freed");
            }
            // The allocator may still list the container with an address that this node has lost.
            None => self.addresses.free(key.clone(), None).await?,
        }
        Ok(())
    }
}

/// Returns the name or ID by which a restarted container of Docker or podman gets this address back. `None`
/// for other runtimes.
fn holder(Allocation { key, port, .. }: &Allocation) -> Option<&str> {
    let port = port.as_ref()?;
    if is_endpoint(key) {
        return container_name(port);
    }
    if is_podman_container(key, port.pod.as_deref()) { Some(&key.container) } else { None }
}

/// What is known about the veth pair to remove.
struct VethSearch {
    key: AttachmentKey,
    keep: Keep,
    /// The current boot id.
    boot: String,
    /// Names that the veth pair may have on the node.
    names: Vec<String>,
    address: Option<IpAddr>,
}

impl VethSearch {
    fn new(request: DetachRequest<'_>, port: Option<&PodPort>, boot: &str, own_names: &Names) -> Self {
        let key = request.key.clone();
        let mut names = Vec::new();
        if let Some(port) = port {
            names.push(port.host_interface.clone());
        }
        if let Some(name) = request.host_interface {
            names.push(name.to_owned());
        }
        if port.is_none() {
            names.extend((0..MAX_NAME_ATTEMPTS).map(|attempt| key.host_interface(own_names, attempt)));
        }

        let address = port.map(|port| port.address);
        Self { key, keep: request.keep, boot: boot.to_owned(), names, address }
    }

    /// Removes the veth pair and the routing rules of its address.
    fn remove_with_rules(
        self,
        host: &Netlink,
        pod: Option<&PodNetns>,
        ipv6: Option<Ipv6Range>,
    ) -> Result<VethRemoval, KernelError> {
        let removal = self.remove_veth(host, pod)?;
        // The kernel removes routes with their veth pair, but not the routing rule of a pod with several
        // networks.
        if removal == VethRemoval::Removed
            && let Some(pod) = pod
            && let Some(address) = self.address
        {
            routes::remove_rules(pod.netlink(), address, ipv6);
        }
        Ok(removal)
    }

    fn remove_veth(&self, host: &Netlink, pod: Option<&PodNetns>) -> Result<VethRemoval, KernelError> {
        for name in &self.names {
            let Some(device) = find_device(host, name)?.filter(|device| device.is_host_end_of(&self.key))
            else {
                continue;
            };
            if self.is_newer(&device) {
                return Ok(VethRemoval::Newer);
            }
            remove_device(host, &device)?;
            return Ok(VethRemoval::Removed);
        }
        // Another program may have renamed or moved the end on the node. It is removed with the pod's end.
        if let Some(pod) = pod {
            self.remove_pod_end(pod)?;
        }
        Ok(VethRemoval::Removed)
    }

    /// Removes the pod's interface, unless another program has created it.
    fn remove_pod_end(&self, pod: &PodNetns) -> Result<(), KernelError> {
        match find_device(pod.netlink(), &self.key.interface)? {
            Some(device) if device.is_veth && device.mac == Some(self.key.pod_mac()) => {
                remove_device(pod.netlink(), &device)
            }
            Some(_) | None => Ok(()),
        }
    }

    fn is_newer(&self, device: &FoundDevice) -> bool {
        match &self.keep {
            Keep::NewerThan(time) => {
                device.alias.as_ref().is_some_and(|alias| alias.is_newer_than(time, &self.boot))
            }
            Keep::AnyVeth => true,
        }
    }
}
