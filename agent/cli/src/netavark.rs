//! Installs the network driver `weave` for podman 5: a symbolic link to the CNI plugin.
//!
//! podman 5 sets up networks with its program netavark instead of CNI. The CNI plugin also works as a plugin
//! of netavark.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use clap::Args;

use super::backend::ResetItem;

/// The first of the directories in which podman looks for network drivers.
const DRIVER_DIR: &str = "/usr/local/libexec/netavark";

/// The driver's name. Networks are created with `podman network create --driver weave`.
const DRIVER_NAME: &str = "weave";

/// Where podman's packages install netavark.
const NETAVARK_PATHS: [&str; 4] = [
    "/usr/libexec/podman/netavark",
    "/usr/lib/podman/netavark",
    "/usr/local/libexec/podman/netavark",
    "/usr/local/lib/podman/netavark",
];

/// The options of `weave setup-cni` and `weave reset` for podman.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct NetavarkArgs {
    /// Directory in which podman looks for network drivers [default: /usr/local/libexec/netavark, if netavark
    /// is installed]
    #[arg(long, value_name = "DIR")]
    pub netavark_dir: Option<PathBuf>,
}

impl NetavarkArgs {
    /// Returns whether netavark is installed, or the operator has named its directory.
    pub(super) fn needs_driver(&self) -> bool {
        self.netavark_dir.is_some() || NETAVARK_PATHS.iter().any(|path| Path::new(path).exists())
    }

    /// Creates or replaces the driver, as a link to `plugin`.
    pub(super) fn install(&self, plugin: &Path) -> io::Result<()> {
        let driver = self.driver();
        if let Some(directory) = driver.parent() {
            fs::create_dir_all(directory)?;
        }
        weave_files::replace_with_link(&driver, &std::path::absolute(plugin)?)
    }

    /// Removes the driver if it is a link to `plugin`. `None` if it is missing, or may belong to another
    /// program.
    pub(super) fn remove(&self, plugin: &Path) -> Option<ResetItem> {
        let driver = self.driver();
        match is_link_to(&driver, plugin) {
            Ok(true) => Some(ResetItem::remove_file(&driver)),
            Ok(false) => None,
            // SELinux can deny access to podman's directory, also on a node that has never had the driver.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
            Err(error) => Some(ResetItem::of_file(driver.display().to_string(), Err(error))),
        }
    }

    pub(super) fn driver(&self) -> PathBuf {
        self.netavark_dir.as_deref().unwrap_or_else(|| Path::new(DRIVER_DIR)).join(DRIVER_NAME)
    }
}

fn is_link_to(link: &Path, target: &Path) -> io::Result<bool> {
    use io::ErrorKind::{InvalidInput, NotADirectory, NotFound};
    match fs::read_link(link) {
        Ok(found) => Ok(found == std::path::absolute(target)?),
        // readlink(2) returns EINVAL for a file that is no link.
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | InvalidInput) => Ok(false),
        Err(error) => Err(error),
    }
}
