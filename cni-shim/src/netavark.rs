//! The netavark plugin: podman 5 calls it for networks with the driver `weave`.
//!
//! netavark passes a subcommand as argument, and a JSON document on standard input. The plugin converts it to
//! a CNI call. So containers are attached in the same way, whichever runtime starts them:
//!
//! | subcommand | effect |
//! |---|---|
//! | `create` | checks the settings of a new network |
//! | `setup NETNS` | the CNI verb ADD, then the standard plugin `portmap` if the container publishes ports |
//! | `teardown NETNS` | `portmap` removes the ports, then the CNI verb DEL |
//! | `info` | prints the version |

mod ports;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use weave_proto::local::cni::{AttachmentKey, CniError, ErrorCode};

use crate::conf::{self, Conf};
use crate::env::{Environment, Verb};
use crate::result::CniResult;
use crate::{print, verbs};
use ports::{PortMapping, call_portmap};

/// The version of netavark's interface for plugins.
const API_VERSION: &str = "1.0.0";

/// The network name that the agent stores for all podman containers. GC removes only attachments of its own
/// network, so another runtime's GC keeps these.
const NETWORK: &str = "podman";

/// The CNI version between this plugin and `portmap`. All versions of `portmap` in use support it.
const CNI_VERSION: &str = "1.0.0";

/// The options of a network. They are keys of the CNI configuration, too.
const OPTIONS: [&str; 3] = ["mtu", "runDir", "dataDir"];

/// The key in a network's `ipam_options` that gives its containers the agent's DNS server. podman clears
/// `dns_enabled` in a network without its IPAM, and the plugin of 0.2.0 would refuse a new key in `options`.
const AGENT_DNS: &str = "weave_dns";

/// Where `portmap` is searched, after the directory of this program.
const PLUGIN_DIRS: [&str; 3] = ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"];

/// podman adds this many characters of the container's ID as an alias.
const SHORT_ID_LEN: usize = 12;

/// What netavark passes for a container.
#[derive(Debug, Deserialize)]
struct Container {
    container_id: String,
    container_name: Option<String>,
    port_mappings: Option<Vec<PortMapping>>,
    network: Map<String, Value>,
    network_options: NetworkOptions,
}

#[derive(Debug, Deserialize)]
struct NetworkOptions {
    interface_name: String,
    aliases: Option<Vec<String>>,
    static_ips: Option<Vec<String>>,
    static_mac: Option<String>,
}

/// The output of `setup`.
#[derive(Debug, Serialize)]
struct StatusBlock {
    dns_search_domains: Vec<String>,
    dns_server_ips: Vec<String>,
    interfaces: BTreeMap<String, InterfaceStatus>,
}

#[derive(Debug, Serialize)]
struct InterfaceStatus {
    mac_address: Option<String>,
    subnets: Vec<Subnet>,
}

#[derive(Debug, Serialize)]
struct Subnet {
    gateway: Option<IpAddr>,
    /// The address with its prefix length.
    ipnet: String,
}

/// The output of `info`.
#[derive(Debug, Serialize)]
struct Info {
    api_version: &'static str,
    version: &'static str,
}

/// The output of a subcommand that has failed.
#[derive(Debug, Serialize)]
struct ErrorDocument {
    error: String,
}

/// Performs a subcommand. Returns `None` if it is none of netavark's.
pub(crate) fn run(subcommand: &str, netns: String) -> Option<ExitCode> {
    let result = match subcommand {
        "info" => Ok(print(&Info { api_version: API_VERSION, version: env!("CARGO_PKG_VERSION") })),
        "create" => read_input().and_then(create).map(|network| print(&network)),
        "setup" => read_input().and_then(|container| setup(&container, netns)).map(|status| print(&status)),
        "teardown" => {
            read_input().and_then(|container| teardown(&container, netns)).map(|()| ExitCode::SUCCESS)
        }
        _ => return None,
    };
    match result {
        Ok(exit) => Some(exit),
        Err(error) => {
            print(&ErrorDocument { error: error.to_string() });
            Some(ExitCode::FAILURE)
        }
    }
}

fn read_input<T: for<'a> Deserialize<'a>>() -> Result<T, CniError> {
    serde_json::from_slice(&conf::read_input()?).map_err(|error| {
        CniError::new(ErrorCode::Decode, format!("cannot read the input of netavark: {error}"))
    })
}

/// Checks a new network, and returns it with podman's DNS server and IPAM switched off. That IPAM would
/// refuse `podman run --ip`.
fn create(mut network: Map<String, Value>) -> Result<Value, CniError> {
    conf(&network)?;
    for (key, value) in &network {
        let is_supported = match key.as_str() {
            "name" | "id" | "driver" | "created" | "labels" | "options" | "dns_enabled" => true,
            "ipam_options" => value["driver"] != "dhcp",
            _ => is_unset(value),
        };
        if !is_supported {
            return Err(unsupported(&format!("the setting {key} {value} for a network")));
        }
    }

    let had_dns = network.insert("dns_enabled".to_owned(), Value::Bool(false)) == Some(Value::Bool(true));
    let mut ipam_options = Map::new();
    ipam_options.insert("driver".to_owned(), "none".into());
    if had_dns {
        ipam_options.insert(AGENT_DNS.to_owned(), "true".into());
    }
    network.insert("ipam_options".to_owned(), Value::Object(ipam_options));
    Ok(Value::Object(network))
}

/// Returns whether a setting has the empty value of its type.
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

fn unsupported(what: &str) -> CniError {
    CniError::new(ErrorCode::UnsupportedField, format!("weave does not support {what}")).with_details(
        "leave it out; all networks share the range of the agents, which choose the MAC addresses",
    )
}

/// Attaches the container and publishes its ports.
fn setup(container: &Container, netns: String) -> Result<StatusBlock, CniError> {
    let environment = environment(container, Verb::Add, netns);
    let NetworkOptions { static_ips, static_mac, .. } = &container.network_options;
    if let Some(mac) = static_mac
        && !mac.is_empty()
        && !environment.key.is_own_mac(mac)
    {
        return Err(unsupported(&format!("a container with the fixed MAC address {mac}")));
    }

    let conf = Conf { ips: static_ips.clone().unwrap_or_default(), ..conf(&container.network)? };
    let result = verbs::run(&environment, &conf, &[])?.unwrap_or_default();
    if let Err(error) = call_portmap(container.port_mappings(), &environment, Some(&result)) {
        // netavark calls no teardown after a failed setup.
        let _first_error_counts = teardown(container, environment.netns);
        return Err(error);
    }
    Ok(status_block(container, CniResult::read(&result)?))
}

/// Converts the result of ADD to netavark's form.
fn status_block(container: &Container, result: CniResult) -> StatusBlock {
    let name = container.network_options.interface_name.clone();
    // The pod's interface is the last one in the result.
    let pod_end = result.interfaces.into_iter().rfind(|interface| interface.name == name);
    let interface = InterfaceStatus {
        mac_address: pod_end.map(|interface| interface.mac),
        subnets: result.ips.into_iter().map(|ip| Subnet { gateway: ip.gateway, ipnet: ip.address }).collect(),
    };

    // podman prefers a network's server even to `podman run --dns`. So a network with `--disable-dns` names
    // none.
    let has_dns = container.network.get("ipam_options").is_some_and(|options| options[AGENT_DNS] == "true");
    let mut dns = if has_dns { result.dns } else { conf::Dns::default() };
    // podman drops the host's search domains if a network has its own.
    if !dns.search.is_empty() {
        let resolv_conf = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
        for domain in search_domains(&resolv_conf) {
            if !dns.search.iter().any(|known| known == domain) {
                dns.search.push(domain.to_owned());
            }
        }
    }

    StatusBlock {
        dns_search_domains: dns.search,
        dns_server_ips: dns.nameservers,
        interfaces: BTreeMap::from([(name, interface)]),
    }
}

/// Removes the published ports and the attachment. An error of one step does not prevent the other.
fn teardown(container: &Container, netns: String) -> Result<(), CniError> {
    let environment = environment(container, Verb::Del, netns);
    let unpublished = call_portmap(container.port_mappings(), &environment, None);
    verbs::run(&environment, &conf(&container.network)?, &[])?;
    unpublished
}

/// Returns the CNI configuration for a network of podman.
fn conf(network: &Map<String, Value>) -> Result<Conf, CniError> {
    let mut conf = Map::new();
    conf.insert("cniVersion".to_owned(), CNI_VERSION.into());
    conf.insert("name".to_owned(), NETWORK.into());

    let options = network.get("options").and_then(Value::as_object).cloned().unwrap_or_default();
    for (key, value) in options {
        if !OPTIONS.contains(&key.as_str()) {
            let msg = format!("a network of weave has no option {key:?}, only {}", OPTIONS.join(", "));
            return Err(CniError::new(ErrorCode::UnsupportedField, msg));
        }
        // podman passes numbers as text.
        let number = value.as_str().and_then(|text| text.parse::<u32>().ok());
        conf.insert(key, number.map_or(value, Value::from));
    }
    conf::parse(Value::Object(conf).to_string().as_bytes())
}

/// Returns the variables that a CNI runtime would set for this container.
fn environment(container: &Container, verb: Verb, netns: String) -> Environment {
    let interface = container.network_options.interface_name.clone();
    let key = AttachmentKey { container: container.container_id.clone(), interface };

    // `weave setup-cni --bin-dir` installs this program where the node has its other plugins.
    let program = std::env::current_exe().ok();
    let own_dir = program.as_deref().and_then(Path::parent).map(Path::to_owned);
    let path = own_dir.into_iter().chain(PLUGIN_DIRS.map(PathBuf::from)).collect();

    let mut names = Vec::from_iter(container.container_name.as_deref());
    for alias in container.network_options.aliases.as_deref().unwrap_or_default() {
        // DNS finds the short ID without an entry.
        if container.container_id.get(..SHORT_ID_LEN) != Some(alias) {
            names.push(alias);
        }
    }
    Environment { verb, key, netns, args: vec![(crate::env::DNS_NAMES.to_owned(), names.join(","))], path }
}

/// Returns the search domains of a resolv.conf. Its last line with `search` or `domain` counts.
fn search_domains(resolv_conf: &str) -> Vec<&str> {
    for line in resolv_conf.lines().rev() {
        let mut words = line.split_whitespace().take_while(|word| !word.starts_with(['#', ';']));
        if matches!(words.next(), Some("search" | "domain")) {
            return words.filter(|&domain| domain != ".").collect();
        }
    }
    Vec::new()
}

impl Container {
    fn port_mappings(&self) -> &[PortMapping] {
        self.port_mappings.as_deref().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
