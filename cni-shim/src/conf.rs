//! Parses the network configuration on standard input.
//!
//! The CNI specification demands that plugins ignore unknown keys. A known key with a value that weave does
//! not support is an error, because the operator would not notice that the setting has no effect.

mod address_request;
mod ipam;
mod misspellings;
mod port_request;
mod runtime_config;
mod section;

use std::io::Read;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use weave_proto::Cidr;
use weave_proto::local::cni::{
    AttachmentKey, CniError, DATA_DIR, ErrorCode, MAX_LINE, PortMapping, RUN_DIR, Settings,
};
use weave_proto::networks::Network;

use crate::env::is_cni_name;
use crate::version::{VERSIONS, Version};
use address_request::AddressRequest;
use ipam::Ipam;
pub(crate) use misspellings::warnings;
pub(crate) use port_request::PortRequest;
use runtime_config::RuntimeConfig;
use section::Section;

/// A parsed network configuration.
///
/// An unsupported value is stored as an error instead of failing the parse, so that DEL can still clean up.
#[derive(Debug)]
pub(crate) struct Conf {
    pub(crate) version: Version,
    pub(crate) network: String,
    /// The network of podman. `None` for a CNI runtime.
    pub(crate) member_of: Option<Network>,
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
    pub(crate) valid_attachments: Vec<AttachmentKey>,
    /// The error for a setting of the plugin that weave does not support. Only ADD returns it.
    pub(crate) unsupported_setting: Option<CniError>,
    /// The error for a request of the runtime that weave does not support. Only ADD returns it.
    pub(crate) unsupported_request: Option<CniError>,
    /// The addresses that the runtime requests by the capability `ips`.
    pub(crate) ips: Vec<String>,
    /// The ports that the runtime requests by the capability `portMappings`. Only ADD returns the error.
    pub(crate) host_ports: Result<Vec<PortMapping>, CniError>,
}

impl Conf {
    /// Returns the settings with the address that the runtime requests, if any. A prefix length is ignored.
    ///
    /// The request is in the capability `ips`, or else in `argument`: the value of `IP` in CNI_ARGS
    /// (CONVENTIONS.md of CNI). It is an IPv4 address, an IPv6 address, or both. The IPv6 address ends with
    /// the IPv4 address, so it requests that one too.
    ///
    /// # Errors
    /// Returns an error if an address is invalid, or if there are several that are not such a pair.
    pub(crate) fn requested_settings(&self, argument: Option<&str>) -> Result<Settings, CniError> {
        let text = match (self.ips.as_slice(), argument) {
            ([], None) => return Ok(self.settings.clone()),
            ([], Some(argument)) => argument.to_owned(),
            (ips, _) => ips.join(","),
        };

        let Some(AddressRequest { ipv4, ipv6 }) = AddressRequest::parse(&text) else {
            let error = invalid(format!("cannot use the requested address {text:?}"));
            return Err(error.with_details("request one address, such as 10.32.0.9"));
        };
        Ok(Settings {
            address: Some(ipv4.into()),
            ipv6_address: ipv6.map(IpAddr::V6),
            ..self.settings.clone()
        })
    }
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

/// Parses and checks a configuration.
pub(crate) fn parse(input: &[u8]) -> Result<Conf, CniError> {
    let object = serde_json::from_slice(input).map_err(|error| {
        CniError::new(ErrorCode::Decode, format!("cannot read the configuration: {error}"))
    })?;
    let mut section = Section::new("", object);

    let version = parse_version(&section.take::<String>("cniVersion")?.unwrap_or_default())?;
    let network = network_name(&mut section)?;
    let runtime_config = RuntimeConfig::new(section.take("runtimeConfig")?.unwrap_or_default());
    let ipam = Ipam::parse(section.take("ipam")?.unwrap_or_default())?;
    let dns = section.take("dns")?;
    let valid_attachments = valid_attachments(&mut section)?;

    Ok(Conf {
        version,
        network,
        member_of: None,
        gateway: ipam.gateway,
        settings: settings(&mut section, &ipam)?,
        delegate: ipam.delegate,
        dns: runtime_config.dns().or(dns),
        run_dir: absolute("runDir", section.take("runDir")?, RUN_DIR)?,
        data_dir: absolute("dataDir", section.take("dataDir")?, DATA_DIR)?,
        valid_attachments,
        unsupported_setting: unsupported_setting(&mut section)?,
        unsupported_request: runtime_config.unsupported_request(),
        host_ports: runtime_config.host_ports(),
        ips: runtime_config.into_ips()?,
        prev_result: section.take("prevResult")?,
    })
}

fn network_name(section: &mut Section) -> Result<String, CniError> {
    let network: String = section.take("name")?.unwrap_or_default();
    if !is_cni_name(&network) {
        return Err(invalid(format!("invalid network name {network:?}"))
            .with_details("name: a letter or digit, then letters, digits, '_', '.' and '-'"));
    }
    Ok(network)
}

fn valid_attachments(section: &mut Section) -> Result<Vec<AttachmentKey>, CniError> {
    let valid: Option<Vec<RawAttachment>> = section.take("cni.dev/valid-attachments")?;
    // Drafts of version 1.1.0 had this name.
    let of_draft = section.take("cni.dev/attachments")?;
    Ok(valid.or(of_draft).unwrap_or_default().into_iter().map(Into::into).collect())
}

/// Returns the settings that the agent checks. As for plugins in Go, an empty value is a missing one.
fn settings(section: &mut Section, ipam: &Ipam) -> Result<Settings, CniError> {
    Ok(Settings {
        bridge: section.take("bridge")?.filter(|name: &String| !name.is_empty()),
        hairpin: section.take("hairpinMode")?,
        mtu: section.take("mtu")?.filter(|&mtu: &u32| mtu != 0),
        subnet: ipam.subnet()?,
        routes: ipam.routes()?,
        address: None,
        ipv6_address: None,
    })
}

fn parse_version(text: &str) -> Result<Version, CniError> {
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
    if is_gateway {
        let remedy = "remove it: the bridge always has the node's address";
        return Ok(Some(unsupported("isGateway", &Value::Bool(true), remedy)));
    }
    if ip_masq {
        let remedy = "remove it: the agent masquerades traffic that leaves the network";
        return Ok(Some(unsupported("ipMasq", &Value::Bool(true), remedy)));
    }
    Ok(None)
}

fn unsupported(key: &str, value: &Value, remedy: &str) -> CniError {
    let msg = format!("unsupported field {key} with value {value}");
    CniError::new(ErrorCode::UnsupportedField, msg).with_details(remedy)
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

/// The section `dns` of a configuration or a result.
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

#[cfg(test)]
mod properties;
