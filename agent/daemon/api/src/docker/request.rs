//! The requests of Docker to its drivers, with the field names of libnetwork's `remote.md` and `ipam.md`.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use serde_json::{Map, Value};
use weave_proto::local::cni::mac_from_text;

/// The body of a call. Its fields differ by call and by the version of Docker, so each is read when it is
/// needed.
pub(super) struct Request(Value);

impl Request {
    /// Parses a body. Some calls have none, which gives a request without fields.
    pub(super) fn parse(body: &[u8]) -> Self {
        Self(serde_json::from_slice(body).unwrap_or(Value::Null))
    }

    /// Returns the subnet of `docker network create --subnet`.
    pub(super) fn subnet(&self) -> Option<&str> {
        non_empty(&self.0["Pool"])
    }

    pub(super) fn has_ip_range(&self) -> bool {
        !is_unset(&self.0["SubPool"])
    }

    pub(super) fn is_for_ipv6(&self) -> bool {
        self.0["V6"] == true
    }

    pub(super) fn pool_id(&self) -> Option<&str> {
        self.0["PoolID"].as_str()
    }

    /// Returns the address space of a new network's first IPv4 pool.
    pub(super) fn address_space(&self) -> Option<&str> {
        self.0["IPv4Data"][0]["AddressSpace"].as_str()
    }

    pub(super) fn is_internal(&self) -> bool {
        !is_unset(self.option("com.docker.network.internal"))
    }

    /// Returns the options of `docker network create --opt`.
    pub(super) fn driver_options(&self) -> Option<&Map<String, Value>> {
        self.option("com.docker.network.generic").as_object()
    }

    pub(super) fn address(&self) -> Result<IpAddr> {
        parse_address(&self.0["Address"])
    }

    /// Returns the address of `docker run --ip` or `--ip6`.
    pub(super) fn wanted_address(&self) -> Result<Option<IpAddr>> {
        if is_unset(&self.0["Address"]) {
            return Ok(None);
        }
        self.address().map(Some)
    }

    /// Returns the MAC address in a `RequestAddress`. Only the request for a container has one.
    pub(super) fn requester_mac(&self) -> Option<[u8; 6]> {
        mac_from_text(self.option("com.docker.network.endpoint.macaddress").as_str()?)
    }

    /// Returns the container's name in a `RequestAddress`. Only recent versions of Docker send it.
    pub(super) fn requester_name(&self) -> Option<&str> {
        self.option("com.docker.network.endpoint.name").as_str()
    }

    pub(super) fn endpoint_id(&self) -> Result<&str> {
        non_empty(&self.0["EndpointID"]).context("the request has no EndpointID")
    }

    pub(super) fn interface_mac(&self) -> Option<[u8; 6]> {
        mac_from_text(self.0["Interface"]["MacAddress"].as_str()?)
    }

    pub(super) fn interface_address(&self) -> Result<IpAddr> {
        parse_address(&self.0["Interface"]["Address"])
    }

    /// Returns the path of the container's network namespace.
    pub(super) fn sandbox_key(&self) -> Option<&str> {
        self.0["SandboxKey"].as_str()
    }

    pub(super) fn publishes_ports(&self) -> bool {
        !is_unset(self.option("com.docker.network.portmap"))
    }

    fn option(&self, name: &str) -> &Value {
        &self.0["Options"][name]
    }
}

fn non_empty(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

/// Parses an address, with or without a prefix length.
fn parse_address(value: &Value) -> Result<IpAddr> {
    let text = value.as_str().and_then(|text| text.split('/').next());
    text.and_then(|text| text.parse().ok()).with_context(|| format!("{value} is not an address"))
}

/// Returns whether a field is missing, or has the zero value that Docker sends for an unused option.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Number(_) | Value::Object(_) => false,
    }
}
