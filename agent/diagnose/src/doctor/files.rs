//! The checks of `weave doctor` that read files: the TUN device, the CNI plugin, the table of tracked
//! connections, and the disk.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use rustix::fs::StatVfsMountFlags;
use weave_cni_server::conflist;
use weave_settings::advice;

use super::{Finding, Fix, Node, or_ok};
use crate::optional_files::read_number;

pub(super) fn tun(node: &Node) -> Vec<Finding> {
    const CHECK: &str = "tun";
    let path = node.root.join("dev/net/tun");
    match File::options().read(true).write(true).open(&path) {
        Ok(_) => vec![Finding::ok(CHECK, "encrypted tunnels can be used")],
        Err(error) => {
            let text = format!("encrypted tunnels cannot be used: cannot open {}: {error}", path.display());
            let remedy = "run `modprobe tun`. If the file is still missing, run `mkdir -p /dev/net && mknod /dev/net/tun c 10 200`. \
                          A container needs the host's directory /dev/net";
            vec![Finding::warning(CHECK, text, remedy)]
        }
    }
}

pub(super) fn cni(node: &Node) -> Vec<Finding> {
    const CHECK: &str = "cni";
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
    let is_migrating = std::env::var_os("WEAVE_MIGRATE_FROM").is_some();
    if !network.is_file() && is_migrating {
        let text = "containers get the old network until this node is switched: see `weave migrate`";
        found.push(Finding::ok(CHECK, text));
    } else if !network.is_file() {
        let text = format!("the network {} is missing, so containers get none", network.display());
        let remedy = "run `weave setup-cni`. In Kubernetes, the agent writes it when it is ready";
        found.push(Finding::problem(CHECK, text, remedy));
    }

    // The text of the next findings already contains the remedy.
    if let Some(hidden) = conflist::preferred_network(node.names, conf_dir) {
        found.push(Finding::bare_problem(CHECK, hidden.to_string()));
    }
    if !has_only_docker(&node.root) {
        // A container does not see the targets of links that lead to other directories of the host.
        if !node.is_container() {
            found.extend(conflist::broken_links(bin_dir).map(|link| Finding::bare_problem(CHECK, link)));
        }
        let (_, missing) = conflist::find_standard_plugins(bin_dir);
        found.extend(missing.into_iter().map(|plugin| Finding::bare_warning(CHECK, plugin.to_string())));
    }
    or_ok(found, CHECK, format!("containers get the network of {}", network.display()))
}

/// Returns whether weave's drivers for Docker are installed, and no runtime that needs standard CNI plugins.
/// containerd does not count as such a runtime, because it is a part of Docker.
pub fn has_only_docker(root: &Path) -> bool {
    const DIRS: [&str; 5] = ["usr/bin", "usr/sbin", "usr/local/bin", "usr/local/sbin", "opt/bin"];
    const OTHERS: [&str; 7] = ["podman", "nerdctl", "crio", "kubelet", "k3s", "k0s", "nomad"];
    root.join("etc/docker/plugins/weave.spec").exists()
        && !DIRS.iter().any(|dir| OTHERS.iter().any(|name| root.join(dir).join(name).exists()))
}

/// Share of the connection table above which new connections will soon fail, in percent.
const FULL_TABLE_PERCENT: i64 = 90;

pub(super) fn connections(node: &Node) -> Vec<Finding> {
    const CHECK: &str = "connections";
    let directory = node.proc_sys.join("net/netfilter");
    let max_path = directory.join("nf_conntrack_max");
    let (used, max) = match (read_number(&directory.join("nf_conntrack_count")), read_number(&max_path)) {
        (Ok(Some(used)), Ok(Some(max))) => (used, max),
        (Err(error), _) | (_, Err(error)) => return vec![Finding::from_error(CHECK, error.to_string())],
        (Ok(None), _) | (_, Ok(None)) => {
            return vec![Finding::ok(CHECK, "the kernel does not track connections")];
        }
    };
    let text = format!("the kernel tracks {used} connections, at most {max}");
    // 0 means no limit.
    if max == 0 || used * 100 < max * FULL_TABLE_PERCENT {
        return vec![Finding::ok(CHECK, text)];
    }

    let doubled = (max * 2).to_string();
    let text = format!("{text}. If the table is full, the packets of new ones are dropped");
    let remedy = format!(
        "run `sysctl -w net.netfilter.nf_conntrack_max={doubled}`, and write the setting to /etc/sysctl.d for the next boot"
    );
    let fix = Fix::KernelSetting { path: max_path, value: doubled };
    vec![Finding::problem(CHECK, text, remedy).fixed_by(fix)]
}

/// Free space that the agent's state needs: several times the largest store that was seen.
const MIN_FREE_BYTES: u64 = 32 * MIB;
const MIB: u64 = 1 << 20;

pub(super) fn disk(node: &Node) -> Vec<Finding> {
    const CHECK: &str = "disk";
    let directory = &node.paths.data_dir;
    // The agent creates missing directories. If no part of a relative path exists, it creates them in the
    // working directory.
    let existing = directory.ancestors().find(|path| path.exists()).unwrap_or_else(|| Path::new("."));
    let state = match rustix::fs::statvfs(existing) {
        Ok(state) => state,
        Err(error) => {
            let text = format!("cannot examine the disk of {}: {error}", existing.display());
            return vec![Finding::from_error(CHECK, text)];
        }
    };

    let free = state.f_bavail * state.f_frsize;
    let megabytes = free / MIB;
    let text = format!("{megabytes} MiB are free for the agent's state in {}", directory.display());
    if state.f_flag.contains(StatVfsMountFlags::RDONLY) {
        let text =
            format!("the disk of {} is read-only, so no address can be given out", directory.display());
        let remedy = format!(
            "look for a fault of the disk in `dmesg`. If there is none, run `mount -o remount,rw \"$(findmnt -no TARGET -T '{}')\"`",
            existing.display()
        );
        return vec![Finding::problem(CHECK, text, remedy)];
    }
    if free < MIN_FREE_BYTES {
        let text = format!("only {text}. If it is full, no address can be given out");
        return vec![Finding::problem(CHECK, text, "delete files that are not needed")];
    }
    vec![Finding::ok(CHECK, text)]
}
