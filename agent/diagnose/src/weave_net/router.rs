//! Finds out whether Weave Net's daemon, which it calls the *router*, still runs on this node.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::files::DATABASE;
use super::kernel;
use crate::optional_files::{entries, if_exists, read};

/// The router's TCP port. This agent uses the same number only for UDP.
const ROUTER_PORT: u16 = 6783;
/// The content of /proc/PID/comm for the router.
const ROUTER_COMM: &str = "weaver";
/// The tables of TCP sockets in this network namespace.
const SOCKET_TABLES: [&str; 2] = ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"];
/// The state `TCP_LISTEN` in these tables.
const TCP_LISTEN: &str = "0A";

/// Weave Net's router runs on this node.
#[derive(Debug, thiserror::Error)]
#[error(
    "Weave Net is running on this node ({0}), and its pods would lose their network: drain the node, and \
     delete Weave Net's pod or run its `weave stop`"
)]
pub struct Running(Evidence);

/// What shows that the router runs.
#[derive(Debug, thiserror::Error)]
enum Evidence {
    #[error("{} is locked", .0.display())]
    LockedDatabase(PathBuf),
    #[error("TCP port {ROUTER_PORT} is open")]
    OpenPort,
    #[error("its router is {}", .0.display())]
    Process(PathBuf),
}

/// Checks that Weave Net does not run. Its router locks its database. With Docker that file is in a volume,
/// so the router's port and its process count, too.
///
/// Only evidence of a running router is an error, and a search that fails is logged. Agents make this check
/// at their start, which must also succeed on a host that restricts /proc or has no file locks.
pub fn ensure_stopped(data_dir: &Path) -> Result<(), Running> {
    ensure_no_evidence(find_locked_database(data_dir))?;
    match kernel::has_router_device() {
        Ok(true) => {
            for table in SOCKET_TABLES {
                ensure_no_evidence(find_open_port(Path::new(table)))?;
            }
            ensure_no_evidence(find_process())?;
        }
        // Without the router's device, the port and the process belong to another program.
        Ok(false) => {}
        Err(error) => {
            tracing::warn!(%error, "cannot look for the devices of Weave Net");
            // Any program may have the port, so only the process counts.
            ensure_no_evidence(find_process())?;
        }
    }
    Ok(())
}

fn ensure_no_evidence(search: io::Result<Option<Evidence>>) -> Result<(), Running> {
    match search {
        Ok(Some(evidence)) => return Err(Running(evidence)),
        Ok(None) => {}
        Err(error) => tracing::warn!(%error, "cannot find out whether Weave Net runs"),
    }
    Ok(())
}

fn find_locked_database(data_dir: &Path) -> io::Result<Option<Evidence>> {
    let path = data_dir.join(DATABASE);
    let Some(file) = if_exists(&path, File::open(&path))? else { return Ok(None) };
    match file.try_lock_shared() {
        Ok(()) => Ok(None),
        Err(TryLockError::WouldBlock) => Ok(Some(Evidence::LockedDatabase(path))),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Looks in one of the [`SOCKET_TABLES`] for a socket that listens on the router's port.
fn find_open_port(table: &Path) -> io::Result<Option<Evidence>> {
    // A kernel without IPv6 lacks that table.
    let Some(sockets) = read(table)? else { return Ok(None) };
    let ending = format!(":{ROUTER_PORT:04X}");
    let is_open = sockets.lines().any(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        matches!(columns[..], [_slot, local, _remote, TCP_LISTEN, ..] if local.ends_with(&ending))
    });
    Ok(is_open.then_some(Evidence::OpenPort))
}

/// Looks for a router that runs in this network namespace, whatever its port is.
fn find_process() -> io::Result<Option<Evidence>> {
    let own_namespace = network_namespace(Path::new("/proc/thread-self"))?;
    for process in entries(Path::new("/proc"))? {
        match is_router_in(&process, own_namespace) {
            Ok(true) => return Ok(Some(Evidence::Process(process))),
            Ok(false) => {}
            // A process may end during the search, which must not hide the others.
            Err(error) => tracing::debug!(%error, process = %process.display(), "cannot examine a process"),
        }
    }
    Ok(None)
}

fn is_router_in(process: &Path, namespace: u64) -> io::Result<bool> {
    let name = read(&process.join("comm"))?;
    Ok(name.as_deref() == Some(ROUTER_COMM) && network_namespace(process)? == namespace)
}

/// Returns a number that identifies the network namespace of a process.
fn network_namespace(process: &Path) -> io::Result<u64> {
    // The files in `net` have one inode per namespace. To read `ns/net` of a privileged process, the agent
    // would need CAP_SYS_PTRACE.
    Ok(process.join("net/dev").metadata()?.ino())
}
