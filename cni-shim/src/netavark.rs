//! The netavark plugin: podman 5 calls it for networks with the driver `weave`.
//!
//! netavark passes a subcommand as argument, and a JSON document on standard input. The plugin converts it to a CNI call.
//! So containers are attached in the same way, whichever runtime starts them:
//!
//! | subcommand | effect |
//! |---|---|
//! | `create` | checks the settings of a new network |
//! | `setup NETNS` | the CNI verb ADD, then the standard plugin `portmap` if the container publishes ports |
//! | `teardown NETNS` | `portmap` removes the ports, then the CNI verb DEL |
//! | `info` | prints the version |

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use weave_proto::local::cni::{AttachmentKey, CniError, ErrorCode};

use crate::conf::{self, Conf};
use crate::delegate::Delegate;
use crate::env::{Environment, Verb};
use crate::{print, verbs};

/// The version of netavark's interface for plugins.
const API_VERSION: &str = "1.0.0";

/// The network name that the agent stores for all podman containers. GC removes only attachments of its own network, so another
/// runtime's GC keeps these.
const NETWORK: &str = "podman";

/// The CNI version between this plugin and `portmap`. All versions of `portmap` in use support it.
const CNI_VERSION: &str = "1.0.0";

/// The options of a network. They are keys of the CNI configuration, too.
const OPTIONS: [&str; 3] = ["mtu", "runDir", "dataDir"];

/// The key in a network's `ipam_options` that gives its containers the agent's DNS server. podman clears `dns_enabled` in a network
/// without its IPAM, and the plugin of 0.2.0 would refuse a new key in `options`.
const AGENT_DNS: &str = "weave_dns";

/// Where `portmap` is searched, after the directory of this program.
const PLUGIN_DIRS: [&str; 3] = ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"];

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

#[derive(Debug, Deserialize)]
struct PortMapping {
    container_port: u16,
    host_port: u16,
    host_ip: String,
    /// One or more, separated by commas.
    protocol: String,
    /// The number of consecutive ports.
    range: u16,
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
        "info" => return Some(print(&Info { api_version: API_VERSION, version: env!("CARGO_PKG_VERSION") })),
        "create" => read_input().and_then(create),
        "setup" => read_input().and_then(|container| setup(&container, netns)),
        "teardown" => read_input().and_then(|container| teardown(&container, netns)),
        _ => return None,
    };
    Some(match result {
        Ok(Value::Null) => ExitCode::SUCCESS,
        Ok(document) => print(&document),
        Err(error) => {
            print(&ErrorDocument { error: error.to_string() });
            ExitCode::FAILURE
        }
    })
}

fn read_input<T: for<'a> Deserialize<'a>>() -> Result<T, CniError> {
    serde_json::from_slice(&conf::read_input()?).map_err(|error| {
        CniError::new(ErrorCode::Decode, format!("cannot read the input of netavark: {error}"))
    })
}

/// Checks a new network, and returns it with podman's DNS server and IPAM switched off. That IPAM would refuse `podman run --ip`.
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
    let mut ipam_options = json!({ "driver": "none" });
    if network.insert("dns_enabled".to_owned(), json!(false)) == Some(json!(true)) {
        ipam_options[AGENT_DNS] = json!("true");
    }
    network.insert("ipam_options".to_owned(), ipam_options);
    Ok(Value::Object(network))
}

/// Returns whether a setting has the empty value of its type.
fn is_unset(value: &Value) -> bool {
    ["null", "false", "\"\"", "[]", "{}"].contains(&value.to_string().as_str())
}

fn unsupported(what: &str) -> CniError {
    CniError::new(ErrorCode::UnsupportedField, format!("weave does not support {what}")).with_details(
        "leave it out; all networks share the range of the agents, which choose the MAC addresses",
    )
}

fn setup(container: &Container, netns: String) -> Result<Value, CniError> {
    let environment = environment(container, Verb::Add, netns);
    let NetworkOptions { static_ips, static_mac, .. } = &container.network_options;
    if let Some(mac) = static_mac.as_ref().filter(|mac| !mac.is_empty() && !environment.key.is_own_mac(mac)) {
        return Err(unsupported(&format!("a container with the fixed MAC address {mac}")));
    }
    let conf = Conf { ips: static_ips.clone().unwrap_or_default(), ..conf(&container.network)? };
    let result = verbs::run(&environment, &conf, &[])?.unwrap_or_default();
    if let Err(error) = call_portmap(container, &environment, &result) {
        // netavark calls no teardown after a failed setup.
        let _first_error_counts = teardown(container, environment.netns);
        return Err(error);
    }
    // Convert the CNI result to netavark's form. The pod's interface is the last one in the result.
    let interface = &container.network_options.interface_name;
    let mut interfaces = result["interfaces"].as_array().into_iter().flatten();
    let mac = interfaces.rfind(|one| one["name"] == *interface).map(|one| &one["mac"]);
    let addresses = result["ips"].as_array().into_iter().flatten();
    let subnets: Vec<_> =
        addresses.map(|it| json!({ "ipnet": it["address"], "gateway": it["gateway"] })).collect();
    // podman prefers a network's server even to `podman run --dns`. So a network with `--disable-dns` names none.
    let has_dns = container.network.get("ipam_options").is_some_and(|options| options[AGENT_DNS] == "true");
    let dns_list = |key: &str| match result["dns"][key].as_array() {
        Some(list) if has_dns => list.clone(),
        Some(_) | None => Vec::new(),
    };
    let mut search = dns_list("search");
    // podman drops the host's search domains if a network has its own.
    if !search.is_empty() {
        for domain in search_domains(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default()) {
            if !search.iter().any(|known| known == domain) {
                search.push(domain.into());
            }
        }
    }
    Ok(json!({
        "dns_search_domains": search,
        "dns_server_ips": dns_list("nameservers"),
        "interfaces": { interface: { "mac_address": mac, "subnets": subnets } },
    }))
}

/// Removes the published ports and the attachment. An error of one step does not prevent the other.
fn teardown(container: &Container, netns: String) -> Result<Value, CniError> {
    let environment = environment(container, Verb::Del, netns);
    let unpublished = call_portmap(container, &environment, &Value::Null);
    verbs::run(&environment, &conf(&container.network)?, &[])?;
    unpublished.map(|()| Value::Null)
}

/// Returns the CNI configuration for a network of podman.
fn conf(network: &Map<String, Value>) -> Result<Conf, CniError> {
    let mut conf = json!({ "cniVersion": CNI_VERSION, "name": NETWORK });
    for (key, value) in network.get("options").and_then(Value::as_object).into_iter().flatten() {
        if !OPTIONS.contains(&key.as_str()) {
            let msg = format!("a network of weave has no option {key:?}, only {}", OPTIONS.join(", "));
            return Err(CniError::new(ErrorCode::UnsupportedField, msg));
        }
        // podman passes numbers as text.
        let number = value.as_str().and_then(|text| text.parse::<u32>().ok());
        conf[key] = number.map_or_else(|| value.clone(), Value::from);
    }
    conf::parse(conf.to_string().as_bytes())
}

fn environment(container: &Container, verb: Verb, netns: String) -> Environment {
    let interface = container.network_options.interface_name.clone();
    let key = AttachmentKey { container: container.container_id.clone(), interface };
    // `weave setup-cni --bin-dir` installs this program where the node has its other plugins.
    let program = std::env::current_exe().ok();
    let own_dir = program.as_deref().and_then(Path::parent).map(Path::to_owned);
    let path = own_dir.into_iter().chain(PLUGIN_DIRS.map(PathBuf::from)).collect();
    // podman adds the first twelve characters of the container's ID as an alias. DNS finds these without an entry.
    let aliases = container.network_options.aliases.iter().flatten();
    let aliases = aliases.filter(|alias| container.container_id.get(..12) != Some(alias));
    let names: Vec<_> = container.container_name.iter().chain(aliases).map(String::as_str).collect();
    Environment { verb, key, netns, args: vec![(crate::env::DNS_NAMES.to_owned(), names.join(","))], path }
}

/// Publishes the container's ports for ADD, or removes them for DEL. `result` is that of ADD, and null for DEL.
fn call_portmap(container: &Container, environment: &Environment, result: &Value) -> Result<(), CniError> {
    let mappings: Vec<_> = container.port_mappings.iter().flatten().flat_map(PortMapping::to_cni).collect();
    if mappings.is_empty() {
        return Ok(());
    }
    // `portmap` has one chain per container and name. So each network of a container needs its own name.
    let name = format!("{NETWORK}-{}", environment.key.interface);
    let mut conf = json!({
        "cniVersion": CNI_VERSION, "name": name, "type": "portmap", "snat": true,
        "runtimeConfig": { "portMappings": mappings },
    });
    if !result.is_null() {
        conf["prevResult"] = result.clone();
    }
    let verb = if environment.verb == Verb::Add { "ADD" } else { "DEL" };
    Delegate::find("portmap", environment, conf.to_string().as_bytes())?.forward(verb)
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

impl PortMapping {
    /// Returns one mapping per protocol and port.
    fn to_cni(&self) -> Vec<Value> {
        let mut mappings = Vec::new();
        let port_pairs = (self.host_port..=u16::MAX).zip(self.container_port..=u16::MAX);
        for (host, container) in port_pairs.take(self.range.max(1).into()) {
            for protocol in self.protocol.split(',') {
                mappings.push(json!({
                    "hostPort": host, "containerPort": container, "protocol": protocol, "hostIP": self.host_ip,
                }));
            }
        }
        mappings
    }
}

#[cfg(test)]
mod tests;
