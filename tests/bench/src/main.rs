//! `make bench`: compares weave with reference networks and budgets.
//!
//! In each round, weave and the reference are measured right after each other, in changing order. So a machine that is slow
//! for a while affects both. A value is the median of the rounds. A ratio is the median of the rounds' ratios, weave /
//! reference. A budget is a fixed reference. The results are printed and written to `target/bench.json`.

#![expect(clippy::print_stdout, reason = "a command-line program")]

mod attachment;
mod configuration;
mod dataplane;
mod docker;
mod domains;
mod exits;
mod flow_log;
mod full_node;
mod idle;
mod members;
mod multicast;
mod peers;
mod policies;
mod ports;
mod rows;
mod sizes;
mod tables;
mod tunnels;
mod updates;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use weave_netns::lab::error_chain;
use weave_netns::settings::Settings;

use dataplane::Measurement;
use rows::Row;
use tunnels::Group;

/// What to measure and how often.
#[derive(Debug, Clone)]
struct Plan {
    rounds: usize,
    parts: Vec<Part>,
    output: PathBuf,
}

/// A part of the bench.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    /// The hand-made network against the underlay. Needs no agent.
    HandMade,
    /// Weave against the hand-made network.
    DataPlane(&'static [Measurement]),
    /// ADD and DEL against the standard plugins.
    Attachment,
    /// ADD, DEL and commands next to many containers against few.
    FullNode,
    /// `docker run` next to many containers against few, and against Docker's own bridge.
    Docker,
    /// Many separate networks against few.
    Networks,
    /// Many published ports against few.
    Ports,
    /// Many routes and policies of a locked mesh against few.
    Configuration,
    /// Commands in a locked mesh of many nodes against few.
    Members,
    /// The readers of a large flow log against those of a small one.
    FlowReaders,
    /// An idle agent against its budgets.
    Idle,
    /// Changes to nftables against their budgets.
    Tables,
    /// Network policies against budgets, and against no policies.
    Policies,
    /// The flow log against agents without one.
    FlowLog,
    /// Lookups of pods whose policies have domain names, against budgets.
    Domains,
    /// Multicast against a VXLAN that floods.
    Multicast,
    /// Tunnels in user space against fastdp.
    Tunnels(Vec<Group>),
    /// A stream through an exit node against one to a pod on that node, and the failover of many routes against few.
    Exits,
    /// The pause of encrypted packets at an update, against its budget.
    Updates,
    /// Weave against wireguard-go, Nebula and Docker Swarm's overlay.
    Peers,
}

const HELP: &str = "\
usage: bench [--rounds N] [--output FILE] [PART…]

parts: handmade   the hand-made network against the underlay (needs no agent; not among the defaults)
       dataplane  TCP, UDP and round trips against the hand-made network; subsets: dataplane:streams,
                  dataplane:floods, dataplane:trips, dataplane:connections
       cni        ADD and DEL against Debian's bridge and host-local plugins
       full-node  ADD, DEL, DNS lookups, commands and a restart with 1,000 containers against 100
       docker     `docker run` with 100 containers against 10, and against Docker's bridge
                  (not among the defaults)
       networks   new connections, ADD and DEL with 100 separate networks against 10
       ports      new connections and ADD with 1,000 published ports against 100
       config     routes, `weave apply` and `weave export` with 60 routes and 300 policies against 6 and 30
       members    commands, a join, a gateway and a new secret in a locked mesh of 20 nodes against 2
       readers    `weave flows`, the map, and suggested policies with 3,000 flows against 300
       tunnels    sleeve, quic and relay against fastdp; subsets:
                  tunnels:streams, tunnels:floods, tunnels:trips, tunnels:calls,
                  tunnels:ipv6 (IPv6 against IPv4, by fastdp and sleeve),
                  tunnels:over-tcp (quic over TCP against quic)
       peers      sleeve against wireguard-go and Nebula, and fastdp against Docker Swarm's overlay
                  (not among the defaults)
       multicast  packets to a group against a hand-made VXLAN that floods
       tables     changes to nftables against their budgets
       policies   1,000 network policies for 10,000 pods against budgets, and against no policies
       flows      the flow log against agents without one; its memory and disk against budgets
       domains    DNS lookups under a policy with domain names against budgets
       exits      a stream through an exit node against one to a pod on that node; a failover of 60 routes against 6
       updates    the pause of encrypted packets at a restart, a handover and `weave set`
       rest       memory and processor time of an idle agent against budgets";

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("The bench failed: {}", error_chain(&error));
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    if std::env::args().skip(1).any(|argument| argument == "--help" || argument == "-h") {
        println!("{HELP}");
        return Ok(());
    }
    let plan = plan(std::env::args().skip(1))?;
    let settings = Settings::read()?;
    let mut rows: Vec<Row> = Vec::new();
    for part in &plan.parts {
        let measured = match part {
            Part::HandMade => dataplane::hand_made(&settings, plan.rounds),
            Part::DataPlane(measurements) => dataplane::ours(&settings, plan.rounds, measurements),
            Part::Attachment => attachment::measure(&settings, plan.rounds),
            Part::FullNode => full_node::measure(&settings, plan.rounds),
            Part::Docker => docker::measure(&settings, plan.rounds),
            Part::Networks => full_node::measure_networks(&settings, plan.rounds),
            Part::Ports => ports::measure(&settings, plan.rounds),
            Part::Configuration => configuration::measure(&settings, plan.rounds),
            Part::Members => members::measure(&settings, plan.rounds),
            Part::FlowReaders => flow_log::measure_readers(&settings, plan.rounds),
            Part::Multicast => multicast::measure(&settings, plan.rounds),
            Part::Peers => peers::measure(&settings, plan.rounds),
            Part::Exits => exits::measure(&settings, plan.rounds),
            Part::Updates => updates::measure(&settings, plan.rounds),
            Part::Idle => idle::measure(&settings, plan.rounds),
            Part::Tables => tables::measure(&settings, plan.rounds),
            Part::Policies => policies::measure(&settings, plan.rounds),
            Part::FlowLog => flow_log::measure(&settings, plan.rounds),
            Part::Domains => domains::measure(&settings, plan.rounds),
            Part::Tunnels(groups) => tunnels::measure(&settings, plan.rounds, groups),
        };
        rows.extend(measured.with_context(|| format!("measuring {part:?}"))?);
    }
    println!("{}", rows::table(&rows));
    std::fs::write(&plan.output, rows::json(&rows))
        .with_context(|| format!("writing {}", plan.output.display()))?;
    println!("The results are in {}.", plan.output.display());
    Ok(())
}

fn plan(mut arguments: impl Iterator<Item = String>) -> Result<Plan> {
    let mut plan = Plan { rounds: 7, parts: Vec::new(), output: PathBuf::from("target/bench.json") };
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--rounds" => {
                let count = arguments.next().context("--rounds needs a number")?;
                plan.rounds = count.parse().with_context(|| format!("--rounds {count} is not a number"))?;
            }
            "--output" => plan.output = arguments.next().context("--output needs a file")?.into(),
            "handmade" => plan.parts.push(Part::HandMade),
            "dataplane" => plan.parts.push(Part::DataPlane(&Measurement::ALL)),
            "cni" => plan.parts.push(Part::Attachment),
            "full-node" => plan.parts.push(Part::FullNode),
            "docker" => plan.parts.push(Part::Docker),
            "networks" => plan.parts.push(Part::Networks),
            "ports" => plan.parts.push(Part::Ports),
            "config" => plan.parts.push(Part::Configuration),
            "members" => plan.parts.push(Part::Members),
            "readers" => plan.parts.push(Part::FlowReaders),
            "multicast" => plan.parts.push(Part::Multicast),
            "peers" => plan.parts.push(Part::Peers),
            "exits" => plan.parts.push(Part::Exits),
            "updates" => plan.parts.push(Part::Updates),
            "rest" => plan.parts.push(Part::Idle),
            "tables" => plan.parts.push(Part::Tables),
            "policies" => plan.parts.push(Part::Policies),
            "flows" => plan.parts.push(Part::FlowLog),
            "domains" => plan.parts.push(Part::Domains),
            "tunnels" => plan.parts.push(Part::Tunnels(Group::ALL.to_vec())),
            other => {
                plan.parts.push(subset(other).with_context(|| format!("unknown part {other:?}\n{HELP}"))?)
            }
        }
    }
    if plan.parts.is_empty() {
        let tunnels = Part::Tunnels(Group::ALL.to_vec());
        plan.parts = vec![
            Part::DataPlane(&Measurement::ALL),
            tunnels,
            Part::Multicast,
            Part::Attachment,
            Part::FullNode,
            Part::Networks,
            Part::Ports,
            Part::Configuration,
            Part::Members,
            Part::FlowReaders,
            Part::Tables,
            Part::Policies,
            Part::FlowLog,
            Part::Domains,
            Part::Exits,
            Part::Updates,
            Part::Idle,
        ];
    }
    Ok(plan)
}

/// Returns the subset that `PART:ROWS` names.
fn subset(argument: &str) -> Option<Part> {
    match argument.split_once(':')? {
        ("dataplane", rows) => Measurement::named(rows).map(Part::DataPlane),
        ("tunnels", rows) => Group::named(rows).map(|group| Part::Tunnels(vec![group])),
        _ => None,
    }
}
