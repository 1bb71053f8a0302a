//! Assigns and frees the addresses of Docker's endpoints.
//!
//! Docker requests the address before it creates the endpoint, and names only the interface's MAC address.

use std::net::IpAddr;

use weave_proto::local::cni::{AttachmentKey, CniError, mac_to_text};

use super::failed;
use crate::attachments::{Attachment, AttachmentKind, Endpoint};
use crate::device::find_device;
use crate::docker_names::key_of;
use crate::{AddressAllocator, Cni, PortManager};

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Assigns an address to the interface with this MAC address: `wanted`, the former one of the container
    /// `name`, or any.
    ///
    /// # Errors
    /// Returns an error if the address is not available, or a running container has the MAC address.
    pub async fn request_address(
        &self,
        mac: [u8; 6],
        wanted: Option<IpAddr>,
        name: Option<&str>,
    ) -> Result<IpAddr, CniError> {
        let key = key_of(mac);
        let _lock = self.locks.lock(&key).await;
        if self.addresses.lookup(key.clone()).await?.is_some() {
            if self.is_in_container(&key).await? {
                let mac = mac_to_text(mac);
                return Err(failed(format!("another container of this node has the MAC address {mac}")));
            }
            self.detach_now_locked(&key).await?;
        }

        // With the file, the address is freed after a reboot, also if no interface follows.
        if let Err(error) = self.write_attachment(self.endpoint_attachment(&key)).await {
            let error = CniError::from(error);
            self.note_failure(&key.container, &error);
            return Err(error);
        }
        match self.allocate_for(name, &key, wanted, None).await {
            Ok(allocation) => Ok(allocation.address),
            Err(error) => {
                self.undo_endpoint(&key).await;
                Err(error.into())
            }
        }
    }

    /// Returns whether Docker has moved the interface of an endpoint into a container.
    pub(super) async fn is_in_container(&self, key: &AttachmentKey) -> Result<bool, CniError> {
        let Some(port) = self.stored_port(key).await? else { return Ok(false) };
        let device = self.with_netlink(move |host| find_device(host, &port.host_interface)).await?;
        Ok(device.is_some_and(|device| device.peer_netns.is_some()))
    }

    /// Notes that an interface also gets IPv6. Returns the address that [`Self::request_address`] has
    /// assigned.
    ///
    /// # Errors
    /// Returns an error if there is none, or the attachment's file cannot be written.
    pub async fn request_ipv6(&self, mac: [u8; 6]) -> Result<IpAddr, CniError> {
        let key = key_of(mac);
        let _lock = self.locks.lock(&key).await;
        let Some(allocation) = self.addresses.lookup(key.clone()).await? else {
            return Err(failed("the container has no IPv4 address of weave, which it needs"));
        };
        let kind = AttachmentKind::Endpoint(Endpoint { has_ipv6: true, joined: None });
        self.write_attachment(Attachment::new(key.clone(), self.now(), kind)).await?;
        Ok(allocation.address)
    }

    /// Frees an address for which no interface was created. Any other address was freed with its endpoint,
    /// and may belong to another container now.
    pub async fn release_address(&self, address: IpAddr) -> Result<(), CniError> {
        self.remove_endpoint_if(|allocation| allocation.address == address && allocation.port.is_none()).await
    }
}
