//! Stores the host ports of pods in their attachments' files, and passes them to the [`PortManager`].

use std::collections::BTreeSet;
use std::sync::Arc;

use rtnetlink::LinkUnspec;
use weave_kernel::ChangeRequest;
use weave_proto::local::cni::{AttachmentKey, CniError, ErrorCode, HostPorts, MapPorts};

use super::attachments::{Attachment, AttachmentKind};
use super::device_settings::{route_localnet, set_device};
use super::docker_names::is_endpoint;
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
        self.store_host_ports(attachment, host_ports.clone()).await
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
        let (files, owned_key) = (self.files.clone(), key.clone());
        let had_ports = self.blocking(move || files.remove_host_ports(&owned_key)).await?;
        if !had_ports {
            return Ok(());
        }
        let updated = self.update_host_ports().await;
        self.release_ports(key).await;
        updated
    }

    pub(super) async fn store_host_ports(
        &self,
        attachment: Attachment,
        host_ports: HostPorts,
    ) -> Result<(), CniError> {
        self.write_attachment(Attachment { host_ports: Some(host_ports), ..attachment }).await?;
        self.update_host_ports().await
    }

    /// Makes the kernel match the files. If they cannot be listed, the host ports stay as they are.
    pub(super) async fn update_host_ports(&self) -> Result<(), CniError> {
        // Otherwise an older list could reach the kernel after a newer one.
        let _turn = self.host_ports_update.lock().await;
        let pods = published(&self.try_list_attachments().await?);
        self.ports
            .set_host_ports(pods)
            .await
            .map_err(|reason| CniError::new(ErrorCode::Kernel, reason.to_string()))
    }
}

/// Returns the host ports that are in force, the oldest first.
///
/// podman requests a container's ports for each of its networks. They lead to the oldest attachment, because a UDP
/// server replies from that one's address. A container that has only internal networks publishes nothing.
fn published(attachments: &[Arc<Attachment>]) -> Vec<HostPorts> {
    let mut requests: Vec<_> =
        attachments.iter().filter_map(|file| Some((file.as_ref(), file.host_ports.as_ref()?))).collect();
    requests.sort_by_key(|(file, _)| file.begun.nanoseconds);
    let is_internal = |file: &Attachment| file.member_of.as_ref().is_some_and(|network| network.is_internal);
    // Docker's driver has decided about internal networks already.
    let open: BTreeSet<_> = requests
        .iter()
        .filter(|(file, _)| is_endpoint(&file.key) || !is_internal(file))
        .map(|(file, _)| &file.key.container)
        .collect();

    let mut served = BTreeSet::new();
    let mut published = Vec::new();
    for (file, HostPorts { addresses, mappings }) in requests {
        let container = &file.key.container;
        let mut addresses = addresses.clone();
        addresses.retain(|address| served.insert((container, mappings, address.is_ipv6())));
        if open.contains(container) && !addresses.is_empty() {
            published.push(HostPorts { addresses, mappings: mappings.clone() });
        }
    }
    published
}

#[cfg(test)]
mod tests {
    use weave_proto::local::cni::{BootTime, PortMapping, PortProtocol};
    use weave_proto::networks::Network;

    use super::*;

    /// Returns the addresses to which a port leads. Each attachment is a container, its age and whether its network is internal.
    fn targets(attachments: &[(&str, u8, bool)]) -> Vec<String> {
        let file = |&(container, number, is_internal): &(&str, u8, bool)| {
            let key = AttachmentKey { container: container.to_owned(), interface: format!("eth{number}") };
            let begun = BootTime { boot: String::new(), nanoseconds: number.into() };
            let mapping = PortMapping {
                protocol: PortProtocol::Udp,
                host_address: None,
                host_port: 53,
                container_port: 53,
                count: 1,
            };
            let addresses = vec![[10, 32, 0, number].into()];
            Arc::new(Attachment {
                host_ports: Some(HostPorts { addresses, mappings: vec![mapping] }),
                member_of: Some(Network { name: number.to_string(), is_internal }),
                ..Attachment::new(key, begun, AttachmentKind::DescriptionOnly)
            })
        };
        let published = published(&Vec::from_iter(attachments.iter().map(file)));
        published.iter().flat_map(|ports| &ports.addresses).map(ToString::to_string).collect()
    }

    #[test]
    fn ports_lead_to_the_oldest_attachment_of_each_container() {
        assert_eq!(targets(&[("a", 2, false), ("a", 1, true), ("b", 3, false)]), ["10.32.0.1", "10.32.0.3"]);
    }

    #[test]
    fn container_of_only_internal_networks_publishes_nothing() {
        assert_eq!(targets(&[("a", 1, true), ("a", 2, true), ("b", 3, false)]), ["10.32.0.3"]);
    }
}
