//! Opens containers on this node: network namespaces, processes, and the containers of podman and Docker.
//!
//! The agent's status has an *allocation* for each attached interface, and may know its container by other
//! names than the node. An allocation belongs to a network namespace if an interface in that namespace has
//! the allocation's MAC address.
//!
//! A name is looked up in several places. If one of them fails, such as a runtime that hangs, the operator gets
//! a note and the search continues.

mod runtime;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use weave_cni::netns::{NetnsError, PodNetns};
use weave_proto::labels::ContainerLabels;
use weave_proto::local::cni::{CniError, mac_to_text};
use weave_proto::local::status::{AllocationStatus, Status};
use weave_status::containers;
use weave_status::render::clean_lines;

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
    /// The keys of those that its image has too, with the same value.
    pub(super) labels_of_image: BTreeSet<String>,
}

/// Returns the IDs under which the status lists a container that the node knows by `name`.
pub(super) fn ids_on_node<'a>(status: &'a Status, name: &str) -> CommandResult<Vec<&'a str>> {
    let Some((_, netns)) = try_name(name) else { return Ok(Vec::new()) };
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
    let mut names = Vec::new();
    match namespace_names(&allocation.container) {
        Ok(found) => names.extend(found),
        Err(error) => print_note(&format!("cannot read {NAMED_NAMESPACES}: {error}")),
    }
    names.push(containers::id(allocation).to_owned());

    for name in names {
        // The name can also stand for an unrelated process or container.
        if let Some((container, netns)) = try_name(&name)
            && is_inside(allocation, &netns)?
        {
            return Ok(Some((container, netns)));
        }
    }
    Ok(None)
}

/// Like [`open_on_node`], for a name that need not be a container's. `None` if it leads to no network namespace,
/// or after a note on why the lookup has failed.
fn try_name(name: &str) -> Option<(Container, PodNetns)> {
    match open_on_node(name) {
        Ok(opened) => Some(opened),
        Err(CommandError::NoSuchContainer(_) | CommandError::NoOwnNamespace(_)) => None,
        Err(error) => {
            print_note(&error.to_string());
            None
        }
    }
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
        if try_path(&entry.path()).is_some_and(|namespace| namespace.id == id) {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    Ok(names)
}

/// Finds a container, which need not be attached, and opens its network namespace.
pub(super) fn open_on_node(name: &str) -> CommandResult<(Container, PodNetns)> {
    let container = find_on_node(name)?;
    match PodNetns::open(&container.netns.to_string_lossy()) {
        Ok(netns) => Ok((container, netns)),
        Err(error @ (NetnsError::Gone { .. } | NetnsError::Own { .. })) => {
            Err(CommandError::NoOwnNamespace(CniError::from(error).to_string()))
        }
        Err(error @ NetnsError::Inaccessible { .. }) => Err(CniError::from(error).into()),
    }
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
        // A pod's `NAMESPACE/NAME` also has a slash. After this error, callers try the agent's names.
        return bare_namespace(name.into())
            .map_err(|error| CommandError::NoSuchContainer(cannot_open(Path::new(name), &error)));
    }
    if let Some(container) = try_path(&Path::new(NAMED_NAMESPACES).join(name)) {
        return Ok(Container { names: vec![name.to_owned()], ..container });
    }
    if let Some(process_id) = parse_process_id(name)
        && let Some(container) = try_path(&namespace_of_process(process_id))
    {
        return Ok(container);
    }
    inspect(name, RUNTIMES)
}

/// Like [`bare_namespace`]. `None` if the path does not exist, or after a note on why it cannot be examined.
fn try_path(path: &Path) -> Option<Container> {
    match bare_namespace(path.to_owned()) {
        Ok(container) => Some(container),
        // The operator's word can be too long for a file name.
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidFilename) => {
            None
        }
        Err(error) => {
            print_note(&cannot_open(path, &error));
            None
        }
    }
}

fn cannot_open(netns: &Path, error: &io::Error) -> String {
    format!("cannot open the network namespace {}: {error}", netns.display())
}

fn print_note(note: &str) {
    // A failure of standard error cannot be reported anywhere.
    let _ = writeln!(io::stderr(), "note: {}", clean_lines(note));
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
        labels_of_image: BTreeSet::new(),
    })
}
