//! Converts the published ports of a podman container to host ports, which the agent maps.

use serde::Deserialize;
use weave_proto::local::cni::{self, CniError};

use crate::conf::PortRequest;

/// Published ports, as netavark passes them.
#[derive(Debug, Deserialize)]
pub(super) struct PortMapping {
    container_port: u16,
    host_port: u16,
    host_ip: String,
    /// One or more, separated by commas.
    protocol: String,
    /// The number of consecutive ports. For podman, 0 means a single port, like 1.
    range: u16,
}

/// Returns the ports that the agent must map.
pub(super) fn for_agent(mappings: &[PortMapping]) -> Result<Vec<cni::PortMapping>, CniError> {
    let mut checked = Vec::new();
    for mapping in mappings {
        for protocol in mapping.protocol.split(',') {
            let request = PortRequest {
                protocol,
                host_address: &mapping.host_ip,
                host_port: mapping.host_port.into(),
                container_port: mapping.container_port.into(),
                count: mapping.range.max(1),
            };
            checked.push(request.check()?);
        }
    }
    Ok(checked)
}
