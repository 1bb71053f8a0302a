//! The method `sleeve` on the port of the links.

use std::time::Duration;

use anyhow::{Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::pair::{MAX_SWITCH_GAP, PASSWORD, Pair, PathKind};
use weave_netns::probe::Flow;
use weave_netns::wait::ensure_at_most;
use weave_netns::{AgentOptions, eventually, run_in_lab};

/// Waits until each node receives records with packets from this port.
fn wait_records(pair: &Pair, source_ports: [u16; 2]) -> Result<()> {
    for (host, port) in pair.hosts.iter().zip(source_ports) {
        // Next to QUIC, records need another time to live, or a network card's GRO joins the two.
        let ttl = if port == 6785 { 64 } else { 65 };
        let filter = format!("ip[8] = {ttl} and udp src port {port} and udp[8] & 0xfe = 0x10");
        let records = Capture::inbound(&*host.ns()?, UPLINK, &filter)?;
        eventually(&format!("records come from port {port}"), || {
            pair.ensure_reachable()?;
            ensure!(!records.lines().is_empty(), "{} has received none", host.name());
            Ok(())
        })?;
    }
    pair.wait_path_alive(PathKind::Sleeve)
}

#[test]
#[ignore = "needs root: make test"]
fn timed_sleeve_takes_the_link_port_while_its_own_is_blocked() {
    run_in_lab(|lab| {
        let pair = Pair::new(lab, PathKind::Sleeve)?;
        let flow = Flow::udp(pair.one.ns(), pair.other.service(), Duration::from_millis(20))?;
        wait_records(&pair, [6785; 2])?;
        lab.add_rules("block", &format!("ip saddr {} udp dport 6785 drop", pair.hosts[0].address()))?;
        wait_records(&pair, [6783; 2])?;
        pair.transfer(4 << 20)?;
        lab.remove_rules("block")?;
        wait_records(&pair, [6785; 2])?;
        ensure_at_most(MAX_SWITCH_GAP, "the outage", flow.finish()?.longest_gap)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn one_open_port_carries_sleeve_after_restarts_without_a_warning() {
    run_in_lab(|lab| {
        lab.add_rules("block", "udp dport { 6784, 6785 } drop")?;
        let (a, b) = (lab.host("a")?, lab.host("b")?);
        a.launch(&AgentOptions::founder(2, &[]).flag(PASSWORD))?;
        b.launch(
            &AgentOptions::founder(2, &[])
                .flags(&[PASSWORD, "--port=7000"])
                .flag(&format!("{}:6783", a.address())),
        )?;
        let pair = Pair::from_hosts(vec![a, b])?;
        let (a, ports) = (&pair.hosts[0], [7000, 6783]);
        wait_records(&pair, ports)?;
        // This starts the packet threads again, while the links' socket stays.
        a.ns()?.ip("link del weave-tun")?;
        wait_records(&pair, ports)?;
        a.kill_agent()?;
        a.relaunch()?;
        wait_records(&pair, ports)?;
        pair.transfer(4 << 20)?;
        eventually("the status has no problem", || {
            let problems = &a.status(&[])?["problems"];
            ensure!(problems.as_array().is_some_and(Vec::is_empty), "{problems}");
            Ok(())
        })
    });
}
