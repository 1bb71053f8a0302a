//! Stores the host ports of pods in their attachments' files, and passes them to the [`PortManager`].

use rtnetlink::LinkUnspec;
use weave_kernel::ChangeRequest;
use weave_proto::local::cni::{AttachmentKey, CniError, ErrorCode, HostPorts, MapPorts};

use super::attachments::{Attachment, AttachmentKind};
use super::device_settings::{route_localnet, set_device};
use super::{AddressAllocator, Cni, PortManager};

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Gives an attached pod its host ports. They work when the method returns.
    pub(super) async fn map_ports(&self, request: &MapPorts) -> Result<(), CniError> {
        let MapPorts { key, host_ports } = request;
        let _lock = self.locks.lock(key).await;
        let Some(port) = self.stored_port(key).await? else {
            return Err(CniError::new(ErrorCode::UnknownContainer, format!("{key} is not attached")));
        };

        self.route_loopback_to(port.host_interface).await?;
        let new_file = || Attachment::new(key.clone(), self.now(), AttachmentKind::DescriptionOnly);
        let attachment = self.read_attachment(key).await.unwrap_or_else(new_file);
        self.store_host_ports(attachment, Some(host_ports.clone())).await
    }

    /// Lets the node's connections to 127.0.0.1 reach a pod's port. They are routed before they get another source address.
    pub(super) async fn route_loopback_to(&self, host_interface: String) -> Result<(), CniError> {
        let message =
            set_device(LinkUnspec::new_with_name(&host_interface).append_extra_attribute(route_localnet()));
        let change = ChangeRequest::modify(format!("set route_localnet on {host_interface}"), message);
        self.with_netlink(move |host| host.apply(vec![change])).await?;
        Ok(())
    }

    /// Removes the host ports of an attachment, if it has any. The caller holds its lock.
    pub(super) async fn unmap_ports(&self, key: &AttachmentKey) -> Result<(), CniError> {
        match self.read_attachment(key).await {
            Some(attachment) if attachment.host_ports.is_some() => {
                let stored = self.store_host_ports(attachment, None).await;
                self.release_ports(key).await;
                stored
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) async fn store_host_ports(
        &self,
        attachment: Attachment,
        host_ports: Option<HostPorts>,
    ) -> Result<(), CniError> {
        self.write_attachment(Attachment { host_ports, ..attachment }).await?;
        self.update_host_ports().await
    }

    /// Makes the kernel match the files. If they cannot be listed, the host ports stay as they are.
    pub(super) async fn update_host_ports(&self) -> Result<(), CniError> {
        // Otherwise an older list could reach the kernel after a newer one.
        let _turn = self.host_ports_update.lock().await;
        let mut attachments = self.try_list_attachments().await?;
        attachments.sort_by_key(|attachment| attachment.begun.nanoseconds);
        let pods = attachments.iter().filter_map(|attachment| attachment.host_ports.clone()).collect();
        self.ports
            .set_host_ports(pods)
            .await
            .map_err(|reason| CniError::new(ErrorCode::Kernel, reason.to_string()))
    }
}
