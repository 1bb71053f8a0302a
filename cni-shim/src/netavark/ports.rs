//! Converts the published ports of a podman container to host ports, which the agent maps.

use serde::Deserialize;
use serde_json::json;
use weave_proto::local::cni::{self, CniError};

use super::{CNI_VERSION, NETWORK};
use crate::conf::PortRequest;
use crate::delegate::Delegate;
use crate::env::{Environment, Verb};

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

/// Removes the rules with which the CNI plugin `portmap` has published the ports of a container that started
/// under weave 0.6.0. They would lead these ports to the next container with its address.
pub(super) fn remove_portmap_rules(
    mappings: &[PortMapping],
    environment: &Environment,
) -> Result<(), CniError> {
    // `portmap` does nothing without a mapping, but finds its rules by the container and the network's name.
    let Some(first) = mappings.first() else { return Ok(()) };
    let protocol = first.protocol.split(',').next();
    let mapping =
        json!({"hostPort": first.host_port, "containerPort": first.container_port, "protocol": protocol});
    let conf = json!({
        "cniVersion": CNI_VERSION,
        "name": format!("{NETWORK}-{}", environment.key.interface),
        "type": "portmap",
        "runtimeConfig": {"portMappings": [mapping]},
    });
    let input = conf.to_string();
    match Delegate::find("portmap", environment, input.as_bytes()) {
        Ok(portmap) => portmap.forward(Verb::Del),
        Err(_not_installed) => Ok(()),
    }
}
