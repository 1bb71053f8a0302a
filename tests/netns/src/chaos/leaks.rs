//! Finds what the agents have leaked during a run.
//!
//! Peers and ranges change during a run, so its start is no reference. Instead, all pods are deleted, and each node is
//! compared with itself after a reboot. Whatever the agent does not create again from its store has leaked.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::cluster::Cluster;
use crate::fingerprint::difference;
use crate::lab::BRIDGE;
use crate::wait::pause;
use crate::{Host, eventually};

/// How long no node may change before it is measured. After a node has joined, peers donate ranges every 5 s for a while.
const QUIET_PERIOD: Duration = Duration::from_secs(11);
/// How much more memory than a new agent an old one may have. Traffic adds up to 4 MiB, and the first new TUN device adds
/// 4.5 MiB. Both happen only once.
const MAX_MEMORY_GROWTH_KIB: u64 = 12 << 10;

/// What an idle node uses.
pub(super) struct Usage {
    kernel: BTreeSet<String>,
    descriptors: Vec<PathBuf>,
    /// What `ss` lists. It explains a difference in descriptors.
    sockets: String,
    memory_kib: u64,
}

impl Usage {
    /// Checks that the rebooted node has the same links, routes and rules.
    pub(super) fn check_kernel(&self, rebooted: &Host) -> Result<()> {
        eventually("the rebooted node has the same state", || {
            let now = kernel_state(rebooted)?;
            ensure!(now == self.kernel, "{}", difference(&self.kernel, &now));
            Ok(())
        })
    }

    /// Checks that the new agent needs as many descriptors.
    pub(super) fn check_descriptors(&self, rebooted: &Host) -> Result<()> {
        eventually("the new agent has as many descriptors", || {
            let (old, new) = (&self.descriptors, descriptors(rebooted)?);
            let (before, now) = (&self.sockets, sockets(rebooted)?);
            ensure!(
                old.len() <= new.len(),
                "the old agent had {old:?}:\n{before}\nthe new one has {new:?}:\n{now}"
            );
            Ok(())
        })
    }

    /// Checks that the new agent needs about as much memory.
    pub(super) fn check_memory(&self, rebooted: &Host) -> Result<()> {
        let (old, new) = (self.memory_kib, rebooted.memory_kib()?);
        ensure!(old <= new + MAX_MEMORY_GROWTH_KIB, "the old agent had {old} KiB, the new one has {new} KiB");
        Ok(())
    }
}

impl Cluster<'_> {
    /// Deletes all pods and reboots all nodes. Returns what each node used before the reboot.
    pub(super) fn drain_and_reboot(&mut self) -> Result<Vec<Usage>> {
        for position in 0..self.nodes.len() {
            self.delete_pods(position, |_| true);
            self.detach_terminating(position)?;
        }
        self.wait_for_best_paths()?;
        eventually("the programs of deleted pods are detached", || {
            self.nodes.iter().try_for_each(|node| check_bpf(&node.host, "link_type:", false))
        })?;
        let usage = eventually("no node changes", || self.measure_at_rest())?;
        self.nodes.iter().try_for_each(|node| node.host.power_off())?;
        // The new uplinks have other MAC addresses.
        self.lab.underlay().ip(&format!("neigh flush dev {BRIDGE}"))?;
        for node in &self.nodes {
            node.host.power_on()?;
            node.host.relaunch()?;
        }
        self.wait_for_best_paths()?;
        eventually("agents without pods load their programs", || {
            self.nodes.iter().try_for_each(|node| check_bpf(&node.host, "prog_type:", true))
        })?;
        Ok(usage)
    }

    /// Returns what each node uses. Returns an error if a node changes during [`QUIET_PERIOD`].
    fn measure_at_rest(&self) -> Result<Vec<Usage>> {
        let measure_all = || self.nodes.iter().map(|node| measure(&node.host)).collect::<Result<Vec<_>>>();
        let before = measure_all()?;
        pause(QUIET_PERIOD);
        let mut after = measure_all()?;
        for (old, new) in before.iter().zip(&mut after) {
            ensure!(old.kernel == new.kernel, "{}", difference(&old.kernel, &new.kernel));
            // A request that is in progress has a descriptor for a moment. A leaked one is in both counts.
            if old.descriptors.len() < new.descriptors.len() {
                new.descriptors.clone_from(&old.descriptors);
            }
        }
        Ok(after)
    }

    /// Waits until the routes no longer depend on earlier faults.
    fn wait_for_best_paths(&self) -> Result<()> {
        for node in &self.nodes {
            for peer in self.nodes.iter().filter(|peer| peer.host.name() != node.host.name()) {
                let method = if node.is_encrypting() || peer.is_encrypting() { "sleeve" } else { "fastdp" };
                node.host.wait_path_alive(&peer.host, method)?;
            }
        }
        Ok(())
    }
}

fn measure(host: &Host) -> Result<Usage> {
    let (descriptors, memory_kib) = (descriptors(host)?, host.memory_kib()?);
    Ok(Usage { kernel: kernel_state(host)?, descriptors, sockets: sockets(host)?, memory_kib })
}

/// Returns a node's fingerprint without the records of denied packets, which expire by themselves.
fn kernel_state(host: &Host) -> Result<BTreeSet<String>> {
    let mut lines: BTreeSet<_> = host.fingerprint()?.into_iter().map(without_path_mtu).collect();
    lines.retain(|line| !line.contains("set denied_") || !line.ends_with(" counter"));
    // A fingerprint has only one copy of a duplicate rule.
    let handles = host.ns()?.run("nft --handle --terse list ruleset")?.matches("# handle").count();
    lines.insert(format!("{handles} nftables objects"));
    Ok(lines)
}

/// Removes the MTU from a route. The agent measures it, and after lost probes it stays a little lower for minutes.
fn without_path_mtu(line: String) -> String {
    let route = line.split_once(" mtu ").filter(|_| line.starts_with("ip route"));
    route.map(|(route, _)| route.to_owned()).unwrap_or(line)
}

/// Returns what the agent's descriptors refer to, sorted.
fn descriptors(host: &Host) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(format!("/proc/{}/fd", host.pid()?))?.flatten();
    let mut targets: Vec<_> = entries.filter_map(|entry| entry.path().read_link().ok()).collect();
    targets.sort();
    Ok(targets)
}

/// Checks whether an agent holds a BPF object whose description has this field.
fn check_bpf(host: &Host, field: &str, is_expected: bool) -> Result<()> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(format!("/proc/{}/fdinfo", host.pid()?))? {
        found.extend(Some(std::fs::read_to_string(entry?.path())?).filter(|about| about.contains(field)));
    }
    ensure!(found.is_empty() != is_expected, "{} holds these objects with {field} {found:?}", host.name());
    Ok(())
}

fn sockets(host: &Host) -> Result<String> {
    let listed = host.ns()?.run("ss --all --numeric --processes")?;
    Ok(listed.lines().filter(|line| line.contains("\"weave\"")).collect::<Vec<_>>().join("\n"))
}
