//! `weave reset`: removes weave, or what Weave Net left, from the node.
//!
//! The CNI network is removed first, so that the container runtime attaches no more pods. The state is removed last, so that
//! an interrupted reset can be repeated. A failure does not stop the rest.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use clap::Args;
use weave_diagnose::weave_net::{self, WeaveNetPaths};
use weave_proto::PeerName;
use weave_proto::local::control::{Request, SOCKET};
use weave_proto::local::status::Status;
use weave_proto::peer::members::Denial;
use weave_settings::access_key::AccessKeyFile;
use weave_settings::sources::HTTP_PORTS;
use weave_settings::{DEFAULT_DATA_DIR, DEFAULT_RUN_DIR, DOCKER_SOCKET};
use weave_state_files::data_dir::{ADMIN_KEY, LOCKED};
use weave_state_files::presence::PRESENCE_FILE;
use weave_state_files::run_dir::{DERIVED_KEYS, HANDOVER, NO_UDP_OFFLOAD, POD_PLUGINS};
use weave_status::peers::locked_membership;
use weave_status::render;
use weave_store::Store;

use super::backend::{Backend, ResetItem, ResetOutcome, ResetPaths};
use super::client::{AgentClient, ClientError};
use super::cni_files::{self, CniDirs};
use super::docker::DockerArgs;
use super::error::{CommandError, CommandResult, Exit};
use super::members::{Outcome, report};
use super::netavark::NetavarkArgs;
use super::stop;
use super::terminal::{JsonArgs, Terminal};

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct ResetArgs {
    /// Stop the agent first if it runs
    #[arg(long)]
    pub force: bool,

    /// Also reset the admin node of a locked mesh that has other nodes
    #[arg(long, conflicts_with = "weave_net")]
    pub delete_admin_key: bool,

    /// Remove only what Weave Net left on this node
    #[arg(long, conflicts_with = "force")]
    pub weave_net: bool,

    /// List what --weave-net would remove, and remove nothing
    #[arg(long, requires = "weave_net")]
    pub dry_run: bool,

    /// Where the agent keeps its state
    #[arg(long, value_name = "DIR", env = "WEAVE_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
    pub data_dir: PathBuf,

    #[command(flatten)]
    pub cni: CniDirs,

    #[command(flatten)]
    pub netavark: NetavarkArgs,

    #[command(flatten)]
    pub docker: DockerArgs,

    #[command(flatten)]
    pub output: JsonArgs,
}

pub(super) const LONG_ABOUT: &str = "\
Remove weave from this node: the bridge, tunnel devices, routes, firewall table, state, sockets, the CNI plugin and its \
network. Pods that are still attached lose their network. Some sysctls stay, because other programs may need them: \
net.ipv4.ip_forward, and with IPv6 also its forwarding and accept_ra.

Before this, remove the containers and networks of podman and Docker with the driver `weave`. Both need the driver for that.

With --force, a running agent first hands its addresses to another peer, and its systemd unit is stopped. Without a running agent, or if no peer is in reach, the \
other peers still reserve these addresses: run `weave rmpeer` on one of them.

With --weave-net, the command removes only what Weave Net left: its devices, the iptables chains WEAVE* and the rules that \
jump to them, its ipsets, plugin, network and database. Use it when no pod uses \
its network. The agent may run, but Weave Net must not. --dry-run lists what would be removed.";

pub(super) fn reset(
    agent: &AgentClient,
    args: &ResetArgs,
    paths: &ResetPaths,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    if args.output.json {
        return report(args.output, terminal, |terminal| remove(agent, args, paths, backend, terminal));
    }
    remove(agent, args, paths, backend, terminal)?.error.map_or(Ok(()), Err)
}

fn remove(
    agent: &AgentClient,
    args: &ResetArgs,
    paths: &ResetPaths,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    if !backend.is_privileged() {
        return Err(CommandError::needs_root("reset this node, which needs the capability NET_ADMIN"));
    }
    if args.weave_net {
        return reset_weave_net(args, backend, terminal);
    }
    let names = paths.names;
    let run_dir = paths.run_dir.as_path();
    // With the usual names, the bridge and the plugin may belong to a Weave Net that still runs.
    if !names.are_second() {
        weave_net::ensure_stopped(&args.data_dir)?;
    }
    let is_locked = LOCKED.at(&args.data_dir).exists();
    if !args.delete_admin_key && is_admin_of_others(agent, &args.data_dir) {
        return Err(CommandError::failed(
            "this node has the admin key of a locked mesh, which the other nodes need for joins and changes: move the key with \
             `weave admin backup FILE` here and `weave admin take-over FILE` on another node, or add --delete-admin-key. Nothing \
             was removed",
        ));
    }
    let departure = end_agent(agent, args.force, is_locked, run_dir)?;
    let is_late = departure.as_ref().is_some_and(|it| it.is_late);
    let handover = departure
        .map(|it| it.text)
        .or_else(|| Store::mesh_member(&args.data_dir).map(|name| removal_advice(name, is_locked)));
    let mut items = cni_files::remove(names, &args.cni, &args.netavark);
    items.extend(args.docker.remove(run_dir));
    terminal.print_notes(detachment_note(backend.attached_containers()));
    items.extend(backend.reset(paths));
    let run_files = [
        SOCKET,
        "cni.sock",
        DOCKER_SOCKET,
        DERIVED_KEYS,
        HANDOVER,
        NO_UDP_OFFLOAD,
        POD_PLUGINS,
        HTTP_PORTS,
        PRESENCE_FILE,
    ];
    let key_file = AccessKeyFile::at(run_dir).path().to_owned();
    for file in run_files.into_iter().map(|name| run_dir.join(name)).chain([key_file]) {
        items.push(ResetItem::of_file(file.display().to_string(), fs::remove_file(&file)));
    }
    for dir in [run_dir, &args.data_dir] {
        items.extend(remove_empty(dir));
    }
    let mut outcome = show(&items, terminal)?;
    if let Some(handover) = &handover {
        writeln!(terminal.out, "{handover}")?;
    }
    if is_late {
        outcome.error.get_or_insert(CommandError::Printed(Exit::NotReady));
    }
    Ok(outcome.with("message", handover))
}

/// What became of a running agent's addresses and membership.
struct Departure {
    text: String,
    /// Whether the admin node is connected, and may still list this node.
    is_late: bool,
}

/// Returns whether this node has an admin key, and its mesh has other nodes.
fn is_admin_of_others(agent: &AgentClient, data_dir: &Path) -> bool {
    if !ADMIN_KEY.at(data_dir).exists() {
        return false;
    }
    let members = match agent.status() {
        Ok(status) => status.membership.map(|membership| membership.members.len()),
        Err(_) => Store::member_count(data_dir),
    };
    // Without a list, nothing shows that the key is no longer needed.
    members != Some(1)
}

fn detachment_note(containers: usize) -> Option<String> {
    (containers > 0).then(|| {
        format!("running containers lose their network ({containers} in all): restart them when an agent runs again. Without one, Docker needs a minute to remove each")
    })
}

/// Removes what Weave Net left, or shows it.
fn reset_weave_net(
    args: &ResetArgs,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Outcome> {
    if !args.dry_run {
        weave_net::ensure_stopped(&args.data_dir)?;
    }
    let CniDirs { bin_dir, conf_dir } = args.cni.clone();
    let paths = WeaveNetPaths { data_dir: args.data_dir.clone(), bin_dir, conf_dir };
    let items = backend.weave_net(&paths, !args.dry_run).map_err(|error| {
        CommandError::failed(format!("cannot find out what Weave Net left on this node: {error}"))
    })?;
    show(&items, terminal)
}

/// Makes the agent leave the mesh and stop, if `force` is set. Returns what became of its addresses if an agent was running.
fn end_agent(
    agent: &AgentClient,
    force: bool,
    is_locked: bool,
    run_dir: &Path,
) -> CommandResult<Option<Departure>> {
    if !agent.is_running() {
        return Ok(None);
    }
    if !force {
        return Err(CommandError::failed(
            "the agent is running: use --force, so that it hands its addresses to another peer and stops",
        ));
    }
    let handover = agent.status().ok().map(|status| leave_mesh(agent, &status, is_locked));
    let systemctl =
        |verb| Command::new("systemctl").args([verb, "weave"]).output().is_ok_and(|it| it.status.success());
    if run_dir == Path::new(DEFAULT_RUN_DIR) && systemctl("is-active") {
        // The next step reports an agent that still runs.
        systemctl("stop");
    }
    match stop::end(agent) {
        Ok(()) | Err(CommandError::Client(ClientError::NotRunning(_))) => Ok(handover),
        // An agent that runs again would restore what the reset removes, and lose its store.
        Err(error) => {
            let message = format!(
                "{error}. The reset is half done: the agent was asked to leave its mesh, but devices and files remain. Stop its \
                 service, and repeat the command\n{}",
                handover.map(|it| it.text).unwrap_or_default()
            );
            Err(CommandError::Message(error.exit(), message))
        }
    }
}

/// Lets the agent hand its addresses to another peer.
fn leave_mesh(agent: &AgentClient, status: &Status, is_locked: bool) -> Departure {
    let name = status.name;
    // A revoked node gets no new list, so only the refusal of its peers shows the revocation.
    if status.waiting_for.iter().any(|reason| reason.contains(&Denial::Revoked.to_string())) {
        let text = format!("This peer was {name}; it is revoked, so it has no addresses to hand over.");
        return Departure { text, is_late: false };
    }
    let left = agent.execute(&Request::Leave {});
    let admin = locked_membership(status).and_then(|membership| membership.admin);
    let is_late = left.is_err() && admin.is_some_and(|admin| admin != name) && !misses_admin_node(status);
    let text = match left {
        Ok(done) if misses_admin_node(status) => format!(
            "This peer was {name}; {}. The admin node is not connected, and still lists this node: run `weave revoke {name}` there.",
            done.message
        ),
        Ok(done) => format!("This peer was {name}; {}.", done.message),
        Err(error) => format!("{error}\n{}", removal_advice(name, is_locked)),
    };
    Departure { text, is_late }
}

/// Returns whether the mesh is locked, and this node does not reach its admin node.
fn misses_admin_node(status: &Status) -> bool {
    let admin = locked_membership(status).and_then(|membership| membership.admin);
    admin.is_some_and(|admin| !status.router.peers.iter().any(|peer| peer.name == admin && peer.reachable))
}

/// Says how to free the addresses of a peer that has not handed them over.
fn removal_advice(name: PeerName, is_locked: bool) -> String {
    if is_locked {
        return format!(
            "This peer was {name}; if the mesh still has it as a member, free its addresses with `weave revoke {name}` on the \
             admin node."
        );
    }
    format!(
        "This peer was {name}; the other peers still count its addresses as taken: run `weave rmpeer {name}` on one of them, \
         or in Kubernetes `kubectl weave rmpeer {name}`."
    )
}

/// Removes a directory, unless it contains files of others, or is mounted into this container.
fn remove_empty(dir: &Path) -> Option<ResetItem> {
    use io::ErrorKind::{DirectoryNotEmpty, ReadOnlyFilesystem, ResourceBusy};
    let result = fs::remove_dir(dir);
    match &result {
        Err(error) if [DirectoryNotEmpty, ReadOnlyFilesystem, ResourceBusy].contains(&error.kind()) => None,
        Ok(()) | Err(_) => Some(ResetItem::of_file(dir.display().to_string(), result)),
    }
}

/// Prints what was removed, and the failures. The outcome has an error if a removal has failed.
fn show(items: &[ResetItem], terminal: &mut Terminal<'_>) -> CommandResult<Outcome> {
    for ResetItem { what, outcome } in items {
        match outcome {
            Ok(ResetOutcome::Removed) => writeln!(terminal.out, "removed {what}")?,
            Ok(ResetOutcome::Kept) => writeln!(terminal.out, "would remove {what}")?,
            Ok(ResetOutcome::Absent) => {}
            Err(reason) => {
                let _ =
                    writeln!(terminal.err, "weave: cannot remove {what}: {}", render::clean_lines(reason));
            }
        }
    }
    if items.iter().all(|item| item.outcome == Ok(ResetOutcome::Absent)) {
        writeln!(terminal.out, "there was nothing to remove")?;
    }
    let has_failed = items.iter().any(|item| item.outcome.is_err());
    let [removed, kept] = [ResetOutcome::Removed, ResetOutcome::Kept].map(|wanted| {
        Vec::from_iter(items.iter().filter(|item| item.outcome == Ok(wanted)).map(|item| item.what.as_str()))
    });
    let mut outcome = Outcome::new(!removed.is_empty(), None);
    outcome.error = has_failed.then_some(CommandError::Printed(Exit::Failed));
    Ok(outcome.with("removed", removed).with("would_remove", kept))
}
