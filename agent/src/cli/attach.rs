//! `weave attach` and `weave detach`: connect containers that no container runtime connects by itself.
//!
//! The command opens the container's network namespace, and sends the agent the same requests as the CNI plugin. The new
//! interface is [`ATTACHED_INTERFACE`]. The container keeps its other interfaces and its default route.
//!
//! A container can be named in several ways. So the MAC address of its interface decides whether it is attached.

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use weave_cni::agent::{now, perform, request_or_refuse};
use weave_cni::netns::PodNetns;
use weave_proto::local::cni::{Add, AttachmentKey, Call, CniError, Del, ErrorCode, Settings, mac_to_text};
use weave_proto::local::status::AllocationStatus;

use super::address::AddressArg;
use super::args::JsonArgs;
use super::client::AgentClient;
use super::{CommandError, Exit, Terminal};
use crate::cni::ATTACHED_INTERFACE;

/// The directory in which `ip netns` keeps its network namespaces.
const NAMED_NAMESPACES: &str = "/run/netns";

/// The programs that know containers. Both have the same command for it.
const RUNTIMES: [&str; 2] = ["podman", "docker"];

/// Time limit for their answer. Docker's client waits without end for a daemon that hangs.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time between two checks whether they have answered.
const INSPECT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The network's name in requests. A container runtime that cleans up its own networks keeps attachments to others.
const NETWORK: &str = "weave-attach";

/// `weave attach` and `weave detach`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(allow_missing_positional = true)]
pub struct ContainerArgs {
    /// The container's address, such as 10.47.250.9. By default, the agent chooses one
    #[arg(value_name = "ADDRESS")]
    pub address: Option<AddressArg>,

    /// The container: a name of `ip netns`, the path of a network namespace, a process ID, or the name or ID of a
    /// container of podman or Docker
    #[arg(value_name = "CONTAINER", required = true, value_parser = NonEmptyStringValueParser::new())]
    pub container: String,

    /// How to print.
    #[command(flatten)]
    pub output: JsonArgs,
}

pub(super) const ATTACH: &str = "\
Give a container an address and the interface `ethwe`, and print the address. This is for containers that have no network \
of weave yet: those of Docker, and network namespaces that you created yourself.

A container with other networks keeps its default route, and reaches only the range of weave through the new interface. \
A container without any gets a default route, too. If the container is attached already, the command changes nothing and \
prints its address.

The address is freed when the container ends. A restarted container must be attached again.";

pub(super) const ATTACH_EXAMPLES: &str = "\
Examples:
  weave attach web                      a container of podman or Docker
  weave attach 10.47.250.9 web          with any free address of the range
  ip netns add blue && weave attach blue
  weave attach 4711                     the network namespace of a process";

pub(super) const DETACH: &str = "\
Remove the interface that `weave attach` created, and print the address that is free now.";

/// A container that the operator has named.
struct Container {
    id: String,
    /// The path of its network namespace.
    netns: PathBuf,
}

pub(super) fn attach(
    agent: &AgentClient,
    args: &ContainerArgs,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> Result<(), CommandError> {
    let wanted = AddressArg::resolve(args.address, agent)?;
    let [allocations, lost] = allocations(agent)?;
    let container = find(&args.container)?;
    let netns = PodNetns::open(&container.netns.to_string_lossy()).map_err(CniError::from)?;
    let attachment = match attachment(&allocations, &netns) {
        Some(attachment) => attachment.clone(),
        None => {
            // The address belongs to another peer now, so the interface has no connectivity.
            let lost = attachment(&lost, &netns).filter(|lost| lost.interface == ATTACHED_INTERFACE);
            lost.map_or(Ok(()), |lost| del(run_dir, lost, &netns))?;
            add(agent, run_dir, &container, &netns, wanted)?
        }
    };
    check_address(&args.container, &attachment, wanted)?;
    print(&attachment, args.output, terminal)
}

fn add(
    agent: &AgentClient,
    run_dir: &Path,
    container: &Container,
    netns: &PodNetns,
    address: Option<IpAddr>,
) -> Result<AllocationStatus, CommandError> {
    let add = Add {
        key: AttachmentKey { container: container.id.clone(), interface: ATTACHED_INTERFACE.to_owned() },
        network: NETWORK.to_owned(),
        netns: container.netns.to_string_lossy().into_owned(),
        begun: now(),
        pod: None,
        settings: Settings { address, ..Settings::default() },
        given: None,
    };
    request_or_refuse(run_dir, Call::Add(add), &netns.descriptors())?;
    let [allocations, _] = allocations(agent)?;
    let attachment = attachment(&allocations, netns).cloned();
    attachment.ok_or_else(|| failed("the agent does not list the new address"))
}

pub(super) fn detach(
    agent: &AgentClient,
    args: &ContainerArgs,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> Result<(), CommandError> {
    let wanted = AddressArg::resolve(args.address, agent)?;
    let mut allocations = allocations(agent)?.concat();
    // A container runtime detaches what it has attached.
    allocations.retain(|one| one.interface == ATTACHED_INTERFACE);
    let container = find(&args.container)?;
    let netns = PodNetns::open(&container.netns.to_string_lossy()).map_err(CniError::from)?;
    let attachment = attachment(&allocations, &netns).ok_or_else(|| {
        let name = &args.container;
        failed(format!("`weave attach` has not attached {name}: it has no interface {ATTACHED_INTERFACE}"))
    })?;
    check_address(&args.container, attachment, wanted)?;
    del(run_dir, attachment, &netns)?;
    print(attachment, args.output, terminal)
}

fn del(run_dir: &Path, attachment: &AllocationStatus, netns: &PodNetns) -> Result<(), CommandError> {
    let AllocationStatus { container, interface, .. } = attachment.clone();
    let key = AttachmentKey { container, interface };
    let del = Del { key, network: NETWORK.to_owned(), begun: now() };
    Ok(perform(run_dir, Call::Del(del), &netns.descriptors())?)
}

impl From<CniError> for CommandError {
    fn from(error: CniError) -> Self {
        let is_temporary = matches!(error.code, ErrorCode::TryAgain | ErrorCode::NotAvailable);
        Self::Message(if is_temporary { Exit::NotReady } else { Exit::Failed }, error.to_string())
    }
}

fn failed(message: impl Into<String>) -> CommandError {
    CommandError::Message(Exit::Failed, message.into())
}

/// Returns an error if the operator has named another address than that of the container.
fn check_address(
    name: &str,
    attachment: &AllocationStatus,
    wanted: Option<IpAddr>,
) -> Result<(), CommandError> {
    let address = attachment.address;
    let Some(wanted) = wanted.filter(|wanted| *wanted != address) else { return Ok(()) };
    Err(failed(format!("{name} has the address {address}, not {wanted}: `weave detach {name}` removes it")))
}

/// Returns the containers with an address, and those that lost theirs to another peer.
fn allocations(agent: &AgentClient) -> Result<[Vec<AllocationStatus>; 2], CommandError> {
    Ok(agent.status()?.ipam.map(|ipam| [ipam.allocations, ipam.lost]).unwrap_or_default())
}

/// Returns the attachment of a network namespace. `None` if it has none.
fn attachment<'a>(allocations: &'a [AllocationStatus], netns: &PodNetns) -> Option<&'a AllocationStatus> {
    // An interface that cannot be read is not the agent's.
    let mac = |one: &AllocationStatus| netns.mac(&one.interface).ok().flatten().map(mac_to_text);
    allocations.iter().find(|one| one.mac.is_some() && mac(one) == one.mac)
}

fn print(
    attachment: &AllocationStatus,
    output: JsonArgs,
    terminal: &mut Terminal<'_>,
) -> Result<(), CommandError> {
    let text = if output.json { serde_json::to_string(attachment)? } else { attachment.address.to_string() };
    Ok(writeln!(terminal.out, "{text}")?)
}

fn find(name: &str) -> Result<Container, CommandError> {
    let named = Path::new(NAMED_NAMESPACES).join(name);
    let is_path = name.contains('/');
    let is_process = name.bytes().all(|byte| byte.is_ascii_digit());
    let netns = if is_path {
        PathBuf::from(name)
    } else if named.exists() {
        named
    } else if is_process {
        Path::new("/proc").join(name).join("ns/net")
    } else {
        return inspect(name, &RUNTIMES);
    };
    match netns.metadata() {
        // The number that `lsns` shows. A name or path can belong to another namespace later.
        Ok(file) => Ok(Container { id: file.ino().to_string(), netns }),
        Err(error) if is_path => Err(failed(format!("cannot open the network namespace {name}: {error}"))),
        Err(_) => inspect(name, &RUNTIMES),
    }
}

/// Asks container runtimes for a container.
fn inspect(name: &str, runtimes: &[&str]) -> Result<Container, CommandError> {
    let mut errors = Vec::new();
    for runtime in runtimes {
        let mut command = Command::new(runtime);
        command.args(["container", "inspect", "--format", "{{.Id}} {{.State.Pid}}", "--", name]);
        // The process ID must be one of this machine.
        for remote in ["DOCKER_HOST", "CONTAINER_HOST", "CONTAINER_CONNECTION"] {
            command.env_remove(remote);
        }
        command.env("DOCKER_CONTEXT", "default");
        let output = match output_within(command, INSPECT_TIMEOUT) {
            Ok(output) => output,
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => {
                errors.push(format!("; cannot run {runtime}: {error}"));
                continue;
            }
        };
        let answer = String::from_utf8_lossy(&output.stdout);
        match answer.trim().split_once(' ').filter(|_| output.status.success()) {
            Some((_, "0")) => {
                return Err(failed(format!(
                    "the container {name} is not running, so it has no address. `weave attach` needs a running container"
                )));
            }
            Some((id, process)) => {
                let netns = Path::new("/proc").join(process).join("ns/net");
                return Ok(Container { id: id.to_owned(), netns });
            }
            None => {
                let error = String::from_utf8_lossy(&output.stderr);
                errors.push(format!("; {runtime}: {}", error.lines().last().unwrap_or("no answer")));
            }
        }
    }
    let errors = errors.concat();
    Err(failed(format!("there is no network namespace, process or container {name:?}{errors}")))
}

/// Runs a program whose output fits into a pipe. Kills it after `limit`.
fn output_within(mut command: Command, limit: Duration) -> io::Result<Output> {
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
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
    child.wait_with_output()
}

#[cfg(test)]
mod tests;
