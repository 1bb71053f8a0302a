//! The agent's settings, and where each comes from.
//!
//! ```text
//!   options, variables ─┐
//!   join token ─────────┼─> Sources ── resolve ──> Resolved ─┬─> Settings, for the agent's parts
//!   member list ────────┤                 ^                  ├─> decisions, for `weave settings`
//!   earlier start ──────┘               table                └─> warnings, with advice
//! ```
//! A setting with only an option is a field of a group in [`Settings`]. Any other is a row of the [`table`].
//!
//! Values are checked while they are parsed, so a [`Settings`] never holds a malformed one (a range with host
//! bits, port 0). Variables have the names that Weave Net gave them. An empty variable counts as not set,
//! because manifests often pass on empty ones. Parsers ignore the blanks around a value, and the letter case
//! of keywords.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

pub mod access_key;
pub mod advice;
mod conflict;
mod domains;
mod gateway;
mod http;
mod identity;
mod ipalloc_init;
mod ipam;
mod kubernetes;
mod listen;
mod log_options;
pub mod logging;
mod mesh;
mod migration;
mod node;
mod option_spec;
mod paths;
mod refusal;
pub mod resolve;
pub mod second_names;
mod services;
pub mod shared;
pub mod sources;
pub mod table;
mod tcp;
pub mod token_options;
mod tunnels;
pub mod unused_variables;
pub mod values;
pub mod warnings;

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use clap::Args;
use weave_node::spec::KeptClients;
use weave_proto::Names;

pub use conflict::{Admission, Conflict};
pub(crate) use domains::DomainSettings;
pub use http::HttpSettings;
pub use identity::IdentitySettings;
pub use ipalloc_init::{IpallocInit, IpallocInitError};
pub use ipam::IpamSettings;
pub use kubernetes::KubernetesSettings;
pub use listen::{ListenAddress, ListenAddressError};
pub use log_options::{LogFormat, LogLevel, LogSettings};
pub use mesh::{ConnLimit, MeshSettings, parse_port};
pub(crate) use migration::MigrationSettings;
pub use migration::SKIP_MIGRATION;
pub use node::NodeSettings;
pub use option_spec::OptionSpec;
pub use paths::PathSettings;
pub use services::DnsSettings;
pub(crate) use services::{MulticastSettings, PolicySettings};
pub use table::NetworkSettings;
pub(crate) use tcp::TcpSettings;
pub use tunnels::TunnelSettings;
pub use values::{Accelerate, Encrypt, Mtu, Networks};
pub use weave_topology::Target;

/// The directory of the sockets.
pub const DEFAULT_RUN_DIR: &str = "/run/weave";
/// File name of the socket for Docker in that directory.
pub const DOCKER_SOCKET: &str = "docker.sock";
/// The directory of the state that must survive a reboot.
pub const DEFAULT_DATA_DIR: &str = "/var/lib/weave";
/// Weave Net's range.
pub const DEFAULT_RANGE: &str = "10.32.0.0/12";
/// Where the agent serves its status.
pub const DEFAULT_HTTP_ADDR: &str = "127.0.0.1:6784";

/// The settings of one agent, by module.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct Settings {
    #[command(flatten)]
    pub identity: IdentitySettings,
    #[command(flatten)]
    pub network: NetworkSettings,
    #[command(flatten)]
    pub mesh: MeshSettings,
    #[command(flatten)]
    pub tcp: TcpSettings,
    #[command(flatten)]
    pub ipam: IpamSettings,
    #[command(flatten)]
    pub tunnels: TunnelSettings,
    #[command(flatten)]
    pub node: NodeSettings,
    #[command(flatten)]
    pub multicast: MulticastSettings,
    #[command(flatten)]
    pub dns: DnsSettings,
    #[command(flatten)]
    pub policies: PolicySettings,
    #[command(flatten)]
    pub migration: MigrationSettings,
    #[command(flatten)]
    pub kubernetes: KubernetesSettings,
    #[command(flatten)]
    pub domains: DomainSettings,
    #[command(flatten)]
    pub http: HttpSettings,
    #[command(flatten)]
    pub log: LogSettings,
    #[command(flatten)]
    pub paths: PathSettings,
    /// Warnings about environment variables: see [`Self::note_variables`].
    #[arg(skip)]
    pub notes: Vec<String>,
    /// The names and ports: see [`Self::use_names`].
    #[arg(skip)]
    pub names: &'static Names,
    /// Whether the node is in a locked mesh, or is joining one.
    #[arg(skip)]
    pub is_locked: bool,
    /// Whether the policies of the member list replace those of `--policy-dir`.
    #[arg(skip)]
    pub has_mesh_policies: bool,
}

impl Settings {
    /// Returns whether the settings name a source of the secret, or allow every host to join.
    pub fn has_secret_source(&self) -> bool {
        let identity = &self.identity;
        identity.secret_file.is_some() || identity.open_to_anyone || self.tunnels.password().is_some()
    }

    /// Returns the clients outside the overlay whose address a pod of this node sees.
    pub const fn kept_clients(&self) -> KeptClients {
        match self.node.no_masq_local {
            Some(true) => KeptClients::All,
            Some(false) => KeptClients::Nobody,
            None if self.kubernetes.kubernetes => KeptClients::All,
            None => KeptClients::OfPublishedPorts,
        }
    }

    /// Returns how many multicast packets each pod may send per second. `None` if multicast is off.
    pub fn multicast_rate(&self) -> Option<NonZeroU32> {
        if self.network.multicast { Some(self.multicast.multicast_rate) } else { None }
    }

    /// Returns whether the agent has a source of policies for containers. In a locked mesh it has, so that
    /// policies need no restart.
    pub const fn has_container_policies(&self) -> bool {
        self.network.policy_dir.is_some() || self.is_locked || self.has_mesh_policies
    }

    /// Returns whether the agent answers DNS queries. Kubernetes has its own DNS.
    pub const fn serves_dns(&self) -> bool {
        !self.dns.no_dns && !self.kubernetes.kubernetes
    }

    /// Collects warnings about variables that are set but have no effect. `known` are the variables of
    /// options.
    pub fn note_variables(&mut self, known: &BTreeSet<String>) {
        let mut variables = Vec::new();
        for (name, value) in std::env::vars_os() {
            variables.push((name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()));
        }
        let variables = variables.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        self.notes.extend(unused_variables::notes(variables, known));
    }
}

#[cfg(test)]
mod tests;
