//! Finds the container that the operator names, for all commands.
//!
//! A name is looked up in two places:
//!
//! * *In the status* of the agent, which has an *allocation* for each attached interface: its address, its MAC address, and the
//!   ID and names of its container.
//! * *On the node*, which has network namespaces, processes, and the containers of podman and Docker.
//!
//! The two may know a container by different names. An allocation belongs to a network namespace if an interface in that
//! namespace has the allocation's MAC address.

use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use weave_cni::netns::PodNetns;
use weave_proto::PeerName;
use weave_proto::local::cni::{CniError, mac_to_text};
use weave_proto::local::control::PeerQuery;
use weave_proto::local::status::{AllocationStatus, Status};
use weave_proto::peer::Query;
use weave_proto::peer::labels::ContainerLabels;

use super::client::AgentClient;
use super::error::{CommandError, CommandResult};
use crate::status::{containers, render};

/// The directory in which `ip netns` keeps its network namespaces.
const NAMED_NAMESPACES: &str = "/run/netns";

/// The container runtimes, which have the same command `container inspect`. Unit tests do not ask those of their machine.
const RUNTIMES: &[&str] = if cfg!(test) { &[] } else { &["podman", "docker"] };

/// The values that a runtime must print about a container. The labels have a line of their own.
const INSPECT_FORMAT: &str =
    "{{.Id}} {{.State.Pid}} {{.Name}} {{.Config.Hostname}}{{println}}{{json .Config.Labels}}";

/// Time limit for the answer of a runtime. Docker's client waits without end for a daemon that hangs.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time between two checks whether a runtime has answered.
const INSPECT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How many interfaces of a container of Docker are searched for the one of weave.
const MAX_DOCKER_INTERFACES: u32 = 16;

/// How many peers are asked for a container at the same time. The limit protects this agent's few links, which carry all queries.
const PARALLEL_FINDS: u32 = 500;
/// Seconds for the answer of each of these peers.
const FIND_TIMEOUT: u32 = 10;

pub(super) struct Container {
    pub(super) id: String,
    pub(super) netns: PathBuf,
    /// Its DNS names: see [`weave_proto::local::cni::Add::names`].
    pub(super) names: Vec<String>,
    /// The labels that its runtime has for it.
    pub(super) labels: ContainerLabels,
}

/// Returns the IDs under which the status lists a container. Empty if the container has no address.
pub(super) fn ids<'a>(status: &'a Status, name: &str) -> Vec<&'a str> {
    let in_status = containers::find(status, name);
    if !in_status.is_empty() {
        return in_status;
    }
    let Ok((_, netns)) = open_on_node(name) else { return Vec::new() };
    containers::all(status).filter(|it| is_inside(it, &netns)).map(|it| it.container.as_str()).collect()
}

/// Returns the allocations of a pod or container of this node.
pub(super) fn own_allocations(status: &Status, name: &str) -> Vec<(PeerName, AllocationStatus)> {
    let allocations = render::allocations(status, &[name.to_owned()]).into_iter();
    allocations.map(|allocation| (status.name, allocation.clone())).collect()
}

/// Returns the allocations of a pod or container, with the peers that have them. An exact name wins over the beginning of an
/// ID. Among equal matches, those of this node win.
pub(super) fn find_in_mesh(
    agent: &AgentClient,
    status: &Status,
    name: &str,
) -> CommandResult<Vec<(PeerName, AllocationStatus)>> {
    let is_exact = |allocation: &AllocationStatus| containers::is_called(allocation, name);
    let mut found = own_allocations(status, name);
    if !found.iter().any(|(_, allocation)| is_exact(allocation)) {
        let others = status.router.peers.iter().filter(|peer| peer.reachable && peer.name != status.name);
        let peers = others.map(|peer| peer.name).collect();
        let query = Query::Find { container: name.to_owned() };
        agent.ask(PeerQuery { peers, query, timeout: FIND_TIMEOUT, parallel: PARALLEL_FINDS }, |answer| {
            // An agent that does not answer may have the container. Then the operator can name its address.
            let Ok(json) = answer.result else { return };
            let allocations: Vec<AllocationStatus> = serde_json::from_value(json).unwrap_or_default();
            found.extend(allocations.into_iter().map(|allocation| (answer.peer, allocation)));
        })?;
    }
    if found.iter().any(|(_, allocation)| is_exact(allocation)) {
        found.retain(|(_, allocation)| is_exact(allocation));
    }
    if found.iter().any(|(peer, _)| *peer == status.name) {
        found.retain(|(peer, _)| *peer == status.name);
    }
    Ok(found)
}

/// Finds a container, which need not be attached, and opens its network namespace.
pub(super) fn open(status: &Status, name: &str) -> CommandResult<(Container, PodNetns)> {
    open_on_node(name).or_else(|error| open_by_other_name(status, name).ok_or(error))
}

/// Opens a container that the status knows by `name`, but the node only by its ID or by the name of its network namespace.
fn open_by_other_name(status: &Status, name: &str) -> Option<(Container, PodNetns)> {
    let allocation = sole_match(status, name)?;
    let mut other_names = namespace_names(&allocation.container);
    other_names.push(containers::id(allocation).to_owned());
    other_names.retain(|other| other != name);
    let mut opened = other_names.iter().filter_map(|other| open_on_node(other).ok());
    opened.find(|(_, netns)| is_inside(allocation, netns))
}

/// Returns an allocation of the container that the status knows by this name. `None` unless there is exactly one such container.
fn sole_match<'a>(status: &'a Status, name: &str) -> Option<&'a AllocationStatus> {
    let ids = containers::find(status, name);
    let first = *ids.first()?;
    let allocation = containers::all(status).find(|it| it.container == first)?;
    // The mere start of an ID is not enough, because a mistyped name or process ID must not select another container.
    let is_exact = containers::is_called(allocation, name) || containers::short_id(allocation) == name;
    (is_exact && ids.iter().all(|id| *id == first)).then_some(allocation)
}

/// Returns the names that `ip netns` has for the network namespace with this ID, which is the number of its inode.
fn namespace_names(id: &str) -> Vec<String> {
    let entries = std::fs::read_dir(NAMED_NAMESPACES).into_iter().flatten().flatten();
    let matching =
        entries.filter(|entry| entry.path().metadata().is_ok_and(|file| file.ino().to_string() == id));
    matching.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn open_on_node(name: &str) -> CommandResult<(Container, PodNetns)> {
    let container = find_on_node(name)?;
    let netns = PodNetns::open(&container.netns.to_string_lossy()).map_err(CniError::from)?;
    Ok((container, netns))
}

/// Returns whether the interface of an allocation is in this network namespace.
pub(super) fn is_inside(allocation: &AllocationStatus, netns: &PodNetns) -> bool {
    let Some(mac) = &allocation.mac else { return false };
    // An interface that cannot be read is not the agent's.
    let has_mac =
        |interface: &str| matches!(netns.mac(interface), Ok(Some(found)) if mac_to_text(found) == *mac);
    if has_mac(&allocation.interface) {
        return true;
    }
    // Docker numbers a container's interfaces itself.
    containers::is_endpoint(allocation)
        && (1..MAX_DOCKER_INTERFACES).any(|number| has_mac(&format!("eth{number}")))
}

/// Tries `name` as the path of a network namespace, as a name of `ip netns`, as a process ID, and as a container of a runtime.
fn find_on_node(name: &str) -> CommandResult<Container> {
    if name.contains('/') {
        let failed =
            |error| CommandError::failed(format!("cannot open the network namespace {name}: {error}"));
        return bare_namespace(name.into()).map_err(failed);
    }
    if let Ok(container) = bare_namespace(Path::new(NAMED_NAMESPACES).join(name)) {
        return Ok(Container { names: vec![name.to_owned()], ..container });
    }
    let is_number = name.bytes().all(|byte| byte.is_ascii_digit());
    if is_number && let Ok(container) = bare_namespace(namespace_of_process(name)) {
        return Ok(container);
    }
    inspect(name, RUNTIMES)
}

/// Returns a network namespace as a container. Its ID is the number of its inode, as `lsns` shows it, because a name or a path
/// can belong to another namespace later.
fn bare_namespace(netns: PathBuf) -> io::Result<Container> {
    Ok(Container {
        id: netns.metadata()?.ino().to_string(),
        netns,
        names: Vec::new(),
        labels: ContainerLabels::new(),
    })
}

fn namespace_of_process(process_id: &str) -> PathBuf {
    Path::new("/proc").join(process_id).join("ns/net")
}

/// Asks the container runtimes for a container, until one knows it.
fn inspect(name: &str, runtimes: &[&str]) -> CommandResult<Container> {
    let mut errors = String::new();
    for runtime in runtimes {
        let output = match output_within(inspect_command(runtime, name), INSPECT_TIMEOUT) {
            Ok(output) => output,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => {
                errors += &format!("; cannot run {runtime}: {error}");
                continue;
            }
        };
        let answer = String::from_utf8_lossy(&output.stdout);
        let (first_line, labels) = answer.split_once('\n').unwrap_or((&answer, ""));
        let words =
            if output.status.success() { first_line.split_whitespace().collect() } else { Vec::new() };
        // The words are those of `INSPECT_FORMAT`. A container that is not running has the process ID 0.
        match words[..] {
            [_, "0", ..] => {
                return Err(CommandError::failed(format!(
                    "the container {name} is not running, so it has no address. `weave attach` needs a running container"
                )));
            }
            [id, process_id, container_name, ref host @ ..] => {
                let absolute_host_name = format!("{}.", host.concat().trim_end_matches('.'));
                let names = vec![container_name.trim_start_matches('/').to_owned(), absolute_host_name];
                // A container without labels has `null`.
                let labels = serde_json::from_str(labels).unwrap_or_default();
                return Ok(Container {
                    id: id.to_owned(),
                    netns: namespace_of_process(process_id),
                    names,
                    labels,
                });
            }
            _ => {
                let error = String::from_utf8_lossy(&output.stderr);
                errors += &format!("; {runtime}: {}", error.lines().last().unwrap_or("no answer"));
            }
        }
    }
    Err(CommandError::failed(format!("there is no network namespace, process or container {name:?}{errors}")))
}

fn inspect_command(runtime: &str, name: &str) -> Command {
    let mut command = Command::new(runtime);
    command.args(["container", "inspect", "--format", INSPECT_FORMAT, "--", name]);
    // Ask the runtime of this machine, because the process ID of a remote container would be useless.
    command.env_remove("DOCKER_HOST").env_remove("CONTAINER_HOST").env_remove("CONTAINER_CONNECTION");
    command.env("DOCKER_CONTEXT", "default");
    command
}

/// Runs a program and returns its output. Kills it after `limit`.
fn output_within(mut command: Command, limit: Duration) -> io::Result<Output> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    // The labels of a container may not fit into a pipe, and the program cannot end until they are read.
    let (stdout, stderr) = (read_in_thread(child.stdout.take()), read_in_thread(child.stderr.take()));
    let started = Instant::now();
    while child.try_wait()?.is_none() {
        if started.elapsed() > limit {
            child.kill()?;
            child.wait()?;
            let message = format!("no answer within {limit:?}; name the container's process ID instead");
            return Err(io::Error::new(ErrorKind::TimedOut, message));
        }
        std::thread::sleep(INSPECT_POLL_INTERVAL);
    }
    let join = |reader: JoinHandle<io::Result<Vec<u8>>>| {
        reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    };
    Ok(Output { status: child.wait()?, stdout: join(stdout)?, stderr: join(stderr)? })
}

/// Starts a thread that reads a pipe to its end.
fn read_in_thread(pipe: Option<impl Read + Send + 'static>) -> JoinHandle<io::Result<Vec<u8>>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe {
            pipe.read_to_end(&mut bytes)?;
        }
        Ok(bytes)
    })
}

#[cfg(test)]
mod tests;
