//! Weave next to other networks: sleeve against wireguard-go and Nebula, and fastdp against Docker Swarm's overlay.
//!
//! Each network has two nodes with one pod each, on the lab's switch. In a row `…_vs_NAME`, the reference is that other network.

mod busy_node;
mod networks;
mod vpns;

use std::time::Duration;

use anyhow::{Context as _, Result};
use weave_netns::host::UPLINK;
use weave_netns::pair::PASSWORD;
use weave_netns::reorder::ReorderingLink;
use weave_netns::settings::Settings;
use weave_netns::site::{Nat, Site};
use weave_netns::wait::pause;
use weave_netns::{AgentOptions, Host, Lab, measure};

use self::busy_node::BusyNode;
use self::networks::Network;
use crate::idle::run_time;
use crate::rows::{Goal, Row};
use crate::tunnels::{measure_in_turns, set_offload};

/// The goals of sleeve against wireguard-go and against Nebula.
type Goals = [Goal; 2];

/// Sleeve's speed with and without segmentation offload, on a busy node, and on the lossy path.
const LEAD: Goals = [Goal::AtLeast(2.8), Goal::AtLeast(7.0)];
const LEAD_NO_OFFLOAD: Goals = [Goal::AtLeast(1.9), Goal::AtLeast(2.2)];
const LEAD_BUSY: Goals = [Goal::AtLeast(2.8), Goal::AtLeast(8.5)];
const LEAD_LOSSY: Goals = [Goal::AtLeast(0.9); 2];
/// Sleeve's CPU time per bit.
const CPU_SHARE: Goals = [Goal::AtMost(0.35), Goal::AtMost(0.13)];
/// Sleeve's speed on the port of the links in relation to that on its own port.
const ONE_PORT_SHARE: Goal = Goal::AtLeast(0.92);
/// The duration of a stream.
const PERIOD: Duration = Duration::from_millis(1500);
/// The duration of a stream on the lossy path: a hundred round trips.
const LOSSY_PERIOD: Duration = Duration::from_secs(5);
/// The lossy path's delay and loss, in each direction.
const DELAY: Duration = Duration::from_millis(25);
const LOST_PER_THOUSAND: u64 = 5;
/// How long the networks are silent before their idle bytes are counted.
const SETTLE_TIME: Duration = Duration::from_secs(20);

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let site = site_with_hub(&lab)?;
    let sleeve = Network::weave(&lab, "sleeve", &[PASSWORD])?;
    let (wireguard, nebula) = (vpns::wireguard_go(&lab)?, vpns::nebula(&lab)?);
    let (fastdp, swarm) = (Network::weave(&lab, "fastdp", &[])?, Network::swarm(&lab)?);
    let one_port = Network::weave_with_one_port(&lab)?;
    let all = [&sleeve, &wireguard, &nebula, &fastdp, &swarm, &one_port];
    let encrypted = &all[..3];
    for network in all {
        println!("{:<14} {}", network.name, network.version);
    }

    let nodes: Vec<&Host> = all[..5].iter().map(|it| &*it.hosts[0]).chain([&*site.node]).collect();
    let idle = idle_bytes(&lab, &nodes)?;
    let mut rows = compare("idle", "B/min", [Goal::None; 2], &idle);
    rows.push(Row::paired("idle_nat_vs_wireguard_go", "B/min", Goal::None, &idle[5], &idle[1]));

    for (name, offload, goals) in [("tcp1_nooffload", "off", LEAD_NO_OFFLOAD), ("tcp1", "on", LEAD)] {
        for host in all.iter().flat_map(|network| &network.hosts) {
            set_offload((&*host.ns()?, UPLINK), offload)?;
        }
        let speeds = measure_in_turns(rounds, &all, |network| stream(network, PERIOD))?;
        rows.extend(compare(name, "Gb/s", goals, &speeds));
        rows.push(Row::paired(&format!("{name}_one_port"), "Gb/s", ONE_PORT_SHARE, &speeds[5], &speeds[0]));
    }
    rows.extend(compare(
        "cpu_per_gbps",
        "cores",
        CPU_SHARE,
        &measure_in_turns(rounds, encrypted, processor_time)?,
    ));

    let busy = BusyNode::start(&lab, encrypted)?;
    let speeds = measure_in_turns(rounds, &all[..5], |network| stream(network, PERIOD))?;
    drop(busy);
    rows.extend(compare("tcp1_busy", "Gb/s", LEAD_BUSY, &speeds));
    rows.extend(compare("tcp1_lossy", "Gb/s", LEAD_LOSSY, &lossy_streams(&lab, rounds, encrypted)?));
    Ok(rows)
}

/// Makes the rows of one measurement. `values` are those of sleeve, wireguard-go, Nebula, and possibly fastdp and Swarm.
fn compare(name: &str, unit: &'static str, goals: Goals, values: &[Vec<f64>]) -> Vec<Row> {
    let row =
        |other, goal, ours, theirs| Row::paired(&format!("{name}_vs_{other}"), unit, goal, ours, theirs);
    let mut rows = vec![
        row("wireguard_go", goals[0], &values[0], &values[1]),
        row("nebula", goals[1], &values[0], &values[2]),
    ];
    if let [_, _, _, fastdp, swarm, ..] = values {
        rows.push(row("swarm", Goal::None, fastdp, swarm));
    }
    rows
}

fn stream(network: &Network, period: Duration) -> Result<f64> {
    network.wait_ready()?;
    measure::tcp_gigabits(network.path(), 1, period).with_context(|| format!("a stream of {}", network.name))
}

/// Returns how many processors a node's program needs per Gb/s. It is the mean of the sender and the receiver.
fn processor_time(network: &Network) -> Result<f64> {
    let nanoseconds = || network.pids.iter().map(|&pid| run_time(pid)).sum::<Result<f64>>();
    let before = nanoseconds()?;
    let bits = measure::tcp_bytes(network.path(), PERIOD)? * 8.0;
    Ok((nanoseconds()? - before) / 2.0 / bits)
}

/// Starts an agent behind NAT, and its only peer.
fn site_with_hub(lab: &Lab) -> Result<Site> {
    let (hub, site) = (lab.host("hub")?, Site::new(lab, "site", Nat::Dropping)?);
    hub.launch(&AgentOptions::founder(2, &[]).flag(PASSWORD))?;
    site.node.launch(&AgentOptions::founder(2, &[&hub]).flag(PASSWORD))?;
    site.node.wait_path_alive(&hub, "sleeve")?;
    Ok(site)
}

/// Returns the bytes of the frames that each node sends and receives in one minute, as its only round.
fn idle_bytes(lab: &Lab, nodes: &[&Host]) -> Result<Vec<Vec<f64>>> {
    // Otherwise each node would count the router solicitations of all others.
    for host in lab.hosts() {
        host.ns()?.sysctl("net.ipv6.conf.all.disable_ipv6", "1")?;
    }
    lab.underlay().sysctl("net.ipv6.conf.all.disable_ipv6", "1")?;
    let count = |node: &Host| -> Result<f64> {
        let link: serde_json::Value =
            serde_json::from_str(&node.ns()?.ip(&format!("-j -s link show {UPLINK}"))?)?;
        ["rx", "tx"]
            .iter()
            .map(|way| link[0]["stats64"][way]["bytes"].as_f64().context("ip shows no counter"))
            .sum()
    };
    pause(SETTLE_TIME);
    let before: Vec<f64> = nodes.iter().map(|node| count(node)).collect::<Result<_>>()?;
    pause(Duration::from_secs(60));
    nodes.iter().zip(before).map(|(node, before)| Ok(vec![count(node)? - before])).collect()
}

/// Measures streams with delay and loss. Afterwards the networks are cut.
fn lossy_streams(lab: &Lab, rounds: usize, networks: &[&Network]) -> Result<Vec<Vec<f64>>> {
    let impair = |network: &&Network| {
        ReorderingLink::with_delays(lab, &network.hosts[0], |rng| {
            (rng.below(1000) >= LOST_PER_THOUSAND).then_some(DELAY)
        })
    };
    let _links: Vec<_> = networks.iter().map(impair).collect::<Result<_>>()?;
    measure_in_turns(rounds, networks, |network| stream(network, LOSSY_PERIOD))
}
