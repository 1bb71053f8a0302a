//! The files in the run directory by which an agent helps its successor. They end with the node's next reboot.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// The keys that the agent has derived from the mesh secrets.
pub const DERIVED_KEYS: &str = "derived-keys";

/// Exists while UDP segmentation offload is off, and names the NIC that damages such packets.
pub const NO_UDP_OFFLOAD: &str = "no-udp-offload";

/// Lists the pods that need a standard CNI plugin, and whether the network configuration had it when they started.
pub const POD_PLUGINS: &str = "pod-plugins";

/// Has the exit node that each route uses.
pub const EXIT_CHOICES: &str = "exit-choices";

/// Names the container whose agent serves the node. An agent locks this file while it takes the node over.
pub const HANDOVER: &str = "handover";

/// Replaces one of these files, so that a crash of the agent leaves the old or the new one.
pub fn replace(run_dir: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    weave_files::replace_without_sync(&run_dir.join(name), content, 0o600)
}

/// Opens [`HANDOVER`], and creates it if needed.
pub fn open_handover(run_dir: &Path) -> io::Result<File> {
    fs::create_dir_all(run_dir)?;
    OpenOptions::new().append(true).create(true).mode(0o600).open(run_dir.join(HANDOVER))
}

/// Writes down that the agent in this process' container serves the node.
pub fn mark_serving(run_dir: &Path) -> io::Result<()> {
    fs::write(run_dir.join(HANDOVER), own_container()?)
}

/// Returns whether the agent in this process' container serves the node.
///
/// This is a readiness check, so it returns false unless it can read the mark of [`mark_serving`].
pub fn is_serving(run_dir: &Path) -> bool {
    let Ok(serving) = fs::read(run_dir.join(HANDOVER)) else { return false };
    own_container().is_ok_and(|own| own == serving)
}

/// Returns the name of the mount namespace, which no two containers share.
fn own_container() -> io::Result<Vec<u8>> {
    Ok(fs::read_link("/proc/self/ns/mnt")?.into_os_string().into_vec())
}
