//! Pods connect although a NIC damages the packets that use its offloads.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::faulty_card::{FaultyCard, WrongChecksums};
use weave_netns::host::UPLINK;
use weave_netns::probe::Flow;
use weave_netns::wait::{throughout, until, within};
use weave_netns::{Host, Lab, Pair, PathKind, eventually, run_in_lab};

/// Agents test the offloads of a path with traffic every five seconds, and repeat a test that fails.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(15);
const TURNED_OFF: &str = "the NIC eth0 damages VXLAN packets";

fn has_offload(host: &Host, device: &str) -> Result<bool> {
    Ok(host.ns()?.run(&format!("ethtool -k {device}"))?.contains("tx-checksumming: on"))
}

fn warnings(host: &Host) -> Result<String> {
    Ok(host.status(&[])?["warnings"].to_string())
}

fn wait_for_warning(host: &Host, text: &str) -> Result<()> {
    eventually(text, || {
        let warnings = warnings(host)?;
        ensure!(warnings.contains(text), "{warnings}");
        Ok(())
    })
}

fn wait_for_no_warning(host: &Host) -> Result<()> {
    eventually("the warning ends", || {
        let warnings = warnings(host)?;
        ensure!(!warnings.contains("damages"), "{warnings}");
        Ok(())
    })
}

fn start_traffic(pair: &Pair) -> Result<Flow> {
    Flow::udp(pair.one.ns(), pair.other.service(), Duration::from_millis(20))
}

/// A veth passes a packet on whole that it should segment, so the underlay can drop exactly these.
fn break_segmentation(lab: &Lab, host: &Host) -> Result<()> {
    lab.add_rules("nic", &format!("ip saddr {} meta length > 1514 drop", host.address()))
}

#[test]
#[ignore = "needs root: make test"]
fn timed_wrong_inner_checksums_turn_the_own_offload_off_for_good() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        let host = &pair.hosts[0];
        let peer = &pair.hosts[1];
        // The card is also in the way of the peer's packets.
        peer.ns()?.run(&format!("ethtool -K {UPLINK} tx off tso off gso off tx-udp-segmentation off"))?;
        let _card = FaultyCard::insert(lab, host, WrongChecksums::Inner)?;
        let _traffic = start_traffic(&pair)?;
        within(REPAIR_TIMEOUT, "the pods connect", || pair.ensure_reachable())?;
        wait_for_warning(host, TURNED_OFF)?;
        pair.transfer(1 << 20)?;
        pair.ensure_methods(["fastdp"; 2])?;
        ensure!(has_offload(host, UPLINK)? && has_offload(peer, "weave-vx")?, "another device has changed");

        host.kill_agent()?;
        host.relaunch()?;
        throughout(Duration::from_secs(2), "the pods stay connected", || pair.ensure_reachable())?;
        wait_for_warning(host, TURNED_OFF)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn broken_segmentation_is_avoided_until_the_operator_repairs_it() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        let host = &pair.hosts[0];
        let _traffic = start_traffic(&pair)?;
        break_segmentation(lab, host)?;
        wait_for_warning(host, TURNED_OFF)?;
        pair.transfer(32 << 20)?;
        let shortcut = || Ok(host.status(&[])?["node"]["flow_cache"]["shortcut"].take());
        // The agent reads the counters once per second, together with the reason.
        let before = until("the shortcut has ended", shortcut, |shortcut| shortcut["reason"].is_string())?;
        pair.transfer(32 << 20)?;
        let after = shortcut()?;
        ensure!(
            after["sent"] == before["sent"],
            "the shortcut uses the NIC's offloads: {before}, then {after}"
        );

        lab.remove_rules("nic")?;
        host.ns()?.run("ethtool -K weave-vx tx on")?;
        wait_for_no_warning(host)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn encrypted_packets_avoid_broken_udp_segmentation() {
    run_in_lab(|lab| check_broken_udp_segmentation(lab, PathKind::Sleeve, "sleeve"));
}

#[test]
#[ignore = "needs root: make test"]
fn quic_avoids_broken_udp_segmentation() {
    run_in_lab(|lab| check_broken_udp_segmentation(lab, PathKind::Quic, "quic"));
}

fn check_broken_udp_segmentation(lab: &Lab, path: PathKind, method: &str) -> Result<()> {
    const WARNING: &str = "the NIC eth0 damages UDP packets";
    let pair = Pair::new(lab, path)?;
    let host = &pair.hosts[0];
    let _traffic = start_traffic(&pair)?;
    break_segmentation(lab, host)?;
    wait_for_warning(host, WARNING)?;
    pair.transfer(8 << 20)?;
    pair.ensure_methods([method; 2])?;

    // The NIC is healthy now, so only the saved result can cause the warning.
    lab.remove_rules("nic")?;
    host.kill_agent()?;
    host.relaunch()?;
    wait_for_warning(host, WARNING)?;

    let warning = warnings(host)?;
    let (_, advice) = warning.split_once("then remove ").context("the warning names no file")?;
    std::fs::remove_file(advice.split(' ').next().unwrap_or_default())?;
    host.kill_agent()?;
    host.relaunch()?;
    eventually("the pods connect", || pair.ensure_reachable())?;
    wait_for_no_warning(host)
}

#[test]
#[ignore = "needs root: make test"]
fn udp_segmentation_stays_off_for_a_new_tunnel_device() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Sleeve)?;
        let host = &pair.hosts[0];
        let _traffic = start_traffic(&pair)?;
        break_segmentation(lab, host)?;
        wait_for_warning(host, "damages UDP packets")?;
        pair.transfer(8 << 20)?;
        // With a healthy NIC, no further test of the agent turns the segmentation off again.
        lab.remove_rules("nic")?;

        let node = host.ns()?;
        node.ip("link del weave-tun")?;
        pair.wait_reachable("the agent has created the device again")?;
        let batches =
            Capture::start(&node, UPLINK, &format!("src host {} and greater 1515", host.address()))?;
        pair.transfer(1 << 20)?;
        let seen = batches.finish()?;
        ensure!(seen.is_empty(), "the NIC has to segment {} packets", seen.len());
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn agents_connect_although_segmentation_is_broken_from_their_start() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Quic)?;
        let first = &pair.hosts[0];
        let second = &pair.hosts[1];
        lab.add_rules("nic", "meta length > 1514 drop")?;
        for host in [first, second] {
            host.kill_agent()?;
            host.relaunch()?;
        }
        eventually("the pods connect", || pair.ensure_reachable())?;
        // An agent's first test of the path may end without a result. Only traffic makes it test again.
        let _traffic = start_traffic(&pair)?;
        wait_for_warning(first, "damages UDP packets")?;
        wait_for_warning(second, "damages UDP packets")?;
        pair.transfer(8 << 20).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn timed_path_that_drops_all_tcp_is_replaced_while_that_lasts() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Fastdp)?;
        let _traffic = start_traffic(&pair)?;
        // These are the EtherType and the IP protocol of the inner packet.
        lab.add_rules("inspection", "udp dport 6784 @th,224,16 0x0800 @th,312,8 6 drop")?;
        within(REPAIR_TIMEOUT, "the pods connect", || pair.ensure_reachable())?;
        wait_for_warning(&pair.hosts[0], "even without offloads")?;
        ensure!(has_offload(&pair.hosts[0], "weave-vx")?, "the offload stays off in vain");

        lab.remove_rules("inspection")?;
        eventually("VXLAN is back", || pair.ensure_methods(["fastdp"; 2]))?;
        wait_for_no_warning(&pair.hosts[0])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn packet_loss_leaves_the_offloads_on() {
    run_in_lab(|lab| check_packet_loss(lab, PathKind::Fastdp));
}

#[test]
#[ignore = "needs root: make test"]
fn packet_loss_leaves_the_offloads_of_quic_on() {
    run_in_lab(|lab| check_packet_loss(lab, PathKind::Quic));
}

fn check_packet_loss(lab: &Lab, path: PathKind) -> Result<()> {
    let pair = Pair::new(lab, path)?;
    let _traffic = start_traffic(&pair)?;
    lab.lose(20, &[&pair.hosts[0]], &[&pair.hosts[1]])?;
    weave_netns::wait::pause(Duration::from_secs(10));
    for host in &pair.hosts {
        let warnings = warnings(host)?;
        ensure!(has_offload(host, "weave-vx")? && !warnings.contains("damages"), "{warnings}");
    }
    Ok(())
}
