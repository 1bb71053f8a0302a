//! Host ports: ports of the node that lead to a pod.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::AttachmentKey;
use crate::port_mapping::PortMapping;

/// Gives an attached pod its host ports, in place of any earlier ones. They end with the attachment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapPorts {
    /// The container's interface.
    pub key: AttachmentKey,
    /// Its host ports.
    pub host_ports: HostPorts,
}

/// The host ports of one attachment. The agent also stores them in this form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostPorts {
    /// The pod's addresses, at most one of each family.
    pub addresses: Vec<IpAddr>,
    /// The ports that lead to these addresses.
    pub mappings: Vec<PortMapping>,
}
