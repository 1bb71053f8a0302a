//! Creates and removes the interfaces of Docker's containers, which Docker calls endpoints.
//!
//! Docker requests an address, then an interface, and then moves the interface into the container and
//! configures it itself. The first request names only the MAC address. So the key of the attachment is
//! derived from the MAC address. Later requests name the endpoint's ID, which is stored with the port.
//!
//! A container has one endpoint per network, but Docker refuses a second interface whose address is inside a
//! route of the first. So the veth pair of a further endpoint stays unused on the node, and the firewall
//! translates its address.

mod addresses;
mod names;
mod ports;

use std::net::IpAddr;
use std::sync::Arc;

use weave_ipam::{Allocation, PortPlan};
use weave_proto::Names;
use weave_proto::labels::ContainerLabels;
use weave_proto::local::cni::{AttachmentKey, CniError, ErrorCode, PodPort};
use weave_proto::networks::Network;

pub use self::names::ContainerNames;
use super::attachments::{Attachment, AttachmentKind, Endpoint, FileError, JoinedEndpoint};
use super::device::MAX_NAME_ATTEMPTS;
use super::docker_names::{NETWORK, endpoint_port, has_endpoint_id, is_endpoint, key_of, pod_name};
use super::locks::KeyGuard;
pub use super::port_reservations::PortBinding;
use super::veth::{CreateError, PodEnd, VethPlan, create_veth};
use super::{AddressAllocator, BridgeInfo, Cni, PortManager};

/// The prefix of an interface's name until Docker moves it into the container.
const TEMPORARY_PREFIX: &str = "vethdock";

/// Docker shows this many characters of an ID.
const SHORT_ID_LEN: usize = 12;

/// The interface that an endpoint has in its container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndpointInterface {
    /// Its own, which Docker must move into the container.
    Own {
        /// Its present name on the node.
        name: String,
        /// Whether Docker has requested an IPv6 address for it.
        has_ipv6: bool,
    },
    /// That of an earlier endpoint of the container.
    Shared {
        /// The network of that endpoint.
        network: Network,
        /// Whether Docker has moved the interface into the container. Before version 28, a start does that only after
        /// all endpoints have joined.
        is_in_container: bool,
        /// Whether it has an IPv6 address.
        has_ipv6: bool,
    },
}

/// An endpoint whose attachment is locked.
struct LockedEndpoint {
    key: AttachmentKey,
    /// `None` until Docker has requested the interface.
    port: Option<PodPort>,
    _lock: KeyGuard,
}

/// Returns the name that the container's end of a veth pair has while it is on the node.
fn temporary_name(names: &Names, host_interface: &str) -> String {
    host_interface.replacen(names.host_interface_prefix, TEMPORARY_PREFIX, 1)
}

/// Returns an error for Docker, which shows only its text. It does not count as a fault of the node.
fn failed(reason: impl std::fmt::Display) -> CniError {
    CniError::new(ErrorCode::Internal, reason.to_string())
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Waits until containers can be attached, and returns the bridge with the node's address.
    ///
    /// # Errors
    /// Returns an error that says what the agent waits for.
    pub async fn ready_bridge(&self) -> Result<(BridgeInfo, IpAddr), CniError> {
        self.has_started.subscribe().wait_for(|has_started| *has_started).await.map_err(failed)?;
        let bridge = self.ports.wait_for_bridge().await.map_err(|reason| self.not_ready(reason))?;
        let address = bridge.address.ok_or_else(|| self.not_ready("the bridge has no address yet"))?;
        Ok((bridge, address))
    }

    /// Returns whether containers can use the agent's DNS server now.
    pub fn offers_dns(&self) -> bool {
        self.ports.bridge().is_ok_and(|bridge| bridge.dns_domain.is_some())
    }

    /// Removes what a failed request has created. Only logs its own failure, so that Docker shows the first
    /// error. The regular search for ended containers retries. The caller holds the attachment's lock.
    async fn undo_endpoint(&self, key: &AttachmentKey) {
        if let Err(error) = self.detach_now_locked(key).await {
            tracing::warn!(container = %key, %error, "cannot remove an incomplete endpoint");
        }
    }

    fn endpoint_attachment(&self, key: &AttachmentKey) -> Attachment {
        Attachment::new(key.clone(), self.now(), AttachmentKind::Endpoint(Endpoint::default()))
    }

    /// Creates the veth pair of an endpoint whose address was requested with this MAC address, and activates
    /// its firewall rules.
    ///
    /// # Errors
    /// Returns an error if the bridge is not ready, the address is not this endpoint's, or the kernel
    /// refuses. The address is freed only if the creation of a new port has failed.
    pub async fn create_endpoint(
        &self,
        id: &str,
        address: IpAddr,
        mac: [u8; 6],
        network: Network,
    ) -> Result<(), CniError> {
        let (bridge, _) = self.ready_bridge().await?;
        let key = key_of(mac);
        let _lock = self.locks.lock(&key).await;
        let allocation = self.addresses.lookup(key.clone()).await?;
        let Some(allocation) = allocation.filter(|allocation| allocation.address == address) else {
            return Err(failed(format!("weave has not assigned {address} to this container")));
        };

        if allocation.port.is_none() {
            // Docker reports the labels only after the start.
            self.admit(&network, None, &ContainerLabels::new())?;
            self.store_network(&key, network).await?;
        }
        match allocation.port {
            // Docker repeats a request if the agent has restarted meanwhile.
            Some(port) if has_endpoint_id(&port, id) => self.ports.attach(port, None).await.map_err(failed),
            Some(_) => Err(failed(format!("another container has {address}"))),
            None => match self.create_port(&key, id, mac, &bridge).await {
                Ok(()) => {
                    self.forget_failures();
                    Ok(())
                }
                Err(error) => {
                    self.note_failure(&key.container, &error);
                    self.undo_endpoint(&key).await;
                    Err(error)
                }
            },
        }
    }

    async fn create_port(
        &self,
        key: &AttachmentKey,
        id: &str,
        mac: [u8; 6],
        bridge: &BridgeInfo,
    ) -> Result<(), CniError> {
        for attempt in 0..MAX_NAME_ATTEMPTS {
            let host_interface = key.host_interface(self.paths.names, attempt);
            let device = VethPlan {
                key: key.clone(),
                network: NETWORK.to_owned(),
                begun: self.now(),
                pod_interface: temporary_name(self.paths.names, &host_interface),
                host_interface: host_interface.clone(),
                pod_mac: mac,
                bridge: bridge.index,
                mtu: bridge.mtu,
            };
            match self.with_netlink(move |host| create_veth(host, PodEnd::OnNode, &device)).await {
                Ok(()) => {}
                Err(CreateError::HostNameTaken | CreateError::PodNameTaken) => continue,
                Err(CreateError::Kernel(error)) => return Err(error.into()),
            }

            let port = endpoint_port(id, host_interface, mac);
            let allocation = self.addresses.allocate(key.clone(), None, Some(port.clone())).await?;
            tracing::info!(container = %key, address = %allocation.address, "attached a container of Docker");
            let attached = self.ports.attach(port.at(allocation.address), None).await;
            return attached.map_err(|reason| CniError::new(ErrorCode::Kernel, reason.to_string()));
        }
        Err(failed(format!("all {MAX_NAME_ATTEMPTS} names for the device of {key} are taken")))
    }

    /// Notes that an endpoint belongs to the network namespace `sandbox`, if Docker names one, and whether
    /// its network `is_internal`. Returns its interface there.
    pub async fn join_endpoint(
        &self,
        id: &str,
        sandbox: Option<&str>,
        is_internal: bool,
    ) -> Result<EndpointInterface, CniError> {
        let unknown = || failed(format!("weave has no endpoint {id}"));
        let endpoint = self.lock_endpoint_by_id(id).await?.ok_or_else(unknown)?;
        let port = endpoint.port.as_ref().ok_or_else(unknown)?;
        let key = &endpoint.key;

        let own = self.read_attachment(key).await.unwrap_or_else(|| self.endpoint_attachment(key));
        let has_ipv6 = own.is_ipv6_endpoint();
        let shared = self.interface_to_share(key, sandbox).await?;
        if shared.as_ref().is_some_and(|shared| shared.is_ipv6_endpoint() != has_ipv6) {
            return Err(failed(
                "a container's networks of weave share one interface: give IPv6 to all of them, or to none",
            ));
        }

        let has_interface = shared.is_none();
        let joined = JoinedEndpoint {
            id: id.to_owned(),
            sandbox: sandbox.map(str::to_owned),
            has_interface,
            is_internal,
        };
        let kind = AttachmentKind::Endpoint(Endpoint { has_ipv6, joined: Some(joined) });
        self.write_attachment(Attachment { kind, ..own }).await?;

        let Some(shared) = shared else {
            let name = temporary_name(self.paths.names, &port.host_interface);
            return Ok(EndpointInterface::Own { name, has_ipv6 });
        };
        self.start_translation(key, id, port).await?;
        let is_internal = shared.joined().is_some_and(|joined| joined.is_internal);
        let network = shared.member_of.clone().unwrap_or_else(|| Network::unnamed("", is_internal));
        Ok(EndpointInterface::Shared {
            network,
            is_in_container: self.is_in_container(&shared.key).await?,
            has_ipv6,
        })
    }

    /// Returns the other endpoint whose interface is in the same network namespace. Without a namespace,
    /// nothing shows that two endpoints belong to one container.
    async fn interface_to_share(
        &self,
        key: &AttachmentKey,
        sandbox: Option<&str>,
    ) -> Result<Option<Arc<Attachment>>, FileError> {
        let Some(sandbox) = sandbox else { return Ok(None) };
        let all = self.try_list_attachments().await?;
        Ok(all.into_iter().find(|other| other.key != *key && other.is_interface_of(sandbox)))
    }

    /// Makes the firewall translate the address of an endpoint that shares another one's interface.
    ///
    /// The node knows Docker's ports by their names, and updates its
    /// [translations](crate::attachments::AttachmentFiles::translations) when a port changes. Docker reports the container's
    /// name only after the start, so the port has the endpoint's short ID until then.
    async fn start_translation(&self, key: &AttachmentKey, id: &str, port: &PodPort) -> Result<(), CniError> {
        let name = match &port.pod {
            Some(name) => name.clone(),
            None => pod_name(&format!("{id:.SHORT_ID_LEN$}")),
        };
        self.store_port_name(key, port, name).await?;
        self.ports.update_containers().await.map_err(failed)
    }

    async fn store_port_name(
        &self,
        key: &AttachmentKey,
        port: &PodPort,
        name: String,
    ) -> Result<(), CniError> {
        let port = PortPlan { pod: Some(name), ..PortPlan::from(port.clone()) };
        self.addresses.allocate(key.clone(), None, Some(port)).await?;
        Ok(())
    }

    /// Returns the ID of each selected endpoint that shares an interface, with the ID of that interface's endpoint.
    pub async fn sharing_endpoints(
        &self,
        is_selected: impl Fn(&str) -> bool,
    ) -> Result<Vec<(String, String)>, CniError> {
        let all = self.try_list_attachments().await?;
        let pairs = all.iter().filter_map(|file| {
            let own = file.joined().filter(|joined| is_selected(&joined.id))?;
            Some((own.id.clone(), file.shared_interface(&all)?.joined()?.id.clone()))
        });
        Ok(pairs.collect())
    }

    /// Removes an endpoint with its names and its address. Succeeds if there is none.
    pub async fn delete_endpoint(&self, id: &str) -> Result<(), CniError> {
        self.remove_endpoint_if(|allocation| has_id(allocation, id)).await
    }

    async fn remove_endpoint_if(&self, matches: impl Fn(&Allocation) -> bool) -> Result<(), CniError> {
        let Some(endpoint) = self.lock_endpoint(matches).await? else { return Ok(()) };
        self.detach_now_locked(&endpoint.key).await
    }

    async fn lock_endpoint_by_id(&self, id: &str) -> Result<Option<LockedEndpoint>, CniError> {
        self.lock_endpoint(|allocation| has_id(allocation, id)).await
    }

    /// Finds the endpoint that `matches`, and locks its attachment. `None` if there is no such endpoint.
    async fn lock_endpoint(
        &self,
        matches: impl Fn(&Allocation) -> bool,
    ) -> Result<Option<LockedEndpoint>, CniError> {
        let allocations = self.addresses.list().await?;
        let found =
            allocations.into_iter().find(|allocation| is_endpoint(&allocation.key) && matches(allocation));
        let Some(Allocation { key, .. }) = found else { return Ok(None) };

        let lock = self.locks.lock(&key).await;
        // Meanwhile, the endpoint may have ended, and another one with its MAC address may have the key.
        let allocation = self.addresses.lookup(key.clone()).await?.filter(matches);
        Ok(allocation.map(|allocation| LockedEndpoint { key, port: allocation.port, _lock: lock }))
    }
}

fn has_id(allocation: &Allocation, id: &str) -> bool {
    allocation.port.as_ref().is_some_and(|port| has_endpoint_id(port, id))
}
