//! The requests of Docker to its drivers, with the field names of libnetwork's `remote.md` and `ipam.md`.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use serde::Deserialize;
use serde_json::{Map, Value};
use weave_cni_server::endpoints::PortBinding;
use weave_proto::local::cni::mac_from_text;

use super::bindings;

/// The body of a call. Its fields differ by call and by the version of Docker, which sends an unused one
/// empty, as `null`, or not at all.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Request {
    pool: Option<String>,
    sub_pool: Option<String>,
    v6: Option<bool>,
    #[serde(rename = "PoolID")]
    pool_id: Option<String>,
    #[serde(rename = "IPv4Data")]
    ipv4_pools: Option<Vec<NetworkPool>>,
    address: Option<String>,
    #[serde(rename = "NetworkID")]
    network_id: Option<String>,
    #[serde(rename = "EndpointID")]
    endpoint_id: Option<String>,
    interface: Option<Interface>,
    sandbox_key: Option<String>,
    /// The protocol does not fix the keys or the types of the values.
    options: Option<Map<String, Value>>,
}

/// A pool of a new network.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkPool {
    address_space: Option<String>,
}

/// The interface of a new endpoint.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Interface {
    address: Option<String>,
    mac_address: Option<String>,
}

impl Request {
    /// Parses a body. For a call without arguments, Docker sends nothing or `null`. Both give a request
    /// without fields.
    pub(super) fn parse(body: &[u8]) -> Result<Self> {
        if body.trim_ascii().is_empty() {
            return Ok(Self::default());
        }
        let request: Option<Self> = serde_json::from_slice(body).context("the request is invalid")?;
        Ok(request.unwrap_or_default())
    }

    /// Returns the subnet of `docker network create --subnet`.
    pub(super) fn subnet(&self) -> Option<&str> {
        non_empty(self.pool.as_deref())
    }

    /// Returns whether the network is created with `--ip-range`, which Docker sends as `SubPool`.
    pub(super) fn has_ip_range(&self) -> bool {
        non_empty(self.sub_pool.as_deref()).is_some()
    }

    pub(super) fn is_for_ipv6(&self) -> bool {
        self.v6 == Some(true)
    }

    pub(super) fn pool_id(&self) -> Option<&str> {
        self.pool_id.as_deref()
    }

    /// Returns the address space of a new network's first IPv4 pool.
    pub(super) fn address_space(&self) -> Option<&str> {
        self.ipv4_pools.as_ref()?.first()?.address_space.as_deref()
    }

    pub(super) fn is_internal(&self) -> bool {
        self.option("com.docker.network.internal").is_some_and(is_set)
    }

    /// Returns the options of `docker network create --opt`.
    pub(super) fn driver_options(&self) -> Option<&Map<String, Value>> {
        self.option("com.docker.network.generic")?.as_object()
    }

    pub(super) fn address(&self) -> Result<IpAddr> {
        parse_address(self.address.as_deref())
    }

    /// Returns the address of `docker run --ip` or `--ip6`.
    pub(super) fn wanted_address(&self) -> Result<Option<IpAddr>> {
        if non_empty(self.address.as_deref()).is_none() {
            return Ok(None);
        }
        self.address().map(Some)
    }

    /// Returns the MAC address in a `RequestAddress`. Only the request for a container has one.
    pub(super) fn requester_mac(&self) -> Result<Option<[u8; 6]>> {
        let text = self.option("com.docker.network.endpoint.macaddress").and_then(Value::as_str);
        non_empty(text).map(parse_mac).transpose()
    }

    /// Returns the container's name in a `RequestAddress`. Only recent versions of Docker send it.
    pub(super) fn requester_name(&self) -> Option<&str> {
        self.option("com.docker.network.endpoint.name")?.as_str()
    }

    /// Returns the network's ID. It is empty if the request has none, and such a network has no options.
    pub(super) fn network_id(&self) -> &str {
        self.network_id.as_deref().unwrap_or_default()
    }

    pub(super) fn endpoint_id(&self) -> Result<&str> {
        non_empty(self.endpoint_id.as_deref()).context("the request has no EndpointID")
    }

    pub(super) fn interface_mac(&self) -> Result<[u8; 6]> {
        let text = self.interface.as_ref().and_then(|interface| interface.mac_address.as_deref());
        parse_mac(non_empty(text).context("the request has no MacAddress")?)
    }

    pub(super) fn interface_address(&self) -> Result<IpAddr> {
        parse_address(self.interface.as_ref().and_then(|interface| interface.address.as_deref()))
    }

    /// Returns the path of the container's network namespace.
    pub(super) fn sandbox_key(&self) -> Option<&str> {
        non_empty(self.sandbox_key.as_deref())
    }

    /// Returns the ports that the container wants to publish.
    pub(super) fn port_bindings(&self) -> Result<Vec<PortBinding>> {
        bindings::parse(self.option("com.docker.network.portmap").unwrap_or(&Value::Null))
    }

    fn option(&self, name: &str) -> Option<&Value> {
        self.options.as_ref()?.get(name)
    }
}

fn non_empty(field: Option<&str>) -> Option<&str> {
    field.filter(|text| !text.is_empty())
}

fn parse_mac(text: &str) -> Result<[u8; 6]> {
    mac_from_text(text).with_context(|| format!("{text:?} is not a MAC address"))
}

/// Parses an address, with or without a prefix length. The error quotes the field as JSON.
fn parse_address(field: Option<&str>) -> Result<IpAddr> {
    let address = field.and_then(|text| text.split('/').next()?.parse().ok());
    address.with_context(|| format!("{} is not an address", Value::from(field)))
}

/// Returns false for the zero values that Docker sends for an unused option.
fn is_set(option: &Value) -> bool {
    match option {
        Value::Null => false,
        Value::Bool(is_set) => *is_set,
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Number(_) | Value::Object(_) => true,
    }
}

#[cfg(test)]
mod properties;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_body_and_null_are_requests_without_fields() {
        for body in ["", "\n", "null", "null\n", "{}"] {
            assert_eq!(Request::parse(body.as_bytes()).unwrap().pool_id(), None, "{body:?}");
        }
    }

    #[test]
    fn unknown_and_null_fields_are_ignored() {
        let body = br#"{"PoolID":"weave","Options":null,"DiscoveryType":1}"#;
        assert_eq!(Request::parse(body).unwrap().pool_id(), Some("weave"));
    }

    #[test]
    fn malformed_mac_address_differs_from_a_missing_one() {
        let body = br#"{"Options":{"com.docker.network.endpoint.macaddress":"zz"}}"#;
        assert!(Request::parse(body).unwrap().requester_mac().is_err());
        assert_eq!(Request::default().requester_mac().unwrap(), None);
    }

    #[test]
    fn malformed_body_is_an_error() {
        for body in [r#"{"PoolID":"#, "not JSON", "{} {}", "7", r#"{"PoolID":7}"#] {
            assert!(Request::parse(body.as_bytes()).is_err(), "{body:?}");
        }
    }
}
