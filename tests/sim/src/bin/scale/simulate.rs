//! Measures large meshes in simulation, and compares the figures with their goals: `make scale`, docs/scale.md.
//!
//! The arguments are the file for the figures in JSON, and the number of whole routers.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "the table is this program's output")]
#![expect(clippy::cast_precision_loss, reason = "the figures have three digits")]

use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde::Serialize;
use weave_proto::peer::MAX_PEERS;
use weave_sim::large_mesh::default_setup;
use weave_sim::lone_router::LoneRouter;
use weave_sim::{World, invariants};

const MEGA: f64 = 1e6;

/// A figure. It has no value if what it measures did not end.
#[derive(Serialize)]
struct Row {
    name: &'static str,
    peers: usize,
    value: Option<f64>,
    /// The largest value that meets the goal.
    goal: f64,
    unit: &'static str,
}

impl Row {
    fn is_met(&self) -> bool {
        self.value.is_some_and(|value| value <= self.goal)
    }
}

#[derive(Default, Serialize)]
struct Table(Vec<Row>);

impl Table {
    fn add(
        &mut self,
        name: &'static str,
        peers: usize,
        value: Option<f64>,
        (goal, unit): (f64, &'static str),
    ) {
        let row = Row { name, peers, value, goal, unit };
        let value = value.map_or_else(|| "never".to_owned(), |value| format!("{value:.3}"));
        let verdict = if row.is_met() { "met" } else { "MISSED" };
        println!("{name:<44} {peers:>5} peers {value:>9} {unit:<4} goal {goal:>4} {verdict}");
        self.0.push(row);
    }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let peers =
        arguments.get(1).and_then(|peers| peers.parse().ok()).filter(|peers| (2..=MAX_PEERS).contains(peers));
    let (Some(file), Some(peers)) = (arguments.first(), peers) else {
        eprintln!("usage: scale FILE PEERS, with 2 to {MAX_PEERS} peers");
        return ExitCode::from(2);
    };
    let mut table = Table::default();
    // Memory is measured as the growth of the process, so nothing is freed before.
    let kept =
        (measure_router(&mut table, 1000, 15.0, 2.0), measure_router(&mut table, MAX_PEERS, 80.0, 10.0));
    drop(kept);
    measure_mesh(&mut table, peers);
    let json = serde_json::to_string_pretty(&table).map_err(std::io::Error::from);
    if let Err(error) = json.and_then(|json| std::fs::write(file, json)) {
        eprintln!("cannot write {file}: {error}");
        return ExitCode::from(2);
    }
    ExitCode::from(u8::from(!table.0.iter().all(Row::is_met)))
}

/// Returns the resident memory of this process in bytes.
fn resident_memory() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.trim().strip_suffix(" kB")?;
    Some(kib.parse::<f64>().ok()? * 1024.0)
}

/// Measures one router in a described mesh. Returns what occupies its memory.
fn measure_router(table: &mut Table, peers: usize, memory_goal: f64, time_goal: f64) -> impl Sized + use<> {
    const CHANGES: u32 = 100;
    let before = resident_memory();
    let mut lone = LoneRouter::new(peers, 1);
    let (router, now, is_complete) = (&lone.router, lone.now, lone.routes == peers - 1);
    let mut listed = router.peers(None, now);
    listed.iter_mut().for_each(|peer| peer.links = router.topology().links_of(peer.name).into());
    let status = (listed, router.connections(None, now), router.ipam_status(now));
    let memory = resident_memory().zip(before).map(|(after, before)| (after - before) / MEGA);
    table.add(
        "one router with its status document",
        peers,
        memory.filter(|_| is_complete),
        (memory_goal, "MB"),
    );
    let start = Instant::now();
    (0..CHANGES).for_each(|_| lone.change_two_records());
    let time = (start.elapsed() / (2 * CHANGES)).as_secs_f64() * 1000.0;
    table.add("processor time per changed record", peers, is_complete.then_some(time), (time_goal, "ms"));
    (lone, status)
}

fn measure_mesh(table: &mut Table, peers: usize) {
    const JOINS: u32 = 4;
    const REST: Duration = Duration::from_secs(60);
    let seconds = |time: Option<Duration>| time.as_ref().map(Duration::as_secs_f64);
    let mut world = World::large(1);
    for _ in 0..peers {
        world.start_next(default_setup());
    }
    let took =
        world.run_to(Duration::from_millis(100), Duration::from_secs(120), |it| it.has_routes(peers - 1));
    table.add("cold start of all at once", peers, seconds(took), (30.0, "s"));

    // The first peer closes its surplus links, shares are balanced, and each peer probes each other one once.
    world.run_until(world.now + Duration::from_secs(120));
    world.run_with_probes(Duration::from_secs(90));
    invariants::rings_agree(&world);
    let cost = world.run_with_probes(REST);
    let at_rest = (cost.bytes() + cost.probes.1) as f64 / REST.as_secs_f64() / peers as f64 / 1000.0;
    table.add("at rest, gossip and probes, per peer", peers, Some(at_rest), (3.0, "kB/s"));

    // The first change of the ring on a link sends all of it. That is a cost of the start, in which most links were made.
    world.measure_join();
    let costs: Vec<_> = (0..JOINS).map(|_| world.measure_join()).collect();
    let mean = |sum: u64| Some(sum as f64 / f64::from(JOINS) / MEGA);
    table.add("bytes to one joiner", peers, mean(costs.iter().map(|it| it.to_joiner).sum()), (2.5, "MB"));
    table.add(
        "bytes that one join costs all peers",
        peers,
        mean(costs.iter().map(|it| it.in_all).sum()),
        (5.0, "MB"),
    );

    table.add("one change known by all", peers, seconds(world.measure_change(peers / 2, 0)), (1.0, "s"));
    let took = world.measure_change(peers / 3, 100);
    table.add("one change known by all, while 100 join", peers, seconds(took), (1.0, "s"));
}
