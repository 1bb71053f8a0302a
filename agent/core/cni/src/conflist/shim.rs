//! Installs the CNI shim in the directory of plugins, under each of its names.
//!
//! The *shim* is the small plugin that passes CNI requests to the agent. It also works as the IPAM plugin
//! `weave-ipam`, and as the standard plugin `loopback`, without which containerd starts no pod.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use weave_proto::Names;

use super::plugins::{LOOPBACK, is_installed};
use super::versions::query_versions;

const IPAM_SHIM: &str = "weave-ipam";

/// The mode of plugins and of their directory.
const PLUGIN_MODE: u32 = 0o755;
/// The bits of a mode that let the owner, the group and others execute a file.
const EXECUTE_BITS: u32 = 0o111;

/// How long the shim may take for a trial run. A busy node must not look like a broken one.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(8);

/// The installed shim does not run.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot run the CNI plugin {path}, so containers cannot be attached: {cause}; check that it is built for this \
     machine, that its directory is not mounted with noexec, and that SELinux or AppArmor allow it"
)]
pub struct BrokenShim {
    path: PathBuf,
    cause: io::Error,
}

/// Runs the installed shim as a container runtime does, with a request that changes nothing.
///
/// # Errors
/// Returns an error if the shim does not start, fails, or does not respond as a CNI plugin.
pub fn try_shim(names: &Names, bin_dir: &Path) -> Result<(), BrokenShim> {
    let path = bin_dir.join(names.plugin);
    query_versions(&path, TRIAL_TIMEOUT).map(drop).map_err(|cause| BrokenShim { path, cause })
}

/// Returns the plugin `loopback` in `bin_dir` if it is known to be a copy of the installed shim. Only then
/// may it be replaced or removed.
pub fn own_loopback(names: &Names, bin_dir: &Path) -> Option<PathBuf> {
    let loopback = bin_dir.join(LOOPBACK);
    let shim = bin_dir.join(names.plugin);
    let is_copy = !loopback.is_symlink() && read_program(&loopback)? == read_program(&shim)?;
    if is_copy { Some(loopback) } else { None }
}

/// Reads a program for a comparison. `None` if it is missing, or after another error, which is logged.
fn read_program(path: &Path) -> Option<Vec<u8>> {
    match std::fs::read(path) {
        Ok(binary) => Some(binary),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::debug!(path = %path.display(), %error, "cannot read an installed program");
            None
        }
    }
}

/// Copies the program `shim` into `bin_dir`, also as `loopback` unless another program has that name. Links
/// `weave-ipam` to it, unless the agent runs next to Weave Net. Rewrites only the files that differ.
///
/// # Errors
/// Returns an error if `shim` cannot be read, or `bin_dir` cannot be written to.
pub fn install_shim(names: &Names, shim: &Path, bin_dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(PLUGIN_MODE).create(bin_dir)?;
    let binary = std::fs::read(shim)?;
    let path = bin_dir.join(names.plugin);

    // `loopback` comes first, because an old copy is recognised only while the old shim is there. It is no
    // link, because `cp` of the standard plugin would follow that and overwrite the shim.
    if !is_installed(bin_dir, LOOPBACK) || own_loopback(names, bin_dir).is_some() {
        install_program(&bin_dir.join(LOOPBACK), &binary)?;
    }
    install_program(&path, &binary)?;

    let ipam = bin_dir.join(IPAM_SHIM);
    // An agent has second names if it runs next to Weave Net, which then owns `weave-ipam`.
    if names.are_second() || std::fs::read_link(&ipam).is_ok_and(|target| target == Path::new(names.plugin)) {
        return Ok(());
    }
    weave_files::replace_with_link(&ipam, Path::new(names.plugin))
}

/// Writes an executable file, unless it has this content already.
fn install_program(path: &Path, binary: &[u8]) -> io::Result<()> {
    let is_same = read_program(path).is_some_and(|installed| installed == binary);
    if is_same && std::fs::metadata(path)?.permissions().mode() & EXECUTE_BITS == EXECUTE_BITS {
        return Ok(());
    }
    weave_files::replace(path, binary, PLUGIN_MODE)
}
