//! ADD: creates the pod's veth pair, assigns its address, activates the firewall rules, and configures the
//! pod.
//!
//! Writing the address to the disk takes longest. So the veth pair is created at the same time: its name and
//! MAC addresses depend only on the attachment. The pod's end stays down until the firewall rules are active,
//! so no packet passes unchecked.
//!
//! The request comes from the *shim*, the CNI plugin `weave-net`. Its field `given` is set if another IPAM
//! plugin has already assigned the pod's address.

mod undo;

use std::net::IpAddr;
use std::sync::Arc;

use rustix::io::Errno;
use weave_ipam::PortPlan;
use weave_kernel::names::BRIDGE_FULL;
use weave_proto::addr::family_bits;
use weave_proto::local::cni::{Add, AddResult, Address, AttachmentKey, CniError, ErrorCode, PodPort};

use self::undo::CreatedObjects;
use super::add_plan::{AddPlan, InterfacePlan};
use super::attachments::{Attachment, AttachmentKind};
use super::device::{MAX_NAME_ATTEMPTS, find_device};
use super::forwarding::{Forwarding, wait_for_forwarding, wait_for_local_route};
use super::networks::network_to_store;
use super::plan;
use super::pod::{PodNetns, add_dns_route, add_ipv6, add_multicast_routes, configure};
use super::server::ShimConnection;
use super::veth::{CreateError, PodEnd, create_veth};
use super::{AddressAllocator, Cni, PortManager, is_attached_interface};

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Attaches a pod. After an error, [undoes](Self::undo) its steps as far as possible.
    pub(super) async fn add(
        &self,
        add: &Add,
        pod: &Arc<PodNetns>,
        shim: ShimConnection<'_>,
    ) -> Result<AddResult, CniError> {
        let _lock = self.locks.lock(&add.key).await;
        shim.check_connected()?;
        self.run_pending_del(&add.key).await?;
        let plan = self.plan_add(add).await?;
        self.admit(&add.member_of.clone().unwrap_or_default(), self.cni_network_of(add), &add.labels)?;
        self.clear_earlier_attachment(&add.key).await?;

        let mut created = CreatedObjects::default();
        let attached = match self.attach(&plan, pod, &mut created, shim).await {
            Ok(attached) => attached,
            Err(error) => {
                self.note_failure(add.pod.as_ref().unwrap_or(&add.key.container), &error);
                return Err(self.undo(&add.key, pod, created, error).await);
            }
        };
        self.forget_failures();

        // A pod with the address of another IPAM plugin gets no DNS names, because other nodes cannot reach
        // it.
        if add.given.is_none()
            && let Some(names) = &self.names
        {
            let addresses: Vec<_> = attached.addresses.iter().map(|assigned| assigned.address).collect();
            names.set_container(&add.key, &addresses, &add.names);
        }
        if is_attached_interface(&add.key.interface) {
            // No DEL follows `weave attach`, so the search for ended containers must run more often now.
            self.attached.notify_one();
        }
        Ok(attached)
    }

    /// Removes the port's state of an earlier ADD whose veth pair is gone. Returns an error if the pod is
    /// still attached.
    async fn clear_earlier_attachment(&self, key: &AttachmentKey) -> Result<(), CniError> {
        let Some(port) = self.stored_port(key).await? else { return Ok(()) };
        let name = port.host_interface.clone();
        let device = self.with_netlink(move |host| find_device(host, &name)).await?;
        if device.is_some_and(|device| device.is_host_end_of(key)) {
            let msg = format!(
                "{key} is attached already, with address {} on {}",
                port.address, port.host_interface
            );
            return Err(CniError::new(ErrorCode::AlreadyAttached, msg).with_details("DEL must come first"));
        }
        self.unmap_ports(key).await?;
        // The allocator keeps the attachment's address, so that this ADD can get it again.
        self.ports.detach(port).await.map_err(|reason| CniError::new(ErrorCode::Kernel, reason.to_string()))
    }

    /// Performs the steps of an ADD, and notes in `created` what must be undone if one fails.
    async fn attach(
        &self,
        plan: &AddPlan<'_>,
        pod: &Arc<PodNetns>,
        created: &mut CreatedObjects,
        shim: ShimConnection<'_>,
    ) -> Result<AddResult, CniError> {
        let port = self.create_veth_and_address(plan, pod, created).await?;
        created.port = Some(port.clone());

        self.ports.attach(port.clone(), plan.add.pod_uid.clone()).await.map_err(|reason| {
            let name = &port.host_interface;
            let key = &plan.add.key;
            CniError::new(ErrorCode::Kernel, format!("cannot set up the port {name} of {key}: {reason}"))
        })?;
        let result = self.configure_pod(plan, pod, &port).await?;

        let bridge = plan.bridge.name.clone();
        let name = port.host_interface;
        let forwarding = self.with_netlink(move |host| wait_for_forwarding(host, &bridge, &name)).await?;
        if forwarding == Forwarding::TimedOut {
            tracing::warn!(container = %plan.add.key, "the bridge does not forward packets to the pod yet");
        }
        if let Some(address) = result.addresses.iter().map(|assigned| assigned.address).find(IpAddr::is_ipv6)
        {
            let pod = Arc::clone(pod);
            if self.blocking(move || wait_for_local_route(pod.netlink(), address)).await
                == Forwarding::TimedOut
            {
                tracing::warn!(container = %plan.add.key, "the pod does not accept IPv6 packets yet");
            }
        }
        shim.check_connected()?;
        Ok(result)
    }

    /// Gives the pod's interface its addresses and routes.
    async fn configure_pod(
        &self,
        plan: &AddPlan<'_>,
        pod: &Arc<PodNetns>,
        port: &PodPort,
    ) -> Result<AddResult, CniError> {
        let InterfacePlan { primary, additional_ipv6 } = plan.interface(port);
        let mut result = plan.result(port, &primary);
        let netns = Arc::clone(pod);
        result.routes = self.blocking(move || configure(&netns, &primary)).await?;

        if plan.needs_dns_route() {
            let pod = Arc::clone(pod);
            let interface = plan.add.key.interface.clone();
            let gateway = plan.gateway;
            self.blocking(move || add_dns_route(&pod, &interface, gateway)).await?;
        }

        if let Some(ipv6) = additional_ipv6 {
            let prefix = family_bits(ipv6.address);
            let address = Address { address: ipv6.address, prefix, gateway: Some(ipv6.gateway) };
            let pod = Arc::clone(pod);
            // A pod whose namespace has IPv6 disabled gets neither the address nor its routes.
            if let Some(routes) = self.blocking(move || add_ipv6(&pod, &ipv6)).await? {
                result.addresses.push(address);
                result.routes.extend(routes);
            }
        }
        plan::check_result(&plan.add.settings, &result.addresses)?;

        if plan.bridge.has_multicast {
            let pod = Arc::clone(pod);
            let interface = plan.add.key.interface.clone();
            let addresses: Vec<_> = result.addresses.iter().map(|assigned| assigned.address).collect();
            self.blocking(move || add_multicast_routes(&pod, &interface, &addresses)).await?;
        }
        Ok(result)
    }

    /// Creates the veth pair and stores the address at the same time. If the device's name is taken, retries
    /// with the next.
    async fn create_veth_and_address(
        &self,
        plan: &AddPlan<'_>,
        pod: &Arc<PodNetns>,
        created: &mut CreatedObjects,
    ) -> Result<PodPort, CniError> {
        let key = &plan.add.key;
        for attempt in 0..MAX_NAME_ATTEMPTS {
            let host_interface = key.host_interface(self.paths.names, attempt);
            let port = plan.port(&host_interface);
            let device = plan.veth(&host_interface);
            let pod = Arc::clone(pod);
            let create = self.with_netlink(move |host| create_veth(host, PodEnd::InPod(&pod), &device));
            let (creation, assigned) = tokio::join!(create, self.assign_address(plan, port, created));
            match creation {
                Ok(()) => {
                    created.device = Some(host_interface);
                    return assigned;
                }
                Err(CreateError::HostNameTaken) => {
                    tracing::info!(container = %key, device = %host_interface, "interface name taken, trying the next");
                    // The next attempt keeps the address, and replaces only the stored port.
                    assigned?;
                }
                Err(CreateError::PodNameTaken) => {
                    let msg = format!("the pod {} already has an interface {}", key.container, key.interface);
                    return Err(CniError::new(ErrorCode::AlreadyAttached, msg));
                }
                // With EXFULL, the kernel reports that the bridge has no free port number.
                Err(CreateError::Kernel(error)) if error.errno() == Some(Errno::XFULL) => {
                    return Err(CniError::new(ErrorCode::Kernel, BRIDGE_FULL));
                }
                Err(CreateError::Kernel(error)) => return Err(error.into()),
            }
        }

        let last = key.host_interface(self.paths.names, MAX_NAME_ATTEMPTS - 1);
        let msg =
            format!("all {MAX_NAME_ATTEMPTS} names for the device of {key} are taken, the last is {last}");
        Err(CniError::new(ErrorCode::Kernel, msg)
            .with_details("does another program create devices named vethwepl…?"))
    }

    /// Assigns an address, or takes that of the other IPAM plugin. Stores it together with the port, after
    /// the description and the network.
    async fn assign_address(
        &self,
        plan: &AddPlan<'_>,
        port: PortPlan,
        created: &mut CreatedObjects,
    ) -> Result<PodPort, CniError> {
        let key = &plan.add.key;
        let description = self.description_of(plan.add).await?;
        let (member_of, cni_network) = (network_to_store(plan.add), self.cni_network_of(plan.add));
        if description.is_some() || member_of.is_some() || cni_network.is_some() {
            created.may_have_file = true;
            let only_description =
                || Attachment::new(key.clone(), self.now(), AttachmentKind::DescriptionOnly);
            let earlier = self.read_attachment(key).await.unwrap_or_else(only_description);
            let description = description.or(earlier.description);
            let has_rights = description.is_some() || member_of.is_some();
            let attachment = Attachment { description, member_of, cni_network, ..earlier };
            match self.write_attachment(attachment.clone()).await {
                // The name alone is no reason to fail. The store finds the disk's fault, reports it, and notices its end.
                Err(_) if !has_rights => self.files.remember(attachment),
                written => written?,
            }
        }

        let Some(given) = &plan.add.given else {
            let allocation = self
                .allocate_for(Some(&key.container), key, plan.add.settings.address, Some(port.clone()))
                .await?;
            created.generation = Some(allocation.generation);
            return Ok(port.at(allocation.address));
        };

        let port = port.at(given.address);
        created.may_have_file = true;
        let earlier = self.read_attachment(key).await;
        let (description, member_of, cni_network) =
            earlier.map(|file| (file.description, file.member_of, file.cni_network)).unwrap_or_default();
        let kind = AttachmentKind::ExternalPod { network: plan.add.network.clone(), port: port.clone() };
        let attachment = Attachment::new(key.clone(), plan.add.begun.clone(), kind);
        self.write_attachment(Attachment { description, member_of, cni_network, ..attachment }).await?;
        Ok(port)
    }
}
