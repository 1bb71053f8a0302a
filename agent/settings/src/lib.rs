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
//! Values are checked while they are parsed, so a [`Settings`] never holds a malformed one (a range with host bits, port 0).
//! Variables have the names that Weave Net gave them. An empty variable counts as not set, because manifests often pass on
//! empty ones. Parsers ignore the blanks around a value, and the letter case of keywords.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

pub mod access_key;
pub mod advice;
mod domains;
mod ipalloc_init;
mod kubernetes;
mod listen;
pub mod logging;
mod migration;
pub mod resolve;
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
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::num::{NonZeroU16, NonZeroU32};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::{ArgAction, Args, ValueEnum};
use weave_node::spec::ForwardAccept;
use weave_os::text::{self, MAX_SETTINGS_MIB, trim};
use weave_peer::{JoinToken, TokenError};
use weave_proto::names::USUAL;
use weave_proto::ports::{DEFAULT_PORT, SLEEVE_PORT};
use weave_proto::{Cidr, Names, Nickname};
use zeroize::Zeroizing;

pub(crate) use domains::DomainSettings;
pub use ipalloc_init::IpallocInit;
pub use kubernetes::KubernetesSettings;
pub use listen::ListenAddress;
pub(crate) use migration::MigrationSettings;
pub use migration::SKIP_MIGRATION;
pub use services::DnsSettings;
pub(crate) use services::{MulticastSettings, PolicySettings};
pub use table::NetworkSettings;
pub(crate) use tcp::TcpSettings;
use tunnels::Password;
pub use tunnels::TunnelSettings;
use values::ValueError;
use values::{List, SettingValue as _, parse_lenient_switch, parse_switch, parse_trimmed};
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
    pub watch: HttpSettings,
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

/// Who this peer is, and whom it trusts.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Identity and trust")]
pub struct IdentitySettings {
    /// Join the mesh of this token, which `weave invite` or `weave token` prints
    ///
    /// The token contains addresses, the mesh secret, and the settings on which all nodes must agree. This node saves
    /// them, so later starts need no token. Its own options take precedence. Other users
    /// of the machine cannot see the token, but it stays in the shell's history: see --token-file.
    #[arg(long, value_name = "TOKEN", env = "WEAVE_TOKEN", hide_env_values = true)]
    token: Option<Password>,

    /// Read the token from this file; - reads standard input
    ///
    /// The file can also hold the whole command that `weave invite` or `weave token` prints.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,

    /// The decoded token: see [`Settings::read_token`].
    #[arg(skip)]
    pub join: Option<JoinToken>,

    /// Whether `WEAVE_TOKEN` exists but is empty, as after a script has failed to get a token.
    #[arg(skip)]
    pub has_empty_token: bool,

    /// Start a new mesh that admits only invited nodes, with this node as its admin node
    ///
    /// `weave invite` then prints the command for each further node. The option changes no existing mesh: use `weave lock` and
    /// `weave unlock` for that. Later starts do not need it.
    #[arg(long, env = "WEAVE_LOCKED", action = ArgAction::SetTrue, value_parser = parse_switch)]
    pub locked: bool,

    /// File with the mesh secret. Only peers with the same secret can join
    ///
    /// The agent watches the file and uses a new secret without a restart. Without this option, the first node of a mesh
    /// creates a random secret, and the others get it from the token. Each node saves it as `cluster-secret` in --data-dir,
    /// and watches that file too. The secret authenticates peers. To encrypt the packets of pods as well, use --encrypt.
    #[arg(long, value_name = "FILE", env = "WEAVE_SECRET_FILE")]
    pub secret_file: Option<PathBuf>,

    /// Let every host join that reaches the port, as Weave Net did without a password
    ///
    /// Use it on all peers or none. Every host that joins can take all addresses for good. The log and `weave
    /// status` warn of this.
    #[arg(long, env = "WEAVE_OPEN_TO_ANYONE", action = ArgAction::SetTrue, value_parser = parse_switch)]
    pub open_to_anyone: bool,

    /// The peer's name in status and logs [default: the host name]
    #[arg(long, value_name = "NAME", value_parser = parse_nickname)]
    pub nickname: Option<Nickname>,

    /// Use this instead of the machine's ID, to run several agents on one machine in tests
    ///
    /// A peer's identity belongs to its machine. If a disk is cloned, the other machine gets a new identity.
    #[arg(long, value_name = "ID", value_parser = parse_machine_id)]
    pub machine_id: Option<String>,
}

/// How the agent finds its peers.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Mesh")]
pub struct MeshSettings {
    /// The address to listen on [default: all]
    #[arg(long, value_name = "IP", value_parser = parse_trimmed::<IpAddr>)]
    pub host: Option<IpAddr>,

    /// The UDP port of the control plane
    ///
    /// It does not change the ports for packets of pods: UDP 6784 and 6785, or with --second-names 6786 and 6785.
    #[arg(long, value_name = "PORT", value_parser = parse_port,
          default_value_t = NonZeroU16::MIN.saturating_add(DEFAULT_PORT - 1))]
    pub port: NonZeroU16,

    /// Use the peers of the last run instead of the ones given here
    #[arg(long)]
    pub resume: bool,

    /// Connect only to the peers given here, not to those that peers report
    #[arg(long)]
    pub no_discovery: bool,

    /// Soft limit of control connections; 0 means no limit
    ///
    /// The agent exceeds the limit if the mesh would fall apart otherwise. In a mesh of more than 33 nodes it keeps only those that it
    /// needs, unless the limit is 0.
    #[arg(long, value_name = "N", env = "CONN_LIMIT", default_value = "200")]
    pub conn_limit: ConnLimit,

    /// Peers to connect to, as HOST or HOST:PORT; an IPv6 address with a port needs brackets
    ///
    /// One peer is enough, because it reports the others. Without any peer, this one starts a new mesh. tcp://HOST:PORT names the
    /// --tcp-port of a peer, which is dialled if UDP gets no response.
    #[arg(value_name = "PEER", value_parser = values::ListOf(values::parse_peer))]
    pub peers: Vec<List<Target>>,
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

/// The node's network.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Node")]
pub struct NodeSettings {
    /// Preserve the source IP of external connections to pods of this node
    ///
    /// Services with externalTrafficPolicy: Local need it. With --kubernetes it is on by default.
    #[arg(long, value_name = "SWITCH", env = "NO_MASQ_LOCAL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", value_parser = parse_lenient_switch)]
    no_masq_local: Option<bool>,

    /// Do not masquerade packets from pods to these networks: CIDR,…; 0.0.0.0/0 means all
    ///
    /// At most 64 networks. They need routes to the pods. Nodes accept the addresses of pods only from the overlay, so
    /// packets to the addresses of peers are still masqueraded.
    #[arg(long, value_name = "CIDRS", env = "WEAVE_NO_MASQUERADE")]
    pub no_masquerade: Option<Networks>,

    /// Give masqueraded connections random source ports, instead of keeping those of the pods
    ///
    /// Use it only if `conntrack -S` shows a rising insert_failed. It breaks NAT traversal, and TCP behind stateless firewalls.
    #[arg(long, value_name = "SWITCH", env = "WEAVE_MASQUERADE_RANDOM", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_value = "false", default_missing_value = "true", value_parser = parse_switch)]
    pub masquerade_random: bool,

    /// What to do when another firewall drops forwarded packets
    #[arg(long, value_name = "WHEN", env = "WEAVE_FORWARD_ACCEPT", default_value = "auto", value_parser = values::forward_accept())]
    pub forward_accept: ForwardAccept,

    /// Whether busy connections between pods take the eBPF fast path, which skips the firewall
    #[arg(long, value_name = "WHEN", env = "WEAVE_ACCELERATE", default_value = "auto")]
    pub accelerate: Accelerate,

    /// Keep a flow log for `weave flows`. Switching it off deletes this node's log
    #[arg(long, value_name = "SWITCH", env = "WEAVE_FLOW_LOG", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_value = "true", default_missing_value = "true", value_parser = parse_switch)]
    pub flow_log: bool,
}

/// Whether to use the flow cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Accelerate {
    /// Repeat the firewall's verdict for 100 ms, with Linux 6.6 and the capability BPF
    Auto,
    /// Pass each packet through the firewall
    Never,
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

/// A soft limit of connections. `None` means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnLimit(pub Option<NonZeroU32>);

impl FromStr for ConnLimit {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match trim(text).parse() {
            Ok(limit) => Ok(Self(NonZeroU32::new(limit))),
            Err(_) => Err("write a number of connections, or 0 for no limit"),
        }
    }
}

/// A list of networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Networks(pub Vec<Cidr>);

impl Networks {
    /// Most networks in a list. Each is a rule that every new connection passes.
    pub const MAX: usize = 64;
}

impl FromStr for Networks {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let networks = List::<Cidr>::parse_value(text)?;
        if networks.len() > Self::MAX {
            return Err(ValueError::TooManyNetworks);
        }
        Ok(Self(networks))
    }
}

/// The largest packet of a pod in bytes. With `None`, the agent derives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mtu(pub Option<NonZeroU16>);

impl Mtu {
    /// The packet size that every IPv4 host must accept (RFC 791).
    pub const MIN: u16 = 576;
    /// The largest packet that fits into a jumbo frame of 9,000 bytes, together with the headers of VXLAN.
    pub const MAX_JUMBO: u16 = 8950;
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
    /// Returns why the settings contradict each other.
    pub fn refusal(&self) -> Option<String> {
        let sources = [
            ("--token (or WEAVE_TOKEN)", self.identity.token.is_some()),
            ("--token-file", self.identity.token_file.is_some()),
            ("--password (or WEAVE_PASSWORD)", self.tunnels.password().is_some()),
            ("--secret-file", self.identity.secret_file.is_some()),
            ("--open-to-anyone", self.identity.open_to_anyone),
        ];
        let given: Vec<_> =
            sources.into_iter().filter(|(_, is_given)| *is_given).map(|(flag, _)| flag).collect();
        if let [one, other, ..] = given[..] {
            return Some(format!("give {one} or {other}, not both: each decides who can join the mesh"));
        }
        if let Some(option) = self.option_against_lock()
            && self.identity.locked
        {
            return Some(format!(
                "give --locked (or WEAVE_LOCKED) or {option}, not both: each decides who can join the mesh"
            ));
        }
        // In a cluster, the secret comes from the API server.
        if self.kubernetes.kubernetes
            && let [flag] = given[..]
            && (flag.starts_with("--token") || self.identity.open_to_anyone)
        {
            return Some(format!("remove {flag}: with --kubernetes, peers and secret come from the cluster"));
        }
        if self.kubernetes.kubernetes && self.network.policy_dir.is_some() {
            return Some(
                "remove --policy-dir: with --kubernetes, the policies come from the cluster".to_owned(),
            );
        }
        if self.policies.no_policies && self.kubernetes.kubernetes {
            return Some("remove --no-policies: with --kubernetes, use --expect-npc=false".to_owned());
        }
        self.network_refusal()
    }

    /// Returns why the settings of addresses and tunnels contradict each other.
    fn network_refusal(&self) -> Option<String> {
        if self.ipam.ipv6_only && self.network.ipv6_prefix.is_none() {
            return Some(
                "--ipv6-only (or WEAVE_IPV6_ONLY) needs --ipv6-prefix (or WEAVE_IPV6_PREFIX)".to_owned(),
            );
        }
        self.migration
            .refusal(self)
            .or_else(|| self.tunnels.refusal(self.network.encrypt, self.identity.open_to_anyone))
    }

    /// Returns the option with which this agent cannot belong to a locked mesh.
    pub fn option_against_lock(&self) -> Option<&'static str> {
        let options = [
            ("--kubernetes", self.kubernetes.kubernetes),
            ("--outside-cluster", self.kubernetes.outside_cluster),
            ("--open-to-anyone", self.identity.open_to_anyone),
        ];
        options.into_iter().find_map(|(option, is_given)| is_given.then_some(option))
    }

    /// Returns whether the settings name a source of the secret, or allow every host to join.
    pub fn has_secret_source(&self) -> bool {
        let identity = &self.identity;
        identity.secret_file.is_some() || identity.open_to_anyone || self.tunnels.password().is_some()
    }

    /// Reads the join token from the option, the environment or the file.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or the token is incomplete.
    pub fn read_token(&mut self) -> Result<(), TokenError> {
        let identity = &mut self.identity;
        let text = match (&identity.token_file, &identity.token) {
            (Some(path), _) => token_text(path)?,
            (None, Some(token)) => token.text().to_owned(),
            (None, None) => {
                identity.has_empty_token = std::env::var_os("WEAVE_TOKEN").is_some();
                return Ok(());
            }
        };
        identity.join = Some(Zeroizing::new(text).parse()?);
        Ok(())
    }

    /// Returns whether connections from outside to pods of this node keep the client's address.
    pub fn keeps_client_addresses(&self) -> bool {
        self.node.no_masq_local.unwrap_or(self.kubernetes.kubernetes)
    }

    /// Returns how many multicast packets each pod may send per second. `None` if multicast is off.
    pub fn multicast_rate(&self) -> Option<NonZeroU32> {
        self.network.multicast.then_some(self.multicast.multicast_rate)
    }

    /// Returns whether the agent runs the policy engine for containers. In a locked mesh it does, so that policies need no restart.
    pub const fn has_container_policies(&self) -> bool {
        self.network.policy_dir.is_some() || self.is_locked || self.has_mesh_policies
    }

    /// Returns whether the agent answers DNS queries. Kubernetes has its own DNS.
    pub const fn serves_dns(&self) -> bool {
        !self.dns.no_dns && !self.kubernetes.kubernetes
    }

    /// Collects warnings about variables that are set but have no effect. `known` are the variables of options.
    pub fn note_variables(&mut self, known: &BTreeSet<String>) {
        let set: Vec<_> = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect();
        let set = set.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        self.notes.extend(unused_variables::notes(set, known));
    }

    /// Returns the given nickname, or else the Node's name or the host name.
    pub fn nickname(&self) -> Nickname {
        let node = if self.kubernetes.kubernetes { self.kubernetes.node_name() } else { None };
        let given = self.identity.nickname.clone();
        given.or_else(|| node.map(Nickname::lossy)).unwrap_or_else(host_name)
    }
}

impl NetworkSettings {
    /// Returns the ranges of pods that are known before the first split: the IPv4 range, and that of a given IPv6 prefix.
    pub fn ranges(&self) -> impl Iterator<Item = Cidr> + use<> {
        let ipv6 = self.ipv6_prefix.and_then(|prefix| prefix.range(self.range, None));
        [self.range].into_iter().chain(ipv6.map(Cidr::from))
    }
}

impl MeshSettings {
    /// Returns the addresses to listen on. The second one is for machines without IPv6.
    pub fn listen(&self) -> Vec<SocketAddr> {
        let port = self.port.get();
        match self.host {
            Some(host) => vec![SocketAddr::new(host, port)],
            None => {
                vec![(Ipv6Addr::UNSPECIFIED, port).into(), (Ipv4Addr::UNSPECIFIED, port).into()]
            }
        }
    }
}

impl HttpSettings {
    /// Returns the TCP ports on which the agent listens.
    pub fn ports(&self) -> BTreeSet<u16> {
        let port = |address: &ListenAddress| match address {
            ListenAddress::Tcp(address) => Some(address.port()),
            ListenAddress::Off | ListenAddress::Unix(_) => None,
        };
        [&self.http_addr, &self.metrics_addr].into_iter().filter_map(port).collect()
    }
}

fn token_text(path: &Path) -> Result<String, TokenError> {
    let read = if path == Path::new("-") {
        text::read_bytes(std::io::stdin(), MAX_SETTINGS_MIB).and_then(text::decode)
    } else {
        text::read_file(path, MAX_SETTINGS_MIB)
    };
    read.map_err(|error| TokenError::Unreadable(path.display().to_string(), error.to_string()))
}

fn host_name() -> Nickname {
    Nickname::lossy(&rustix::system::uname().nodename().to_string_lossy())
}

fn parse_nickname(text: &str) -> Result<Nickname, ValueError> {
    let text = trim(text);
    let nickname = Nickname::lossy(text);
    if nickname.as_str() == text { Ok(nickname) } else { Err(ValueError::Nickname) }
}

fn parse_machine_id(text: &str) -> Result<String, ValueError> {
    if text.trim().is_empty() { Err(ValueError::EmptyMachineId) } else { Ok(text.to_owned()) }
}

pub fn parse_port(text: &str) -> Result<NonZeroU16, ValueError> {
    let port = values::parse_port_of(weave_policy::Protocol::Udp, text)?;
    if [USUAL.vxlan_port, SLEEVE_PORT].contains(&port.get()) {
        return Err(ValueError::DataPort(port));
    }
    Ok(port)
}

#[cfg(test)]
mod tests;
