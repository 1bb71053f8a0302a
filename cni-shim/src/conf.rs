//! Parses the network configuration on standard input.
//!
//! The CNI specification demands that plugins ignore unknown keys. A known key with a value that weave does not support
//! is an error, because the operator would not notice that the setting has no effect.

use std::io::Read;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use weave_proto::Cidr;
use weave_proto::local::cni::{
    AttachmentKey, CniError, DATA_DIR, ErrorCode, MAX_LINE, RUN_DIR, Route, Settings,
};

use crate::env::is_cni_name;

/// All versions of the CNI specification, oldest first.
pub(crate) const VERSIONS: [&str; 7] = ["0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// An index into [`VERSIONS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version(usize);

impl Version {
    /// The first version with chains of plugins, and with interfaces in a result.
    pub(crate) const V0_3: Self = Self(2);
    /// The first version with CHECK.
    pub(crate) const V0_4: Self = Self(4);
    /// The first version whose results do not name the address family.
    pub(crate) const V1_0: Self = Self(5);
    /// The first version with GC, STATUS and the MTU of an interface.
    pub(crate) const V1_1: Self = Self(6);
    pub(crate) const NEWEST: Self = Self(VERSIONS.len() - 1);

    /// Parses a version, which must be one of [`VERSIONS`]. An empty text means the oldest.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = if text.is_empty() { VERSIONS[0] } else { text };
        VERSIONS.iter().position(|&version| version == text).map(Self)
    }

    pub(crate) const fn text(self) -> &'static str {
        VERSIONS[self.0]
    }
}

#[derive(Debug)]
pub(crate) struct Conf {
    pub(crate) version: Version,
    pub(crate) network: String,
    pub(crate) settings: Settings,
    /// The gateway in results of `weave-ipam`. `None` means the node's address on the bridge.
    pub(crate) gateway: Option<IpAddr>,
    /// The IPAM plugin to call. `None` means that the agent assigns the address.
    pub(crate) delegate: Option<String>,
    pub(crate) dns: Option<Dns>,
    pub(crate) run_dir: PathBuf,
    pub(crate) data_dir: PathBuf,
    pub(crate) prev_result: Option<Value>,
    /// For GC: the attachments that containers use.
    pub(crate) valid: Vec<AttachmentKey>,
    /// The error for a setting of the plugin that weave does not support. Only ADD returns it.
    pub(crate) unsupported_setting: Option<CniError>,
    /// The error for a request of the runtime that weave does not support. Only ADD returns it.
    pub(crate) unsupported_request: Option<CniError>,
    /// The addresses that the runtime requests by the capability `ips`.
    pub(crate) ips: Vec<String>,
}

impl Conf {
    /// Returns the settings with the address that the runtime requests, if any. A prefix length is ignored.
    ///
    /// The request is in the capability `ips`, or else in `argument`: the value of `IP` in CNI_ARGS (CONVENTIONS.md of CNI). It
    /// is an IPv4 address, an IPv6 address, or both. The IPv6 address ends with the IPv4 address, so it requests that one too.
    ///
    /// # Errors
    /// Returns an error if an address is invalid, or if there are several that are not such a pair.
    pub(crate) fn requested_settings(&self, argument: Option<&str>) -> Result<Settings, CniError> {
        let text = match (self.ips.as_slice(), argument) {
            ([], None) => return Ok(self.settings.clone()),
            ([], Some(argument)) => argument.to_owned(),
            (ips, _) => ips.join(","),
        };
        let parse = |text: &str| text.parse::<IpAddr>().ok().or_else(|| Some(split_prefix(text)?.0));
        let addresses: Option<Vec<_>> = text.split(',').map(parse).collect();
        let embedded = |ipv6: Ipv6Addr| ipv6.octets().last_chunk::<4>().copied().map(IpAddr::from);
        let (address, ipv6_address) = match addresses.as_deref() {
            Some(&[ipv4 @ IpAddr::V4(_)]) => (Some(ipv4), None),
            Some(&[IpAddr::V6(ipv6)]) => (embedded(ipv6), Some(ipv6.into())),
            Some(&[ipv4, IpAddr::V6(ipv6)] | &[IpAddr::V6(ipv6), ipv4]) if embedded(ipv6) == Some(ipv4) => {
                (Some(ipv4), Some(ipv6.into()))
            }
            _ => {
                let error = invalid(format!("cannot use the requested address {text:?}"));
                return Err(error.with_details("request one address, such as 10.32.0.9"));
            }
        };
        Ok(Settings { address, ipv6_address, ..self.settings.clone() })
    }
}

/// A JSON object of the configuration, and its place for error messages: empty, or `ipam.`.
struct Section {
    path: &'static str,
    object: Map<String, Value>,
}

impl Section {
    /// Removes a key and returns its value. `None` if it is missing or null.
    fn take<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>, CniError> {
        let Some(value) = self.object.remove(key).filter(|value| !value.is_null()) else { return Ok(None) };
        let text = value.to_string();
        serde_json::from_value(value).map(Some).map_err(|error| {
            let msg = format!("cannot read {}{key} in the configuration: {error}", self.path);
            CniError::new(ErrorCode::Decode, msg).with_details(format!("it is {}", shortened(&text)))
        })
    }
}

fn shortened(text: &str) -> String {
    /// Enough to find the value in a file.
    const MAX_SHOWN: usize = 60;
    if text.chars().count() <= MAX_SHOWN {
        text.to_owned()
    } else {
        text.chars().take(MAX_SHOWN).chain(['…']).collect()
    }
}

/// Keys of this plugin that the CNI specification does not define.
const OWN_KEYS: [&str; 7] = ["bridge", "mtu", "hairpinMode", "isGateway", "ipMasq", "runDir", "dataDir"];

/// Returns a warning for each unknown key that resembles one of [`OWN_KEYS`], such as `MTU` or `hairpin`.
pub(crate) fn warnings(input: &[u8]) -> Vec<String> {
    let Ok(object) = serde_json::from_slice::<Map<String, Value>>(input) else { return Vec::new() };

    let mut warnings = Vec::new();
    for key in object.keys() {
        if !OWN_KEYS.contains(&key.as_str())
            && let Some(own) = OWN_KEYS.into_iter().find(|own| resembles(key, own))
        {
            warnings.push(format!("the key {key:?} of the configuration is ignored: did you mean {own:?}?"));
        }
    }
    warnings
}

/// Returns true if two keys differ only in case, `_` and `-`, or if one contains the other.
fn resembles(key: &str, own: &str) -> bool {
    let normalized = |key: &str| key.to_lowercase().replace(['_', '-'], "");
    let key = normalized(key);
    let own = normalized(own);
    // A short key may be a part of others by chance.
    key == own || (key.len() > 4 && (key.contains(&own) || own.contains(&key)))
}

/// The section `ipam`, if the agent assigns the address.
#[derive(Debug, Default)]
struct RawIpam {
    subnet: Option<String>,
    gateway: Option<IpAddr>,
    routes: Option<Vec<RawRoute>>,
}

#[derive(Debug, Deserialize)]
struct RawRoute {
    dst: String,
    gw: Option<IpAddr>,
}

#[derive(Debug, Deserialize)]
struct RawAttachment {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

impl From<RawAttachment> for AttachmentKey {
    fn from(raw: RawAttachment) -> Self {
        Self { container: raw.container, interface: raw.ifname }
    }
}

/// Reads standard input, up to [`MAX_LINE`] bytes.
pub(crate) fn read_input() -> Result<Vec<u8>, CniError> {
    let mut input = Vec::new();
    let limit = MAX_LINE as u64;
    let read = std::io::stdin().lock().take(limit + 1).read_to_end(&mut input);
    read.map_err(|error| {
        CniError::new(ErrorCode::Io, format!("cannot read the configuration from standard input: {error}"))
    })?;
    if input.len() as u64 > limit {
        let msg = format!("the configuration is longer than {limit} bytes");
        return Err(CniError::new(ErrorCode::Decode, msg));
    }
    Ok(input)
}

pub(crate) fn parse(input: &[u8]) -> Result<Conf, CniError> {
    let object = serde_json::from_slice(input).map_err(|error| {
        CniError::new(ErrorCode::Decode, format!("cannot read the configuration: {error}"))
    })?;
    let mut section = Section { path: "", object };
    let version = version(&section.take::<String>("cniVersion")?.unwrap_or_default())?;
    let network: String = section.take("name")?.unwrap_or_default();
    if !is_cni_name(&network) {
        return Err(invalid(format!("invalid network name {network:?}"))
            .with_details("name: a letter or digit, then letters, digits, '_', '.' and '-'"));
    }
    let runtime_config = lower_case(section.take("runtimeConfig")?.unwrap_or_default());
    let (delegate, ipam) = ipam(section.take("ipam")?.unwrap_or_default())?;
    let dns = section.take("dns")?;
    // Drafts of version 1.1.0 had the second name.
    let valid: Option<Vec<RawAttachment>> =
        section.take("cni.dev/valid-attachments")?.or(section.take("cni.dev/attachments")?);
    Ok(Conf {
        version,
        network,
        settings: Settings {
            bridge: section.take("bridge")?.filter(|name: &String| !name.is_empty()),
            hairpin: section.take("hairpinMode")?,
            mtu: section.take("mtu")?.filter(|&mtu: &u32| mtu != 0),
            subnet: ipam.subnet.as_deref().map(|text| cidr("ipam.subnet", text)).transpose()?,
            routes: ipam.routes.map(routes).transpose()?,
            address: None,
            ipv6_address: None,
        },
        gateway: ipam.gateway,
        delegate,
        dns: runtime_config.get("dns").and_then(runtime_dns).or(dns),
        run_dir: absolute("runDir", section.take("runDir")?, RUN_DIR)?,
        data_dir: absolute("dataDir", section.take("dataDir")?, DATA_DIR)?,
        valid: valid.unwrap_or_default().into_iter().map(Into::into).collect(),
        unsupported_setting: unsupported_setting(&mut section)?,
        unsupported_request: unsupported_request(&runtime_config),
        ips: Section { path: "runtimeConfig.", object: runtime_config }.take("ips")?.unwrap_or_default(),
        prev_result: section.take("prevResult")?,
    })
}

/// Parses the section `ipam`. Returns the name of another IPAM plugin, or the settings for the agent. The keys of
/// another plugin are not checked.
fn ipam(object: Map<String, Value>) -> Result<(Option<String>, RawIpam), CniError> {
    let mut section = Section { path: "ipam.", object };
    let plugin: Option<String> = section.take("type")?;
    if let Some(delegate) = plugin.filter(|name| !name.is_empty() && name != "weave-ipam") {
        return Ok((Some(delegate), RawIpam::default()));
    }
    let settings = RawIpam {
        subnet: section.take("subnet")?,
        gateway: section.take("gateway")?,
        routes: section.take("routes")?,
    };
    Ok((None, settings))
}

fn version(text: &str) -> Result<Version, CniError> {
    Version::parse(text).ok_or_else(|| {
        CniError::new(ErrorCode::IncompatibleVersion, "incompatible CNI versions").with_details(format!(
            "config is {text:?}, plugin supports [{}]",
            VERSIONS.map(|version| format!("{version:?}")).join(", ")
        ))
    })
}

/// Returns the error for settings that belong to the agent and apply to all pods. Weave Net refused them too.
fn unsupported_setting(section: &mut Section) -> Result<Option<CniError>, CniError> {
    let is_gateway = section.take("isGateway")? == Some(true);
    let ip_masq = section.take("ipMasq")? == Some(true);
    let error = |key: &str, remedy: &str| unsupported(key, &Value::Bool(true), remedy);
    Ok(if is_gateway {
        Some(error("isGateway", "remove it: the bridge always has the node's address"))
    } else if ip_masq {
        Some(error("ipMasq", "remove it: the agent masquerades traffic that leaves the network"))
    } else {
        None
    })
}

/// Returns the error if the runtime requests a MAC address or a range for the pod.
fn unsupported_request(runtime_config: &Map<String, Value>) -> Option<CniError> {
    let (key, value) = ["mac", "ipranges"].into_iter().find_map(|key| runtime_config.get_key_value(key))?;
    let remedy = "remove the capability: the agent chooses MAC addresses and ranges";
    Some(unsupported(&format!("runtimeConfig.{key}"), value, remedy))
}

fn unsupported(key: &str, value: &Value, remedy: &str) -> CniError {
    let msg = format!("unsupported field {key} with value {value}");
    CniError::new(ErrorCode::UnsupportedField, msg).with_details(remedy)
}

/// Converts all keys to lower case. containerd writes `Servers` where CRI-O writes `servers`.
fn lower_case(object: Map<String, Value>) -> Map<String, Value> {
    let lower =
        |value| if let Value::Object(inner) = value { Value::Object(lower_case(inner)) } else { value };
    object.into_iter().map(|(key, value)| (key.to_lowercase(), lower(value))).collect()
}

/// Reads the DNS settings that the runtime passes for the capability `dns`.
fn runtime_dns(value: &Value) -> Option<Dns> {
    let list = |key: &str| -> Vec<String> {
        let values = value.get(key).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        values.iter().filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let dns = Dns {
        nameservers: list("servers"),
        domain: String::new(),
        search: list("searches"),
        options: list("options"),
    };
    if dns.is_empty() { None } else { Some(dns) }
}

fn routes(raw: Vec<RawRoute>) -> Result<Vec<Route>, CniError> {
    let route = |raw: RawRoute| Ok(Route { dst: cidr("ipam.routes", &raw.dst)?, gw: raw.gw });
    raw.into_iter().map(route).collect()
}

/// Parses `ADDRESS/PREFIX`. The prefix length may be too large for the address.
pub(crate) fn split_prefix(text: &str) -> Option<(IpAddr, u8)> {
    let (address, prefix) = text.split_once('/')?;
    Some((address.parse().ok()?, prefix.parse().ok()?))
}

/// Parses an address range and clears its host bits, as the reference library does.
pub(crate) fn cidr(field: &str, text: &str) -> Result<Cidr, CniError> {
    let parsed = split_prefix(text).and_then(|(address, prefix)| Cidr::containing(address, prefix));
    parsed.ok_or_else(|| invalid(format!("{field}: {text:?} is not an address range such as 10.32.0.0/12")))
}

fn absolute(field: &str, path: Option<PathBuf>, default: &str) -> Result<PathBuf, CniError> {
    let path = path.unwrap_or_else(|| Path::new(default).to_owned());
    if !path.is_absolute() {
        return Err(invalid(format!("{field}: {path:?} is not an absolute path")));
    }
    Ok(path)
}

fn invalid(msg: String) -> CniError {
    CniError::new(ErrorCode::InvalidConfig, msg)
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Dns {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) nameservers: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) domain: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) search: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) options: Vec<String>,
}

impl Dns {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests;
