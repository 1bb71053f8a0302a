//! Converts results of ADD between the JSON formats of all CNI versions.
//!
//! [`CniResult`] has the fields of version 1.1.0. Unknown fields that other plugins added to interfaces and
//! routes are kept.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use weave_proto::local::cni::{AddResult, Address, CniError, Device, ErrorCode, Route, mac_to_text};

use crate::conf::Dns;
use crate::version::Version;

/// The fields that version 1.1.0 added to an interface, except `mtu`.
const INTERFACE_FIELDS_1_1: [&str; 2] = ["socketPath", "pciID"];
/// The fields that version 1.1.0 added to a route.
const ROUTE_FIELDS_1_1: [&str; 5] = ["mtu", "advmss", "priority", "table", "scope"];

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
#[derive(Debug, Serialize, Deserialize)]
struct OldIp {
    ip: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway: Option<IpAddr>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    routes: Vec<ResultRoute>,
}

/// A result as it is printed. Each version has only some of the fields.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct ResultDocument<'a> {
    cni_version: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    ip4: Option<OldIp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ip6: Option<OldIp>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    interfaces: Vec<Interface>,
    /// `None` before version 0.3.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    ips: Option<Vec<IpDocument<'a>>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    routes: Vec<ResultRoute>,
    #[serde(skip_serializing_if = "Dns::is_empty")]
    dns: Dns,
}

/// An [`Ip`] as it is printed.
#[derive(Debug, Serialize)]
struct IpDocument<'a> {
    address: &'a str,
    /// `None` since version 1.0.0.
    #[serde(rename = "version", skip_serializing_if = "Option::is_none")]
    family: Option<Family>,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway: Option<IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    interface: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
enum Family {
    #[serde(rename = "4")]
    V4,
    #[serde(rename = "6")]
    V6,
}

impl Family {
    /// Returns the family of an address or a range. Texts of other plugins are passed on without parsing.
    fn of(cidr: &str) -> Self {
        if cidr.contains(':') { Self::V6 } else { Self::V4 }
    }
}

impl CniResult {
    /// Returns the result for a pod in the namespace `netns` that the agent has attached.
    pub(crate) fn from_attached(attached: &AddResult, netns: &str) -> Self {
        let interfaces = vec![
            Interface::from(&attached.bridge),
            Interface::from(&attached.host),
            Interface { sandbox: netns.to_owned(), ..Interface::from(&attached.pod) },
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
        // Versions before 0.3.0 have these keys instead of `ips` and `routes`.
        for family in ["ip4", "ip6"] {
            let Some(old) = value.get(family).filter(|old| !old.is_null()) else { continue };
            let old = OldIp::deserialize(without_nulls(old)).map_err(invalid)?;
            result.ips.push(Ip { address: old.ip, gateway: old.gateway, interface: None });
            result.routes.extend(old.routes);
        }
        Ok(result)
    }

    /// Appends this result to that of an earlier plugin in the chain. Its DNS settings, if it has any,
    /// replace the earlier ones.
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

    /// Returns the result in the format of `version`, with sorted keys.
    pub(crate) fn to_json(&self, version: Version) -> Value {
        let mut document = ResultDocument {
            cni_version: version.text(),
            dns: self.dns.clone(),
            ..ResultDocument::default()
        };
        if version < Version::V0_3 {
            // The oldest versions have no lists, but one address per family.
            document.ip4 = self.old_ip(Family::V4);
            document.ip6 = self.old_ip(Family::V6);
        } else {
            document.interfaces =
                self.interfaces.iter().map(|interface| interface.for_version(version)).collect();
            document.ips = Some(self.ips.iter().map(|ip| ip.for_version(version)).collect());
            document.routes = self.routes.iter().map(|route| route.for_version(version)).collect();
        }
        json!(document)
    }

    /// Returns the first address and the routes of a family, in the format of 0.1.0 and 0.2.0.
    fn old_ip(&self, family: Family) -> Option<OldIp> {
        let ip = self.ips.iter().find(|ip| Family::of(&ip.address) == family)?;
        let routes = self.routes.iter().filter(|route| Family::of(&route.dst) == family);
        Some(OldIp {
            ip: ip.address.clone(),
            gateway: ip.gateway,
            // A route has the same fields in all versions before 1.1.0.
            routes: routes.map(|route| route.for_version(Version::V0_3)).collect(),
        })
    }
}

impl Ip {
    fn new(address: &Address, interface: Option<usize>) -> Self {
        let Address { address, prefix, gateway } = address;
        Self { address: format!("{address}/{prefix}"), gateway: *gateway, interface }
    }

    fn for_version(&self, version: Version) -> IpDocument<'_> {
        let family = if version < Version::V1_0 { Some(Family::of(&self.address)) } else { None };
        IpDocument { address: &self.address, family, gateway: self.gateway, interface: self.interface }
    }
}

impl From<&Device> for Interface {
    fn from(device: &Device) -> Self {
        Self { name: device.name.clone(), mac: mac_to_text(device.mac), mtu: device.mtu, ..Self::default() }
    }
}

impl Interface {
    /// Returns a copy without the fields that `version` lacks.
    fn for_version(&self, version: Version) -> Self {
        let mut interface = self.clone();
        if version < Version::V1_1 {
            interface.mtu = None;
            interface.others.retain(|key, _| !INTERFACE_FIELDS_1_1.contains(&key.as_str()));
        }
        interface
    }
}

impl From<&Route> for ResultRoute {
    fn from(route: &Route) -> Self {
        Self { dst: route.dst.to_string(), gw: route.gw, others: Map::new() }
    }
}

impl ResultRoute {
    /// Returns a copy without the fields that `version` lacks.
    fn for_version(&self, version: Version) -> Self {
        let mut route = self.clone();
        if version < Version::V1_1 {
            route.others.retain(|key, _| !ROUTE_FIELDS_1_1.contains(&key.as_str()));
        }
        route
    }
}

/// Removes the top-level keys whose value is null: plugins in Go write null for an empty list.
fn without_nulls(value: &Value) -> Value {
    let mut value = value.clone();
    if let Some(map) = value.as_object_mut() {
        map.retain(|_, inner| !inner.is_null());
    }
    value
}

#[cfg(test)]
mod tests;
