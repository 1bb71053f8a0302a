//! The checks of programs that configure network devices, and may change those of the agent.

use std::fs;
use std::path::{Path, PathBuf};

use super::files::read;
use super::{Finding, Fix, Node};
use crate::net;

/// The devices of the agent, as patterns of NetworkManager and systemd-networkd.
const DEVICES: [&str; 2] = ["weave*", "vethwe*"];

/// Where both programs look for files, the most important directory first.
const CONFIGURATION: [&str; 3] = ["etc", "run", "usr/lib"];

pub(super) fn network_managers(node: &Node) -> Vec<Finding> {
    const CHECK: &str = "network managers";
    // The agent's image has no such file, and sees only a few directories of the host.
    if !node.root.join("etc/os-release").exists() {
        return vec![Finding::ok(CHECK, "not checked: a container does not see the host's configuration")];
    }
    let found: Vec<_> = [network_manager(&node.root), networkd(&node.root)].into_iter().flatten().collect();
    if found.is_empty() { vec![Finding::ok(CHECK, "none changes the agent's devices")] } else { found }
}

fn network_manager(root: &Path) -> Option<Finding> {
    if !root.join("run/NetworkManager").exists() {
        return None;
    }
    let directories = CONFIGURATION.map(|directory| root.join(directory).join("NetworkManager/conf.d"));
    let own = root.join("etc/NetworkManager/NetworkManager.conf");
    let mut files = directories.iter().flat_map(|it| files_in(it, "conf")).chain([own]);
    // Other patterns that include the ports of pods, and all devices.
    let excluded = ["vethwe", "interface-name:veth*", "interface-name:*", "=*"];
    let leaves_ours = |text: &str| {
        text.lines()
            .any(|line| line.starts_with("unmanaged-devices") && excluded.iter().any(|it| line.contains(it)))
    };
    if files.any(|file| read(&file).is_some_and(|text| leaves_ours(&text))) {
        return None;
    }
    let path = root.join("etc/NetworkManager/conf.d/weave.conf");
    let patterns = DEVICES.map(|device| format!("interface-name:{device}")).join(";");
    let text = "NetworkManager may change the addresses and routes of the agent's devices";
    let remedy = "run `weave doctor --fix`, then `nmcli general reload`";
    let content = format!("[keyfile]\nunmanaged-devices+={patterns}\n");
    Some(Finding::warning("network managers", text, remedy).fixed_by(Fix {
        path,
        content,
        reload: Some("nmcli general reload"),
    }))
}

fn networkd(root: &Path) -> Option<Finding> {
    if !root.join("run/systemd/netif").exists() {
        return None;
    }
    let mut files: Vec<_> = CONFIGURATION
        .iter()
        .flat_map(|directory| files_in(&root.join(directory).join("systemd/network"), "network"))
        .collect();
    // The first file by name that matches a device decides. A file hides those with the same name in later directories.
    files.sort_by_key(|file| file.file_name().map(ToOwned::to_owned));
    files.dedup_by_key(|file| file.file_name().map(ToOwned::to_owned));
    let matching = files.into_iter().find_map(|file| {
        let text = read(&file)?;
        matches_ours(&text).then_some((file, text))
    });
    let (file, text) = matching?;
    if text.lines().any(|line| line.trim() == "Unmanaged=yes") {
        return None;
    }
    let path = root.join("etc/systemd/network/00-weave.network");
    let content = format!("[Match]\nName={}\n\n[Link]\nUnmanaged=yes\n", DEVICES.join(" "));
    let text = format!("systemd-networkd configures the agent's devices by {}", file.display());
    let remedy = "run `weave doctor --fix`, then `networkctl reload`";
    Some(Finding::warning("network managers", text, remedy).fixed_by(Fix {
        path,
        content,
        reload: Some("networkctl reload"),
    }))
}

/// Returns true if a file of systemd-networkd applies to a port of a pod or to the bridge.
fn matches_ours(text: &str) -> bool {
    let section = text.lines().map(str::trim).skip_while(|line| *line != "[Match]").skip(1);
    let conditions: Vec<_> =
        section.take_while(|line| !line.starts_with('[')).filter_map(|line| line.split_once('=')).collect();
    // A veth device is an Ethernet device for systemd. No other condition matches the agent's devices.
    let can_match = |(key, value): &(&str, &str)| match *key {
        "Name" => true,
        "Type" => value.split_whitespace().any(|kind| kind == "ether"),
        "Kind" => value.split_whitespace().any(|kind| kind == "veth" || kind == "bridge"),
        _ => false,
    };
    if conditions.is_empty() || !conditions.iter().all(can_match) {
        return false;
    }
    let Some((_, names)) = conditions.iter().find(|(key, _)| *key == "Name") else { return true };
    if let Some(excluded) = names.strip_prefix('!') {
        return !matches_name(excluded);
    }
    matches_name(names)
}

fn matches_name(patterns: &str) -> bool {
    patterns.split_whitespace().any(|pattern| match pattern.strip_suffix('*') {
        Some(prefix) => DEVICES
            .iter()
            .any(|device| device.starts_with(prefix) || prefix.starts_with(&device[..device.len() - 1])),
        None => pattern == net::names::BRIDGE,
    })
}

fn files_in(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|it| it == extension))
        .collect()
}
