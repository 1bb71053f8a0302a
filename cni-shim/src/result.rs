//! Converts results of ADD between the JSON formats of all CNI versions.
//!
//! [`CniResult`] has the fields of version 1.1.0. Unknown fields that other plugins added to interfaces and routes are
//! kept.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use weave_proto::local::cni::{AddResult, Address, CniError, Device, ErrorCode, Route, mac_to_text};

use crate::conf::{Dns, Version};

/// A result of ADD: of this plugin, of an earlier one in the chain, or of another IPAM plugin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct CniResult {
    pub(crate) interfaces: Vec<Interface>,
    pub(crate) ips: Vec<Ip>,
    pub(crate) routes: Vec<ResultRoute>,
    pub(crate) dns: Dns,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Interface {
    pub(crate) name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) mac: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mtu: Option<u32>,
    /// The path of the network namespace. Empty for an interface on the node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) sandbox: String,
    #[serde(flatten)]
    pub(crate) others: Map<String, Value>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Ip {
    /// With the prefix length, such as `10.32.0.2/32`.
    pub(crate) address: String,
    pub(crate) gateway: Option<IpAddr>,
    /// An index into [`CniResult::interfaces`].
    pub(crate) interface: Option<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ResultRoute {
    pub(crate) dst: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) gw: Option<IpAddr>,
    /// For instance the fields that version 1.1.0 added: mtu, advmss, priority, table, scope.
    #[serde(flatten)]
    pub(crate) others: Map<String, Value>,
}

/// The addresses of one family in versions 0.1.0 and 0.2.0.
#[derive(Debug, Deserialize)]
struct OldIp {
    ip: String,
    gateway: Option<IpAddr>,
    #[serde(default)]
    routes: Vec<ResultRoute>,
}

impl CniResult {
    pub(crate) fn from_attached(attached: &AddResult, netns: &str) -> Self {
        let interface = |device: &Device, sandbox: &str| Interface {
            name: device.name.clone(),
            mac: mac_to_text(device.mac),
            mtu: device.mtu,
            sandbox: sandbox.to_owned(),
            others: Map::new(),
        };
        let interfaces = vec![
            interface(&attached.bridge, ""),
            interface(&attached.host, ""),
            interface(&attached.pod, netns),
        ];
        let pod = interfaces.len() - 1;
        Self {
            interfaces,
            ips: attached.addresses.iter().map(|address| Ip::new(address, Some(pod))).collect(),
            routes: attached.routes.iter().map(ResultRoute::from).collect(),
            dns: Dns::default(),
        }
    }

    /// Returns the result of an IPAM plugin, which has no interfaces.
    pub(crate) fn from_addresses(addresses: &[Address], routes: &[Route]) -> Self {
        Self {
            ips: addresses.iter().map(|address| Ip::new(address, None)).collect(),
            routes: routes.iter().map(ResultRoute::from).collect(),
            ..Self::default()
        }
    }

    /// Parses a result of any version.
    pub(crate) fn read(value: &Value) -> Result<Self, CniError> {
        let invalid = |error: serde_json::Error| {
            CniError::new(ErrorCode::Decode, format!("cannot read the earlier result: {error}"))
        };
        let mut result = Self::deserialize(without_nulls(value)).map_err(invalid)?;
        for family in ["ip4", "ip6"] {
            let Some(old) = value.get(family).filter(|old| !old.is_null()) else { continue };
            let old = OldIp::deserialize(without_nulls(old)).map_err(invalid)?;
            result.ips.push(Ip { address: old.ip, gateway: old.gateway, interface: None });
            result.routes.extend(old.routes);
        }
        Ok(result)
    }

    /// Appends this result to that of an earlier plugin in the chain.
    pub(crate) fn appended_to(mut self, mut earlier: Self) -> Self {
        let offset = earlier.interfaces.len();
        for ip in &mut self.ips {
            ip.interface = ip.interface.map(|position| position + offset);
        }
        earlier.interfaces.append(&mut self.interfaces);
        earlier.ips.append(&mut self.ips);
        earlier.routes.append(&mut self.routes);
        if !self.dns.is_empty() {
            earlier.dns = self.dns;
        }
        earlier
    }

    pub(crate) fn to_json(&self, version: Version) -> Value {
        let mut document = json!({ "cniVersion": version.text() });
        if version < Version::V0_3 {
            // The oldest versions have no lists, but one address per family.
            for (key, v6) in [("ip4", false), ("ip6", true)] {
                if let Some(ip) = self.ips.iter().find(|ip| is_v6(&ip.address) == v6) {
                    document[key] = self.to_old_json(ip);
                }
            }
        } else {
            if !self.interfaces.is_empty() {
                document["interfaces"] = self.interfaces.iter().map(|one| one.to_json(version)).collect();
            }
            document["ips"] = self.ips.iter().map(|ip| ip.to_json(version)).collect();
            if !self.routes.is_empty() {
                document["routes"] = self.routes.iter().map(|route| route.to_json(version)).collect();
            }
        }
        if !self.dns.is_empty() {
            document["dns"] = json!(self.dns);
        }
        document
    }

    /// Returns an address and the routes of its family in the format of 0.1.0 and 0.2.0.
    fn to_old_json(&self, ip: &Ip) -> Value {
        let mut old = json!({ "ip": ip.address });
        if let Some(gateway) = ip.gateway {
            old["gateway"] = json!(gateway);
        }
        let is_same_family = |route: &&ResultRoute| is_v6(&route.dst) == is_v6(&ip.address);
        let routes: Vec<_> = self.routes.iter().filter(is_same_family).collect();
        if !routes.is_empty() {
            old["routes"] = routes.iter().map(|route| route.to_json(Version::V0_3)).collect();
        }
        old
    }
}

impl Ip {
    fn new(address: &Address, interface: Option<usize>) -> Self {
        let Address { address, prefix, gateway } = address;
        Self { address: format!("{address}/{prefix}"), gateway: *gateway, interface }
    }

    fn to_json(&self, version: Version) -> Value {
        let mut document = json!({ "address": self.address });
        if version < Version::V1_0 {
            document["version"] = json!(if is_v6(&self.address) { "6" } else { "4" });
        }
        if let Some(gateway) = self.gateway {
            document["gateway"] = json!(gateway);
        }
        if let Some(interface) = self.interface {
            document["interface"] = json!(interface);
        }
        document
    }
}

impl Interface {
    fn to_json(&self, version: Version) -> Value {
        let mut one = self.clone();
        if version < Version::V1_1 {
            one.mtu = None;
            one.others.retain(|key, _| key != "socketPath" && key != "pciID");
        }
        json!(one)
    }
}

impl From<&Route> for ResultRoute {
    fn from(route: &Route) -> Self {
        Self { dst: route.dst.to_string(), gw: route.gw, others: Map::new() }
    }
}

impl ResultRoute {
    fn to_json(&self, version: Version) -> Value {
        let mut one = self.clone();
        if version < Version::V1_1 {
            let new_fields = ["mtu", "advmss", "priority", "table", "scope"];
            one.others.retain(|key, _| !new_fields.contains(&key.as_str()));
        }
        json!(one)
    }
}

/// Removes keys whose value is null: plugins in Go write null for an empty list.
fn without_nulls(value: &Value) -> Value {
    let mut value = value.clone();
    if let Some(map) = value.as_object_mut() {
        map.retain(|_, inner| !inner.is_null());
    }
    value
}

fn is_v6(cidr: &str) -> bool {
    cidr.contains(':')
}

#[cfg(test)]
mod tests;
