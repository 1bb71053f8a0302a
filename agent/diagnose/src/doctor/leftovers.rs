//! The check of `weave doctor` for devices and rules of the overlay networks that ran on this node before.

use weave_node::net;

use super::{Finding, Node, matches_pattern, or_ok};
use crate::weave_net;

const CHECK: &str = "leftovers";

/// Other networks, with the patterns of the devices by which they are recognized.
const OTHER_NETWORKS: [(&str, &[&str]); 6] = [
    ("flannel", &["flannel.1", "flannel-v6.1", "flannel-wg"]),
    ("Calico", &["cali*", "vxlan.calico", "wireguard.cali"]),
    ("Cilium", &["cilium_host", "cilium_net", "cilium_vxlan", "cilium_geneve"]),
    ("kube-router", &["kube-bridge"]),
    ("Antrea", &["antrea-gw0"]),
    ("kindnet", &["knet*"]),
];

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let mut found = Vec::from_iter(weave_net_leftovers(node));

    let all_devices = match net::device_names() {
        Ok(devices) => devices,
        Err(error) => {
            found.push(Finding::from_error(CHECK, error.to_string()));
            return found;
        }
    };
    for (network, patterns) in OTHER_NETWORKS {
        let is_of_network =
            |device: &&String| patterns.iter().any(|pattern| matches_pattern(device, pattern));
        let devices: Vec<_> = all_devices.iter().filter(is_of_network).collect();
        let Some(first) = devices.first() else { continue };
        let text = format!("{network} has {} devices on this node, such as {first}", devices.len());
        let commands: Vec<_> = devices.iter().map(|device| format!("`ip link delete {device}`")).collect();
        let remedy = format!(
            "if no pod uses {network} any more, remove its files from {}, and its devices: {}. A reboot also removes its \
             firewall rules",
            node.paths.conf_dir.display(),
            commands.join(", ")
        );
        found.push(Finding::warning(CHECK, text, remedy));
    }
    or_ok(found, CHECK, "no other network has left devices")
}

/// Describes what Weave Net has left, or why that is unknown. `None` if it has left nothing.
fn weave_net_leftovers(node: &Node) -> Option<Finding> {
    match weave_net::find(&node.paths) {
        Ok(leftovers) if leftovers.is_empty() => None,
        Ok(leftovers) => {
            let names: Vec<_> = leftovers.iter().map(ToString::to_string).collect();
            let text = format!("Weave Net has left: {}", names.join(", "));
            let remedy = "if it no longer runs on this node, run `weave reset --weave-net`";
            Some(Finding::warning(CHECK, text, remedy))
        }
        Err(error) => {
            Some(Finding::from_error(CHECK, format!("cannot look for what Weave Net left: {error}")))
        }
    }
}
