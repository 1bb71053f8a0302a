//! Reads the section `runtimeConfig`, in which the runtime passes the values of capabilities.

use serde_json::{Map, Value};
use weave_cni::log::warn;
use weave_proto::local::cni::CniError;

use super::section::Section;
use super::{Dns, unsupported};

/// The capabilities by which a runtime requests a MAC address or a range for the pod.
const UNSUPPORTED_CAPABILITIES: [&str; 2] = ["mac", "ipranges"];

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

    /// Returns the addresses of the capability `ips`.
    pub(super) fn into_ips(self) -> Result<Vec<String>, CniError> {
        Ok(Section::new("runtimeConfig.", self.0).take("ips")?.unwrap_or_default())
    }
}

/// Converts the keys of an object and of its nested objects to lower case. containerd writes `Servers` where
/// CRI-O writes `servers`.
fn lower_case(object: Map<String, Value>) -> Map<String, Value> {
    let mut lowered = Map::new();
    for (key, mut value) in object {
        if let Value::Object(inner) = value {
            value = Value::Object(lower_case(inner));
        }
        lowered.insert(key.to_lowercase(), value);
    }
    lowered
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
