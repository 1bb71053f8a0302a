//! Finds the network configurations of a node, and checks whether the container runtime uses weave's.
//!
//! Any program may have written these files, so they are read without a fixed shape.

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

/// Returns the JSON document in a file. `None` if the file is missing or invalid.
pub(super) fn read(path: &Path) -> Option<Value> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

/// Returns the file with the configuration. A node that has switched from another network keeps
/// [`EARLY_FILE`].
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
pub struct Hidden {
    preferred: PathBuf,
    own: PathBuf,
}

/// Returns the configuration that the container runtime uses instead of weave's. `None` if it uses weave's,
/// or if `conf_dir` does not have weave's.
pub fn hidden_by(names: &Names, conf_dir: &Path) -> Option<Hidden> {
    let files = networks(conf_dir);
    let ours = path(names, conf_dir);
    let preferred = files.first()?.clone();
    if preferred == ours || !files.contains(&ours) {
        return None;
    }

    let network = read(&preferred).unwrap_or_default();
    let reaches_shim = has_shim(names, &network)
        || plugins_of(&network).any(|plugin| delegates_to_shim(names, plugin, &files));
    if reaches_shim { None } else { Some(Hidden { preferred, own: ours }) }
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
///
/// A directory that cannot be read counts as empty: the runtime, which also runs as root, finds no network
/// there either.
pub fn networks(conf_dir: &Path) -> Vec<PathBuf> {
    let Ok(entries) = std::fs::read_dir(conf_dir) else { return Vec::new() };
    let mut files: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    files.retain(|file| {
        file.extension().is_some_and(|found| NETWORK_EXTENSIONS.iter().any(|known| found == *known))
    });
    files.sort();
    files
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
