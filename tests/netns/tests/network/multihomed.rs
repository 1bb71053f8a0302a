//! Nodes with several addresses: peers dial one, and the kernel sends tunnel packets from another.

use std::time::Duration;

use anyhow::{Result, ensure};
use weave_netns::host::UPLINK;
use weave_netns::lab::others;
use weave_netns::probe::{self, Flow};
use weave_netns::wait::throughout;
use weave_netns::{AgentOptions, eventually, run_in_lab};

/// The time between two packets of a flow.
const INTERVAL: Duration = Duration::from_millis(20);
/// Limit for the packets that a flow loses until peers accept a new source address.
const MAX_LOST: u64 = 25;
/// The address that b sends from after its first one is deleted.
const NEXT: &str = "172.30.0.112";
/// An address of b that peers dial, and that the kernel does not send from.
const SECOND: &str = "172.30.0.102";
/// The addresses of b, c and d that a dials. d listens only on this address.
const DIALED: [&str; 3] = [SECOND, "fd30::103", "172.30.0.104"];

#[test]
#[ignore = "needs root: make test"]
fn timed_nodes_use_fastdp_from_addresses_that_peers_did_not_dial() {
    run_in_lab(|lab| {
        let hosts =
            ["a", "b", "c", "d"].map(|name| lab.host(name)).into_iter().collect::<Result<Vec<_>>>()?;
        for (index, host) in (1..).zip(&hosts) {
            host.ns()?.ip(&format!("addr add fd30::{index}/64 dev {UPLINK} nodad"))?;
        }
        let (a, b) = (&hosts[0], &hosts[1]);
        b.ns()?.ip(&format!("addr add {NEXT}/24 dev {UPLINK}"))?;
        let founder = AgentOptions::founder(hosts.len(), &[]);
        for (host, dialed) in hosts[1..].iter().zip(DIALED) {
            let length = if dialed.contains(':') { "64 nodad" } else { "24" };
            host.ns()?.ip(&format!("addr add {dialed}/{length} dev {UPLINK}"))?;
            let only = (host.name() == "d").then(|| format!("--host={dialed}"));
            host.launch(&AgentOptions { flags: only.into_iter().collect(), ..founder.clone() })?;
        }
        a.launch(&AgentOptions { peers: DIALED.map(str::to_owned).into(), ..founder })?;
        hosts.iter().try_for_each(|host| host.wait_ready())?;

        let pods = hosts.iter().map(|host| host.pod("pod")).collect::<Result<Vec<_>>>()?;
        for pod in &pods[1..] {
            eventually("the pods connect", || probe::ping(pods[0].ns(), pod.address()))?;
        }
        for host in &hosts {
            for peer in others(&hosts, host) {
                host.wait_path_alive(peer, "fastdp")?;
            }
            let drops = host.drops("forged_vxlan")?;
            ensure!(drops == 0, "{} has dropped {drops} packets of its peers", host.name());
        }

        let _server = pods[0].serve()?;
        let flow = Flow::udp(pods[1].ns(), pods[0].service(), INTERVAL)?;
        throughout(Duration::from_secs(1), "the flow runs", || probe::ping(pods[1].ns(), pods[0].address()))?;
        b.ns()?.sysctl("net.ipv4.conf.all.promote_secondaries", "1")?;
        b.ns()?.ip(&format!("addr del {}/24 dev {UPLINK}", b.address()))?;
        let a_second = Duration::from_secs(1);
        weave_netns::wait::pause(a_second);
        throughout(a_second, "the pods connect", || probe::ping(pods[1].ns(), pods[0].address()))?;
        let report = flow.finish()?;
        ensure!(report.lost <= MAX_LOST, "{report:?}");
        ensure!(a.method_to(b)? == "fastdp" && b.method_to(a)? == "fastdp", "another method took over");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn unlinked_nodes_use_fastdp_from_any_source_address() {
    run_in_lab(|lab| {
        let (a, b, c) = (lab.host("a")?, lab.host("b")?, lab.host("c")?);
        for address in [NEXT, SECOND] {
            b.ns()?.ip(&format!("addr add {address}/24 dev {UPLINK}"))?;
        }
        let ends = format!("{NEXT}, {SECOND}, {}, {}", b.address(), c.address());
        lab.add_rules("links", &format!("ip saddr {{ {ends} }} ip daddr {{ {ends} }} udp dport 6783 drop"))?;
        b.launch(&AgentOptions::founder(3, &[]))?;
        c.launch(&AgentOptions::founder(3, &[]))?;
        let peers = vec![SECOND.to_owned(), c.address().to_string()];
        a.launch(&AgentOptions { peers, ..AgentOptions::founder(3, &[]) })?;
        [&a, &b, &c].into_iter().try_for_each(|host| host.wait_ready())?;
        let (one, other) = (b.pod("one")?, c.pod("other")?);
        b.wait_path_alive(&c, "fastdp")?;
        c.wait_path_alive(&b, "fastdp")?;
        probe::ping(one.ns(), other.address())?;

        b.ns()?.sysctl("net.ipv4.conf.all.promote_secondaries", "1")?;
        b.ns()?.ip(&format!("addr del {}/24 dev {UPLINK}", b.address()))?;
        eventually("packets from the new address are accepted", || {
            probe::ping(one.ns(), other.address())?;
            let method = b.method_to(&c)?;
            ensure!(method == "fastdp", "{method}");
            Ok(())
        })
    });
}
