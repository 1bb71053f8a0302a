//! The netavark plugin: podman 5 calls it for networks with the driver `weave`.
//!
//! netavark passes a subcommand as argument, and a JSON document on standard input. The plugin converts it to
//! a CNI call. So containers are attached in the same way, whichever runtime starts them:
//!
//! | subcommand | effect |
//! |---|---|
//! | `create` | checks the settings of a new network |
//! | `setup NETNS` | the CNI verb ADD, with the published ports as host ports |
//! | `teardown NETNS` | the CNI verb DEL |
//! | `info` | prints the version |

mod network;
mod ports;
mod status;

use std::process::ExitCode;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weave_proto::local::cni::{AttachmentKey, CniError, ErrorCode};

use crate::conf::{self, Conf};
use crate::env::{DNS_NAMES, Environment, Verb};
use crate::{print, verbs};
use network::Network;
use ports::PortMapping;
use status::StatusBlock;

/// The version of netavark's interface for plugins.
const API_VERSION: &str = "1.0.0";

/// The network name that the agent stores for all podman containers. GC removes only attachments of its own
/// network, so another runtime's GC keeps these.
const NETWORK: &str = "podman";

/// The version of the CNI configuration to which a network is converted.
const CNI_VERSION: &str = "1.0.0";

/// podman adds this many characters of the container's ID as an alias.
const SHORT_ID_LEN: usize = 12;

/// What netavark passes for a container.
#[derive(Debug, Deserialize)]
struct Container {
    container_id: String,
    container_name: Option<String>,
    port_mappings: Option<Vec<PortMapping>>,
    network: Network,
    network_options: NetworkOptions,
}

#[derive(Debug, Deserialize)]
struct NetworkOptions {
    interface_name: String,
    aliases: Option<Vec<String>>,
    static_ips: Option<Vec<String>>,
    static_mac: Option<String>,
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

/// The first argument of a call by netavark.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Subcommand {
    Info,
    Create,
    Setup,
    Teardown,
}

impl Subcommand {
    pub(crate) fn parse(argument: &str) -> Option<Self> {
        match argument {
            "info" => Some(Self::Info),
            "create" => Some(Self::Create),
            "setup" => Some(Self::Setup),
            "teardown" => Some(Self::Teardown),
            _ => None,
        }
    }
}

/// Performs a subcommand, and prints its output or its error.
pub(crate) fn run(subcommand: Subcommand, netns: String) -> ExitCode {
    match perform(subcommand, netns) {
        Ok(exit) => exit,
        Err(error) => {
            print(&ErrorDocument { error: error.to_string() });
            ExitCode::FAILURE
        }
    }
}

fn perform(subcommand: Subcommand, netns: String) -> Result<ExitCode, CniError> {
    match subcommand {
        Subcommand::Info => Ok(print(&Info { api_version: API_VERSION, version: env!("CARGO_PKG_VERSION") })),
        Subcommand::Create => {
            let network: Network = read_input()?;
            Ok(print(&network.create()?))
        }
        Subcommand::Setup => {
            let status = setup(&read_input()?, netns)?;
            Ok(print(&status))
        }
        Subcommand::Teardown => {
            teardown(&read_input()?, netns)?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn read_input<T: DeserializeOwned>() -> Result<T, CniError> {
    serde_json::from_slice(&conf::read_input()?).map_err(|error| {
        CniError::new(ErrorCode::Decode, format!("cannot read the input of netavark: {error}"))
    })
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
    // `podman network reload` requests the MAC address that the container already has.
    if let Some(mac) = static_mac
        && !mac.is_empty()
        && !environment.key.is_pod_mac(mac)
    {
        return Err(unsupported(&format!("a container with the fixed MAC address {mac}")));
    }

    let conf = Conf {
        ips: static_ips.clone().unwrap_or_default(),
        host_ports: ports::for_agent(container.port_mappings()),
        ..container.network.to_conf()?
    };
    let result = verbs::add(&environment, &conf, None)?;
    let interface = &container.network_options.interface_name;
    Ok(StatusBlock::new(interface, &container.network, result))
}

/// Removes the attachment with its published ports.
fn teardown(container: &Container, netns: String) -> Result<(), CniError> {
    let environment = environment(container, Verb::Del, netns);
    verbs::del_without_delegate(&environment, &container.network.to_conf()?)
}

/// Returns the variables that a CNI runtime would set for this container.
fn environment(container: &Container, verb: Verb, netns: String) -> Environment {
    let interface = container.network_options.interface_name.clone();
    let key = AttachmentKey { container: container.container_id.clone(), interface };
    let args = vec![(DNS_NAMES.to_owned(), container.dns_names().join(","))];
    Environment { verb, key, netns, args, path: Vec::new() }
}

impl Container {
    fn port_mappings(&self) -> &[PortMapping] {
        self.port_mappings.as_deref().unwrap_or_default()
    }

    /// Returns the container's name and its aliases.
    fn dns_names(&self) -> Vec<&str> {
        let mut names = Vec::from_iter(self.container_name.as_deref());
        for alias in self.network_options.aliases.as_deref().unwrap_or_default() {
            // DNS finds the short ID without an entry.
            if self.container_id.get(..SHORT_ID_LEN) != Some(alias) {
                names.push(alias);
            }
        }
        names
    }
}

#[cfg(test)]
mod tests;
