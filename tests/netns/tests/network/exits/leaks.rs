//! The partner sees no packet of a selected pod from another address, whatever happens to the pod's node.

use anyhow::{Result, ensure};
use weave_netns::exits::{ExitMesh, PARTNER, PLAINTEXT, Witness, ensure_source, wait_source};
use weave_netns::lab::GATEWAY;
use weave_netns::probe::{Flow, Probe};
use weave_netns::{Lab, run_in_lab};

use super::INTERVAL;

fn never_leaks(lab: &Lab, flags: &[&str]) -> Result<()> {
    let mesh = ExitMesh::new(lab, flags)?;
    let ExitMesh { a, hub1, hub2, .. } = &mesh;
    let pod = a.pod_in("billing")?;

    // A flow that began before the route follows it.
    let flow = Flow::udp(pod.ns(), PARTNER, INTERVAL / 10)?;
    flow.wait_echoes(5)?;
    mesh.route_billing()?;
    let witness = Witness::start(lab, "ip")?;
    flow.wait_echoes(5)?;

    // Each change happens once while the agent runs, and once while it cannot repair anything.
    let node = a.ns()?;
    for change in [
        "ip rule del table 8704",
        "ip route flush table 8704",
        "nft delete table inet weave_routes",
        "nft flush ruleset",
    ] {
        node.run(change)?;
        wait_source(pod.ns(), PARTNER, hub1.address())?;
        a.wait_ready()?;
        a.kill_agent()?;
        node.run(change)?;
        Probe::tcp(pod.ns(), PARTNER).ensure_blocked()?;
        a.resume()?;
        wait_source(pod.ns(), PARTNER, hub1.address())?;
        flow.wait_echoes(5)?;
    }

    // A VPN puts its rule before all others.
    node.ip_batch(&format!("route add default via {GATEWAY} table 100\nrule add table 100\n"))?;
    wait_source(pod.ns(), PARTNER, hub1.address())?;
    drop((flow, node, pod));

    // After a reboot, the first pod starts while no other node is reachable.
    a.power_off()?;
    lab.cut(&[a], &[hub1, hub2])?;
    a.power_on()?;
    a.resume()?;
    let pod = a.pod_in("billing")?;
    Probe::tcp(pod.ns(), PARTNER).ensure_blocked()?;
    let flow = Flow::udp(pod.ns(), PARTNER, INTERVAL)?;
    lab.heal()?;
    flow.wait_echoes(5)?;
    witness.ensure_only(&[hub1, hub2])?;

    // Without the route, the flow gets its node's address, and never shows the pod's own.
    let witness = Witness::start(lab, "ip")?;
    a.route("remove default --from billing")?;
    flow.wait_echoes(5)?;
    ensure_source(pod.ns(), PARTNER, a.address())?;
    witness.ensure_only(&[a, hub1, hub2])
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_deleted_rules_and_reboots_leak_nothing() {
    run_in_lab(|lab| never_leaks(lab, &[PLAINTEXT]));
    run_in_lab(|lab| never_leaks(lab, &[]));
}

#[test]
#[ignore = "needs root: make test"]
fn flushed_ruleset_without_an_agent_leaks_nothing() {
    run_in_lab(|lab| {
        let mesh = ExitMesh::new(lab, &[PLAINTEXT])?;
        let ExitMesh { a, hub1, .. } = &mesh;
        mesh.route_billing()?;
        let witness = Witness::start(lab, "ip")?;
        let pod = a.pod_in("billing")?;
        ensure!(Probe::udp(pod.ns(), PARTNER).reply()?.is_some());
        a.stop_agent()?;
        ensure_source(pod.ns(), PARTNER, hub1.address())?;
        a.ns()?.run("nft flush ruleset")?;
        Probe::tcp(pod.ns(), PARTNER).ensure_dropped()?;
        witness.ensure_only(&[hub1])
    });
}
