//! The partner sees no packet of a selected pod from another address, whatever happens to the pod's node.

use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::{self, TryRecvError};
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::exits::{ExitMesh, PARTNER, PARTNER6, PLAINTEXT, Witness, ensure_source, wait_source};
use weave_netns::host::UPLINK;
use weave_netns::lab::GATEWAY;
use weave_netns::probe::{Flow, Probe};
use weave_netns::site::add_public_ipv6;
use weave_netns::wait::pause;
use weave_netns::{Host, Lab, Pod, eventually, run_in_lab};

use super::{INTERVAL, IPV6};

/// The kernel reports an unreachable host after three seconds without its MAC address.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(4);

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

/// Sends a datagram from the pod to a new socket of the partner. Returns both sockets.
fn contact(lab: &Lab, pod: &Pod, partner: SocketAddr) -> Result<(UdpSocket, UdpSocket)> {
    let server = lab.underlay().enter(|| UdpSocket::bind((partner.ip(), 0)))??;
    server.set_read_timeout(Some(10 * INTERVAL))?;
    let any = if partner.is_ipv4() { "0.0.0.0" } else { "::" };
    let client = pod.ns().enter(|| UdpSocket::bind((any, 0)))??;
    let (_, sender) = eventually("the partner gets a datagram", || {
        client.send_to(b"x", server.local_addr()?)?;
        Ok(server.recv_from(&mut [0])?)
    })?;
    server.connect(sender)?;
    Ok((client, server))
}

/// Lets the partner keep replying to a pod while that is removed, and while `damage` deletes rules of its node.
fn late_replies_cause_no_error(
    lab: &Lab,
    flags: &[&str],
    damage: impl Fn(&Host) -> Result<()>,
) -> Result<()> {
    let mesh = ExitMesh::new(lab, flags)?;
    let ExitMesh { a, hub1, .. } = &mesh;
    add_public_ipv6(lab, a)?;
    add_public_ipv6(lab, hub1)?;
    lab.underlay().ip(&format!("addr add {}/128 dev lo nodad", PARTNER6.ip()))?;
    mesh.route_billing()?;
    // A bridge without ports would discard the packets that wait for a MAC address.
    let (pod, _other) = (a.pod_in("billing")?, a.pod_in("shop")?);
    let (_client, server) = contact(lab, &pod, PARTNER)?;
    let (_client6, server6) = contact(lab, &pod, PARTNER6)?;
    let node = a.ns()?;
    let to_partner = format!("dst host {} or dst host {}", PARTNER.ip(), PARTNER6.ip());
    let errors = Capture::start(&node, UPLINK, &to_partner)?;

    let (running, is_running) = mpsc::channel::<()>();
    lab.underlay().spawn(move || {
        while is_running.try_recv() == Err(TryRecvError::Empty) {
            // A call fails after an ICMP error, which the capture shows.
            let _ = (server.send(b"x"), server6.send(b"x"));
            pause(INTERVAL / 20);
        }
        Ok(())
    })?;
    pod.detach(a)?;
    pause(INTERVAL);
    damage(a)?;
    let tunnel = if flags.contains(&PLAINTEXT) { "weave-vx" } else { "weave-tun" };
    for partner in [PARTNER, PARTNER6] {
        Capture::inbound(&node, tunnel, &format!("src host {}", partner.ip()))?.wait()?;
    }
    pause(UNREACHABLE_AFTER);
    drop(running);

    let errors = errors.finish()?;
    ensure!(
        errors.is_empty(),
        "the node has sent {} packets to the partner, first {}",
        errors.len(),
        errors[0]
    );
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn replies_to_a_removed_pod_cause_no_error_after_a_later_flush() {
    run_in_lab(|lab| {
        late_replies_cause_no_error(lab, &[IPV6, PLAINTEXT], |host| {
            host.stop_agent()?;
            host.ns()?.run("nft flush ruleset").map(drop)
        })
    });
}

#[test]
#[ignore = "needs root: make test"]
fn replies_to_a_removed_pod_cause_no_error_if_they_find_no_table() {
    run_in_lab(|lab| {
        late_replies_cause_no_error(lab, &[IPV6], |host| {
            eventually("the pod's connections are gone", || {
                ensure!(!host.ns()?.run("conntrack -L")?.contains(&PARTNER.ip().to_string()));
                Ok(())
            })?;
            host.ns()?.run("nft delete table inet weave_routes").map(drop)
        })
    });
}
