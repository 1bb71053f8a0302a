//! A large mesh that requires encryption has few links, and opens sessions without losing a packet.
#![expect(clippy::print_stdout, reason = "the times are of interest")]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::lab::others;
use weave_netns::pair::{BLOCK_SLEEVE, PASSWORD};
use weave_netns::wait::pause;
use weave_netns::{AgentOptions, Host, Pod, eventually, probe, run_in_lab};

const NODES: usize = 35;
/// So many nodes make the first split. The others get addresses from them.
const FOUNDERS: usize = 3;
/// Unencrypted packets on an uplink: those of fastdp, and those of pods without a tunnel.
const UNENCRYPTED: &str = "udp port 6784 or net 10.32.0.0/12";
/// How the status explains a path without a session.
const NO_SESSION: &str = "encryption required, the first packet opens a session";

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_timed_large_encrypted_mesh_has_few_links_and_loses_no_first_packet() {
    run_in_lab(|lab| {
        let hosts: Vec<_> =
            (0..NODES).map(|number| lab.host(&format!("n{number}"))).collect::<Result<_>>()?;
        launch(&hosts)?;
        let all =
            hosts.iter().map(|host| Ok((host, idle_peers(host, &hosts)?))).collect::<Result<Vec<_>>>()?;
        let (sender, idle) = all.into_iter().max_by_key(|(_, idle)| idle.len()).context("no nodes")?;
        ensure!(idle.len() >= 8, "only {} peers have no link and no session", idle.len());
        let unencrypted = Capture::start(&*sender.ns()?, UPLINK, UNENCRYPTED)?;
        let from = sender.pod("from")?;
        let pods: Vec<Pod> = idle[..6].iter().map(|host| host.pod("to")).collect::<Result<_>>()?;
        // A new pod may make its node ask for more addresses. The others need a moment to learn of that.
        pause(Duration::from_secs(1));
        for to in &pods[..5] {
            ping_once(&from, to).context("the first packet")?;
        }
        let linked = linked_names(sender)?;
        ensure!(idle[..5].iter().any(|host| !linked.contains(host.name())), "the packets have caused links");
        ensure!(idle_peers(sender, &hosts)?.len() >= 2, "peers without traffic have sessions");

        for (restarted, to) in [(idle[0], &pods[0]), (&**sender, &pods[1])] {
            restarted.kill_agent()?;
            restarted.relaunch()?;
            let start = Instant::now();
            eventually("the pods connect after a restart", || probe::ping(from.ns(), to.address()))?;
            println!("the pods connect {:.1?} after the restart of {}", start.elapsed(), restarted.name());
        }

        let ends = format!("{{ {}, {} }}", sender.address(), idle[5].address());
        lab.add_rules("sleeve", &format!("ip saddr {ends} ip daddr {ends} {BLOCK_SLEEVE}"))?;
        let start = Instant::now();
        eventually("the pods connect without sleeve", || probe::ping(from.ns(), pods[5].address()))?;
        println!("another path carries packets after {:.1?}", start.elapsed());
        let seen = unencrypted.finish()?;
        ensure!(seen.is_empty(), "unencrypted packets: {seen:?}");
        Ok(())
    });
}

/// Starts all agents, and waits until they have all routes and few links.
fn launch(hosts: &[Arc<Host>]) -> Result<()> {
    let start = Instant::now();
    for (number, host) in hosts.iter().enumerate() {
        let targets = others(hosts, host);
        let options = if number < FOUNDERS {
            AgentOptions::founder(FOUNDERS, &targets)
        } else {
            AgentOptions::with_peers(&targets).flag("--ipalloc-init=observer")
        };
        host.launch(&options.flag(PASSWORD))?;
    }
    hosts.iter().try_for_each(|host| wait_for_routes(host))?;
    eventually("most pairs have no link", || {
        let links: usize = hosts.iter().map(|host| Ok(linked_names(host)?.len())).sum::<Result<_>>()?;
        ensure!(links <= 18 * NODES, "{links} ends of links");
        println!("{NODES} agents have all routes and {} links after {:.1?}", links / 2, start.elapsed());
        Ok(())
    })
}

fn wait_for_routes(host: &Host) -> Result<()> {
    eventually(&format!("{} has routes to all others", host.name()), || {
        let peers = host.status(&["peers"])?;
        let routes =
            peers.as_array().into_iter().flatten().filter(|it| it["method"]["name"] == "sleeve").count();
        ensure!(routes == NODES - 1, "it has routes to {routes}");
        Ok(())
    })
}

/// Returns the host names of a node's neighbours.
fn linked_names(host: &Host) -> Result<BTreeSet<String>> {
    let connections = host.status(&["connections"])?;
    let up = connections.as_array().into_iter().flatten().filter(|it| it["state"] == "established");
    Ok(up.filter_map(|it| Some(it["nickname"].as_str()?.to_owned())).collect())
}

/// Returns the nodes with which `host` has no link and no session.
fn idle_peers<'a>(host: &Host, hosts: &'a [Arc<Host>]) -> Result<Vec<&'a Host>> {
    let peers = host.status(&["peers"])?;
    let idle = peers.as_array().into_iter().flatten().filter(|peer| peer["method"]["reason"] == NO_SESSION);
    let idle = idle.filter(|peer| peer["method"]["session"].is_null());
    Ok(idle
        .filter_map(|peer| hosts.iter().find(|it| peer["nickname"] == it.name()))
        .map(|it| &**it)
        .collect())
}

/// Sends a single ping. It waits as long for the reply as a packet waits for a session.
fn ping_once(from: &Pod, to: &Pod) -> Result<()> {
    let output = from.ns().run(&format!("ping -n -q -c 1 -W 3 {}", to.address()))?;
    println!("first packet: {}", output.trim().lines().last().unwrap_or_default());
    Ok(())
}
