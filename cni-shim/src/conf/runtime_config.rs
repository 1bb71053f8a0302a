//! Reads the section `runtimeConfig`, in which the runtime passes the values of capabilities.

use serde_json::{Map, Value};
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
            nameservers: string_list(value, "servers"),
            search: string_list(value, "searches"),
            options: string_list(value, "options"),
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

/// Converts all keys to lower case. containerd writes `Servers` where CRI-O writes `servers`.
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

/// Returns the strings in the list at `key`. Ignores values of other types.
fn string_list(object: &Value, key: &str) -> Vec<String> {
    let Some(Value::Array(values)) = object.get(key) else { return Vec::new() };
    values.iter().filter_map(Value::as_str).map(str::to_owned).collect()
}
