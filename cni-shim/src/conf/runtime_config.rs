//! Reads the section `runtimeConfig`, in which the runtime passes the values of capabilities.

use serde::Deserialize;
use serde_json::{Map, Value};
use weave_cni::log::warn;
use weave_proto::local::cni::{CniError, PortMapping};

use super::section::Section;
use super::{Dns, PortRequest, unsupported};

/// The capabilities by which a runtime requests a MAC address or a range for the pod.
const UNSUPPORTED_CAPABILITIES: [&str; 2] = ["mac", "ipranges"];

/// An element of the capability `portMappings`.
#[derive(Deserialize)]
struct RawPortMapping {
    #[serde(rename = "hostport")]
    host_port: i64,
    #[serde(rename = "containerport")]
    container_port: i64,
    protocol: Option<String>,
    #[serde(rename = "hostip")]
    host_address: Option<String>,
}

/// The section, with all keys in lower case.
pub(super) struct RuntimeConfig(Map<String, Value>);

impl RuntimeConfig {
    pub(super) fn new(object: Map<String, Value>) -> Self {
        Self(lower_case(object))
    }

    /// Returns the settings of the capability `dns`. `None` if there are none.
    pub(super) fn dns(&self) -> Option<Dns> {
        let value = self.0.get("dns")?;
        let dns = Dns {
            nameservers: dns_list(value, "servers"),
            search: dns_list(value, "searches"),
            options: dns_list(value, "options"),
            ..Dns::default()
        };
        if dns.is_empty() { None } else { Some(dns) }
    }

    /// Returns the error for the first of the [`UNSUPPORTED_CAPABILITIES`] that the runtime uses.
    pub(super) fn unsupported_request(&self) -> Option<CniError> {
        let (key, value) = UNSUPPORTED_CAPABILITIES.into_iter().find_map(|key| self.0.get_key_value(key))?;
        let remedy = "remove the capability: the agent chooses MAC addresses and ranges";
        Some(unsupported(&format!("runtimeConfig.{key}"), value, remedy))
    }

    /// Returns the ports of the capability `portMappings`.
    pub(super) fn host_ports(&self) -> Result<Vec<PortMapping>, CniError> {
        let raw: Option<Vec<RawPortMapping>> =
            Section::new("runtimeConfig.", self.0.clone()).take("portmappings")?;
        let mut mappings = Vec::new();
        for RawPortMapping { host_port, container_port, protocol, host_address } in raw.unwrap_or_default() {
            let protocol = protocol.as_deref().unwrap_or("tcp");
            let host_address = host_address.as_deref().unwrap_or_default();
            mappings
                .push(PortRequest { protocol, host_address, host_port, container_port, count: 1 }.check()?);
        }
        Ok(mappings)
    }

    /// Returns the addresses of the capability `ips`.
    pub(super) fn into_ips(self) -> Result<Vec<String>, CniError> {
        Ok(Section::new("runtimeConfig.", self.0).take("ips")?.unwrap_or_default())
    }
}

/// Converts the keys of an object and of its nested objects to lower case. containerd writes `Servers` where
/// CRI-O writes `servers`.
fn lower_case(object: Map<String, Value>) -> Map<String, Value> {
    object.into_iter().map(|(key, value)| (key.to_lowercase(), lower_nested_keys(value))).collect()
}

fn lower_nested_keys(value: Value) -> Value {
    match value {
        Value::Object(inner) => Value::Object(lower_case(inner)),
        Value::Array(elements) => elements.into_iter().map(lower_nested_keys).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => value,
    }
}

/// Returns the strings in the list at `key` of the capability `dns`.
///
/// Values of other types are skipped with a warning. The plugin only copies these settings into its result,
/// so they need not keep a pod from starting.
fn dns_list(dns: &Value, key: &str) -> Vec<String> {
    let values = match dns.get(key) {
        None | Some(Value::Null) => return Vec::new(),
        Some(Value::Array(values)) => values,
        Some(other) => {
            warn(format_args!("ignoring runtimeConfig.dns.{key}: {other} is not a list"));
            return Vec::new();
        }
    };

    let mut strings = Vec::new();
    for value in values {
        match value.as_str() {
            Some(text) => strings.push(text.to_owned()),
            None => warn(format_args!("ignoring {value} in runtimeConfig.dns.{key}: it is not a string")),
        }
    }
    strings
}
