//! Runs the simulations, and prints each figure when it is known.

use std::time::{Duration, Instant};

use weave_proto::peer::MAX_PEERS;
use weave_sim::gossip_mesh::GossipMesh;
use weave_sim::large_mesh::default_setup;
use weave_sim::lone_peer::LonePeer;
use weave_sim::{World, invariants};

use crate::{Figures, Row};

const MEGA: f64 = 1e6;

/// How long a mesh at rest is measured.
const REST: Duration = Duration::from_secs(60);

/// Prints a figure, with its name for programs and for people.
fn print((name, what): (&str, &str), peers: usize, value: Option<f64>, (goal, unit): (f64, &str)) {
    let row =
        Row { name: format!("sim_{name}"), what: what.to_owned(), peers, value, goal, unit: unit.to_owned() };
    println!("{}", serde_json::json!(Figures { peers, rows: vec![row] }));
}

fn seconds(time: Option<Duration>) -> Option<f64> {
    time.as_ref().map(Duration::as_secs_f64)
}

/// Measures the parts of a mesh whose control planes do not fit into one machine: one whole control plane, and the gossip of all.
pub(crate) fn largest_mesh() {
    // Memory is measured as the growth of the process, so nothing is freed before.
    let (smaller, (mut lone, status)) = (measure_peer(1000, 15.0, 2.0), measure_peer(MAX_PEERS, 80.0, 10.0));
    let at_rest = lone.bytes_in(REST) as f64 / REST.as_secs_f64() / 1000.0;
    print(
        ("router_at_rest", "one control plane at rest, gossip and probes"),
        MAX_PEERS,
        Some(at_rest),
        (3.0, "kB/s"),
    );
    drop((smaller, lone, status));

    let mut mesh = GossipMesh::new(MAX_PEERS, 1);
    let took = seconds(mesh.measure_change(MAX_PEERS / 2, 0));
    print(("gossip_change", "gossip only: one change known by all"), MAX_PEERS, took, (2.0, "s"));
    let took = seconds(mesh.measure_change(MAX_PEERS / 3, 100));
    print(("gossip_change_joins", "gossip only: the same while 100 join"), MAX_PEERS, took, (2.0, "s"));
}

/// Returns the resident memory of this process in bytes.
fn resident_memory() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.trim().strip_suffix(" kB")?;
    Some(kib.parse::<f64>().ok()? * 1024.0)
}

/// Measures one control plane in a described mesh. Returns it with its status.
fn measure_peer(peers: usize, memory_goal: f64, time_goal: f64) -> (LonePeer, impl Sized + use<>) {
    const CHANGES: u32 = 100;
    let before = resident_memory();
    let mut lone = LonePeer::new(peers, 1);
    let (control_plane, now, is_complete) = (&lone.control_plane, lone.now, lone.routes == peers - 1);
    let mut listed = control_plane.peers(None, now);
    listed.iter_mut().for_each(|peer| peer.links = control_plane.topology().links_of(peer.name).into());
    let status = (listed, control_plane.connections(None, now), control_plane.ipam_status(now));
    let memory =
        resident_memory().zip(before).filter(|_| is_complete).map(|(after, before)| (after - before) / MEGA);
    print(
        ("router_memory", "one control plane with its status document"),
        peers,
        memory,
        (memory_goal, "MB"),
    );
    let start = Instant::now();
    (0..CHANGES).for_each(|_| lone.change_two_advertisements());
    let time = is_complete.then_some((start.elapsed() / (2 * CHANGES)).as_secs_f64() * 1000.0);
    print(("router_time", "processor time per changed advertisement"), peers, time, (time_goal, "ms"));
    (lone, status)
}

/// Measures a mesh of whole control planes.
pub(crate) fn whole_mesh(peers: usize) {
    const JOINS: u32 = 4;
    let mut world = World::large(1);
    for _ in 0..peers {
        world.start_next(default_setup());
    }
    let took =
        world.run_to(Duration::from_millis(100), Duration::from_secs(120), |it| it.has_routes(peers - 1));
    print(("cold_start", "cold start of all at once"), peers, seconds(took), (30.0, "s"));

    // The first peer closes its surplus links, shares are balanced, and each peer probes each other one once.
    world.run_to(Duration::from_secs(10), Duration::from_secs(600), |it| it.links(0) <= 18);
    world.run_with_probes(Duration::from_secs(90));
    invariants::rings_agree(&world);
    let cost = world.run_with_probes(REST);
    let at_rest = (cost.bytes() + cost.probes.1) as f64 / REST.as_secs_f64() / peers as f64 / 1000.0;
    print(("at_rest", "at rest, gossip and probes, per peer"), peers, Some(at_rest), (3.0, "kB/s"));

    let costs: Vec<_> = (0..JOINS).map(|_| world.measure_join()).collect();
    costs.iter().for_each(|cost| eprintln!("messages and bytes of a join: {:?}", cost.in_all.sent));
    let mean = |sum: u64| Some(sum as f64 / f64::from(JOINS) / MEGA);
    let (to_joiner, in_all) = (costs.iter().map(|it| it.to_joiner), costs.iter().map(|it| it.in_all.bytes()));
    print(("to_joiner", "bytes to one joiner"), peers, mean(to_joiner.sum()), (2.5, "MB"));
    print(("join", "bytes that one join costs all peers"), peers, mean(in_all.sum()), (5.0, "MB"));

    print(
        ("change", "one change known by all"),
        peers,
        seconds(world.measure_change(peers / 2, 0)),
        (1.0, "s"),
    );
    let took = seconds(world.measure_change(peers / 3, 100));
    print(("change_joins", "one change known by all, while 100 join"), peers, took, (1.0, "s"));
}

/// Measures a hub with sites behind NAT and on TCP.
pub(crate) fn sites(peers: usize) {
    let mut world = World::with_sites(peers, 1);
    // Each periodic message occurs in this time, except those that are hours apart.
    let idle = world.measure_sites(10 * REST) as f64 / MEGA;
    let idle = world.has_routes(peers - 1).then_some(idle);
    print(("site_idle", "the busiest idle site, per day"), peers, idle, (30.0, "MB"));
    let times: Option<Vec<_>> = (1..(peers / 2).min(11))
        .map(|site| world.measure_first_connection(site, peers - site - site / 5))
        .collect();
    let slowest = seconds(times.and_then(|times| times.into_iter().max()));
    print(("site_connection", "first connection of two sites"), peers, slowest, (1.0, "s"));
}
