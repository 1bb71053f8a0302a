//! The agent's settings, and where each comes from.
//!
//! ```text
//!   options, variables ─┐
//!   join token ─────────┼─> Sources ── resolve ──> Resolved ─┬─> Settings, for the agent's parts
//!   member list ────────┘                 ^                  ├─> decisions, for `weave settings`
//!                                       table                └─> warnings, with advice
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
mod identity;
mod ipalloc_init;
mod kubernetes;
mod listen;
pub mod logging;
mod mesh;
mod migration;
mod node;
mod option_spec;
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
use std::path::PathBuf;

use clap::{ArgAction, Args, ValueEnum};
use weave_proto::{Cidr, Names};

use crate::values::parse_lenient_switch;

pub use conflict::{Admission, Conflict};
pub(crate) use domains::DomainSettings;
pub use identity::IdentitySettings;
pub use ipalloc_init::{IpallocInit, IpallocInitError};
pub use kubernetes::KubernetesSettings;
pub use listen::{ListenAddress, ListenAddressError};
pub use mesh::{ConnLimit, MeshSettings, parse_port};
pub(crate) use migration::MigrationSettings;
pub use migration::SKIP_MIGRATION;
pub use node::{Accelerate, NodeSettings};
pub use option_spec::OptionSpec;
pub use services::DnsSettings;
pub(crate) use services::{MulticastSettings, PolicySettings};
pub use table::NetworkSettings;
pub(crate) use tcp::TcpSettings;
pub use tunnels::TunnelSettings;
pub use values::{Mtu, Networks};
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

/// How pods get their addresses.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Addresses")]
pub struct IpamSettings {
    /// Give new Kubernetes pods only an IPv6 address. Needs --ipv6-prefix
    ///
    /// This is for a cluster without IPv4.
    #[arg(long, value_name = "SWITCH", env = "WEAVE_IPV6_ONLY", num_args = 0..=1, require_equals = true, action = clap::ArgAction::Set,
          default_value = "false", default_missing_value = "true", value_parser = parse_lenient_switch)]
    pub ipv6_only: bool,

    /// Who takes part in the initial allocation: consensus[=N], seed=NAME,… or observer
    ///
    /// consensus=N: N peers divide the pod CIDR once a majority of them has agreed. All need the same N.
    /// consensus: the peer gets N from the others. A peer that is given no others takes the whole pod CIDR.
    /// seed=NAME,…: the listed peers divide the pod CIDR without an agreement. All need the same list.
    /// observer: the peer waits for the others and then requests a share.
    /// After the initial allocation, the option has no effect.
    #[arg(long = "ipalloc-init", value_name = "MODE", env = "IPALLOC_INIT", default_value = "consensus")]
    pub init: IpallocInit,
}

/// Status and metrics over HTTP.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Status and metrics")]
pub struct HttpSettings {
    /// Where to serve the status, read-only: IP:PORT, the path of a unix socket, or off
    #[arg(long, value_name = "ADDR", env = "WEAVE_HTTP_ADDR", default_value = DEFAULT_HTTP_ADDR)]
    pub http_addr: ListenAddress,

    /// Where to serve metrics for Prometheus: IP:PORT, the path of a unix socket, or off
    #[arg(long, value_name = "ADDR", env = "WEAVE_METRICS_ADDR", default_value = "127.0.0.1:6782")]
    pub metrics_addr: ListenAddress,
}

/// The log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
#[command(next_help_heading = "Log")]
pub struct LogSettings {
    /// The lowest level to log
    #[arg(long = "log-level", value_name = "LEVEL", default_value = "info")]
    pub level: LogLevel,

    /// The format of log lines
    #[arg(long = "log-format", value_name = "FORMAT", default_value = "text")]
    pub format: LogFormat,
}

/// Files and directories.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Files")]
pub struct PathSettings {
    /// Directory for the state that must survive a reboot: identity, ownership and addresses
    #[arg(long, value_name = "DIR", env = "WEAVE_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
    pub data_dir: PathBuf,

    /// Directory of the sysctls
    ///
    /// In a container, mount the host's /proc/sys/net elsewhere, because /proc/sys is read-only.
    #[arg(long, value_name = "DIR", env = "WEAVE_PROC_SYS", default_value = "/proc/sys")]
    pub proc_sys: PathBuf,

    /// Replace a running agent after checking these settings, and stand by when replaced
    ///
    /// The DaemonSet sets this.
    #[arg(long, env = "WEAVE_HANDOVER", action = ArgAction::SetTrue, value_parser = parse_lenient_switch)]
    pub handover: bool,

    /// The directory of the sockets, from the option that all commands share.
    #[arg(skip)]
    pub run_dir: PathBuf,
}

/// The lowest level that is logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum LogLevel {
    /// Failures
    Error,
    /// What the operator should check
    #[value(alias = "warn")]
    Warning,
    /// Changes of state
    Info,
    /// Decisions and their reasons
    Debug,
    /// Everything
    Trace,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Text in Weave Net's format
    Text,
    /// One JSON object per line
    Json,
}

impl Settings {
    /// Returns whether the settings name a source of the secret, or allow every host to join.
    pub fn has_secret_source(&self) -> bool {
        let identity = &self.identity;
        identity.secret_file.is_some() || identity.open_to_anyone || self.tunnels.password().is_some()
    }

    /// Returns whether connections from outside to pods of this node keep the client's address.
    pub fn keeps_client_addresses(&self) -> bool {
        self.node.no_masq_local.unwrap_or(self.kubernetes.kubernetes)
    }

    /// Returns how many multicast packets each pod may send per second. `None` if multicast is off.
    pub fn multicast_rate(&self) -> Option<NonZeroU32> {
        if self.network.multicast { Some(self.multicast.multicast_rate) } else { None }
    }

    /// Returns whether the agent runs the policy engine for containers. In a locked mesh it does, so that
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

impl NetworkSettings {
    /// Returns the ranges of pods that are known before the first split: the IPv4 range, and that of a given
    /// IPv6 prefix.
    pub fn ranges(&self) -> impl Iterator<Item = Cidr> + use<> {
        // The prefix `auto` derives from the mesh's ID, which does not exist yet.
        let ipv6 = self.ipv6_prefix.and_then(|prefix| prefix.range(self.range, None));
        [self.range].into_iter().chain(ipv6.map(Cidr::from))
    }
}

impl HttpSettings {
    /// Returns the TCP ports on which the agent listens.
    pub fn ports(&self) -> BTreeSet<u16> {
        let mut ports = BTreeSet::new();
        for address in [&self.http_addr, &self.metrics_addr] {
            if let ListenAddress::Tcp(address) = address {
                ports.insert(address.port());
            }
        }
        ports
    }
}

#[cfg(test)]
mod tests;
