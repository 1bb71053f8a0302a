//! Opens containers on this node: network namespaces, processes, and the containers of podman and Docker.
//!
//! The agent's status has an *allocation* for each attached interface, and may know its container by other
//! names than the node. An allocation belongs to a network namespace if an interface in that namespace has
//! the allocation's MAC address.

mod runtime;

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use weave_cni::netns::PodNetns;
use weave_proto::local::cni::{CniError, mac_to_text};
use weave_proto::local::status::{AllocationStatus, Status};
use weave_proto::peer::labels::ContainerLabels;
use weave_status::containers;

use self::runtime::{inspect, namespace_of_process};
use super::error::{CommandError, CommandResult};

/// The directory in which `ip netns` keeps its network namespaces.
const NAMED_NAMESPACES: &str = "/run/netns";

/// The container runtimes, which have the same command `container inspect`. Unit tests do not ask those of
/// their machine.
const RUNTIMES: &[&str] = if cfg!(test) { &[] } else { &["podman", "docker"] };

/// How many interfaces of a container of Docker are searched for the one of weave.
const MAX_DOCKER_INTERFACES: u32 = 16;

/// A container or a bare network namespace on this node.
pub(super) struct Container {
    pub(super) id: String,
    pub(super) netns: PathBuf,
    /// Its DNS names: see [`weave_proto::local::cni::Add::names`].
    pub(super) names: Vec<String>,
    /// The labels that its runtime has for it.
    pub(super) labels: ContainerLabels,
}

/// Returns the IDs under which the status lists a container that the node knows by `name`.
///
/// This is the last attempt for a name that no agent knows, and that may be no container at all. So the result
/// is empty, and no error, if nothing of that name can be opened.
pub(super) fn ids_on_node<'a>(status: &'a Status, name: &str) -> CommandResult<Vec<&'a str>> {
    let Ok((_, netns)) = open_on_node(name) else { return Ok(Vec::new()) };
    let mut ids = Vec::new();
    for allocation in containers::all(status) {
        if is_inside(allocation, &netns)? {
            ids.push(allocation.container.as_str());
        }
    }
    Ok(ids)
}

/// Opens the container of an allocation, which the node knows by its ID or by the name of its network
/// namespace. `None` if none of these names opens a network namespace with the allocation's interface.
pub(super) fn open_attached(allocation: &AllocationStatus) -> CommandResult<Option<(Container, PodNetns)>> {
    let mut names = namespace_names(&allocation.container)
        .map_err(|error| CommandError::failed(format!("cannot read {NAMED_NAMESPACES}: {error}")))?;
    names.push(containers::id(allocation).to_owned());
    for name in names {
        // Each name is a guess. It can stand for nothing, or for an unrelated process or container.
        if let Ok((container, netns)) = open_on_node(&name)
            && is_inside(allocation, &netns)?
        {
            return Ok(Some((container, netns)));
        }
    }
    Ok(None)
}

/// Returns the names that `ip netns` has for the network namespace with this ID, which is the number of its
/// inode.
fn namespace_names(id: &str) -> io::Result<Vec<String>> {
    let entries = match std::fs::read_dir(NAMED_NAMESPACES) {
        Ok(entries) => entries,
        // `ip netns` creates the directory with its first namespace.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };

    let mut names = Vec::new();
    for entry in entries {
        let entry = entry?;
        match bare_namespace(entry.path()) {
            Ok(namespace) if namespace.id == id => {
                names.push(entry.file_name().to_string_lossy().into_owned())
            }
            Ok(_) => {}
            // The namespace was just deleted, or the entry links to a process that has ended.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(names)
}

/// Finds a container, which need not be attached, and opens its network namespace.
pub(super) fn open_on_node(name: &str) -> CommandResult<(Container, PodNetns)> {
    let container = find_on_node(name)?;
    let netns = PodNetns::open(&container.netns.to_string_lossy()).map_err(CniError::from)?;
    Ok((container, netns))
}

/// Returns whether the interface of an allocation is in this network namespace.
pub(super) fn is_inside(allocation: &AllocationStatus, netns: &PodNetns) -> CommandResult<bool> {
    let Some(mac) = &allocation.mac else { return Ok(false) };
    let mut interfaces = vec![allocation.interface.clone()];
    if containers::is_endpoint(allocation) {
        // Docker numbers a container's interfaces itself, so the name in the allocation may be wrong.
        interfaces.extend((1..MAX_DOCKER_INTERFACES).map(|number| format!("eth{number}")));
    }

    for interface in interfaces {
        let found = netns.mac(&interface).map_err(|error| {
            CommandError::failed(format!("cannot read the container's interface {interface}: {error}"))
        })?;
        if found.is_some_and(|found| mac_to_text(found) == *mac) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Tries `name` as the path of a network namespace, as a name of `ip netns`, as a process ID, and as a
/// container of a runtime.
fn find_on_node(name: &str) -> CommandResult<Container> {
    if name.contains('/') {
        return bare_namespace(name.into()).map_err(|error| cannot_open(Path::new(name), &error));
    }
    if let Some(container) = existing_namespace(&Path::new(NAMED_NAMESPACES).join(name))? {
        return Ok(Container { names: vec![name.to_owned()], ..container });
    }
    if let Some(process_id) = parse_process_id(name)
        && let Some(container) = existing_namespace(&namespace_of_process(process_id))?
    {
        return Ok(container);
    }
    inspect(name, RUNTIMES)
}

/// Like [`bare_namespace`]. `None` if the path does not exist, or is too long to exist.
fn existing_namespace(path: &Path) -> CommandResult<Option<Container>> {
    match bare_namespace(path.to_owned()) {
        Ok(container) => Ok(Some(container)),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidFilename) => {
            Ok(None)
        }
        Err(error) => Err(cannot_open(path, &error)),
    }
}

fn cannot_open(netns: &Path, error: &io::Error) -> CommandError {
    CommandError::NoSuchContainer(format!("cannot open the network namespace {}: {error}", netns.display()))
}

/// Parses a process ID as `/proc` spells it. A name such as `0042` can only be the start of a container's ID.
fn parse_process_id(name: &str) -> Option<u32> {
    let process_id: u32 = name.parse().ok()?;
    (process_id.to_string() == name).then_some(process_id)
}

/// Returns a network namespace as a container. Its ID is the number of its inode, as `lsns` shows it, because
/// a name or a path can belong to another namespace later.
fn bare_namespace(netns: PathBuf) -> io::Result<Container> {
    Ok(Container {
        id: netns.metadata()?.ino().to_string(),
        netns,
        names: Vec::new(),
        labels: ContainerLabels::new(),
    })
}
