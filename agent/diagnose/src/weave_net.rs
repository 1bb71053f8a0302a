//! Finds what Weave Net, the predecessor of this program, left on this node. `weave reset --weave-net` removes it.
//!
//! Leftovers can disturb this agent. The device `vxlan-6784` occupies its UDP port, and rules of Weave Net's network policies
//! drop packets to the bridge. The agent itself replaces only the bridge, whose name it needs. It recognizes
//! leftovers by names that only Weave Net uses, or by their exact content.

mod iptables;
mod kernel;

use std::fmt;
use std::fs::{File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use iptables::Table;
use kernel::Device;
pub use kernel::{bridge_index, detached_ports, has_second_bridge, remove_bridge};
use serde_json::{Value, json};
use weave_cni_server::conflist;

/// The database of addresses, in the directory that Weave Net's DaemonSet mounts.
const DATABASE: &str = "weave-netdata.db";
/// The TCP port of Weave Net's daemon, which it calls the *router*. This agent uses the same number only for UDP.
const ROUTER_PORT: u16 = 6783;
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
/// How often removing the ipsets is tried. A set can be removed only after the sets that contain it.
const SET_ROUNDS: usize = 3;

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

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leftover {
    Device(Device),
    Rules { program: &'static str, table: Table },
    Set(String),
    File(PathBuf),
}

impl fmt::Display for Leftover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Device(Device { name, is_datapath: true, .. }) => write!(f, "datapath {name}"),
            Self::Device(Device { name, .. }) => write!(f, "device {name}"),
            Self::Rules { program, table } => write!(f, "{program}, {table}"),
            Self::Set(name) => write!(f, "ipset {name}"),
            Self::File(path) => write!(f, "file {}", path.display()),
        }
    }
}

/// Weave Net's router runs on this node.
#[derive(Debug, thiserror::Error)]
#[error(
    "Weave Net is running on this node ({0}), and its pods would lose their network: drain the node, and delete Weave Net's pod or \
     run its `weave stop`"
)]
pub struct Running(String);

/// Checks that Weave Net does not run. Its router locks its database. With Docker that file is in a volume, so the router's port
/// and its process count, too.
pub fn ensure_stopped(data_dir: &Path) -> Result<(), Running> {
    let database = data_dir.join(DATABASE);
    let is_locked = |file: File| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    if File::open(&database).is_ok_and(is_locked) {
        return Err(Running(format!("{} is locked", database.display())));
    }
    // Without the router's device, the port and the process belong to another program.
    if !kernel::has_router_port() {
        return Ok(());
    }
    let listens =
        |file| std::fs::read_to_string(file).is_ok_and(|sockets| has_listener(&sockets, ROUTER_PORT));
    if listens("/proc/thread-self/net/tcp") || listens("/proc/thread-self/net/tcp6") {
        return Err(Running(format!("TCP port {ROUTER_PORT} is open")));
    }
    router_process().map_or(Ok(()), |process| Err(Running(format!("its router is {}", process.display()))))
}

/// Returns the directory in /proc of a router that runs in this network namespace, whatever its port is.
fn router_process() -> Option<PathBuf> {
    // The files in `net` have one inode per namespace. To read `ns/net` of a privileged process, the agent would need CAP_SYS_PTRACE.
    let network = |process: &Path| process.join("net/dev").metadata().ok().map(|file| file.ino());
    let own = network(Path::new("/proc/thread-self"))?;
    let is_router = |process: &PathBuf| {
        std::fs::read(process.join("comm")).is_ok_and(|name| name == b"weaver\n")
            && network(process) == Some(own)
    };
    std::fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path()).find(is_router)
}

/// Returns whether the text of /proc/net/tcp has a listening socket with this port.
fn has_listener(sockets: &str, port: u16) -> bool {
    const LISTEN: &str = "0A";
    let ending = format!(":{port:04X}");
    sockets.lines().any(|line| {
        let words: Vec<_> = line.split_whitespace().take(4).collect();
        matches!(words[..], [_, local, _, LISTEN] if local.ends_with(&ending))
    })
}

/// Returns whether a network configuration is one that Weave Net writes: up to 2.8, or since 2.9.
pub fn is_stock_network(found: &Value) -> bool {
    [true, false].into_iter().any(|hairpin| {
        let plugin = json!({ "name": "weave", "type": PLUGIN, "hairpinMode": hairpin });
        let portmap = json!({ "type": "portmap", "capabilities": { "portMappings": true }, "snat": true });
        let plugins = json!([plugin, portmap]);
        let up_to_2_8 = json!({ "cniVersion": "0.3.0", "name": "weave", "plugins": plugins });
        let since_2_9 =
            json!({ "cniVersion": "1.0.0", "name": "weave", "disableCheck": true, "plugins": plugins });
        *found == up_to_2_8 || *found == since_2_9
    })
}

/// Returns all leftovers in the order in which they must be removed.
///
/// # Errors
/// Returns an error if the kernel or a program does not answer, because the list would be incomplete.
pub fn find(paths: &WeaveNetPaths) -> io::Result<Vec<Leftover>> {
    let mut found: Vec<Leftover> = kernel::devices()?.into_iter().map(Leftover::Device).collect();
    for &program in iptables_variants() {
        let saved = saved_rules(program)?;
        found.extend(iptables::find(&saved).into_iter().map(|table| Leftover::Rules { program, table }));
    }
    found.extend(kernel::sets()?.into_iter().map(Leftover::Set));
    found.extend(files(paths).into_iter().map(Leftover::File));
    Ok(found)
}

/// Removes the leftovers, and returns the result of each. A failure does not stop the others.
pub fn remove(found: Vec<Leftover>) -> Vec<(Leftover, io::Result<()>)> {
    let mut results: Vec<_> = found.iter().map(Leftover::remove).collect();
    for _ in 1..SET_ROUNDS {
        for (leftover, result) in found.iter().zip(&mut results) {
            if result.is_err() && matches!(leftover, Leftover::Set(_)) {
                *result = leftover.remove();
            }
        }
    }
    found.into_iter().zip(results).collect()
}

impl Leftover {
    fn remove(&self) -> io::Result<()> {
        match self {
            Self::Device(device) => kernel::remove_device(device),
            Self::Rules { program, table } => restore(program, &table.removal()),
            Self::Set(name) => kernel::remove_set(name),
            Self::File(path) => std::fs::remove_file(path),
        }
    }
}

/// Returns the variants of iptables that may have rules. `iptables-legacy` must not run unless it has tables already, because it
/// would create them.
fn iptables_variants() -> &'static [&'static str] {
    let legacy_tables = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names").unwrap_or_default();
    if legacy_tables.trim().is_empty() { &["iptables-nft"] } else { &["iptables-nft", "iptables-legacy"] }
}

/// Returns the output of `iptables-save`. Empty if the program does not exist, because then it has left no rules.
fn saved_rules(program: &str) -> io::Result<String> {
    let output = match Command::new(format!("{program}-save")).stdin(Stdio::null()).output() {
        Ok(output) => output,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(String::new()),
        Err(error) => return Err(error),
    };
    if !output.status.success() {
        return Err(program_error(program, &output.stderr));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn restore(program: &str, script: &str) -> io::Result<()> {
    let mut child = Command::new(format!("{program}-restore"))
        .args(["--noflush", "-w", "5"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(script.as_bytes())?;
    }
    let output = child.wait_with_output()?;
    if output.status.success() { Ok(()) } else { Err(program_error(program, &output.stderr)) }
}

fn program_error(program: &str, output: &[u8]) -> io::Error {
    io::Error::other(format!("{program}: {}", String::from_utf8_lossy(output).trim_end()))
}

fn files(paths: &WeaveNetPaths) -> Vec<PathBuf> {
    let networks = NETWORKS.map(|name| paths.conf_dir.join(name)).into_iter().filter(|it| is_network(it));
    let links =
        PLUGIN_LINKS.map(|name| paths.bin_dir.join(name)).into_iter().filter(|it| is_plugin_symlink(it));
    let database = Some(paths.data_dir.join(DATABASE)).filter(|it| it.is_file());
    networks.chain(links).chain(programs(&paths.bin_dir)).chain(database).collect()
}

pub fn programs(bin_dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(bin_dir).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(PROGRAM_PREFIX))
        .map(|entry| entry.path())
        .collect();
    found.sort();
    found
}

/// Returns whether a file is a symbolic link to a program of Weave Net.
fn is_plugin_symlink(path: &Path) -> bool {
    let Ok(target) = std::fs::read_link(path) else { return false };
    target.file_name().is_some_and(|name| name.to_string_lossy().starts_with(PROGRAM_PREFIX))
}

/// Returns whether a file is a network configuration with Weave Net's plugin that this agent has not written.
fn is_network(path: &Path) -> bool {
    let Ok(bytes) = std::fs::read(path) else { return false };
    let network: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    // The file has either one plugin, or a list of them.
    let mut plugins = [&network].into_iter().chain(network["plugins"].as_array().into_iter().flatten());
    network.get(OWN_KEY).is_none() && plugins.any(|plugin| plugin["type"] == PLUGIN)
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
            std::fs::create_dir_all(&path).unwrap();
            path
        };
        let paths =
            WeaveNetPaths { data_dir: dir_of("data"), bin_dir: dir_of("bin"), conf_dir: dir_of("conf") };
        let write = |path: PathBuf, text: &str| std::fs::write(path, text).unwrap();
        write(paths.data_dir.join("weave.redb"), "");
        write(paths.bin_dir.join("weave-net"), "ours");
        write(paths.bin_dir.join("portmap"), "");
        let network = |ours: &str| format!(r#"{{{ours}"plugins":[{{"type":"weave-net"}}]}}"#);
        write(paths.conf_dir.join("10-weave.conflist"), &network(r#""cniVersions":["1.0.0"],"#));
        write(paths.conf_dir.join("20-other.conflist"), "{}");
        assert_eq!(files(&paths), Vec::<PathBuf>::new());

        write(paths.data_dir.join("weave-netdata.db"), "");
        write(paths.bin_dir.join("weave-plugin-2.8.1"), "");
        std::os::unix::fs::symlink("weave-plugin-2.8.1", paths.bin_dir.join("weave-ipam")).unwrap();
        write(paths.conf_dir.join("10-weave.conflist"), &network(""));
        let found: Vec<_> = files(&paths)
            .iter()
            .map(|path| path.file_name().unwrap().to_string_lossy().into_owned())
            .collect();
        assert_eq!(found, ["10-weave.conflist", "weave-ipam", "weave-plugin-2.8.1", "weave-netdata.db"]);
    }
}
