//! Finds the network configurations of a node, and checks whether the container runtime uses weave's.
//!
//! Any program may have written these files, so they are read without a fixed shape. A file or directory
//! that cannot be read is logged and counts as missing: the runtime, which also runs as root, cannot use it
//! either.
//!
//! The *shim* is weave's own CNI plugin.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde_json::Value;
use weave_proto::Names;

/// The configuration's file name. Runtimes use the file whose name sorts first.
pub const FILE: &str = "10-weave.conflist";

/// The file's name on a node that has switched from another network. It sorts before those of Flannel and
/// Weave Net.
pub const EARLY_FILE: &str = "05-weave-migrated.conflist";
/// File name extensions that container runtimes accept for a network.
const NETWORK_EXTENSIONS: [&str; 3] = ["conf", "conflist", "json"];

/// Returns the JSON document in a file. `None` if the file is missing, unreadable or invalid.
pub(super) fn read(path: &Path) -> Option<Value> {
    match try_read(path) {
        Ok(network) => Some(network),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            tracing::debug!(path = %path.display(), %error, "cannot read a network configuration");
            None
        }
    }
}

fn try_read(path: &Path) -> io::Result<Value> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

/// Returns the file with weave's configuration. It is [`EARLY_FILE`] if the node has switched from another
/// network, or if the agent runs next to Weave Net ([`Names::are_second`]).
pub fn path(names: &Names, conf_dir: &Path) -> PathBuf {
    let early = conf_dir.join(EARLY_FILE);
    if names.are_second() || early.exists() { early } else { conf_dir.join(FILE) }
}

/// A configuration of another network, which the container runtime uses instead of weave's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "new pods get the network of {}, which sorts before {}: remove that file if its network is no longer used, or \
     rename it so that it sorts after",
    .preferred.display(),
    .own.file_name().unwrap_or_default().display()
)]
pub struct PreferredNetwork {
    preferred: PathBuf,
    own: PathBuf,
}

/// Returns the configuration that the container runtime uses instead of weave's. `None` if it uses weave's,
/// or if `conf_dir` does not have weave's.
pub fn preferred_network(names: &Names, conf_dir: &Path) -> Option<PreferredNetwork> {
    let files = networks(conf_dir);
    let ours = path(names, conf_dir);
    let preferred = files.first()?.clone();
    if preferred == ours || !files.contains(&ours) {
        return None;
    }

    let reaches_shim = read(&preferred).is_some_and(|network| {
        has_shim(names, &network)
            || plugins_of(&network).any(|plugin| delegates_to_shim(names, plugin, &files))
    });
    if reaches_shim { None } else { Some(PreferredNetwork { preferred, own: ours }) }
}

/// Returns true if the plugin is Multus, and gives each pod a network with the shim. Multus either has a copy
/// of that network, or selects one of `files` by its path or its network's name.
fn delegates_to_shim(names: &Names, plugin: &Value, files: &[PathBuf]) -> bool {
    let Some(selected) = plugin["clusterNetwork"].as_str() else {
        return has_shim(names, &plugin["delegates"][0]);
    };
    for file in files {
        // The directory has another path in the container of Multus.
        let has_name = file.file_name() == Path::new(selected).file_name();
        if has_name || read(file).is_some_and(|network| network["name"] == selected) {
            return uses_shim(names, file);
        }
    }
    false
}

/// Returns the network configurations in the order in which a container runtime prefers them.
pub fn networks(conf_dir: &Path) -> Vec<PathBuf> {
    match try_networks(conf_dir) {
        Ok(files) => files,
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            tracing::debug!(path = %conf_dir.display(), %error, "cannot list the network configurations");
            Vec::new()
        }
    }
}

fn try_networks(conf_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(conf_dir)? {
        let file = entry?.path();
        if file.extension().is_some_and(|found| NETWORK_EXTENSIONS.iter().any(|known| found == *known)) {
            files.push(file);
        }
    }
    files.sort();
    Ok(files)
}

/// Returns true if the file is a network configuration with the shim.
pub fn uses_shim(names: &Names, path: &Path) -> bool {
    read(path).is_some_and(|network| has_shim(names, &network))
}

fn has_shim(names: &Names, network: &Value) -> bool {
    plugins_of(network).any(|plugin| plugin["type"] == names.plugin)
}

/// Returns the plugins of a list, and the configuration itself, which may be a single plugin.
pub(super) fn plugins_of(network: &Value) -> impl Iterator<Item = &Value> {
    let listed = network["plugins"].as_array().map(Vec::as_slice).unwrap_or_default();
    listed.iter().chain([network])
}
