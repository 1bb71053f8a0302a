//! Finds the standard CNI plugins that are installed, and the CNI versions that they support.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::versions::{NEWEST_VERSION, query_versions};

/// The standard plugin that containerd calls for each pod. weave's own plugin can stand in for it.
pub(super) const LOOPBACK: &str = "loopback";

/// How long a standard plugin may take to print the versions that it supports.
const VERSION_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// Forwards host ports. Without it, the agent does that.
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

    /// Returns what does not work without the plugin. `None` if weave stands in for it.
    const fn consequence(self) -> Option<&'static str> {
        match self {
            Self::Portmap => None,
            Self::Bandwidth => Some("the bandwidth annotations of pods have no effect"),
        }
    }
}

/// A plugin that is not installed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the CNI plugin {plugin} is not in {dir}: {consequence}{}", self.hint())]
pub struct MissingPlugin {
    pub(super) plugin: &'static str,
    pub(super) dir: PathBuf,
    pub(super) consequence: &'static str,
    pub(super) is_in_debian_dir: bool,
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

/// Returns true if the directory has this plugin. A link counts without its target, because the agent's
/// container sees only this directory of the node.
pub(super) fn is_installed(bin_dir: &Path, plugin: &str) -> bool {
    bin_dir.join(plugin).symlink_metadata().is_ok_and(|file| !file.is_dir())
}

/// Describes the standard plugins that are symbolic links without a target. Only a program on the host can
/// see their targets.
pub fn broken_links(bin_dir: &Path) -> impl Iterator<Item = String> {
    let mut warnings = Vec::new();
    for name in StandardPlugin::ALL.into_iter().map(StandardPlugin::name).chain([LOOPBACK]) {
        let path = bin_dir.join(name);
        if path.is_symlink() && !path.exists() {
            warnings.push(format!(
                "the CNI plugin {} is a broken symbolic link, so containers may not start: install its target, or \
                 remove the link and run `weave setup-cni`",
                path.display()
            ));
        }
    }
    warnings.into_iter()
}

pub(super) fn installed_plugins(bin_dir: &Path) -> impl Iterator<Item = StandardPlugin> {
    StandardPlugin::ALL.into_iter().filter(|plugin| is_installed(bin_dir, plugin.name()))
}

/// Returns the standard plugins that are not installed, if pods cannot do something without them.
pub fn missing_chained_plugins(bin_dir: &Path) -> Vec<(StandardPlugin, MissingPlugin)> {
    let mut all = Vec::new();
    for plugin in StandardPlugin::ALL {
        if let Some(consequence) = plugin.consequence()
            && let Some(missing) = MissingPlugin::find(bin_dir, plugin.name(), consequence)
        {
            all.push((plugin, missing));
        }
    }
    all
}

/// Returns the installed standard plugins, and the missing ones. The configuration must name only installed
/// plugins, or the runtime refuses it.
pub fn find_standard_plugins(bin_dir: &Path) -> (Vec<ChainedPlugin>, Vec<MissingPlugin>) {
    let mut chained = Vec::new();
    for plugin in installed_plugins(bin_dir) {
        let supports_newest = match query_versions(&bin_dir.join(plugin.name()), VERSION_TIMEOUT) {
            Ok(versions) => versions.iter().any(|version| version == NEWEST_VERSION),
            // The plugin gets only the versions that all plugins support.
            Err(error) => {
                tracing::debug!(plugin = plugin.name(), %error, "CNI plugin does not report its versions");
                false
            }
        };
        chained.push(ChainedPlugin { plugin, supports_newest });
    }

    let mut missing: Vec<_> =
        missing_chained_plugins(bin_dir).into_iter().map(|(_, missing)| missing).collect();
    if let Some(loopback) = MissingPlugin::find(bin_dir, LOOPBACK, "containerd cannot start any pod") {
        missing.push(loopback);
    }
    (chained, missing)
}
