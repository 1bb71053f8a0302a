//! The check of `weave doctor` for the CNI plugins and the network configuration that the container runtime
//! needs.

use std::io::ErrorKind;
use std::path::Path;

use weave_cni_server::conflist;
use weave_settings::advice;

use super::{Finding, Node, or_ok};

const CHECK: &str = "cni";

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let bin_dir = &node.paths.bin_dir;
    let conf_dir = &node.paths.conf_dir;
    let plugin = bin_dir.join(node.names.plugin);
    let network = conflist::path(node.names, conf_dir);
    // Often only root may enter these directories. The files would seem to be missing then.
    for path in [&plugin, &network] {
        if let Err(error) = path.metadata()
            && error.kind() == ErrorKind::PermissionDenied
        {
            return vec![Finding::from_error(CHECK, format!("cannot read {}: {error}", path.display()))];
        }
    }

    if !plugin.is_file() {
        if advice::has_unit_below(&node.root) && !node.agent.is_running() {
            return vec![Finding::skipped(
                CHECK,
                "the unit weave.service installs the plugin when it starts",
            )];
        }
        let text = format!("the plugin {} is missing, so containers cannot be attached", plugin.display());
        let remedy =
            "run `weave setup-cni`. If the container runtime looks in another directory, add --bin-dir";
        return vec![Finding::problem(CHECK, text, remedy)];
    }

    let mut found = Vec::new();
    if !network.is_file() {
        found.push(missing_network_finding(&network));
    }

    // The text of the next findings already contains the remedy.
    if let Some(hidden) = conflist::preferred_network(node.names, conf_dir) {
        found.push(Finding::bare_problem(CHECK, hidden.to_string()));
    }
    if !has_only_docker(&node.root) {
        if let Err(error) = conflist::try_shim(node.names, bin_dir) {
            found.push(Finding::bare_problem(CHECK, error.to_string()));
        }
        // A container does not see the targets of links that lead to other directories of the host.
        if !node.is_container() {
            found.extend(conflist::broken_links(bin_dir).map(|link| Finding::bare_problem(CHECK, link)));
        }
        let (_, missing) = conflist::find_standard_plugins(bin_dir);
        found.extend(missing.into_iter().map(|plugin| Finding::bare_warning(CHECK, plugin.to_string())));
    }
    or_ok(found, CHECK, format!("containers get the network of {}", network.display()))
}

/// Describes a missing network configuration. That is no fault during a migration.
fn missing_network_finding(network: &Path) -> Finding {
    let is_migrating = std::env::var_os("WEAVE_MIGRATE_FROM").is_some();
    if is_migrating {
        let text = "containers get the old network until this node is switched: see `weave migrate`";
        return Finding::ok(CHECK, text);
    }

    let text = format!("the network {} is missing, so containers get none", network.display());
    let remedy = "run `weave setup-cni`. In Kubernetes, the agent writes it when it is ready";
    Finding::problem(CHECK, text, remedy)
}

/// Returns whether weave's drivers for Docker are installed, and no runtime that needs standard CNI plugins.
/// containerd does not count as such a runtime, because it is a part of Docker.
pub fn has_only_docker(root: &Path) -> bool {
    const DIRS: [&str; 5] = ["usr/bin", "usr/sbin", "usr/local/bin", "usr/local/sbin", "opt/bin"];
    const OTHERS: [&str; 7] = ["podman", "nerdctl", "crio", "kubelet", "k3s", "k0s", "nomad"];
    root.join("etc/docker/plugins/weave.spec").exists()
        && !DIRS.iter().any(|dir| OTHERS.iter().any(|name| root.join(dir).join(name).exists()))
}
