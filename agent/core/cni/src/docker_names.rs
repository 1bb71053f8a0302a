//! Defines the keys and names by which the attachments of Docker differ from those of CNI runtimes.
//!
//! An *attachment* is one interface of one container, which Docker calls an *endpoint*. Both kinds share one
//! stored format, which has only the fields of CNI. These functions map Docker's values to those fields.
//! Released versions read and write that format, so the mapping must stay.

use weave_ipam::PortPlan;
use weave_proto::local::cni::{AttachmentKey, PodPort, mac_to_text};

/// The network's name in files and aliases. A container runtime that cleans up its own networks keeps these
/// attachments.
pub(super) const NETWORK: &str = "weave-docker";
/// How the container ID of an endpoint ends. No ID of CNI has an `@`.
const ID_SUFFIX: &str = "@docker";
/// Precedes a container's name where a port has the namespace and name of a pod.
const POD_PREFIX: &str = "docker/";

/// Returns the key of the endpoint with this MAC address. Docker's first request names neither the container
/// nor the interface. So the MAC address identifies the endpoint, and the interface's name is a placeholder.
pub(super) fn key_of(mac: [u8; 6]) -> AttachmentKey {
    AttachmentKey { container: mac_to_text(mac).replace(':', "") + ID_SUFFIX, interface: "eth0".to_owned() }
}

/// Returns whether an attachment belongs to Docker.
pub(super) fn is_endpoint(key: &AttachmentKey) -> bool {
    key.container.ends_with(ID_SUFFIX)
}

/// Returns the port of the endpoint `id`, without a name. Docker names no network namespace when it creates
/// an endpoint, so the stored port has the ID in that place.
pub(super) fn endpoint_port(id: &str, host_interface: String, mac: [u8; 6]) -> PortPlan {
    PortPlan { host_interface, mac, netns: id.to_owned(), pod: None }
}

/// Returns the ID that [`endpoint_port`] has stored. `None` if the attachment is not Docker's, or if it was
/// recovered from the kernel, which does not have the ID.
pub(super) fn endpoint_id<'a>(key: &AttachmentKey, port: &'a PodPort) -> Option<&'a str> {
    if is_endpoint(key) && !port.netns.is_empty() { Some(&port.netns) } else { None }
}

/// Returns whether this is the port of the endpoint `id`.
pub(super) fn has_endpoint_id(port: &PodPort, id: &str) -> bool {
    port.netns == id
}

/// Returns what the port of a container has in place of a pod's name.
pub(super) fn pod_name(container_name: &str) -> String {
    format!("{POD_PREFIX}{container_name}")
}

/// Returns the name of a port's container. `None` if the port is not Docker's, or has no name yet.
pub(super) fn container_name(port: &PodPort) -> Option<&str> {
    port.pod.as_ref()?.strip_prefix(POD_PREFIX)
}
