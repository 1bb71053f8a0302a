//! Runs meshes in simulated Kubernetes clusters whose nodes are replaced, cut off, and lose their disks.
//!
//! `SEEDS=1000 cargo test -p weave-sim --test replaced_nodes` tries more histories. `FIRST_SEED=7 SEEDS=1` repeats one.
#![expect(clippy::expect_used, reason = "tests stop at the first error")]
#![expect(clippy::print_stdout, reason = "a failed test shows its history")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use weave_ipam::Answer;
use weave_ipam::reclaim::ReclaimStep;
use weave_sim::cluster::Cluster;
use weave_sim::world::NodeIndex;
use weave_sim::{Step, invariants};

/// The value of `--reclaim-after`. It is shorter than the default, so that most faults outlast it.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Seconds after the last fault within which each node can start pods.
const RECOVERY_SECONDS: u64 = 30;
/// The number of seeds of `make test`.
const SEEDS: u64 = 20;
const EVENTS_PER_HISTORY: usize = 14;
const MAX_NODES: usize = 7;

#[expect(clippy::disallowed_methods, reason = "the developer chooses how long the test runs")]
fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

fn started(founders: usize, grace_period: Duration, seed: u64) -> Cluster {
    let mut cluster = Cluster::new("10.32.0.0/12".parse().expect("a range"), founders, grace_period, seed);
    cluster.run(5);
    cluster
}

/// Requests an address on each node, and returns the nodes that have given one within two seconds.
fn start_pods(cluster: &mut Cluster, name: &str) -> BTreeSet<NodeIndex> {
    for node in cluster.nodes() {
        cluster.world.step(Step::Allocate(node, name.to_owned()));
    }
    cluster.run(2);
    let answers = cluster.world.answers.drain(..).filter(|(_, key, _)| key.container == name);
    answers
        .filter(|(.., result)| matches!(result, Ok(Answer::Allocated { .. })))
        .map(|(node, ..)| node)
        .collect()
}

fn check_all_start_pods(cluster: &mut Cluster, name: &str) {
    assert_eq!(Vec::from_iter(start_pods(cluster, name)), cluster.nodes(), "the nodes that start pods");
}

/// Checks that no two running nodes hold the same address, whether they reach each other or not.
fn check_unique_addresses(cluster: &Cluster) {
    let mut holders = BTreeMap::new();
    for node in cluster.nodes() {
        for allocation in cluster.world.router(node).into_iter().flat_map(|it| it.ipam().allocations()) {
            let other = holders.insert(allocation.address, node);
            assert_eq!(other, None, "node{node} has {}, too", allocation.address);
        }
    }
}

/// Blocks the agents' port between these nodes and all others, including those that are added later.
fn block_port(cluster: &mut Cluster, nodes: &[NodeIndex]) {
    cluster.world.step(Step::Partition(vec![nodes.iter().copied().collect()]));
}

/// Replaces each node by a new one, and waits for its removal.
fn replace_one_by_one(cluster: &mut Cluster) {
    for old in cluster.nodes() {
        cluster.add_node();
        cluster.run(5);
        check_all_start_pods(cluster, &format!("before-{old}"));
        cluster.delete_node(old);
        cluster.run(GRACE_PERIOD.as_secs() + 30);
    }
}

#[test]
fn new_node_with_a_blocked_port_waits_when_no_founder_is_left() {
    let mut cluster = started(3, GRACE_PERIOD, 1);
    replace_one_by_one(&mut cluster);
    let lone = cluster.add_node();
    block_port(&mut cluster, &[lone]);
    cluster.run(GRACE_PERIOD.as_secs() * 3);

    assert!(!start_pods(&mut cluster, "blocked").contains(&lone));
    let awaited = ["node3", "node4", "node5"].map(str::to_owned).into();
    assert_eq!(cluster.last_step(lone), Some(&ReclaimStep::WaitForNodes(awaited)));

    cluster.world.step(Step::Heal);
    cluster.run(RECOVERY_SECONDS - 2);
    check_all_start_pods(&mut cluster, "open");
}

#[test]
fn pods_start_soon_after_all_nodes_are_replaced_at_once() {
    for has_pods in [false, true] {
        let mut cluster = started(3, Duration::from_secs(600), 2);
        cluster.nodes().into_iter().for_each(|node| cluster.lose_disk(node, has_pods));
        cluster.run(15);
        check_all_start_pods(&mut cluster, "new");
        invariants::rings_agree(&cluster.world);
    }
}

/// Agents of 0.1.0 remove the founders alone. Their checkpoint has a higher number than that of the real mesh.
#[test]
fn node_that_has_taken_the_range_alone_gives_in_to_the_larger_mesh() {
    for (seed, restarts_mesh) in (0..8).zip([false, true].into_iter().cycle()) {
        let mut cluster = started(3, GRACE_PERIOD, seed);
        let founders: Vec<_> = (0..3).map(|node| cluster.world.name_of(node)).collect();
        replace_one_by_one(&mut cluster);
        let (mesh, lone) = (cluster.nodes(), cluster.add_node());
        block_port(&mut cluster, &[lone]);
        cluster.run(10);
        founders.into_iter().for_each(|founder| cluster.world.request_removal(lone, founder));
        cluster.run(60);
        check_all_start_pods(&mut cluster, "apart");
        let names =
            |cluster: &Cluster| mesh.iter().map(|node| cluster.world.name_of(*node)).collect::<Vec<_>>();
        let (before, lone_before) = (names(&cluster), cluster.world.name_of(lone));

        cluster.world.step(Step::Heal);
        if restarts_mesh {
            mesh.iter().for_each(|node| cluster.stop_agent(*node));
        }
        // The dials have backed off, and the rings are compared only at random intervals. This takes up to 80 s.
        cluster.run(120);

        assert_eq!(names(&cluster), before, "seed {seed}");
        assert!(mesh.iter().all(|node| cluster.world.machine(*node).lost == 0), "seed {seed}");
        assert_ne!(cluster.world.name_of(lone), lone_before, "seed {seed}");
        cluster.add_node();
        cluster.run(5);
        check_all_start_pods(&mut cluster, "together");
        check_unique_addresses(&cluster);
        invariants::rings_agree(&cluster.world);
    }
}

/// Lets one thing happen to the cluster. Nodes are created and deleted only while the API server answers.
fn random_event(cluster: &mut Cluster, rng: &mut StdRng) {
    let nodes = cluster.nodes();
    let some: Vec<_> = nodes.iter().copied().filter(|_| rng.random()).collect();
    let one = *nodes.choose(rng).expect("a cluster has a node");
    let (kind, has_room) = (rng.random_range(0..16), nodes.len() < MAX_NODES);
    println!("event {kind}: one {one}, some {some:?} of {nodes:?}, API up: {}", cluster.is_api_up);
    match kind {
        0 | 1 if cluster.is_api_up => {
            for old in if kind == 0 { nodes } else { some } {
                cluster.delete_node(old);
                cluster.add_node();
            }
        }
        2 if cluster.is_api_up && has_room => drop(cluster.add_node()),
        3 | 4 if cluster.is_api_up && has_room => {
            let pool: Vec<_> = (0..rng.random_range(1..=3)).map(|_| cluster.add_node()).collect();
            block_port(cluster, &pool);
        }
        5 | 6 if cluster.is_api_up && nodes.len() > 1 => cluster.delete_node(nodes[0]),
        7 => block_port(cluster, &some),
        8 | 9 => cluster.world.step(Step::Heal),
        10 => cluster.lose_disk(one, rng.random()),
        11 => some.into_iter().for_each(|node| cluster.lose_disk(node, rng.random())),
        12 => cluster.is_api_up = false,
        13 => cluster.set_power(one, false),
        14 => {
            for node in some {
                cluster.stop_agent(node);
                cluster.set_power(node, true);
            }
        }
        _ => cluster.is_api_up = true,
    }
}

fn run_history(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = started(rng.random_range(1..=4), GRACE_PERIOD, seed);
    for event in 0..EVENTS_PER_HISTORY {
        random_event(&mut cluster, &mut rng);
        cluster.run(*[0, 3, 8, 20, 80, 160].choose(&mut rng).expect("a duration"));
        start_pods(&mut cluster, &format!("pod{event}"));
        check_unique_addresses(&cluster);
    }
    cluster.world.step(Step::Heal);
    cluster.is_api_up = true;
    cluster.nodes().into_iter().for_each(|node| cluster.set_power(node, true));
    cluster.run(RECOVERY_SECONDS - 2);
    check_all_start_pods(&mut cluster, "last");
    check_unique_addresses(&cluster);
    cluster.run(RECOVERY_SECONDS);
    wait_for_donations(&mut cluster);
    invariants::rings_agree(&cluster.world);
}

/// Waits up to a second until all nodes have the same ring. New nodes still ask for their share, so a donation can be on its way.
fn wait_for_donations(cluster: &mut Cluster) {
    for _ in 0..50 {
        let routers = cluster.nodes().into_iter().filter_map(|node| cluster.world.router(node));
        let rings: BTreeSet<_> = routers.map(|router| router.ipam().ranges()).collect();
        if rings.len() == 1 {
            return;
        }
        cluster.world.step(Step::Wait(Duration::from_millis(20)));
    }
}

#[test]
fn no_history_gives_an_address_twice_or_keeps_pods_from_starting() {
    let first = setting("FIRST_SEED", 0);
    let fails = |seed: &u64| std::panic::catch_unwind(|| run_history(*seed)).is_err();
    let failed: Vec<_> = (first..first + setting("SEEDS", SEEDS))
        .inspect(|seed| println!("seed {seed}"))
        .filter(fails)
        .collect();
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
}
