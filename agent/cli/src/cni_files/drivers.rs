//! Installs the network drivers for podman and Docker, which use no CNI plugins.

use std::io;
use std::path::{Path, PathBuf};

use weave_proto::Names;

use super::{SetupCniArgs, failed_to};
use crate::error::CommandResult;
use crate::terminal::Terminal;

/// The driver of one container runtime.
struct Driver {
    runtime: &'static str,
    path: PathBuf,
    /// Whether the operator has named the driver's directory.
    is_requested: bool,
}

impl Driver {
    /// Prints the result of the installation. The network for CNI works without a driver, so a failure is an
    /// error only if the driver is requested.
    fn report(&self, result: io::Result<()>, terminal: &mut Terminal<'_>) -> CommandResult {
        let Self { runtime, path, is_requested } = self;
        match result.map_err(failed_to(&format!("install {runtime}'s network driver"), path)) {
            Ok(()) => writeln!(terminal.out, "installed {}, a network driver for {runtime}", path.display())?,
            Err(error) if *is_requested => return Err(error),
            Err(error) => writeln!(terminal.err, "note: {error}")?,
        }
        Ok(())
    }
}

/// Installs the drivers of the container runtimes that the node has.
pub(super) fn install_drivers(
    args: &SetupCniArgs,
    names: &Names,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let SetupCniArgs { dirs, netavark, docker, .. } = args;
    if netavark.needs_driver() {
        let driver = Driver {
            runtime: "podman",
            path: netavark.driver(),
            is_requested: netavark.netavark_dir.is_some(),
        };
        driver.report(netavark.install(&dirs.bin_dir.join(names.plugin)), terminal)?;
    }
    if docker.needs_driver() {
        let driver = Driver {
            runtime: "Docker",
            path: docker.file(),
            is_requested: docker.docker_plugin_dir.is_some(),
        };
        driver.report(docker.install(run_dir), terminal)?;
    }
    Ok(())
}
