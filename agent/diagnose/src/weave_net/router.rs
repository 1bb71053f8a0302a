//! Finds out whether Weave Net's daemon, which it calls the *router*, still runs on this node.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::files::DATABASE;
use super::kernel;

/// The router's TCP port. This agent uses the same number only for UDP.
const ROUTER_PORT: u16 = 6783;
/// The content of /proc/PID/comm for the router.
const ROUTER_COMM: &[u8] = b"weaver\n";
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
pub fn ensure_stopped(data_dir: &Path) -> Result<(), Running> {
    let database = data_dir.join(DATABASE);
    if is_locked(&database) {
        return Err(Running(Evidence::LockedDatabase(database)));
    }

    // Without the router's device, the port and the process belong to another program.
    if !kernel::has_router_port() {
        return Ok(());
    }
    if SOCKET_TABLES.iter().any(|table| has_listener(table, ROUTER_PORT)) {
        return Err(Running(Evidence::OpenPort));
    }
    match router_process() {
        Some(process) => Err(Running(Evidence::Process(process))),
        None => Ok(()),
    }
}

fn is_locked(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock))
}

/// Returns whether one of the [`SOCKET_TABLES`] has a listening socket with this port.
fn has_listener(table: &str, port: u16) -> bool {
    let Ok(sockets) = fs::read_to_string(table) else { return false };
    let ending = format!(":{port:04X}");
    sockets.lines().any(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        matches!(columns[..], [_slot, local, _remote, TCP_LISTEN, ..] if local.ends_with(&ending))
    })
}

/// Returns the directory in /proc of a router that runs in this network namespace, whatever its port is.
fn router_process() -> Option<PathBuf> {
    let own_namespace = network_namespace(Path::new("/proc/thread-self"))?;
    for entry in fs::read_dir("/proc").ok()?.flatten() {
        let process = entry.path();
        let is_router = fs::read(process.join("comm")).is_ok_and(|name| name == ROUTER_COMM);
        if is_router && network_namespace(&process) == Some(own_namespace) {
            return Some(process);
        }
    }
    None
}

/// Returns a number that identifies the network namespace of a process.
fn network_namespace(process: &Path) -> Option<u64> {
    // The files in `net` have one inode per namespace. To read `ns/net` of a privileged process, the agent
    // would need CAP_SYS_PTRACE.
    let file = process.join("net/dev").metadata().ok()?;
    Some(file.ino())
}
