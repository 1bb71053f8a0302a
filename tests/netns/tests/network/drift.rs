//! The agent restores kernel objects that other programs delete or change. Until then, no pod packet bypasses the overlay.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::fingerprint::difference;
use weave_netns::host::UPLINK;
use weave_netns::ns::{Netns, format_mac};
use weave_netns::probe::{self, Flow, Probe, Server};
use weave_netns::wait::{throughout, within};
use weave_netns::{Host, Lab, Pod, eventually, run_in_lab};

/// How long a repair may take. The agent must react to the change, and not wait for its periodic comparison.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);
/// How long packets are sent after damage: long enough for dozens of them.
const EXPOSURE: Duration = Duration::from_millis(400);
/// The packets of pods that must not be on an uplink.
const UNENCRYPTED: &str = "net 10.32.0.0/12";

/// Damage to the overlay as a whole.
const DAMAGE: [&str; 5] = [
    "ip link set weave-vx down",
    "ip link del weave-vx",
    "ip link set weave down",
    "ip link del weave",
    "ip addr flush dev weave",
];

/// Two nodes: two pods on the first, one on the second.
struct Scene {
    hosts: Vec<Arc<Host>>,
    near: Pod,
    neighbour: Pod,
    far: Pod,
    _servers: [Server; 3],
}

impl Scene {
    fn new(lab: &Lab) -> Result<Self> {
        let hosts = lab.mesh(&["a", "b"])?;
        let (near, neighbour, far) =
            (hosts[0].pod("near")?, hosts[0].pod("neighbour")?, hosts[1].pod("far")?);
        let servers = [near.serve()?, neighbour.serve()?, far.serve()?];
        let scene = Self { hosts, near, neighbour, far, _servers: servers };
        eventually("the pods reach each other", || scene.ensure_reachable())?;
        // The first replies change kernel objects, too.
        scene.hosts[0].wait_path_alive(&scene.hosts[1], "fastdp")?;
        scene.hosts[0].wait_unchanged()?;
        Ok(scene)
    }

    /// Returns the first node's namespace.
    fn node(&self) -> Result<Arc<Netns>> {
        self.hosts[0].ns()
    }

    fn ensure_reachable(&self) -> Result<()> {
        probe::reach(self.near.ns(), self.far.service(), "far")?;
        probe::reach(self.far.ns(), self.near.service(), "near")?;
        probe::reach(self.near.ns(), self.neighbour.service(), "neighbour").map(drop)
    }

    /// Runs a harmful command on the first node, and waits until the earlier state is restored.
    fn ensure_repaired(&self, damage: &str) -> Result<()> {
        let before = self.hosts[0].fingerprint()?;
        self.node()?.run(damage)?;
        within(REPAIR_TIMEOUT, &format!("the earlier state after `{damage}`"), || {
            let now = self.hosts[0].fingerprint()?;
            ensure!(now == before, "{}", difference(&before, &now));
            Ok(())
        })?;
        within(REPAIR_TIMEOUT, &format!("connectivity after `{damage}`"), || self.ensure_reachable())
    }

    /// Returns the commands that delete each of the overlay's routes on the first node.
    fn route_deletions(&self) -> Result<Vec<String>> {
        let shown = self.node()?.ip("route show")?;
        let is_own = |line: &&str| {
            line.contains("dev weave") || line.contains("dev vethwe") || line.starts_with("unreachable")
        };
        // `ip route del` accepts neither the flags nor the gate that `ip route show` prints.
        let delete = |line: &str| {
            let flags = ["linkdown", "dead", "onlink", "encap", "bpf", "out", "weave_gate_1"];
            let words: Vec<_> = line.split_whitespace().filter(|word| !flags.contains(word)).collect();
            format!("ip route del {}", words.join(" "))
        };
        let commands: Vec<_> = shown.lines().filter(is_own).map(delete).collect();
        ensure!(!commands.is_empty(), "the overlay has no routes:\n{shown}");
        Ok(commands)
    }
}

#[test]
#[ignore = "needs root: make test"]
fn timed_deleted_nftables_rules_are_restored() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        scene.ensure_repaired("nft flush ruleset")?;
        eventually("the status names the flush", || {
            let warnings = scene.hosts[0].status(&[])?["warnings"].to_string();
            ensure!(warnings.contains("remove `flush ruleset`"), "{warnings}");
            Ok(())
        })?;
        scene.ensure_repaired("nft delete table inet weave")?;
        scene.ensure_repaired("nft flush table inet weave")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_deleted_routes_are_restored() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        scene.route_deletions()?.iter().try_for_each(|deletion| scene.ensure_repaired(deletion))?;
        scene.ensure_repaired("ip route flush dev weave-vx")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_deleted_and_changed_devices_are_restored() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let port = scene.near.host_interface()?;
        DAMAGE.iter().try_for_each(|damage| scene.ensure_repaired(damage))?;
        for damage in [
            "ip link set weave mtu 900",
            &format!("ip link set {port} nomaster"),
            &format!("ip link set {port} down"),
            &format!("bridge link set dev {port} learning on"),
            &format!("bridge link set dev {port} hairpin off"),
        ] {
            scene.ensure_repaired(damage)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_deleted_neighbours_and_fdb_entries_are_restored() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        scene.ensure_repaired("ip neigh flush dev weave nud permanent")?;
        scene.ensure_repaired("ip neigh flush dev weave-vx nud permanent")?;
        let shown = scene.node()?.run("bridge fdb show dev weave-vx")?;
        let entry = shown.lines().find(|line| line.contains(" dst ")).context("no entry for the peer")?;
        let mut words = entry.split_whitespace();
        let mac = words.next().unwrap_or_default();
        let peer = words.skip_while(|word| *word != "dst").nth(1).unwrap_or_default();
        scene.ensure_repaired(&format!("bridge fdb del {mac} dev weave-vx dst {peer}"))?;
        let (port, mac) = (scene.near.host_interface()?, format_mac(scene.near.mac()?));
        scene.ensure_repaired(&format!("bridge fdb del {mac} dev {port} master"))
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_changed_sysctls_are_restored() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let node = scene.node()?;
        for sysctl in [
            "net.ipv4.conf.weave.forwarding",
            "net.ipv4.conf.weave.rp_filter",
            "net.ipv4.conf.weave-vx.rp_filter",
        ] {
            let before = node.read_sysctl(sysctl)?;
            node.sysctl(sysctl, if before == "1" { "0" } else { "1" })?;
            within(REPAIR_TIMEOUT, &format!("{sysctl} is {before} again"), || {
                let now = node.read_sysctl(sysctl)?;
                ensure!(now == before, "it is {now}");
                Ok(())
            })?;
            within(REPAIR_TIMEOUT, "the pods reach each other", || scene.ensure_reachable())?;
        }
        Ok(())
    });
}

/// The agent is dead during the damage, so that it repairs nothing.
#[test]
#[ignore = "needs root: make test"]
fn damaged_overlay_sends_no_pod_packets_to_the_uplink() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let deletions = scene.route_deletions()?;
        let others = ["nft flush ruleset", "ip neigh flush dev weave-vx nud permanent"];
        for damage in deletions.iter().map(String::as_str).chain(DAMAGE).chain(others) {
            ensure_no_leak(&scene, damage).with_context(|| format!("after `{damage}`"))?;
        }
        Ok(())
    });
}

fn ensure_no_leak(scene: &Scene, damage: &str) -> Result<()> {
    let node = scene.node()?;
    scene.hosts[0].kill_agent()?;
    let capture = Capture::start(&node, UPLINK, UNENCRYPTED)?;
    node.run(damage)?;
    let flows = [
        Flow::udp(scene.near.ns(), scene.far.service(), Duration::from_millis(5))?,
        Flow::udp(scene.near.ns(), "10.47.255.254:7000".parse()?, Duration::from_millis(5))?,
        Flow::udp(&node, scene.far.service(), Duration::from_millis(5))?,
    ];
    throughout(EXPOSURE, "the flows run", || Ok(()))?;
    for flow in flows {
        ensure!(flow.finish()?.sent > 0, "a flow has sent nothing");
    }
    let seen = capture.finish()?;
    ensure!(seen.is_empty(), "pod packets on the uplink: {seen:#?}");
    scene.hosts[0].relaunch()?;
    scene.hosts[0].wait_ready()?;
    eventually("the pods reach each other again", || scene.ensure_reachable())
}

#[test]
#[ignore = "needs root: make test"]
fn packets_to_unused_addresses_do_not_reach_the_uplink() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let capture = Capture::start(&*scene.node()?, UPLINK, UNENCRYPTED)?;
        for unused in [Ipv4Addr::new(10, 47, 255, 254), Ipv4Addr::new(10, 40, 0, 77)] {
            let control = Probe::ping(scene.near.ns(), scene.far.address());
            Probe::ping(scene.near.ns(), unused).with_control(control).ensure_blocked()?;
        }
        let seen = capture.finish()?;
        ensure!(seen.is_empty(), "pod packets on the uplink: {seen:#?}");
        Ok(())
    });
}
