//! The checks of `weave doctor` for programs that may change the agent's devices: NetworkManager, systemd-networkd and udev.
//!
//! Each check reads the program's configuration files. The fix is one more file, which makes the program leave these devices
//! alone.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use weave_kernel::names::{DEVICE_PREFIX, TUN, VXLAN};
use weave_proto::Names;

use super::files::read;
use super::{Finding, Fix, Node, matches_pattern, or_ok};

/// The devices of the agent, as patterns of NetworkManager and systemd.
fn devices(names: &Names) -> [String; 2] {
    [format!("{DEVICE_PREFIX}*"), format!("{}*", names.port_prefix)]
}

/// Where these programs look for files, the most important directory first.
const CONFIGURATION_DIRS: [&str; 3] = ["etc", "run", "usr/lib"];

/// Returns the finding "skipped" if this program runs in a container. `None` on the host.
fn skip_in_container(check: &'static str, node: &Node) -> Option<Finding> {
    if node.is_container() {
        Some(Finding::skipped(check, "a container does not see the host's configuration"))
    } else {
        None
    }
}

pub(super) fn network_managers(node: &Node) -> Vec<Finding> {
    const CHECK: &str = "network managers";
    if let Some(skipped) = skip_in_container(CHECK, node) {
        return vec![skipped];
    }
    let found: Vec<_> = [network_manager(node), networkd(node)].into_iter().flatten().collect();
    or_ok(found, CHECK, "none changes the agent's devices")
}

fn network_manager(node: &Node) -> Option<Finding> {
    let root = &node.root;
    if !root.join("run/NetworkManager").exists() {
        return None;
    }
    let directories = CONFIGURATION_DIRS.map(|directory| root.join(directory).join("NetworkManager/conf.d"));
    let main_file = root.join("etc/NetworkManager/NetworkManager.conf");
    let files = directories.iter().flat_map(|it| files_in(it, "conf")).chain([main_file]);
    // NetworkManager leaves the ports of pods alone if `unmanaged-devices` has one of these patterns.
    let patterns = [node.names.port_prefix, "interface-name:veth*", "interface-name:*", "=*"];
    let excludes_ports =
        |line: &str| line.starts_with("unmanaged-devices") && patterns.iter().any(|it| line.contains(it));
    if files.filter_map(|file| read(&file)).any(|text| text.lines().any(excludes_ports)) {
        return None;
    }
    let path = root.join("etc/NetworkManager/conf.d/weave.conf");
    let patterns = devices(node.names).map(|device| format!("interface-name:{device}")).join(";");
    let text = "NetworkManager may change the addresses and routes of the agent's devices";
    let remedy = "run `weave doctor --fix`, then `nmcli general reload`";
    let content = format!("[keyfile]\nunmanaged-devices+={patterns}\n");
    let fix = Fix { path, content, reload: Some("nmcli general reload") };
    Some(Finding::warning("network managers", text, remedy).fixed_by(fix))
}

fn networkd(node: &Node) -> Option<Finding> {
    let root = &node.root;
    if !root.join("run/systemd/netif/state").exists() {
        return None;
    }
    let is_unmanaged =
        |file: &SystemdFile| matches!(file.link_setting("Unmanaged"), Some("yes" | "true" | "on" | "1"));
    let file = SystemdFile::find_applied(node, "network").into_iter().find(|file| !is_unmanaged(file))?;
    let text = format!("systemd-networkd configures the agent's devices by {}", file.path.display());
    let fix = Fix {
        path: root.join("etc/systemd/network/00-weave.network"),
        content: format!("[Match]\nName={}\n\n[Link]\nUnmanaged=yes\n", devices(node.names).join(" ")),
        reload: Some("networkctl reload"),
    };
    Some(file.warn(node, "network managers", text, fix))
}

/// Looks for a `.link` file by which udev changes new devices of the agent. `MACAddressPolicy` alone is harmless, because
/// udev keeps an address that was set at creation.
pub(super) fn udev(node: &Node) -> Vec<Finding> {
    const CHECK: &str = "udev";
    if let Some(skipped) = skip_in_container(CHECK, node) {
        return vec![skipped];
    }
    for file in SystemdFile::find_applied(node, "link") {
        let changes = file.device_changes();
        if changes.is_empty() {
            continue;
        }
        let text = format!(
            "udev sets {} for the agent's devices by {}. Pods may lose packets or fail the CNI check until they are created again",
            changes.join(", "),
            file.path.display()
        );
        let fix = Fix {
            path: node.root.join("etc/systemd/network/00-weave.link"),
            content: format!(
                "[Match]\nOriginalName={}\n\n[Link]\nMACAddressPolicy=none\n",
                devices(node.names).join(" ")
            ),
            reload: Some("udevadm control --reload"),
        };
        return vec![file.warn(node, CHECK, text, fix)];
    }
    vec![Finding::ok(CHECK, "no .link file changes the MAC address, name or MTU of the agent's devices")]
}

/// A device as systemd sees it. Its driver has the name of its kind.
struct Device {
    name: &'static str,
    kind: &'static str,
    device_type: &'static str,
}

/// Returns one device of the agent per kind.
fn samples(names: &Names) -> [Device; 4] {
    [
        Device { name: names.probe_port, kind: "veth", device_type: "ether" },
        Device { name: names.bridge, kind: "bridge", device_type: "bridge" },
        Device { name: VXLAN, kind: "vxlan", device_type: "vxlan" },
        Device { name: TUN, kind: "tun", device_type: "none" },
    ]
}

/// A `.network` or `.link` file.
#[derive(Clone)]
struct SystemdFile {
    path: PathBuf,
    /// Its content, followed by that of its drop-in files.
    text: String,
}

impl SystemdFile {
    /// Returns the files that apply to the agent's devices: for each device, the first one that matches.
    fn find_applied(node: &Node, extension: &str) -> Vec<Self> {
        let root = &node.root;
        let load = |path: PathBuf| {
            let drop_ins = systemd_files(root, &format!("{}.d", path.file_name()?.display()), "conf");
            let texts: Vec<_> = [&path].into_iter().chain(&drop_ins).filter_map(|it| read(it)).collect();
            Some(Self { path, text: texts.join("\n") })
        };
        let files: Vec<_> = systemd_files(root, "", extension).into_iter().filter_map(load).collect();
        let first_match = |device| files.iter().find(|file| file.matches(device)).cloned();
        samples(node.names).iter().filter_map(first_match).collect()
    }

    /// Returns the values of each key in the sections with this header.
    fn settings(&self, header: &str) -> BTreeMap<&str, Vec<&str>> {
        let mut settings = BTreeMap::<_, Vec<_>>::new();
        let mut section = "";
        for line in self.text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
            if line.starts_with('[') {
                section = line;
            }
            if section != header {
                continue;
            }
            match line.split_once('=') {
                // An empty value clears the earlier ones.
                Some((key, "")) => drop(settings.remove(key.trim())),
                Some((key, value)) => settings.entry(key.trim()).or_default().push(value.trim()),
                None => {}
            }
        }
        settings
    }

    fn link_setting(&self, key: &str) -> Option<&str> {
        self.settings("[Link]").get(key)?.last().copied()
    }

    /// Returns the settings of a `.link` file that change a device, as `KEY=VALUE`.
    fn device_changes(&self) -> Vec<String> {
        // These policies take precedence over the fixed values.
        let keeps_mac = self.link_setting("MACAddressPolicy").is_some_and(|policy| policy != "none");
        let keeps_name = self.link_setting("NamePolicy").is_some_and(|policy| policy.contains("keep"));

        let mut keys = Vec::new();
        if !keeps_mac {
            keys.push("MACAddress");
        }
        if !keeps_name {
            keys.push("Name");
        }
        keys.push("MTUBytes");
        keys.into_iter().filter_map(|key| Some(format!("{key}={}", self.link_setting(key)?))).collect()
    }

    /// Returns whether the device meets all conditions of the section `[Match]`.
    fn matches(&self, device: &Device) -> bool {
        let conditions = self.settings("[Match]");
        if conditions.is_empty() {
            return false;
        }
        conditions.iter().all(|(key, lists)| match *key {
            "Name" | "OriginalName" => is_selected(device.name, lists),
            "Kind" | "Driver" => is_selected(device.kind, lists),
            "Type" => is_selected(device.device_type, lists),
            // Other conditions usually select hardware.
            _ => false,
        })
    }

    /// Returns a warning about this file. It has the fix only if systemd reads the new file first.
    fn warn(&self, node: &Node, check: &'static str, text: String, fix: Fix) -> Finding {
        let reload = fix.reload.unwrap_or_default();
        if fix.path.file_name() < self.path.file_name() {
            return Finding::warning(check, text, format!("run `weave doctor --fix`, then `{reload}`"))
                .fixed_by(fix);
        }
        let remedy = format!(
            "exclude {} in the file's section [Match], then run `{reload}`",
            devices(node.names).join(" and ")
        );
        Finding::warning(check, text, remedy)
    }
}

/// Returns whether the lists of patterns that a key has in `[Match]` select `value`. A list that begins with `!` excludes.
fn is_selected(value: &str, lists: &[&str]) -> bool {
    let has_value =
        |list: &&str| list.trim_start_matches('!').split_whitespace().any(|it| matches_pattern(value, it));
    let (excluding, including): (Vec<&str>, Vec<&str>) = lists.iter().partition(|list| list.starts_with('!'));
    !excluding.iter().any(has_value) && (including.is_empty() || including.iter().any(has_value))
}

/// Returns files below `systemd/network`, sorted by name. A file hides those with the same name in later directories.
fn systemd_files(root: &Path, subdirectory: &str, extension: &str) -> Vec<PathBuf> {
    let directories = CONFIGURATION_DIRS.map(|it| root.join(it).join("systemd/network").join(subdirectory));
    let mut files: Vec<_> = directories.iter().flat_map(|it| files_in(it, extension)).collect();
    files.sort_by_key(|file| file.file_name().map(ToOwned::to_owned));
    files.dedup_by_key(|file| file.file_name().map(ToOwned::to_owned));
    files
}

fn files_in(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|it| it == extension)).collect()
}
