//! Finds the files of Weave Net: its network configuration, its CNI plugins and its database.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::{Value, json};
use weave_cni_server::conflist;

use crate::optional_files::{entries, if_exists};

/// The database of addresses, in the directory that Weave Net's DaemonSet mounts.
pub(super) const DATABASE: &str = "weave-netdata.db";
/// The name of the program of Weave Net's plugins, before its version.
const PROGRAM_PREFIX: &str = "weave-plugin-";
/// The CNI plugin. This agent's has the same name.
const PLUGIN: &str = "weave-net";
/// Weave Net's plugins are symbolic links to its program.
const PLUGIN_LINKS: [&str; 2] = [PLUGIN, "weave-ipam"];
/// The network configurations of old and new versions.
const NETWORKS: [&str; 2] = ["10-weave.conf", conflist::FILE];
/// A key that only this agent's network configuration has.
const OWN_KEY: &str = "cniVersions";

/// The directories that can contain files of Weave Net.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WeaveNetPaths {
    /// The state. Both programs use the same directory.
    pub data_dir: PathBuf,
    /// The CNI plugins.
    pub bin_dir: PathBuf,
    /// The CNI configurations.
    pub conf_dir: PathBuf,
}

/// Returns the files in the order in which they must be removed.
pub(super) fn find(paths: &WeaveNetPaths) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for name in NETWORKS {
        let network = paths.conf_dir.join(name);
        if is_weave_net_network(&network)? {
            found.push(network);
        }
    }
    for name in PLUGIN_LINKS {
        let link = paths.bin_dir.join(name);
        if link.is_symlink() && is_program(&fs::read_link(&link)?) {
            found.push(link);
        }
    }
    found.extend(programs(&paths.bin_dir)?);

    let database = paths.data_dir.join(DATABASE);
    if database.is_file() {
        found.push(database);
    }
    Ok(found)
}

/// Returns the programs of all installed versions of Weave Net's plugins, sorted by name.
pub fn programs(bin_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = entries(bin_dir)?;
    found.retain(|path| is_program(path));
    found.sort();
    Ok(found)
}

fn is_program(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(PROGRAM_PREFIX))
}

/// Returns whether a file is a network configuration with Weave Net's plugin that this agent has not written.
fn is_weave_net_network(path: &Path) -> io::Result<bool> {
    let Some(bytes) = if_exists(path, fs::read(path))? else { return Ok(false) };
    // Nothing shows who has written a file that is not JSON, so it must not be removed.
    let Ok(network) = serde_json::from_slice::<Value>(&bytes) else { return Ok(false) };
    if network.get(OWN_KEY).is_some() {
        return Ok(false);
    }

    // The file has either one plugin, or a list of them.
    let is_listed = network["plugins"].as_array().is_some_and(|plugins| plugins.iter().any(is_weave_plugin));
    Ok(is_weave_plugin(&network) || is_listed)
}

fn is_weave_plugin(plugin: &Value) -> bool {
    plugin["type"] == PLUGIN
}

/// Returns whether a network configuration is exactly one that Weave Net writes: up to 2.8, or since 2.9.
pub fn is_stock_network(found: &Value) -> bool {
    for hairpin_mode in [true, false] {
        let plugins = json!([
            { "name": "weave", "type": PLUGIN, "hairpinMode": hairpin_mode },
            { "type": "portmap", "capabilities": { "portMappings": true }, "snat": true },
        ]);
        let up_to_2_8 = json!({ "cniVersion": "0.3.0", "name": "weave", "plugins": plugins });
        let since_2_9 =
            json!({ "cniVersion": "1.0.0", "name": "weave", "disableCheck": true, "plugins": plugins });
        if *found == up_to_2_8 || *found == since_2_9 {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_of_weave_net_2_9_is_recognized_unless_edited() {
        let mut network = json!({
            "cniVersion": "1.0.0", "name": "weave", "disableCheck": true,
            "plugins": [
                { "name": "weave", "type": "weave-net", "hairpinMode": true },
                { "type": "portmap", "capabilities": { "portMappings": true }, "snat": true },
            ],
        });
        assert!(is_stock_network(&network));
        network["plugins"][0]["mtu"] = json!(1300);
        assert!(!is_stock_network(&network));
    }

    #[test]
    fn only_files_of_weave_net_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let dir_of = |name: &str| {
            let path = dir.path().join(name);
            fs::create_dir_all(&path).unwrap();
            path
        };
        let paths =
            WeaveNetPaths { data_dir: dir_of("data"), bin_dir: dir_of("bin"), conf_dir: dir_of("conf") };
        let write = |path: PathBuf, text: &str| fs::write(path, text).unwrap();
        write(paths.data_dir.join("weave.redb"), "");
        write(paths.bin_dir.join("weave-net"), "ours");
        write(paths.bin_dir.join("portmap"), "");
        let network = |ours: &str| format!(r#"{{{ours}"plugins":[{{"type":"weave-net"}}]}}"#);
        write(paths.conf_dir.join("10-weave.conflist"), &network(r#""cniVersions":["1.0.0"],"#));
        write(paths.conf_dir.join("20-other.conflist"), "{}");
        assert_eq!(find(&paths).unwrap(), Vec::<PathBuf>::new());

        write(paths.data_dir.join("weave-netdata.db"), "");
        write(paths.bin_dir.join("weave-plugin-2.8.1"), "");
        std::os::unix::fs::symlink("weave-plugin-2.8.1", paths.bin_dir.join("weave-ipam")).unwrap();
        write(paths.conf_dir.join("10-weave.conflist"), &network(""));
        let found: Vec<_> = find(&paths)
            .unwrap()
            .iter()
            .map(|path| path.file_name().unwrap().to_string_lossy().into_owned())
            .collect();
        assert_eq!(found, ["10-weave.conflist", "weave-ipam", "weave-plugin-2.8.1", "weave-netdata.db"]);
    }
}
