//! The checks of `weave doctor` for programs that may change the agent's devices: NetworkManager,
//! systemd-networkd and udev.
//!
//! Each check reads the program's configuration files. The fix is one more file, which makes the program
//! leave these devices alone.

use std::io;

use weave_kernel::names::DEVICE_PREFIX;
use weave_proto::Names;

use super::systemd::{CONFIGURATION_DIRS, FileKind, SystemdFile, files_in};
use super::{ConfigFile, Finding, Fix, Node, or_ok};
use crate::optional_files::read;

/// The name of the check for NetworkManager and systemd-networkd.
const MANAGERS_CHECK: &str = "network managers";

/// The devices of the agent, as patterns of NetworkManager and systemd.
fn device_patterns(names: &Names) -> [String; 2] {
    [format!("{DEVICE_PREFIX}*"), format!("{}*", names.port_prefix)]
}

/// Returns the finding "skipped" if this program runs in a container. `None` on the host.
fn skip_in_container(check: &'static str, node: &Node) -> Option<Finding> {
    if node.is_container() {
        Some(Finding::skipped(check, "a container does not see the host's configuration"))
    } else {
        None
    }
}

pub(super) fn network_managers(node: &Node) -> Vec<Finding> {
    if let Some(skipped) = skip_in_container(MANAGERS_CHECK, node) {
        return vec![skipped];
    }

    let mut found = Vec::new();
    for result in [check_network_manager(node), check_networkd(node)] {
        match result {
            Ok(warning) => found.extend(warning),
            Err(error) => found.push(Finding::from_error(MANAGERS_CHECK, error.to_string())),
        }
    }
    or_ok(found, MANAGERS_CHECK, "none changes the agent's devices")
}

fn check_network_manager(node: &Node) -> io::Result<Option<Finding>> {
    let root = &node.root;
    let is_running = root.join("run/NetworkManager").exists();
    if !is_running || network_manager_ignores_ports(node)? {
        return Ok(None);
    }

    let path = root.join("etc/NetworkManager/conf.d/weave.conf");
    let patterns = device_patterns(node.names).map(|device| format!("interface-name:{device}")).join(";");
    let text = "NetworkManager may change the addresses and routes of the agent's devices";
    let remedy = "run `weave doctor --fix`, then `nmcli general reload`";
    let content = format!("[keyfile]\nunmanaged-devices+={patterns}\n");
    let fix = ConfigFile { path, content, reload: "nmcli general reload" };
    Ok(Some(Finding::warning(MANAGERS_CHECK, text, remedy).fixed_by(Fix::NewFile(fix))))
}

/// Returns whether `unmanaged-devices` has a pattern that matches the ports of pods.
fn network_manager_ignores_ports(node: &Node) -> io::Result<bool> {
    let mut files = Vec::new();
    for directory in CONFIGURATION_DIRS {
        files.extend(files_in(&node.root.join(directory).join("NetworkManager/conf.d"), "conf")?);
    }
    files.push(node.root.join("etc/NetworkManager/NetworkManager.conf"));

    // This recognises only the usual spellings: the ports' prefix, all veth devices, and two for all devices.
    let spellings = [node.names.port_prefix, "interface-name:veth*", "interface-name:*", "=*"];
    for file in files {
        let Some(text) = read(&file)? else { continue };
        for line in text.lines().filter(|line| line.starts_with("unmanaged-devices")) {
            if spellings.iter().any(|spelling| line.contains(spelling)) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

fn check_networkd(node: &Node) -> io::Result<Option<Finding>> {
    let root = &node.root;
    let is_running = root.join("run/systemd/netif/state").exists();
    if !is_running {
        return Ok(None);
    }

    let files = SystemdFile::find_applied(node, FileKind::Network)?;
    let Some(file) = files.into_iter().find(|file| !file.is_unmanaged()) else { return Ok(None) };
    let text = format!("systemd-networkd configures the agent's devices by {}", file.path.display());
    let fix = ConfigFile {
        path: root.join("etc/systemd/network/00-weave.network"),
        content: format!(
            "[Match]\nName={}\n\n[Link]\nUnmanaged=yes\n",
            device_patterns(node.names).join(" ")
        ),
        reload: "networkctl reload",
    };
    Ok(Some(systemd_warning(&file, node, MANAGERS_CHECK, text, fix)))
}

/// Looks for a `.link` file by which udev changes new devices of the agent. `MACAddressPolicy` alone is
/// harmless, because udev keeps an address that was set at creation.
pub(super) fn udev(node: &Node) -> Vec<Finding> {
    const CHECK: &str = "udev";
    if let Some(skipped) = skip_in_container(CHECK, node) {
        return vec![skipped];
    }
    let files = match SystemdFile::find_applied(node, FileKind::Link) {
        Ok(files) => files,
        Err(error) => return vec![Finding::from_error(CHECK, error.to_string())],
    };
    for file in files {
        let changes = file.device_changes();
        if changes.is_empty() {
            continue;
        }
        let text = format!(
            "udev sets {} for the agent's devices by {}. Pods may lose packets or fail the CNI check until they are created again",
            changes.join(", "),
            file.path.display()
        );
        let fix = ConfigFile {
            path: node.root.join("etc/systemd/network/00-weave.link"),
            content: format!(
                "[Match]\nOriginalName={}\n\n[Link]\nMACAddressPolicy=none\n",
                device_patterns(node.names).join(" ")
            ),
            reload: "udevadm control --reload",
        };
        return vec![systemd_warning(&file, node, CHECK, text, fix)];
    }
    vec![Finding::ok(CHECK, "no .link file changes the MAC address, name or MTU of the agent's devices")]
}

/// Returns a warning about a file of systemd. It has the fix only if systemd reads the new file first.
fn systemd_warning(
    file: &SystemdFile,
    node: &Node,
    check: &'static str,
    text: String,
    fix: ConfigFile,
) -> Finding {
    let reload = fix.reload;
    if fix.path.file_name() < file.path.file_name() {
        return Finding::warning(check, text, format!("run `weave doctor --fix`, then `{reload}`"))
            .fixed_by(Fix::NewFile(fix));
    }
    let remedy = format!(
        "exclude {} in the file's section [Match], then run `{reload}`",
        device_patterns(node.names).join(" and ")
    );
    Finding::warning(check, text, remedy)
}
