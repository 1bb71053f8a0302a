//! The next exit node takes over in time when one fails, and never when an agent restarts.
#![expect(clippy::print_stdout, reason = "the times are of interest")]

use std::time::Duration;

use anyhow::{Result, ensure};
use weave_netns::exits::{
    ExitMesh, LAN, Lan, PARTNER, PLAINTEXT, PRINTER, Witness, ensure_source, wait_source,
};
use weave_netns::lab::GATEWAY;
use weave_netns::probe::{Flow, PORT, Probe, Server};
use weave_netns::wait::{ensure_at_most, eventually, throughout};
use weave_netns::{Lab, run_in_lab};

use super::INTERVAL;

const MAX_FAILOVER: Duration = Duration::from_secs(5);

fn fails_over(lab: &Lab, flags: &[&str]) -> Result<()> {
    let mesh = ExitMesh::new(lab, flags)?;
    let ExitMesh { a, hub1, hub2, .. } = &mesh;
    let pod = a.pod_in("billing")?;
    mesh.route_billing()?;
    let witness = Witness::start(lab, "ip")?;
    let survives = |failure: &str, cause: &dyn Fn() -> Result<()>| {
        let flow = Flow::udp(pod.ns(), PARTNER, INTERVAL)?;
        flow.wait_echoes(5)?;
        cause()?;
        flow.wait_echoes(25)?;
        let gap = flow.finish()?.longest_gap;
        println!("{failure}: {gap:?}");
        ensure_at_most(MAX_FAILOVER, failure, gap)
    };

    survives("the loss of a route", &|| hub1.ns()?.ip("route del default").map(drop))?;
    a.wait_route("default", Some("hub2"), &["not_serving", "ready"])?;
    hub1.ns()?.ip(&format!("route add default via {GATEWAY}"))?;
    a.wait_route("default", Some("hub2"), &["ready", "ready"])?;

    // The choice outlasts a restart of the pod's own agent.
    a.kill_agent()?;
    a.resume()?;
    a.wait_route("default", Some("hub2"), &["ready", "ready"])?;
    wait_source(pod.ns(), PARTNER, hub2.address())?;

    survives("the loss of power", &|| hub2.power_off())?;
    a.wait_route("default", Some("hub1"), &["ready", "unreachable"])?;
    ensure_source(pod.ns(), PARTNER, hub1.address())?;

    hub1.power_off()?;
    a.wait_route("default", None, &["unreachable", "unreachable"])?;
    Probe::tcp(pod.ns(), PARTNER).ensure_refused()?;
    hub2.power_on()?;
    hub2.resume()?;
    wait_source(pod.ns(), PARTNER, hub2.address())?;
    witness.ensure_only(&[hub1, hub2])
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_next_exit_takes_over_within_five_seconds() {
    run_in_lab(|lab| fails_over(lab, &[PLAINTEXT]));
    run_in_lab(|lab| fails_over(lab, &[]));
}

#[test]
#[ignore = "needs root: make test"]
fn timed_exit_withdraws_when_its_lan_is_lost() {
    run_in_lab(|lab| {
        let ExitMesh { a, hub1, hub2, .. } = &ExitMesh::new(lab, &[])?;
        let lans = [Lan::behind(hub1)?, Lan::behind(hub2)?];
        let pod = a.pod("web")?;
        a.route(&format!("add {LAN} --via hub1,hub2"))?;
        a.wait_route(LAN, Some("hub1"), &["ready", "ready"])?;
        let flow = Flow::udp(pod.ns(), PRINTER, INTERVAL)?;
        flow.wait_echoes(5)?;

        lans[0].printer.ip("link set eth0 down")?;
        a.wait_route(LAN, Some("hub2"), &["not_serving", "ready"])?;
        flow.wait_echoes(5)?;
        ensure_at_most(MAX_FAILOVER, "the loss of a carrier", flow.finish()?.longest_gap)?;

        // The node's default route does not count as a way to that network.
        hub2.ns()?.ip("addr flush dev office")?;
        a.wait_route(LAN, None, &["not_serving", "not_serving"])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn exit_that_has_lost_its_rules_is_replaced() {
    run_in_lab(|lab| {
        let mesh = ExitMesh::new(lab, &[PLAINTEXT])?;
        mesh.route_billing()?;
        mesh.hub1.stop_agent()?;
        mesh.hub1.ns()?.run("nft flush ruleset")?;
        mesh.a.wait_route("default", Some("hub2"), &["not_serving", "ready"])
    });
}

/// `pause` is how long the exit node has no agent.
fn survives_restarts(lab: &Lab, flags: &[&str], pause: Duration) -> Result<()> {
    let mesh = ExitMesh::new(lab, &[flags, &["--handover"]].concat())?;
    let ExitMesh { a, hub1, hub2, .. } = &mesh;
    let pod = a.pod_in("billing")?;
    mesh.route_billing()?;
    let witness = Witness::start(lab, "ip")?;
    let flow = Flow::tcp(pod.ns(), PARTNER, INTERVAL)?;

    hub1.stop_agent()?;
    if !pause.is_zero() {
        throughout(pause, "the kernel forwards alone", || ensure_source(pod.ns(), PARTNER, hub1.address()))?;
    }
    hub1.resume()?;
    flow.wait_echoes(25)?;
    hub1.kill_agent()?;
    hub1.resume()?;
    flow.wait_echoes(25)?;
    let _predecessor = hub1.launch_successor(&["--handover"])?;
    eventually("the successor serves the node", || hub1.probe_startup())?;
    flow.wait_echoes(25)?;

    // A default route leaves the other nodes alone, also before the agent has reached them again.
    let _server = Server::start(&*hub2.ns()?, "hub2", PORT)?;
    let to_node = Flow::tcp(pod.ns(), (hub2.address(), PORT).into(), INTERVAL)?;
    a.stop_agent()?;
    a.resume()?;
    flow.wait_echoes(25)?;
    to_node.wait_echoes(25)?;

    a.wait_route("default", Some("hub1"), &["ready", "ready"])?;
    ensure!(flow.finish()?.lost == 0);
    witness.ensure_only(&[hub1])
}

#[test]
#[ignore = "needs root: make test"]
fn exit_without_an_agent_keeps_its_connections_over_vxlan() {
    run_in_lab(|lab| survives_restarts(lab, &[PLAINTEXT], MAX_FAILOVER + Duration::from_secs(1)));
}

#[test]
#[ignore = "needs root: make test"]
fn timed_restart_of_an_encrypting_exit_causes_no_failover() {
    run_in_lab(|lab| survives_restarts(lab, &[], Duration::ZERO));
}
