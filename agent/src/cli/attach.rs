//! `weave attach` and `weave detach`: connect containers that no container runtime connects by itself.
//!
//! The command opens the container's network namespace, and sends the agent the same requests as the CNI plugin. The new
//! interface is [`ATTACHED_INTERFACE`]. The container keeps its other interfaces and its default route. Each further
//! address has its own interface, because the guard accepts one address per port.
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
use weave_cni_server::{ATTACHED_INTERFACE, is_attached_interface};
use weave_proto::local::cni::{Add, AttachmentKey, Call, CniError, Del, ErrorCode, Settings, mac_to_text};
use weave_proto::local::status::AllocationStatus;

use super::address::{self, AddressArg};
use super::args::JsonArgs;
use super::client::AgentClient;
use super::{CommandError, Exit, Terminal};

/// The directory in which `ip netns` keeps its network namespaces.
const NAMED_NAMESPACES: &str = "/run/netns";

/// The programs that know containers. Both have the same command for it.
const RUNTIMES: [&str; 2] = ["podman", "docker"];

/// What they must print. The last word is the host name.
const INSPECT_FORMAT: &str = "{{.Id}} {{.State.Pid}} {{.Name}} {{.Config.Hostname}}";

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
    /// Addresses of the container, such as 10.47.250.9. By default, `attach` lets the agent choose one, and `detach` removes all
    #[arg(value_name = "ADDRESS")]
    pub addresses: Vec<AddressArg>,

    /// The container: a name of `ip netns`, the path of a network namespace, a process ID, or the name or ID of a
    /// container of podman or Docker
    #[arg(value_name = "CONTAINER", required = true, value_parser = NonEmptyStringValueParser::new())]
    pub container: String,

    /// How to print.
    #[command(flatten)]
    pub output: JsonArgs,
}

/// `weave attach`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub struct AttachArgs {
    /// The container and its addresses.
    #[command(flatten)]
    pub target: ContainerArgs,

    /// Give the container no DNS name
    #[arg(long)]
    pub without_dns: bool,
}

pub(super) const ATTACH: &str = "\
Give a container an address and the interface `ethwe`, and print the address. This is for containers that have no network \
of weave yet: those on other networks of Docker, and network namespaces that you created yourself.

A container with other networks keeps its default route, and reaches only the range of weave through the new interface. \
A container without any gets a default route, too. If the container is attached already, the command changes nothing and \
prints its address. An ADDRESS that it does not have yet is added, with the interface `ethwe1`, `ethwe2` and so on.

The container gets its name in DNS. Name and address are freed when it ends. A restarted container must be attached again.";

pub(super) const ATTACH_EXAMPLES: &str = "\
Examples:
  weave attach web                      a container of podman or Docker
  weave attach 10.47.250.9 web          with any free address of the range
  ip netns add blue && weave attach blue
  weave attach 4711                     the network namespace of a process";

pub(super) const DETACH: &str = "\
Remove the interfaces that `weave attach` created, and print the addresses that are free now. With an ADDRESS, the container \
keeps its other addresses.";

/// A container that the operator has named.
struct Container {
    id: String,
    /// The path of its network namespace.
    netns: PathBuf,
    /// Its DNS names: see [`Add::names`].
    names: Vec<String>,
}

pub(super) fn attach(
    agent: &AgentClient,
    AttachArgs { target: args, without_dns }: &AttachArgs,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> Result<(), CommandError> {
    let mut wanted = AddressArg::resolve(&args.addresses, agent)?;
    if wanted.is_empty() {
        wanted.push(None);
    }
    let mut container = Attachments::open(agent, &args.container, run_dir)?;
    container.container.names.retain(|_| !without_dns);
    container.stale.iter().try_for_each(|stale| container.del(stale))?;
    let before = container.present.len();
    let mut attached = Vec::new();
    for &address in &wanted {
        match container.find(address, &wanted).cloned().map_or_else(|| container.add(agent, address), Ok) {
            Ok(attachment) => attached.push(attachment),
            Err(error) => {
                // Attach all or none. The first error is the one that explains the failure.
                container.present.iter().skip(before).for_each(|new| drop(container.del(new)));
                return Err(error);
            }
        }
    }
    address::print(attached.iter().map(|one| (one.address, one)), args.output, terminal)
}

pub(super) fn detach(
    agent: &AgentClient,
    args: &ContainerArgs,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> Result<(), CommandError> {
    let (wanted, name) = (AddressArg::resolve(&args.addresses, agent)?, &args.container);
    let mut container = Attachments::open(agent, name, run_dir)?;
    // A container runtime detaches what it has attached.
    container.present.retain(|one| is_attached_interface(&one.interface));
    container.present.append(&mut container.stale);
    if container.present.is_empty() {
        return Err(failed(format!(
            "`weave attach` has not attached {name}: it has no interface {ATTACHED_INTERFACE}"
        )));
    }
    let present: Vec<_> = container.present.iter().map(|one| one.address.to_string()).collect();
    let has = format!("{name} has {}", present.join(" and "));
    if let Some(other) = wanted.iter().flatten().find(|&&it| container.find(Some(it), &[]).is_none()) {
        return Err(failed(format!("{has}, not {other}")));
    }
    if wanted.contains(&None) && present.len() > wanted.len() {
        return Err(failed(format!("{has}: name the address instead of net:default")));
    }
    let detached: Vec<_> = if wanted.is_empty() {
        container.present.iter().collect()
    } else {
        wanted.iter().filter_map(|&address| container.find(address, &wanted)).collect()
    };
    detached.iter().try_for_each(|one| container.del(one))?;
    address::print(detached.iter().map(|one| (one.address, one)), args.output, terminal)
}

/// Returns the interfaces of a container that have an address of this node, and its own names.
pub(super) fn find_attached(
    agent: &AgentClient,
    name: &str,
    run_dir: &Path,
) -> Result<(Vec<AttachmentKey>, Vec<String>), CommandError> {
    let Attachments { present, container, .. } = Attachments::open(agent, name, run_dir)?;
    if present.is_empty() {
        return Err(failed(format!("{name} has no address of weave: attach it first")));
    }
    let keys =
        present.into_iter().map(|one| AttachmentKey { container: one.container, interface: one.interface });
    Ok((keys.collect(), container.names))
}

/// The interfaces by which one container is attached to the network.
struct Attachments<'a> {
    run_dir: &'a Path,
    container: Container,
    netns: PodNetns,
    /// The interfaces with an address of this node, also those of a container runtime.
    present: Vec<AllocationStatus>,
    /// The interfaces of `weave attach` that have lost their address to another peer, or ended with a restart of the container.
    stale: Vec<AllocationStatus>,
}

impl<'a> Attachments<'a> {
    fn open(agent: &AgentClient, name: &str, run_dir: &'a Path) -> Result<Self, CommandError> {
        let [allocations, mut stale] = allocations(agent)?;
        let mut container = find(name)?;
        let netns = PodNetns::open(&container.netns.to_string_lossy()).map_err(CniError::from)?;
        let (present, others): (Vec<_>, Vec<_>) =
            allocations.into_iter().partition(|one| is_inside(one, &netns));
        stale.retain(|one| is_inside(one, &netns));
        stale.extend(others.into_iter().filter(|one| one.container == container.id));
        stale.retain(|one| is_attached_interface(&one.interface));
        // The operator may have named the container in another way before.
        if let Some(first) = present.first() {
            container.id.clone_from(&first.container);
        }
        Ok(Self { run_dir, container, netns, present, stale })
    }

    /// Returns the interface with this address. For `None`, returns the first one whose address is not among `named`.
    fn find(&self, address: Option<IpAddr>, named: &[Option<IpAddr>]) -> Option<&AllocationStatus> {
        self.present.iter().find(|one| match address {
            Some(address) => one.address == address,
            None => !named.contains(&Some(one.address)),
        })
    }

    fn add(
        &mut self,
        agent: &AgentClient,
        address: Option<IpAddr>,
    ) -> Result<AllocationStatus, CommandError> {
        // Network policies would not apply to a further address of a pod.
        if let Some(other) = self.present.iter().find(|one| !is_attached_interface(&one.interface)) {
            let address = other.address;
            return Err(failed(format!(
                "the container has {address} from its runtime: choose its address there"
            )));
        }
        let (mut interface, mut number) = (ATTACHED_INTERFACE.to_owned(), 0);
        while self.present.iter().any(|one| one.interface == interface) {
            number += 1;
            interface = format!("{ATTACHED_INTERFACE}{number}");
        }
        let add = Add {
            pod_uid: None,
            names: self.container.names.clone(),
            key: AttachmentKey { container: self.container.id.clone(), interface: interface.clone() },
            network: NETWORK.to_owned(),
            netns: self.container.netns.to_string_lossy().into_owned(),
            begun: now(),
            pod: None,
            settings: Settings { address, ..Settings::default() },
            given: None,
        };
        request_or_refuse(self.run_dir, Call::Add(add), &self.netns.descriptors())?;
        let [allocations, _] = allocations(agent)?;
        let new =
            allocations.into_iter().find(|one| one.interface == interface && is_inside(one, &self.netns));
        self.present.extend(new.clone());
        new.ok_or_else(|| failed("the agent does not list the new address"))
    }

    fn del(&self, attachment: &AllocationStatus) -> Result<(), CommandError> {
        let AllocationStatus { container, interface, .. } = attachment.clone();
        let key = AttachmentKey { container, interface };
        let del = Del { key, network: NETWORK.to_owned(), begun: now() };
        Ok(perform(self.run_dir, Call::Del(del), &self.netns.descriptors())?)
    }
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

/// Returns the containers with an address, and those that lost theirs to another peer.
fn allocations(agent: &AgentClient) -> Result<[Vec<AllocationStatus>; 2], CommandError> {
    Ok(agent.status()?.ipam.map(|ipam| [ipam.allocations, ipam.lost]).unwrap_or_default())
}

/// Returns whether the interface of an allocation is in this network namespace.
fn is_inside(allocation: &AllocationStatus, netns: &PodNetns) -> bool {
    // An interface that cannot be read is not the agent's.
    let has_mac = |interface: &str| netns.mac(interface).ok().flatten().map(mac_to_text) == allocation.mac;
    // Docker numbers a container's interfaces itself.
    let numbers = if allocation.container.ends_with("@docker") { 1..16 } else { 0..0 };
    allocation.mac.is_some()
        && (has_mac(&allocation.interface) || numbers.map(|it| format!("eth{it}")).any(|it| has_mac(&it)))
}

fn find(name: &str) -> Result<Container, CommandError> {
    let named = Path::new(NAMED_NAMESPACES).join(name);
    let is_path = name.contains('/');
    let is_process = name.bytes().all(|byte| byte.is_ascii_digit());
    let names = if !is_path && named.exists() { vec![name.to_owned()] } else { Vec::new() };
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
        Ok(file) => Ok(Container { id: file.ino().to_string(), netns, names }),
        Err(error) if is_path => Err(failed(format!("cannot open the network namespace {name}: {error}"))),
        Err(_) => inspect(name, &RUNTIMES),
    }
}

/// Asks container runtimes for a container.
fn inspect(name: &str, runtimes: &[&str]) -> Result<Container, CommandError> {
    let mut errors = Vec::new();
    for runtime in runtimes {
        let mut command = Command::new(runtime);
        command.args(["container", "inspect", "--format", INSPECT_FORMAT, "--", name]);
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
        match answer.split_whitespace().filter(|_| output.status.success()).collect::<Vec<_>>()[..] {
            [_, "0", ..] => {
                return Err(failed(format!(
                    "the container {name} is not running, so it has no address. `weave attach` needs a running container"
                )));
            }
            [id, process, own_name, ref host @ ..] => {
                let netns = Path::new("/proc").join(process).join("ns/net");
                let host = format!("{}.", host.concat().trim_end_matches('.'));
                return Ok(Container {
                    id: id.to_owned(),
                    netns,
                    names: vec![own_name.trim_start_matches('/').to_owned(), host],
                });
            }
            _ => {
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
