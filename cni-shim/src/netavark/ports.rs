//! Publishes the ports of a podman container with the standard CNI plugin `portmap`. On a host without it, the
//! agent maps them.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weave_proto::local::cni::{self, CniError, ErrorCode};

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

/// The network configuration for `portmap`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct PortmapConf<'a> {
    cni_version: &'static str,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    prev_result: Option<&'a Value>,
    runtime_config: RuntimeConfig<'a>,
    /// Whether `portmap` masquerades connections from localhost and from the container itself. They could not
    /// use the published port otherwise.
    snat: bool,
    #[serde(rename = "type")]
    plugin: &'static str,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct RuntimeConfig<'a> {
    port_mappings: Vec<CniPortMapping<'a>>,
}

/// One published port, in the form of the CNI capability `portMappings`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CniPortMapping<'a> {
    container_port: u16,
    #[serde(rename = "hostIP")]
    host_ip: &'a str,
    host_port: u16,
    protocol: &'a str,
}

impl PortMapping {
    /// Returns one mapping per protocol and port. A range that would exceed port 65535 ends there.
    pub(super) fn to_cni(&self) -> Vec<CniPortMapping<'_>> {
        let mut mappings = Vec::new();
        let port_pairs = (self.host_port..=u16::MAX).zip(self.container_port..=u16::MAX);
        for (host_port, container_port) in port_pairs.take(self.range.max(1).into()) {
            for protocol in self.protocol.split(',') {
                mappings.push(CniPortMapping { container_port, host_ip: &self.host_ip, host_port, protocol });
            }
        }
        mappings
    }
}

fn has_portmap(environment: &Environment) -> bool {
    Delegate::find("portmap", environment, &[]).is_ok()
}

/// Returns the ports that the agent must map: none if the host has `portmap`.
pub(super) fn for_agent(
    mappings: &[PortMapping],
    environment: &Environment,
) -> Result<Vec<cni::PortMapping>, CniError> {
    let mut checked = Vec::new();
    if has_portmap(environment) {
        return Ok(checked);
    }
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

/// Publishes the ports. `portmap` finds the container's addresses in `prev_result`, the result of ADD.
pub(super) fn publish(
    mappings: &[PortMapping],
    environment: &Environment,
    prev_result: &Value,
) -> Result<(), CniError> {
    call_portmap(Verb::Add, mappings, environment, Some(prev_result))
}

/// Removes the published ports.
pub(super) fn unpublish(mappings: &[PortMapping], environment: &Environment) -> Result<(), CniError> {
    call_portmap(Verb::Del, mappings, environment, None)
}

/// Does nothing without ports, or without `portmap`.
fn call_portmap(
    verb: Verb,
    mappings: &[PortMapping],
    environment: &Environment,
    prev_result: Option<&Value>,
) -> Result<(), CniError> {
    let port_mappings: Vec<_> = mappings.iter().flat_map(PortMapping::to_cni).collect();
    if port_mappings.is_empty() || !has_portmap(environment) {
        return Ok(());
    }

    let conf = PortmapConf {
        cni_version: CNI_VERSION,
        // `portmap` has one chain per container and name. So each network of a container needs its own name.
        name: format!("{NETWORK}-{}", environment.key.interface),
        prev_result,
        runtime_config: RuntimeConfig { port_mappings },
        snat: true,
        plugin: "portmap",
    };
    let input = serde_json::to_vec(&conf).map_err(|error| {
        CniError::new(ErrorCode::Internal, format!("cannot encode the configuration of portmap: {error}"))
    })?;
    Delegate::find("portmap", environment, &input)?.forward(verb)
}
