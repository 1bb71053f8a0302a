//! Writes the file that defines weave's network for the container runtime, unless the operator has edited it.

use std::path::Path;
use std::{fs, io};

use serde_json::Value;
use weave_cni_server::conflist::{self, Conflist};
use weave_diagnose::weave_net;
use weave_proto::Names;

use super::failed_to;
use crate::error::CommandResult;
use crate::terminal::Terminal;

/// Weave Net's network file. It sorts before ours, so the container runtime would use it instead.
const WEAVE_NET_CONFLIST: &str = "10-weave.conf";

/// How the network file on the node compares with the desired one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NetworkFile {
    Missing,
    UpToDate,
    /// An earlier `weave setup-cni` or Weave Net has written it.
    Outdated,
    /// The operator has changed it.
    Edited,
}

impl NetworkFile {
    fn examine(path: &Path, desired: &Conflist) -> io::Result<Self> {
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::Missing),
            Err(error) => return Err(error),
        };
        // Neither weave nor Weave Net writes invalid JSON.
        let Ok(found) = serde_json::from_slice::<Value>(&bytes) else { return Ok(Self::Edited) };
        Ok(if found == desired.render() {
            Self::UpToDate
        } else if desired.matches_except_standard_plugins(&found) || weave_net::is_stock_network(&found) {
            Self::Outdated
        } else {
            Self::Edited
        })
    }
}

/// Removes Weave Net's network file, and writes ours if it is missing or outdated.
///
/// The plugins must be installed first, because the container runtime uses them as soon as the file exists.
pub(super) fn install_network(
    network: &Conflist,
    conf_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let names = network.paths.names;
    remove_legacy_network(names, conf_dir, terminal)?;
    let path = conflist::path(names, conf_dir);
    match NetworkFile::examine(&path, network).map_err(failed_to("read the network", &path))? {
        NetworkFile::UpToDate => writeln!(terminal.out, "{} is up to date", path.display())?,
        NetworkFile::Edited => writeln!(
            terminal.out,
            "{} was changed by hand and stays as it is. To replace it, remove it and run this command again",
            path.display()
        )?,
        file @ (NetworkFile::Missing | NetworkFile::Outdated) => {
            network.install(conf_dir).map_err(failed_to("write the network", &path))?;
            let done = if file == NetworkFile::Missing { "installed" } else { "updated" };
            writeln!(terminal.out, "{done} {}", path.display())?;
        }
    }

    if let Some(hidden) = conflist::preferred_network(names, conf_dir) {
        writeln!(terminal.err, "note: {hidden}")?;
    }
    Ok(())
}

/// Removes Weave Net's network file if it uses a plugin that weave has replaced.
pub(super) fn remove_legacy_network(
    names: &Names,
    conf_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let old = conf_dir.join(WEAVE_NET_CONFLIST);
    if conflist::uses_shim(names, &old) {
        fs::remove_file(&old).map_err(failed_to("remove Weave Net's network", &old))?;
        let old = old.display();
        let ours = conflist::FILE;
        writeln!(terminal.out, "removed {old}, which would be used instead of {ours}")?;
    }
    Ok(())
}
