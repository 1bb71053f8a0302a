//! Installs the files by which a container runtime finds the network: the CNI shim, and the network
//! configuration.
//!
//! A runtime uses the configuration as soon as the file exists: CRI-O starts all plugins that it names, and
//! the kubelet sends pods. So the shim is installed first, and the configuration only when the agent can
//! attach pods. The configuration stays when the agent stops, because the runtime needs it to delete pods.
//!
//! The *shim* is the CNI plugin `weave-net`, which passes requests to the agent.
//!
//! Both files are replaced by renaming a temporary file within the directory. A running program cannot be
//! overwritten, and containerd does not notice a file that is moved in from another directory.

mod networks;
mod plugins;
mod shim;
mod versions;

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde_json::{Value, json};
use weave_proto::Names;
use weave_proto::local::cni::{DATA_DIR, RUN_DIR};

use super::Paths;
pub use networks::{EARLY_FILE, FILE, PreferredNetwork, networks, path, preferred_network, uses_shim};
use networks::{plugins_of, read};
use plugins::installed_plugins;
pub use plugins::{
    ChainedPlugin, MissingPlugin, StandardPlugin, broken_links, find_standard_plugins,
    missing_chained_plugins,
};
pub use shim::{BrokenShim, install_shim, own_loopback, try_shim};
use versions::{NEWEST_VERSION, VERSION};

/// The CNI versions that the configuration always offers.
const COMMON_VERSIONS: [&str; 3] = ["0.3.1", "0.4.0", VERSION];

const NETWORK_NAME: &str = "weave";

// Every user may read the configuration, as with other CNI plugins.
const DIR_MODE: u32 = 0o755;
const FILE_MODE: u32 = 0o644;

/// The network configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflist {
    /// The agent's directories.
    pub paths: Paths,
    /// The standard plugins that run after the shim.
    pub chained: Vec<ChainedPlugin>,
}

/// The network configuration on a node of Kubernetes, where the operator may install plugins while the agent
/// runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubeletConflist {
    /// The agent's directories.
    pub paths: Paths,
    /// The directory of the plugins.
    pub bin_dir: PathBuf,
}

/// A network configuration list of the CNI specification.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    cni_version: &'static str,
    cni_versions: Vec<&'static str>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    disable_check: bool,
    name: &'static str,
    /// Untyped, because other programs add their own plugins.
    plugins: Vec<Value>,
}

/// The shim's entry in the list of plugins. A directory is `None` if it is the default.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ShimEntry<'a> {
    #[serde(rename = "type")]
    plugin: &'static str,
    hairpin_mode: bool,
    /// Makes the runtime pass the host ports to the shim, if no `portmap` follows.
    #[serde(skip_serializing_if = "Option::is_none")]
    capabilities: Option<PortmapCapabilities>,
    #[serde(skip_serializing_if = "Option::is_none")]
    run_dir: Option<&'a Path>,
    #[serde(skip_serializing_if = "Option::is_none")]
    data_dir: Option<&'a Path>,
}

/// A standard plugin's entry in the list of plugins.
#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum StandardEntry {
    Portmap { capabilities: PortmapCapabilities, snat: bool },
    Bandwidth { capabilities: BandwidthCapabilities },
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct PortmapCapabilities {
    port_mappings: bool,
}

#[derive(Debug, Serialize)]
struct BandwidthCapabilities {
    bandwidth: bool,
}

impl From<StandardPlugin> for StandardEntry {
    fn from(plugin: StandardPlugin) -> Self {
        match plugin {
            StandardPlugin::Portmap => {
                Self::Portmap { capabilities: PortmapCapabilities { port_mappings: true }, snat: true }
            }
            StandardPlugin::Bandwidth => {
                Self::Bandwidth { capabilities: BandwidthCapabilities { bandwidth: true } }
            }
        }
    }
}

/// Returns the standard plugins that the configuration at `path` neither runs nor replaces. The list is empty
/// if the file is missing, unreadable or invalid, because no pod can start then.
pub fn omitted_plugins(path: &Path) -> Vec<StandardPlugin> {
    let Some(network) = read(path) else { return Vec::new() };
    let mut omitted = StandardPlugin::ALL.to_vec();
    omitted.retain(|standard| !plugins_of(&network).any(|plugin| type_of(plugin) == Some(standard.name())));
    if plugins_of(&network).any(|plugin| plugin["capabilities"]["portMappings"] == true) {
        omitted.retain(|&standard| standard != StandardPlugin::Portmap);
    }
    omitted
}

impl Conflist {
    /// Returns the JSON document, without keys that have their default value.
    pub fn render(&self) -> Value {
        // Newer runtimes use the last of these versions, and fail if a plugin of the chain does not support
        // it. The plugins of many distributions do not support 1.1.0.
        let mut cni_versions = COMMON_VERSIONS.to_vec();
        if self.chained.iter().all(|chained| chained.supports_newest) {
            cni_versions.push(NEWEST_VERSION);
        }
        let plugins = own_plugins(&self.paths, self.chained.iter().map(|chained| chained.plugin));
        json!(Document {
            cni_version: VERSION,
            cni_versions,
            disable_check: false,
            name: NETWORK_NAME,
            plugins
        })
    }

    /// Returns true if `found` is this configuration with any choice of standard plugins. Then
    /// `weave setup-cni` wrote it earlier, when other plugins may have been installed.
    pub fn matches_except_standard_plugins(&self, found: &Value) -> bool {
        use StandardPlugin::{Bandwidth, Portmap};
        let chains: [&[StandardPlugin]; 4] = [&[Portmap, Bandwidth], &[Portmap], &[Bandwidth], &[]];
        for plugins in chains {
            for supports_newest in [false, true] {
                let chained =
                    plugins.iter().map(|&plugin| ChainedPlugin { plugin, supports_newest }).collect();
                let earlier = Self { chained, paths: self.paths.clone() }.render();
                if earlier == *found || without_shim_capabilities(earlier) == *found {
                    return true;
                }
            }
        }
        false
    }

    /// Writes the configuration into `conf_dir`, unless the file already has this content. Must be called
    /// only when the agent can attach pods.
    pub fn install(&self, conf_dir: &Path) -> io::Result<()> {
        write_if_changed(&path(self.paths.names, conf_dir), &self.render())
    }
}

impl KubeletConflist {
    /// Writes the configuration to `path`, with the standard plugins that are installed now. Keeps the
    /// plugins that other programs have added to the file. Must be called only when the agent can attach
    /// pods.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written. A file that cannot be read is an error, too. It stays
    /// unchanged, because it may have plugins of other programs.
    pub fn install(&self, path: &Path) -> io::Result<()> {
        let mut plugins = own_plugins(&self.paths, installed_plugins(&self.bin_dir));
        insert_foreign_plugins(self.paths.names, &mut plugins, &read_chain(path)?);

        let document = Document {
            cni_version: VERSION,
            // CNI 1.1.0 has STATUS, which fails while the agent is down or the range is full. containerd then
            // makes the Node NotReady, and Kubernetes evicts its healthy pods.
            cni_versions: COMMON_VERSIONS.to_vec(),
            // A restarting CRI-O checks each sandbox. If that fails because the agent is down, the kubelet
            // replaces the pod.
            disable_check: true,
            name: NETWORK_NAME,
            plugins,
        };
        write_if_changed(path, &json!(document))
    }
}

/// Returns a configuration as releases up to 0.5.0 have stored it.
fn without_shim_capabilities(mut network: Value) -> Value {
    if let Some(shim) = network.pointer_mut("/plugins/0").and_then(Value::as_object_mut) {
        shim.remove("capabilities");
    }
    network
}

/// Returns the list of plugins in the file at `path`. It is empty if the file is missing or invalid, because
/// the runtime then runs no plugins either.
fn read_chain(path: &Path) -> io::Result<Vec<Value>> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => {
            return Err(io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display())));
        }
    };
    match serde_json::from_slice::<Value>(&bytes) {
        Ok(network) => Ok(network["plugins"].as_array().cloned().unwrap_or_default()),
        Err(error) => {
            tracing::debug!(path = %path.display(), %error, "network configuration is invalid");
            Ok(Vec::new())
        }
    }
}

/// Returns the entries of the shim and of the standard plugins that follow it.
fn own_plugins(paths: &Paths, standard: impl Iterator<Item = StandardPlugin>) -> Vec<Value> {
    let Paths { run_dir, data_dir, names } = paths;
    let standard: Vec<_> = standard.collect();
    let has_portmap = standard.contains(&StandardPlugin::Portmap);
    let shim = ShimEntry {
        plugin: names.plugin,
        hairpin_mode: true,
        capabilities: if has_portmap { None } else { Some(PortmapCapabilities { port_mappings: true }) },
        run_dir: if run_dir == Path::new(RUN_DIR) { None } else { Some(run_dir) },
        data_dir: if data_dir == Path::new(DATA_DIR) { None } else { Some(data_dir) },
    };
    let mut plugins = vec![json!(shim)];
    plugins.extend(standard.into_iter().map(|plugin| json!(StandardEntry::from(plugin))));
    plugins
}

/// Inserts the plugins of other programs, such as Istio, into weave's own. Each follows the plugin that it
/// follows in `found`.
fn insert_foreign_plugins(names: &Names, own: &mut Vec<Value>, found: &[Value]) {
    // A chain without the shim is that of another network.
    if !found.iter().any(|plugin| type_of(plugin) == Some(names.plugin)) {
        return;
    }

    // The place in `own` for the next plugin of another program.
    let mut next = 0;
    for plugin in found {
        // With an entry that has no type, the runtime would refuse the whole file.
        let Some(kind) = type_of(plugin) else { continue };
        let is_own = kind == names.plugin || StandardPlugin::ALL.iter().any(|plugin| plugin.name() == kind);
        if !is_own {
            own.insert(next, plugin.clone());
            next += 1;
        } else if let Some(position) = own.iter().position(|entry| type_of(entry) == Some(kind)) {
            // `found` may order weave's plugins differently. Moving back would reorder the foreign ones.
            next = next.max(position + 1);
        }
    }
}

/// Returns the name of the binary in an entry of the list of plugins.
fn type_of(plugin: &Value) -> Option<&str> {
    plugin.get("type")?.as_str()
}

/// Writes a configuration, unless the file already has it in any layout.
fn write_if_changed(path: &Path, document: &Value) -> io::Result<()> {
    if read(path).as_ref() == Some(document) {
        return Ok(());
    }
    if let Some(dir) = path.parent() {
        DirBuilder::new().recursive(true).mode(DIR_MODE).create(dir)?;
    }
    weave_files::replace(path, format!("{document:#}\n").as_bytes(), FILE_MODE)
}

#[cfg(test)]
mod tests;
