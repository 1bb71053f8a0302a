//! `weave reset`: removes weave, or what Weave Net left, from the node.
//!
//! The CNI network is removed first, so that the container runtime attaches no more pods. The state is
//! removed last, so that an interrupted reset can be repeated. A failure does not stop the rest.

mod departure;

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;
use weave_diagnose::weave_net::{self, WeaveNetPaths};
use weave_proto::local::control::SOCKET;
use weave_settings::access_key::AccessKeyFile;
use weave_settings::sources::HTTP_PORTS;
use weave_settings::{DEFAULT_DATA_DIR, DOCKER_SOCKET};
use weave_state_files::data_dir::{ADMIN_KEY, LOCKED};
use weave_state_files::presence::PRESENCE_FILE;
use weave_state_files::run_dir::{DERIVED_KEYS, HANDOVER, NO_UDP_OFFLOAD, POD_PLUGINS};
use weave_status::render;
use weave_store::Store;

use self::departure::{Departure, MeshKind, end_agent, removal_advice};
use super::backend::{Backend, LeftoverAction, ResetItem, ResetOutcome, ResetPaths};
use super::client::AgentClient;
use super::cni_files::{self, CniDirs};
use super::data_dir;
use super::docker::DockerArgs;
use super::error::{CommandError, CommandResult, Exit};
use super::members::{Details, Outcome, RemovedObjects, report};
use super::netavark::NetavarkArgs;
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
    // clap does not require an option that conflicts with a given one, so this needs the conflicts of `--weave-net`.
    #[arg(long, requires = "weave_net", conflicts_with_all = ["force", "delete_admin_key"])]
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
network. Pods that are still attached lose their network. Forwarding is switched off again where only pods needed it. \
In Kubernetes it stays on. With IPv6, the sysctl accept_ra stays, too.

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
        return report(args.output, terminal, |terminal| reset_node(agent, args, paths, backend, terminal));
    }
    // As text, `report` would add "Nothing has changed." to what `print_items` has said already.
    reset_node(agent, args, paths, backend, terminal)?.error.map_or(Ok(()), Err)
}

fn reset_node(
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

    ensure_removable(agent, args, paths)?;
    let departure = depart(agent, args, &paths.run_dir, terminal)?;
    let items = remove_objects(args, paths, backend, terminal);

    print_items(&items, terminal)?;
    let mut outcome = outcome_of(&items);
    if let Some(Departure { text, is_unconfirmed }) = &departure {
        writeln!(terminal.out, "{text}")?;
        if *is_unconfirmed {
            outcome.error.get_or_insert(CommandError::Printed(Exit::NotReady));
        }
    }
    let message = departure.map(|departure| departure.text);
    Ok(outcome.with_details(Details::Reset { message, objects: objects_of(&items) }))
}

/// Ends a running agent, and returns what becomes of the node's addresses. `None` if it was in no mesh.
fn depart(
    agent: &AgentClient,
    args: &ResetArgs,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Option<Departure>> {
    let mesh = if LOCKED.at(&args.data_dir).exists() { MeshKind::Locked } else { MeshKind::Unlocked };
    if agent.is_running()? {
        if !args.force {
            return Err(CommandError::failed(
                "the agent is running: use --force, so that it hands its addresses to another peer and stops",
            ));
        }
        if let Some(departure) = end_agent(agent, mesh, run_dir, terminal)? {
            return Ok(Some(departure));
        }
    }
    // No agent has handed the addresses over, so the operator must free them.
    let name = match Store::mesh_member(&args.data_dir) {
        Ok(name) => name,
        // A reset must also remove a store that cannot be read.
        Err(error) => {
            terminal.print_notes([format!("cannot find out whether this node was in a mesh: {error}")]);
            None
        }
    };
    Ok(name.map(|name| Departure { text: removal_advice(name, mesh), is_unconfirmed: false }))
}

/// Refuses a reset that would miss the agent's state, break Weave Net, or take the admin key from other nodes.
fn ensure_removable(agent: &AgentClient, args: &ResetArgs, paths: &ResetPaths) -> CommandResult {
    if let Some(agents_dir) = data_dir::differing_from(agent, &args.data_dir) {
        let agents_dir = agents_dir.display();
        let given = args.data_dir.display();
        return Err(CommandError::failed(format!(
            "the agent keeps its state in {agents_dir}, not in {given}: give its directory with --data-dir. Nothing was removed"
        )));
    }
    // Without --second-names, the bridge and the plugin may belong to a Weave Net that still runs.
    if !paths.names.are_second() {
        weave_net::ensure_stopped(&args.data_dir)?;
    }
    if !args.delete_admin_key && is_admin_of_others(agent, &args.data_dir) {
        return Err(CommandError::failed(
            "this node has the admin key of a locked mesh, which the other nodes need for joins and changes: move the key with \
             `weave admin backup FILE` here and `weave admin take-over FILE` on another node, or add --delete-admin-key. Nothing \
             was removed",
        ));
    }
    Ok(())
}

fn remove_objects(
    args: &ResetArgs,
    paths: &ResetPaths,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> Vec<ResetItem> {
    let run_dir = paths.run_dir.as_path();
    let mut items = cni_files::remove(paths.names, &args.cni, &args.netavark);
    match args.docker.is_installed(run_dir) {
        Ok(true) => items.push(ResetItem::remove_file(&args.docker.file())),
        Ok(false) => {}
        // The file may not exist, or may belong to another agent.
        Err(error) => {
            terminal.print_notes([format!("cannot read {}: {error}", args.docker.file().display())])
        }
    }
    match backend.attached_containers() {
        Ok(count) => terminal.print_notes(detachment_note(count)),
        Err(error) => terminal.print_notes([format!("cannot count the attached containers: {error}")]),
    }
    items.extend(backend.reset(paths));
    items.extend(remove_run_files(run_dir));
    items.extend(remove_empty(run_dir));
    items.extend(remove_empty(&args.data_dir));
    items
}

fn remove_run_files(run_dir: &Path) -> Vec<ResetItem> {
    let names = [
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
    let mut files: Vec<_> = names.iter().map(|name| run_dir.join(name)).collect();
    files.push(AccessKeyFile::at(run_dir).path().to_owned());
    files.iter().map(|file| ResetItem::remove_file(file)).collect()
}

/// Returns whether this node has an admin key, and is not known to be the only member of its mesh.
fn is_admin_of_others(agent: &AgentClient, data_dir: &Path) -> bool {
    if !ADMIN_KEY.at(data_dir).exists() {
        return false;
    }
    // Deleting the key is final, so a list that is missing or unreadable for any reason protects it.
    let is_only_member = match agent.status() {
        Ok(status) => status.membership.is_some_and(|membership| membership.members.len() == 1),
        // Without a response of the agent, its store has the list.
        Err(_) => matches!(Store::member_count(data_dir), Ok(Some(1))),
    };
    !is_only_member
}

fn detachment_note(containers: usize) -> Option<String> {
    if containers == 0 {
        return None;
    }
    Some(format!(
        "running containers lose their network ({containers} in all): restart them when an agent runs again. \
         Without one, Docker needs a minute to remove each"
    ))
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
    let action = if args.dry_run { LeftoverAction::List } else { LeftoverAction::Remove };
    let items = backend.handle_leftovers(&paths, action).map_err(|error| {
        CommandError::failed(format!("cannot find out what Weave Net left on this node: {error}"))
    })?;
    print_items(&items, terminal)?;
    Ok(outcome_of(&items).with_details(Details::WeaveNetReset(objects_of(&items))))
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

/// Prints what was removed, and the failures.
fn print_items(items: &[ResetItem], terminal: &mut Terminal<'_>) -> CommandResult {
    for ResetItem { what, outcome } in items {
        match outcome {
            Ok(ResetOutcome::Removed) => writeln!(terminal.out, "removed {what}")?,
            Ok(ResetOutcome::Kept) => writeln!(terminal.out, "would remove {what}")?,
            Ok(ResetOutcome::Absent) => {}
            Err(reason) => {
                let line = format!("weave: cannot remove {what}: {reason}");
                terminal.write_err(&format!("{}\n", render::clean_lines(&line)));
            }
        }
    }
    if items.iter().all(|item| matches!(item.outcome, Ok(ResetOutcome::Absent))) {
        writeln!(terminal.out, "there was nothing to remove")?;
    }
    Ok(())
}

/// Returns the outcome, which has an error if a removal has failed.
fn outcome_of(items: &[ResetItem]) -> Outcome {
    let has_removed = items.iter().any(|item| matches!(item.outcome, Ok(ResetOutcome::Removed)));
    let mut outcome = Outcome::changed_if(has_removed);
    if items.iter().any(|item| item.outcome.is_err()) {
        outcome.error = Some(CommandError::Printed(Exit::Failed));
    }
    outcome
}

fn objects_of(items: &[ResetItem]) -> RemovedObjects {
    let mut objects = RemovedObjects::default();
    for item in items {
        match item.outcome {
            Ok(ResetOutcome::Removed) => objects.removed.push(item.what.clone()),
            Ok(ResetOutcome::Kept) => objects.would_remove.push(item.what.clone()),
            Ok(ResetOutcome::Absent) | Err(_) => {}
        }
    }
    objects
}
