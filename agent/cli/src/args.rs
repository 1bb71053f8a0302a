//! The list of commands, and the parser of the command line. Each command has its options and help texts in
//! its own module.

mod environment;

use std::path::PathBuf;

use clap::{Args, Command, CommandFactory, Parser, Subcommand};
use weave_settings::values::parse_switch;
use weave_settings::{DEFAULT_RUN_DIR, Settings};

use super::change_secret::ChangeSecretArgs;
use super::configuration::{apply, export};
use super::members::{admin, invite, lock, revoke};
use super::policy::PolicyAction;
use super::route::RouteAction;
use super::service_settings::ServiceSettings;
use super::terminal::JsonArgs;
use super::{
    attach, check, cni_files, completion, dns, doctor, expose, flows, help, migrate, nodes, peers, prime, ps,
    report, reset, rmpeer, status, stop, trace, ui, values, weave_net,
};

pub(crate) use self::environment::{variable_note, variables, with_extra};

/// The whole command line.
#[derive(Debug, Clone, PartialEq, Eq, Parser)]
#[command(name = "weave", version, about = ABOUT, subcommand_required = true, arg_required_else_help = true, max_term_width = 100)]
pub(super) struct CommandLine {
    /// Directory of the agent's sockets
    ///
    /// weave.sock is for this command, cni.sock for the CNI plugin. Change it only to run several agents on
    /// one machine, each in its own network namespace.
    #[arg(long, global = true, value_name = "DIR", env = "WEAVE_RUN_DIR", default_value = DEFAULT_RUN_DIR,
          help_heading = "Files")]
    pub run_dir: PathBuf,

    /// Use other device names and ports, so that Weave Net can run on the same node
    ///
    /// These are the bridge weave2, the CNI plugin weave-net2 and the ports 6786 to 6788. All agents of a
    /// mesh need the same setting, also after Weave Net is gone.
    #[arg(long, global = true, value_name = "SWITCH", env = "WEAVE_SECOND_NAMES", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", value_parser = parse_switch, overrides_with = "second_names", help_heading = "Migration")]
    pub second_names: Option<bool>,

    /// Accepted for scripts of Weave Net: all commands run on this node
    #[arg(long, global = true, hide = true)]
    pub local: bool,

    #[command(subcommand)]
    pub command: Action,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct LaunchArgs {
    /// Only check these settings against this node and its store, and change nothing
    ///
    /// An agent may be running, so the ports are not tried. The exit status is 1 if the agent could not work,
    /// and 6 if it would warn of its settings.
    #[arg(long, help_heading = "Trial")]
    pub(super) check: bool,

    #[command(flatten)]
    pub(super) settings: Settings,
}

/// The commands.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(super) enum Action {
    /// Run the agent of this node
    #[command(long_about = LAUNCH, after_long_help = LAUNCH_EXAMPLES)]
    Launch(Box<LaunchArgs>),

    /// Show a node's settings, their sources, and how to change them
    #[command(long_about = super::settings::LONG_ABOUT)]
    Settings(super::settings::SettingsArgs),

    /// Print the command that adds one node to a locked mesh
    #[command(long_about = invite::LONG_ABOUT, after_long_help = invite::EXAMPLES)]
    Invite(invite::InviteArgs),

    /// Revoke a node's access to a locked mesh, and free its addresses
    #[command(long_about = revoke::LONG_ABOUT, after_long_help = revoke::EXAMPLES)]
    Revoke(revoke::RevokeArgs),

    /// Admit only the present nodes and invited ones
    #[command(long_about = lock::LOCK)]
    Lock(lock::LockArgs),

    /// Admit every node that has the mesh secret again
    #[command(long_about = lock::UNLOCK)]
    Unlock(lock::LockArgs),

    /// Show, save, move or replace the admin key of a locked mesh
    #[command(long_about = admin::LONG_ABOUT, after_long_help = admin::EXAMPLES)]
    Admin(admin::AdminArgs),

    /// Print the command that adds nodes to a mesh that is not locked
    #[command(long_about = peers::TOKEN, after_long_help = peers::TOKEN_EXAMPLES)]
    Token(peers::TokenArgs),

    /// List the nodes, with their addresses, paths and versions
    #[command(long_about = nodes::LONG_ABOUT)]
    Nodes(nodes::NodesArgs),

    /// Show the state of the node and the mesh
    #[command(long_about = status::LONG_ABOUT, after_long_help = status::EXAMPLES)]
    Status(status::StatusArgs),

    /// Test the paths between all nodes
    #[command(long_about = check::LONG_ABOUT, after_long_help = check::EXAMPLES)]
    Check(check::CheckArgs),

    /// Show where the agent serves its web pages: the nodes, and a map of workloads
    Ui(ui::UiArgs),

    /// Trace a packet, and show where it is dropped and why
    #[command(long_about = trace::LONG_ABOUT, after_long_help = trace::EXAMPLES)]
    Trace(trace::TraceArgs),

    /// Show the flow log: connections, and what network policies have denied
    #[command(long_about = flows::LONG_ABOUT, after_long_help = flows::EXAMPLES)]
    Flows(flows::FlowsArgs),

    /// Diagnose this node's network, and suggest fixes
    #[command(long_about = doctor::LONG_ABOUT, after_long_help = doctor::EXAMPLES)]
    Doctor(doctor::DoctorArgs),

    /// Print the agent's whole state as JSON
    #[command(long_about = report::LONG_ABOUT, after_long_help = report::EXAMPLES)]
    Report(report::ReportArgs),

    /// List the containers of this node, or of all nodes
    #[command(long_about = ps::LONG_ABOUT)]
    Ps(ps::PsArgs),

    /// Attach a container that has no network of weave yet
    #[command(long_about = attach::ATTACH, after_long_help = attach::ATTACH_EXAMPLES, allow_missing_positional = true)]
    Attach(attach::AttachArgs),

    /// Remove what `weave attach` created
    #[command(long_about = attach::DETACH, allow_missing_positional = true)]
    Detach(attach::ContainerArgs),

    /// Let the containers of all nodes reach this node, and print its address in the network
    #[command(long_about = expose::EXPOSE, after_long_help = expose::EXPOSE_EXAMPLES)]
    Expose(expose::ExposeArgs),

    /// Close this node's address in the network to containers
    #[command(long_about = expose::HIDE)]
    Hide(expose::AddressArgs),

    /// Add a DNS name
    #[command(long_about = dns::ADD, after_long_help = dns::ADD_EXAMPLES)]
    DnsAdd(dns::NameArgs),

    /// Remove DNS names
    #[command(long_about = dns::REMOVE)]
    DnsRemove(dns::NameArgs),

    /// Print the addresses of a name, as containers find them
    DnsLookup {
        /// The name, such as web or web.weave.local
        name: String,

        /// Ask as this container of this node, whose namespace and networks decide what it finds
        #[arg(long, value_name = "CONTAINER")]
        from: Option<String>,
    },

    /// Print the options that let a container find others by name
    #[command(long_about = dns::DNS_ARGS_HELP)]
    DnsArgs,

    /// Show how far the migration from another network is, and the next step
    #[command(long_about = migrate::ABOUT)]
    Migrate(migrate::MigrateArgs),

    /// Connect to further peers
    #[command(long_about = peers::CONNECT, after_long_help = peers::CONNECT_EXAMPLES)]
    Connect(peers::ConnectArgs),

    /// Stop connecting to peers
    #[command(long_about = peers::FORGET)]
    Forget(peers::ForgetArgs),

    /// Remove a peer that will never return, and take over its addresses
    #[command(long_about = rmpeer::LONG_ABOUT, after_long_help = rmpeer::EXAMPLES)]
    Rmpeer(rmpeer::RmpeerArgs),

    /// Show or change the settings of a locked mesh
    #[command(long_about = super::set::LONG_ABOUT, after_long_help = super::set::EXAMPLES)]
    Set(super::set::SetArgs),

    /// Write the settings, routes and policies of a locked mesh into a directory
    #[command(long_about = export::LONG_ABOUT)]
    Export(export::ExportArgs),

    /// Give a locked mesh the settings, routes and policies in a directory
    #[command(long_about = apply::LONG_ABOUT, after_long_help = apply::EXAMPLES)]
    Apply(apply::ApplyArgs),

    /// Send the traffic of containers through other nodes
    #[command(subcommand, long_about = super::route::LONG_ABOUT, after_long_help = super::route::EXAMPLES)]
    Route(RouteAction),

    /// Explain, suggest and apply network policies
    #[command(subcommand)]
    Policy(PolicyAction),

    /// Wait until pods can get addresses
    #[command(long_about = prime::LONG_ABOUT)]
    Prime(prime::PrimeArgs),

    /// Stop the agent; pods keep only their unencrypted paths
    #[command(long_about = stop::LONG_ABOUT)]
    Stop,

    /// Remove weave from this node
    #[command(long_about = reset::LONG_ABOUT)]
    Reset(reset::ResetArgs),

    /// Install the CNI plugin on this node
    #[command(long_about = cni_files::LONG_ABOUT)]
    SetupCni(cni_files::SetupCniArgs),

    /// Print the versions of this command and of the running agent
    Version(JsonArgs),

    /// Add or remove the entry of --host-dns in /etc/resolv.conf, for the units of systemd
    #[command(hide = true)]
    ResolvConf {
        #[arg(hide = true)]
        change: dns::ResolvConfChange,
    },

    /// Rotate the mesh secret in Kubernetes. An interrupted rotation continues when you repeat the command
    #[command(hide = true, override_usage = "kubectl weave change-secret [OPTIONS]")]
    ChangeSecret(ChangeSecretArgs),

    /// Print a completion script for a shell
    #[command(long_about = completion::LONG_ABOUT)]
    Completion(completion::CompletionArgs),

    /// Write the man pages of all commands, for a package
    #[command(hide = true)]
    ManPages {
        /// An existing directory
        #[arg(hide = true)]
        dir: PathBuf,
    },
}

/// Returns the parser of the command line on a machine without a settings file.
pub(super) fn command() -> Command {
    command_with_defaults(&ServiceSettings::default())
}

/// Returns the parser of the command line, with defaults from the settings file of the systemd unit.
///
/// The parser also knows the options of Weave Net. It ignores empty environment variables, because manifests
/// often pass on empty ones.
pub(super) fn command_with_defaults(file: &ServiceSettings) -> Command {
    let command = help::with_short_help(CommandLine::command());
    // Tests compare the help with fixed texts, so it must not wrap at the width of their terminal.
    let command = if cfg!(test) { command.term_width(100) } else { command };
    let command = file.apply_defaults(command);
    let command = values::with_common_rules(command);
    weave_net::with_options(command)
}

/// Returns the commands with their whole help, and without the defaults from this machine's settings file.
pub(super) fn built_in_command() -> Command {
    CommandLine::command()
}

const ABOUT: &str = "An overlay network and CNI plugin for containers";

const LAUNCH: &str = "\
Run the agent of this node in the foreground until SIGTERM or SIGINT. Needs root, or the capabilities NET_ADMIN and \
NET_RAW, NET_BIND_SERVICE for DNS, and BPF for the eBPF fast path.

The agent connects to the given peers, and listens for others on UDP port 6783. Packets of pods use UDP ports 6784 and \
6785. Unencrypted paths keep working while the agent is stopped, and the next launch takes them over without losing a \
packet. `weave reset` removes everything.";

const LAUNCH_EXAMPLES: &str = "\
Examples:
  The first node of a locked mesh. `weave invite` then prints the command for a further node:
    weave launch --locked
  The first node of a mesh that is not locked. It prints the command for all others:
    weave launch
  A further node, with the token from a file or from another node:
    weave launch --token-file /root/token
    ssh node1 weave token | weave launch --token-file -
  A node that has joined, after a reboot:
    weave launch
  Three nodes that start a mesh together with your own secret. Run this on each, with the addresses of the others:
    weave launch --ipalloc-init consensus=3 --secret-file /etc/weave/secret 10.0.0.2 10.0.0.3
  In a pod of a Kubernetes cluster, on each Node:
    weave launch --kubernetes --node-name \"$NODE_NAME\"";
