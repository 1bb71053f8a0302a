//! Opens containers on this node: network namespaces, processes, and the containers of podman and Docker.
//!
//! The agent's status has an *allocation* for each attached interface, and may know its container by other names than the node.
//! An allocation belongs to a network namespace if an interface in that namespace has the allocation's MAC address.

use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use weave_cni::netns::PodNetns;
use weave_proto::local::cni::{CniError, mac_to_text};
use weave_proto::local::status::{AllocationStatus, Status};
use weave_proto::peer::labels::ContainerLabels;
use weave_status::containers;

use super::error::{CommandError, CommandResult};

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

pub(super) struct Container {
    pub(super) id: String,
    pub(super) netns: PathBuf,
    /// Its DNS names: see [`weave_proto::local::cni::Add::names`].
    pub(super) names: Vec<String>,
    /// The labels that its runtime has for it.
    pub(super) labels: ContainerLabels,
}

/// Returns the IDs under which the status lists a container that the node knows by `name`. Empty if it has no address.
pub(super) fn ids_on_node<'a>(status: &'a Status, name: &str) -> Vec<&'a str> {
    let Ok((_, netns)) = open_on_node(name) else { return Vec::new() };
    containers::all(status).filter(|it| is_inside(it, &netns)).map(|it| it.container.as_str()).collect()
}

/// Opens the container of an allocation, which the node knows by its ID or by the name of its network namespace.
pub(super) fn open_attached(allocation: &AllocationStatus) -> Option<(Container, PodNetns)> {
    let mut names = namespace_names(&allocation.container);
    names.push(containers::id(allocation).to_owned());
    let mut opened = names.iter().filter_map(|name| open_on_node(name).ok());
    opened.find(|(_, netns)| is_inside(allocation, netns))
}

/// Returns the names that `ip netns` has for the network namespace with this ID, which is the number of its inode.
fn namespace_names(id: &str) -> Vec<String> {
    let entries = std::fs::read_dir(NAMED_NAMESPACES).into_iter().flatten().flatten();
    let matching =
        entries.filter(|entry| entry.path().metadata().is_ok_and(|file| file.ino().to_string() == id));
    matching.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// Finds a container, which need not be attached, and opens its network namespace.
pub(super) fn open_on_node(name: &str) -> CommandResult<(Container, PodNetns)> {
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
        let failed = |error| {
            CommandError::NoSuchContainer(format!("cannot open the network namespace {name}: {error}"))
        };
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
    let mut have_all_answered = true;
    for runtime in runtimes {
        let output = match output_within(inspect_command(runtime, name), INSPECT_TIMEOUT) {
            Ok(output) => output,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => {
                errors += &format!("; cannot run {runtime}: {error}");
                have_all_answered = false;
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
    let message = format!("there is no network namespace, process or container {name:?}{errors}");
    Err(if have_all_answered {
        CommandError::NoSuchContainer(message)
    } else {
        CommandError::failed(message)
    })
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
    let stdout = read_in_thread(child.stdout.take());
    let stderr = read_in_thread(child.stderr.take());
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
