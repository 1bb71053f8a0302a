//! Installs the files by which a container runtime finds the network: the CNI shim, and the network configuration.
//!
//! A runtime uses the configuration as soon as the file exists: CRI-O starts all plugins that it names, and the kubelet
//! sends pods. So the shim is installed first, and the configuration only when the agent can attach pods. The
//! configuration stays when the agent stops, because the runtime needs it to delete pods.
//!
//! The *shim* is the CNI plugin `weave-net`, which passes requests to the agent. An agent that runs next to Weave Net uses
//! *second names* for its plugin and devices, so that the two do not collide.
//!
//! Both files are replaced by renaming a temporary file within the directory. A running program cannot be overwritten, and
//! containerd does not notice a file that is moved in from another directory.

use std::fs::DirBuilder;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use weave_proto::Names;
use weave_proto::local::cni::{DATA_DIR, RUN_DIR};

use super::Paths;

/// The configuration's file name. Runtimes use the file whose name sorts first.
pub const FILE: &str = "10-weave.conflist";

/// The file's name on a node that has switched from another network. It sorts before those of Flannel and Weave Net.
pub const EARLY_FILE: &str = "05-weave-migrated.conflist";
/// File name extensions that container runtimes accept for a network.
const NETWORK_EXTENSIONS: [&str; 3] = ["conf", "conflist", "json"];

/// The CNI version that all current runtimes and plugins support.
const VERSION: &str = "1.0.0";

/// The CNI versions that the configuration always offers.
const COMMON_VERSIONS: [&str; 3] = ["0.3.1", "0.4.0", VERSION];

/// The CNI version with GC and STATUS. A runtime uses it only if all plugins of the chain support it.
const NEWEST_VERSION: &str = "1.1.0";

/// How long a plugin may take to print the versions that it supports.
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);

const NETWORK_NAME: &str = "weave";

const IPAM_SHIM: &str = "weave-ipam";

/// The standard plugin that containerd calls for each pod. The shim can stand in for it.
const LOOPBACK: &str = "loopback";

/// The network configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflist {
    /// The agent's directories.
    pub paths: Paths,
    /// The standard plugins that run after the shim.
    pub chained: Vec<ChainedPlugin>,
}

/// The network configuration on a node of Kubernetes, where the operator may install plugins while the agent runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubeletConflist {
    /// The agent's directories.
    pub paths: Paths,
    /// The directory of the plugins.
    pub bin_dir: PathBuf,
}

/// An installed standard plugin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChainedPlugin {
    /// The plugin.
    pub plugin: StandardPlugin,
    /// Whether it supports CNI version 1.1.0.
    pub supports_newest: bool,
}

/// A plugin of the package containernetworking-plugins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StandardPlugin {
    /// Forwards host ports.
    Portmap,
    /// Limits a pod's bandwidth.
    Bandwidth,
}

impl StandardPlugin {
    /// All plugins, in the order in which they run.
    pub const ALL: [Self; 2] = [Self::Portmap, Self::Bandwidth];

    /// Returns the name of its binary.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Portmap => "portmap",
            Self::Bandwidth => "bandwidth",
        }
    }

    fn to_json(self) -> Value {
        match self {
            Self::Portmap => {
                json!({ "type": "portmap", "capabilities": { "portMappings": true }, "snat": true })
            }
            Self::Bandwidth => json!({ "type": "bandwidth", "capabilities": { "bandwidth": true } }),
        }
    }

    /// Returns what does not work without the plugin.
    const fn consequence(self) -> &'static str {
        match self {
            Self::Portmap => "hostPort of pods has no effect",
            Self::Bandwidth => "the bandwidth annotations of pods have no effect",
        }
    }
}

/// A plugin that is not installed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the CNI plugin {plugin} is not in {dir}: {consequence}{}", self.hint())]
pub struct MissingPlugin {
    plugin: &'static str,
    dir: PathBuf,
    consequence: &'static str,
    is_in_debian_dir: bool,
}

/// The directory for plugins in Debian, both for the package and for containerd.
const DEBIAN_PLUGIN_DIR: &str = "/usr/lib/cni";

impl MissingPlugin {
    /// Returns `None` if the plugin is installed.
    fn find(bin_dir: &Path, plugin: &'static str, consequence: &'static str) -> Option<Self> {
        if is_installed(bin_dir, plugin) {
            return None;
        }

        let is_in_debian_dir = Path::new(DEBIAN_PLUGIN_DIR).join(plugin).is_file();
        Some(Self { plugin, dir: bin_dir.to_owned(), consequence, is_in_debian_dir })
    }

    fn hint(&self) -> String {
        if !self.is_in_debian_dir {
            return "; install it there (Debian's package containernetworking-plugins has it)".to_owned();
        }
        format!(
            " (it is in {DEBIAN_PLUGIN_DIR}: if the container runtime looks there, install with --bin-dir {DEBIAN_PLUGIN_DIR})"
        )
    }
}

/// Returns true if the directory has this plugin. A link counts without its target, because the agent's container sees only
/// this directory of the node.
fn is_installed(bin_dir: &Path, plugin: &str) -> bool {
    bin_dir.join(plugin).symlink_metadata().is_ok_and(|file| !file.is_dir())
}

/// Describes the standard plugins that are symbolic links without a target. Only a program on the host can see their targets.
pub fn broken_links(bin_dir: &Path) -> impl Iterator<Item = String> {
    let names = StandardPlugin::ALL.map(StandardPlugin::name).into_iter().chain([LOOPBACK]);
    names.map(|name| bin_dir.join(name)).filter(|path| path.is_symlink() && !path.exists()).map(|path| {
        format!(
            "the CNI plugin {} is a broken symbolic link, so containers may not start: install its target, or remove the \
             link and run `weave setup-cni`",
            path.display()
        )
    })
}

fn installed_plugins(bin_dir: &Path) -> impl Iterator<Item = StandardPlugin> {
    StandardPlugin::ALL.into_iter().filter(|plugin| is_installed(bin_dir, plugin.name()))
}

/// Returns the standard plugins that the configuration must leave out.
pub fn missing_chained_plugins(bin_dir: &Path) -> Vec<(StandardPlugin, MissingPlugin)> {
    let mut all = Vec::new();
    for plugin in StandardPlugin::ALL {
        if let Some(missing) = MissingPlugin::find(bin_dir, plugin.name(), plugin.consequence()) {
            all.push((plugin, missing));
        }
    }
    all
}

/// Returns the standard plugins that the configuration at `path` does not run. Returns none if the file is missing, because no pod
/// can start then.
pub fn omitted_plugins(path: &Path) -> Vec<StandardPlugin> {
    let Some(network) = read(path) else { return Vec::new() };
    let mut omitted = StandardPlugin::ALL.to_vec();
    omitted.retain(|standard| !plugins_of(&network).any(|plugin| plugin["type"] == standard.name()));
    omitted
}

/// Returns the installed standard plugins, and the missing ones. The configuration must name only installed plugins, or
/// the runtime refuses it.
pub fn find_standard_plugins(bin_dir: &Path) -> (Vec<ChainedPlugin>, Vec<MissingPlugin>) {
    let chained = installed_plugins(bin_dir).map(|plugin| {
        let versions = versions(&bin_dir.join(plugin.name())).unwrap_or_default();
        ChainedPlugin { plugin, supports_newest: versions.iter().any(|version| version == NEWEST_VERSION) }
    });
    let missing = missing_chained_plugins(bin_dir).into_iter().map(|(_, missing)| missing);
    let loopback = MissingPlugin::find(bin_dir, LOOPBACK, "containerd cannot start any pod");
    (chained.collect(), missing.chain(loopback).collect())
}

/// Calls a plugin with VERSION, and returns the versions that it supports. Ends a plugin that takes too long.
fn versions(plugin: &Path) -> io::Result<Vec<String>> {
    let mut process = Command::new(plugin)
        .env_clear()
        .env("CNI_COMMAND", "VERSION")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()?;
    if let Some(mut input) = process.stdin.take() {
        // This fails if the plugin does not read its input.
        let _ = input.write_all(json!({ "cniVersion": VERSION }).to_string().as_bytes());
    }
    let deadline = Instant::now() + VERSION_TIMEOUT;
    while process.try_wait()?.is_none() {
        if Instant::now() >= deadline {
            process.kill()?;
            process.wait()?;
            return Err(ErrorKind::TimedOut.into());
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    let answer: Value = serde_json::from_slice(&process.wait_with_output()?.stdout)?;
    let versions = answer["supportedVersions"].as_array().into_iter().flatten();
    Ok(versions.filter_map(Value::as_str).map(str::to_owned).collect())
}

impl Conflist {
    /// Returns the JSON document, without keys that have their default value.
    pub fn render(&self) -> Value {
        let mut shim = json!({ "type": self.paths.names.plugin, "hairpinMode": true });
        if self.paths.run_dir != Path::new(RUN_DIR) {
            shim["runDir"] = json!(self.paths.run_dir);
        }
        if self.paths.data_dir != Path::new(DATA_DIR) {
            shim["dataDir"] = json!(self.paths.data_dir);
        }
        let plugins: Vec<_> =
            [shim].into_iter().chain(self.chained.iter().map(|one| one.plugin.to_json())).collect();
        // Newer runtimes use the last of these versions, and fail if a plugin of the chain does not support it. The
        // plugins of many distributions do not support 1.1.0.
        let mut versions = COMMON_VERSIONS.to_vec();
        if self.chained.iter().all(|one| one.supports_newest) {
            versions.push(NEWEST_VERSION);
        }
        json!({ "cniVersion": VERSION, "cniVersions": versions, "name": NETWORK_NAME, "plugins": plugins })
    }

    /// Returns true if `found` differs from this configuration only in the standard plugins. Then `weave setup-cni` wrote
    /// it earlier, when a different set of plugins was installed.
    pub fn is_earlier(&self, found: &Value) -> bool {
        use StandardPlugin::{Bandwidth, Portmap};
        let chains: [&[StandardPlugin]; 4] = [&[Portmap, Bandwidth], &[Portmap], &[Bandwidth], &[]];
        chains.into_iter().any(|plugins| {
            [false, true].into_iter().any(|supports_newest| {
                let chained =
                    plugins.iter().map(|&plugin| ChainedPlugin { plugin, supports_newest }).collect();
                Self { chained, ..self.clone() }.render() == *found
            })
        })
    }

    /// Writes the configuration into `conf_dir`, unless the file already has this content. Must be called only when the
    /// agent can attach pods.
    pub fn install(&self, conf_dir: &Path) -> io::Result<()> {
        write(&path(self.paths.names, conf_dir), &self.render())
    }
}

impl KubeletConflist {
    /// Writes the configuration to `path`, with the standard plugins that are installed now. Keeps the plugins that other
    /// programs have added to the file. Must be called only when the agent can attach pods.
    pub fn install(&self, path: &Path) -> io::Result<()> {
        let chained =
            installed_plugins(&self.bin_dir).map(|plugin| ChainedPlugin { plugin, supports_newest: false });
        let mut document = Conflist { paths: self.paths.clone(), chained: chained.collect() }.render();
        // CNI 1.1.0 has STATUS, which fails while the agent is down or the range is full. containerd then makes the Node
        // NotReady, and Kubernetes evicts its healthy pods.
        document["cniVersions"] = json!(COMMON_VERSIONS);
        // A restarting CRI-O checks each sandbox. If that fails because the agent is down, the kubelet replaces the pod.
        document["disableCheck"] = json!(true);
        if let Some(installed) = read(path)
            && let Some(found) = installed["plugins"].as_array()
            && let Some(own) = document["plugins"].as_array_mut()
        {
            insert_foreign_plugins(self.paths.names, own, found);
        }
        write(path, &document)
    }
}

/// Inserts the plugins of other programs, such as Istio, into weave's own. Each follows the plugin that it follows in `found`.
fn insert_foreign_plugins(names: &Names, own: &mut Vec<Value>, found: &[Value]) {
    // A chain without the shim is that of another network.
    if !found.iter().any(|plugin| plugin["type"] == names.plugin) {
        return;
    }
    let is_own =
        |kind: &str| kind == names.plugin || StandardPlugin::ALL.iter().any(|plugin| plugin.name() == kind);
    // The place in `own` for the next plugin of another program.
    let mut next = 0;
    for plugin in found {
        match plugin["type"].as_str() {
            Some(kind) if is_own(kind) => {
                if let Some(position) = own.iter().position(|it| it["type"] == kind) {
                    next = next.max(position + 1);
                }
            }
            Some(_) => {
                own.insert(next, plugin.clone());
                next += 1;
            }
            // The runtime would refuse the whole file.
            None => {}
        }
    }
}

/// Returns the JSON document in a file. `None` if the file is missing or invalid.
fn read(path: &Path) -> Option<Value> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

/// Returns the file with the configuration. A node that has switched from another network keeps [`EARLY_FILE`].
pub fn path(names: &Names, conf_dir: &Path) -> PathBuf {
    let early = conf_dir.join(EARLY_FILE);
    if names.are_second() || early.exists() { early } else { conf_dir.join(FILE) }
}

/// Writes a configuration, unless the file already has it in any layout.
fn write(path: &Path, document: &Value) -> io::Result<()> {
    if read(path).as_ref() == Some(document) {
        return Ok(());
    }
    path.parent().map_or(Ok(()), |dir| DirBuilder::new().recursive(true).mode(0o755).create(dir))?;
    weave_files::replace(path, format!("{document:#}\n").as_bytes(), 0o644)
}

/// A configuration of another network, which the container runtime uses instead of weave's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "new pods get the network of {}, which sorts before {}: remove that file if its network is no longer used, or \
     rename it so that it sorts after",
    .0.display(),
    .1.file_name().unwrap_or_default().display()
)]
pub struct Hidden(PathBuf, PathBuf);

/// Returns the configuration that the container runtime uses instead of weave's. `None` if it uses weave's, or if
/// `conf_dir` does not have weave's.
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
    if reaches_shim { None } else { Some(Hidden(preferred, ours)) }
}

/// Returns true if the plugin is Multus, and gives each pod a network with the shim. Multus either has a copy of that network, or
/// selects one of `files` by its path or its network's name.
fn delegates_to_shim(names: &Names, plugin: &Value, files: &[PathBuf]) -> bool {
    let Some(selected) = plugin["clusterNetwork"].as_str() else {
        return has_shim(names, &plugin["delegates"][0]);
    };
    // The folder has another path in the container of Multus.
    let is_selected = |file: &&PathBuf| {
        file.file_name() == Path::new(selected).file_name()
            || read(file).is_some_and(|network| network["name"] == selected)
    };
    files.iter().find(is_selected).is_some_and(|file| uses_shim(names, file))
}

/// Returns the network configurations in the order in which a container runtime prefers them.
pub fn networks(conf_dir: &Path) -> Vec<PathBuf> {
    let files =
        std::fs::read_dir(conf_dir).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path()));
    let is_network = |path: &PathBuf| {
        path.extension().is_some_and(|kind| NETWORK_EXTENSIONS.iter().any(|network| kind == *network))
    };
    let mut files: Vec<_> = files.filter(is_network).collect();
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
fn plugins_of(network: &Value) -> impl Iterator<Item = &Value> {
    network["plugins"].as_array().into_iter().flatten().chain([network])
}

/// Returns the plugin `loopback` in `bin_dir` if it is a copy of the installed shim.
pub fn own_loopback(names: &Names, bin_dir: &Path) -> Option<PathBuf> {
    let loopback = bin_dir.join(LOOPBACK);
    let shim = bin_dir.join(names.plugin);
    let is_copy = !loopback.is_symlink() && std::fs::read(&loopback).ok()? == std::fs::read(shim).ok()?;
    if is_copy { Some(loopback) } else { None }
}

/// Copies the program `shim` into `bin_dir`, under both names of the shim, and as `loopback` unless another program has that
/// name. Changes nothing if it is already installed.
///
/// # Errors
/// Returns an error if `shim` cannot be read, or `bin_dir` cannot be written to.
pub fn install_shim(names: &Names, shim: &Path, bin_dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o755).create(bin_dir)?;
    let binary = std::fs::read(shim)?;
    let path = bin_dir.join(names.plugin);
    // This is a copy. With a link, `cp` of the standard plugin would overwrite the shim.
    if !is_installed(bin_dir, LOOPBACK) || own_loopback(names, bin_dir).is_some() {
        install_program(&bin_dir.join(LOOPBACK), &binary)?;
    }
    install_program(&path, &binary)?;
    let ipam = bin_dir.join(IPAM_SHIM);
    // With second names, this program belongs to Weave Net.
    if names.are_second() || std::fs::read_link(&ipam).is_ok_and(|target| target == Path::new(names.plugin)) {
        return Ok(());
    }
    weave_files::replace_with_link(&ipam, Path::new(names.plugin))
}

/// Writes an executable file, unless it has this content already.
pub fn install_program(path: &Path, binary: &[u8]) -> io::Result<()> {
    let is_same = std::fs::read(path).is_ok_and(|installed| installed == binary);
    if is_same && std::fs::metadata(path)?.permissions().mode() & 0o111 == 0o111 {
        return Ok(());
    }
    weave_files::replace(path, binary, 0o755)
}

#[cfg(test)]
mod tests;
