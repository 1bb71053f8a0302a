//! Installs and removes the CNI plugins and the network file, for `weave setup-cni` and `weave reset`.
//!
//! The *second names* are the names and ports that `--second-names` selects, so that Weave Net can run on the
//! same node. With the usual names, weave replaces Weave Net, and the installation removes Weave Net's
//! plugins and network file. The *shim* is weave's own CNI plugin, which passes each call on to the agent.

mod drivers;
mod network;

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::{ArgAction, Args};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use weave_cni_server::Paths;
use weave_cni_server::conflist::{self, ChainedPlugin, Conflist};
use weave_diagnose::weave_net;
use weave_proto::Names;
use weave_proto::names;
use weave_settings::DEFAULT_DATA_DIR;
use weave_settings::values::parse_switch;

use self::drivers::install_drivers;
use self::network::{install_network, remove_legacy_network};
use super::backend::{Backend, ResetItem};
use super::docker::DockerArgs;
use super::error::{CommandError, CommandResult, Exit};
use super::netavark::NetavarkArgs;
use super::terminal::Terminal;

pub(super) const DEFAULT_BIN_DIR: &str = "/opt/cni/bin";
pub(super) const DEFAULT_CONF_DIR: &str = "/etc/cni/net.d";

/// The name under which the same program is installed as an IPAM plugin for other networks.
const IPAM_PLUGIN: &str = "weave-ipam";

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct SetupCniArgs {
    #[command(flatten)]
    pub dirs: CniDirs,

    #[command(flatten)]
    pub netavark: NetavarkArgs,

    #[command(flatten)]
    pub docker: DockerArgs,

    /// The plugin's binary [default: weave-net in the directory of this binary]
    #[arg(long, value_name = "FILE")]
    pub plugin: Option<PathBuf>,

    /// Has no effect. Accepted for manifests of Weave Net: a pod can always reach itself through a Service
    #[arg(long, value_name = "BOOL", env = "HAIRPIN_MODE", default_value_t = true, action = ArgAction::Set,
          value_parser = parse_switch)]
    pub hairpin_mode: bool,

    /// Install only the plugins. In Kubernetes, the agent writes the network when pods can be attached
    #[arg(long)]
    pub no_network: bool,

    /// With --no-network, install also on a node that has the bridge of Weave Net. Its pods lose their
    /// network
    #[arg(long, value_name = "SWITCH", env = "WEAVE_REPLACE_WEAVE_NET", num_args = 0..=1, require_equals = true,
          action = ArgAction::Set, default_value = "false", default_missing_value = "true", value_parser = parse_switch)]
    pub replace_weave_net: bool,

    /// Where the agent keeps its state
    #[arg(long, value_name = "DIR", env = "WEAVE_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
    pub data_dir: PathBuf,
}

/// The directories in which container runtimes look for CNI plugins and networks.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct CniDirs {
    /// Directory in which the container runtime looks for CNI plugins
    #[arg(long, value_name = "DIR", env = "WEAVE_CNI_PLUGIN_DIR", default_value = DEFAULT_BIN_DIR)]
    pub bin_dir: PathBuf,

    /// Directory in which the container runtime looks for networks
    #[arg(long, value_name = "DIR", default_value = DEFAULT_CONF_DIR)]
    pub conf_dir: PathBuf,
}

pub(super) const LONG_ABOUT: &str = "\
Install the CNI plugins weave-net and weave-ipam, and the network 10-weave.conflist. A network file that was changed by \
hand is not replaced. If podman uses netavark instead of CNI, install the network driver `weave` for it, too. \
If Docker is installed, do the same for Docker. If the plugin loopback is missing, install one.

The network includes the standard plugins portmap (hostPort) and bandwidth if they are installed in the plugins' \
directory, because a runtime refuses a network with a missing plugin. Without portmap, the agent maps host ports itself. \
The command names other missing plugins and what pods cannot do without them. The network offers CNI 1.1.0 (with STATUS and GC) if all its plugins support it.";

pub(super) fn install(
    args: &SetupCniArgs,
    names: &'static Names,
    run_dir: &Path,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let CniDirs { bin_dir, conf_dir } = &args.dirs;
    ensure_installable(args, names)?;
    install_plugins(args, names, terminal)?;
    install_drivers(args, names, run_dir, terminal)?;
    try_plugin(args, names, backend, terminal)?;

    let chained = find_chained_plugins(bin_dir, backend, terminal)?;
    if !args.hairpin_mode {
        writeln!(terminal.err, "note: hairpin mode stays on, because Services need it")?;
    }
    if replaces_weave_net(names) {
        remove_legacy_plugins(bin_dir, terminal)?;
    }
    if args.no_network {
        return remove_legacy_network(names, conf_dir, terminal);
    }

    for link in conflist::broken_links(bin_dir) {
        writeln!(terminal.err, "note: {link}")?;
    }
    let paths = Paths { run_dir: absolute(run_dir)?, data_dir: absolute(&args.data_dir)?, names };
    install_network(&Conflist { paths, chained }, conf_dir, terminal)
}

fn replaces_weave_net(names: &Names) -> bool {
    !names.are_second()
}

/// Refuses an installation that would break Weave Net, or for which the user lacks the rights.
fn ensure_installable(args: &SetupCniArgs, names: &Names) -> CommandResult {
    if replaces_weave_net(names) {
        weave_net::ensure_stopped(&args.data_dir)?;
        // The DaemonSet passes `--no-network`, and its rollout can replace Weave Net by accident.
        if args.no_network && !args.replace_weave_net {
            ensure_no_weave_net()?;
        }
    }

    // Files that are up to date are not written. Without this check, the command could succeed for any user.
    ensure_writable(&args.dirs.bin_dir)?;
    if !args.no_network {
        ensure_writable(&args.dirs.conf_dir)?;
    }
    Ok(())
}

/// Returns the installed standard plugins, and prints a note for each missing one.
fn find_chained_plugins(
    bin_dir: &Path,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> CommandResult<Vec<ChainedPlugin>> {
    let (chained, missing) = conflist::find_standard_plugins(bin_dir);
    // Docker does not use the standard plugins.
    if !backend.has_only_docker() {
        for consequence in missing {
            writeln!(terminal.err, "note: {consequence}")?;
        }
    }
    Ok(chained)
}

/// Installs the CNI plugins.
fn install_plugins(args: &SetupCniArgs, names: &'static Names, terminal: &mut Terminal<'_>) -> CommandResult {
    let bin_dir = &args.dirs.bin_dir;
    let source = match &args.plugin {
        Some(plugin) => plugin.clone(),
        None => plugin_next_to_this_program()?,
    };
    // Open the file first, so that an error names it and not the directory.
    fs::File::open(&source).map_err(failed_to("read the CNI plugin", &source))?;

    conflist::install_shim(names, &source, bin_dir)
        .map_err(failed_to("install the CNI plugin in", bin_dir))?;
    for path in programs(names, bin_dir) {
        writeln!(terminal.out, "installed {}", path.display())?;
    }
    Ok(())
}

/// Runs the installed plugin once. Returns an error if that fails, so that no runtime gets a network which cannot
/// attach containers.
fn try_plugin(
    args: &SetupCniArgs,
    names: &Names,
    backend: &impl Backend,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let Err(error) = backend.try_shim(names, &args.dirs.bin_dir) else { return Ok(()) };
    // The runtime may have rights that the DaemonSet's init container lacks, and Docker needs no plugin.
    if args.no_network || backend.has_only_docker() {
        return Ok(writeln!(terminal.err, "note: {error}")?);
    }
    Err(CommandError::failed(error.to_string()))
}

/// Returns an error if this node has the bridge of Weave Net. Both DaemonSets have the same name, so applying
/// weave's manifest replaces Weave Net node by node. The error stops that rollout. Kubernetes has already
/// ended Weave Net's router on this node.
///
/// A node without pods is refused too: its new pods would get addresses that Weave Net uses on other nodes.
fn ensure_no_weave_net() -> CommandResult {
    let failed = |error| CommandError::failed(format!("cannot look for the bridge of Weave Net: {error}"));
    if weave_net::bridge_index().map_err(failed)?.is_none() {
        return Ok(());
    }
    Err(CommandError::failed(
        "this node has the bridge of Weave Net, and weave is no update of it: all pods would lose their network. \
         Apply Weave Net's manifest again now, and follow docs/start/migrating-from-weave-net.md. To replace it with an outage, run \
         `kubectl -n kube-system set env daemonset/weave-net -c weave-init WEAVE_REPLACE_WEAVE_NET=true`",
    ))
}

/// Refuses a user other than root who may neither write to the directory nor create it.
fn ensure_writable(dir: &Path) -> CommandResult {
    let mut results = dir.ancestors().map(|dir| access(dir, Access::WRITE_OK));
    let of_nearest_existing = results.find(|result| *result != Err(Errno::NOENT));
    if of_nearest_existing == Some(Err(Errno::ACCESS)) && !rustix::process::geteuid().is_root() {
        return Err(CommandError::needs_root(&format!("write to {}", dir.display())));
    }
    Ok(())
}

fn remove_legacy_plugins(bin_dir: &Path, terminal: &mut Terminal<'_>) -> CommandResult {
    let old_programs = match weave_net::programs(bin_dir) {
        Ok(found) => found,
        // The installation also works next to the old programs.
        Err(error) => {
            writeln!(terminal.err, "note: cannot look for Weave Net's plugins: {error}")?;
            return Ok(());
        }
    };
    for old in old_programs {
        fs::remove_file(&old).map_err(failed_to("remove Weave Net's plugin", &old))?;
        writeln!(terminal.out, "removed {}, Weave Net's plugin", old.display())?;
    }
    Ok(())
}

/// Removes podman's driver, the network file and the plugins. Keeps the files that another network uses.
pub(super) fn remove(names: &Names, dirs: &CniDirs, netavark: &NetavarkArgs) -> Vec<ResetItem> {
    let network = conflist::path(names, &dirs.conf_dir);
    let mut items: Vec<_> = netavark.remove(&dirs.bin_dir.join(names.plugin)).into_iter().collect();
    let is_foreign = network.exists() && !conflist::uses_shim(names, &network);
    if !is_foreign {
        items.push(ResetItem::remove_file(&network));
    }

    // Another network may rely on our `loopback`, which needs no agent. Cilium installs its own
    // only where there is none.
    let has_other_network =
        conflist::networks(&dirs.conf_dir).iter().any(|path| !conflist::uses_shim(names, path));
    let kept = if has_other_network { conflist::own_loopback(names, &dirs.bin_dir) } else { None };
    for path in programs(names, &dirs.bin_dir).into_iter().rev().filter(|path| Some(path) != kept.as_ref()) {
        items.push(ResetItem::remove_file(&path));
    }
    items
}

/// Returns the programs that `weave setup-cni` has installed.
fn programs(names: &Names, bin_dir: &Path) -> Vec<PathBuf> {
    let mut programs = vec![bin_dir.join(names.plugin)];
    if replaces_weave_net(names) {
        programs.push(bin_dir.join(IPAM_PLUGIN));
    }
    programs.extend(conflist::own_loopback(names, bin_dir));
    programs
}

fn plugin_next_to_this_program() -> CommandResult<PathBuf> {
    let program = std::env::current_exe().map_err(|error| {
        CommandError::Message(exit_for(&error), format!("cannot find the directory of this program: {error}"))
    })?;
    // The package has one plugin, under the usual name. Only its installed copy gets the second name.
    Ok(program.with_file_name(names::USUAL.plugin))
}

fn absolute(dir: &Path) -> CommandResult<PathBuf> {
    std::path::absolute(dir).map_err(failed_to("find the directory", dir))
}

fn failed_to(action: &str, path: &Path) -> impl Fn(io::Error) -> CommandError {
    move |error| {
        CommandError::Message(exit_for(&error), format!("cannot {action} {}: {error}", path.display()))
    }
}

fn exit_for(error: &io::Error) -> Exit {
    if error.kind() == io::ErrorKind::PermissionDenied { Exit::NotPermitted } else { Exit::Failed }
}
