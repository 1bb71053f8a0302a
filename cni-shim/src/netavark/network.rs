//! Checks a network of podman, and converts it to a CNI configuration.

use serde::Deserialize;
use serde_json::{Map, Value};
use weave_cni::log::warn;
use weave_proto::local::cni::{CniError, ErrorCode};
use weave_proto::networks;

use super::{CNI_VERSION, NETWORK, unsupported};
use crate::conf::{self, Conf};

const DNS_ENABLED: &str = "dns_enabled";
const INTERNAL: &str = "internal";
const IPAM_OPTIONS: &str = "ipam_options";

/// The options of a network. They are keys of the CNI configuration, too.
const OPTIONS: [&str; 3] = ["mtu", "runDir", "dataDir"];

/// The key in a network's `ipam_options` that gives its containers the agent's DNS server. podman clears
/// `dns_enabled` in a network without its IPAM, and its saved networks have this key.
pub(super) const AGENT_DNS: &str = "weave_dns";

/// A network, as netavark passes it. It is untyped, because `create` must check and return also the settings
/// of later versions of podman.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct Network(pub(super) Map<String, Value>);

impl Network {
    /// Checks a new network, and returns it with podman's DNS server and IPAM switched off. That IPAM would
    /// refuse `podman run --ip`.
    pub(super) fn create(self) -> Result<Value, CniError> {
        // Refuse invalid options now, and not only when the first container starts.
        self.to_conf()?;
        let Self(mut settings) = self;
        if let Some((key, value)) = settings.iter().find(|(key, value)| !is_supported(key, value)) {
            return Err(unsupported(&format!("the setting {key} {value} for a network")));
        }

        let mut ipam_options = Map::new();
        ipam_options.insert("driver".to_owned(), "none".into());
        if settings.get(DNS_ENABLED) == Some(&Value::Bool(true)) {
            ipam_options.insert(AGENT_DNS.to_owned(), "true".into());
        }
        settings.insert(DNS_ENABLED.to_owned(), Value::Bool(false));
        settings.insert(IPAM_OPTIONS.to_owned(), Value::Object(ipam_options));
        Ok(Value::Object(settings))
    }

    /// Returns whether the network was created with DNS, which the agent's server then provides.
    pub(super) fn has_agent_dns(&self) -> bool {
        self.0.get(IPAM_OPTIONS).is_some_and(|options| options[AGENT_DNS] == "true")
    }

    /// Returns the CNI configuration with the network's options.
    pub(super) fn to_conf(&self) -> Result<Conf, CniError> {
        let mut conf = Map::new();
        conf.insert("cniVersion".to_owned(), CNI_VERSION.into());
        conf.insert("name".to_owned(), NETWORK.into());

        for (key, value) in self.options() {
            if !OPTIONS.contains(&key.as_str()) {
                let msg = format!("a network of weave has no option {key:?}, only {}", OPTIONS.join(", "));
                return Err(CniError::new(ErrorCode::UnsupportedField, msg));
            }
            conf.insert(key, with_number_parsed(value));
        }
        let conf = conf::parse(Value::Object(conf).to_string().as_bytes())?;
        Ok(Conf { member_of: self.identity(), ..conf })
    }

    /// Returns the network as the agent separates it. podman may name a new network only after `create`.
    fn identity(&self) -> Option<networks::Network> {
        let name = self.0.get("name")?.as_str()?.to_owned();
        Some(networks::Network { name, is_internal: self.0.get(INTERNAL) == Some(&Value::Bool(true)) })
    }

    /// Returns the values of `podman network create --opt`.
    fn options(&self) -> Map<String, Value> {
        match self.0.get("options") {
            Some(Value::Object(options)) => options.clone(),
            None | Some(Value::Null) => Map::new(),
            Some(other) => {
                warn(format_args!("ignoring the network's options: {other} is not an object"));
                Map::new()
            }
        }
    }
}

/// Converts a text of digits to a number, because podman passes all options as text. Other values stay as
/// they are, and [`conf::parse`] reports those of a wrong type.
fn with_number_parsed(value: Value) -> Value {
    if let Value::String(text) = &value
        && let Ok(number) = text.parse::<u32>()
    {
        return number.into();
    }
    value
}

/// Returns whether weave can provide a setting of a new network. Unknown ones must be unset.
fn is_supported(key: &str, value: &Value) -> bool {
    match key {
        "name" | "id" | "driver" | "created" | "labels" | "options" | DNS_ENABLED | INTERNAL => true,
        // The agent takes the place of podman's own IPAM, but cannot get addresses from a DHCP server.
        IPAM_OPTIONS => value["driver"] != "dhcp",
        _ => is_unset(value),
    }
}

/// Returns whether a setting is null, false or empty. Any number counts as set.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::Number(_) => false,
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(object) => object.is_empty(),
    }
}
