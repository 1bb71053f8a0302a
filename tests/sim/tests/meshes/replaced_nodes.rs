//! Runs meshes in simulated Kubernetes clusters whose nodes are replaced, cut off, and lose their disks. Machines outside the
//! cluster come and go.
#![expect(clippy::expect_used, reason = "tests stop at the first error")]
#![expect(clippy::print_stdout, reason = "a failed test shows its history")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use weave_control_plane::RosterStep;
use weave_ipam::Answer;
use weave_ipam::reclaim::ReclaimStep;
use weave_proto::peer::ipam::{IpamPhase, IpamState};
use weave_proto::peer::{RosterCheck, RoutedBody};
use weave_sim::cluster::Cluster;
use weave_sim::world::{Access, NodeIndex, QUIET_LINK_TIMEOUT};
use weave_sim::{Step, invariants};
use weave_simnet::seeds;

/// The value of `--reclaim-after`. It is shorter than the default, so that most faults outlast it.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Seconds after the last fault within which each node can start pods.
const RECOVERY_SECONDS: u64 = 30;
/// The number of seeds of `make test`.
const SEEDS: u64 = 20;
const EVENTS_PER_HISTORY: usize = 14;
const MAX_NODES: usize = 7;
const MAX_OUTSIDE_MACHINES: usize = 3;

fn started(founders: usize, grace_period: Duration, seed: u64) -> Cluster {
    let mut cluster = Cluster::new("10.32.0.0/12".parse().expect("a range"), founders, grace_period, seed);
    cluster.run(5);
    cluster
}

/// Returns the Nodes and the outside machines, in ascending order.
fn machines(cluster: &Cluster) -> Vec<NodeIndex> {
    let all: BTreeSet<_> = cluster.nodes().into_iter().chain(cluster.outside_machines()).collect();
    all.into_iter().collect()
}

/// Requests an address on each machine, and returns the Nodes that have given one within two seconds.
fn start_pods(cluster: &mut Cluster, name: &str) -> BTreeSet<NodeIndex> {
    let nodes = cluster.nodes();
    for node in machines(cluster) {
        cluster.world.step(Step::Allocate(node, name.to_owned()));
    }
    cluster.run(2);
    let answers = cluster.world.answers.drain(..).filter(|(_, key, _)| key.container == name);
    answers
        .filter(|(.., result)| matches!(result, Ok(Answer::Allocated { .. })))
        .map(|(node, ..)| node)
        .filter(|node| nodes.contains(node))
        .collect()
}

fn check_all_start_pods(cluster: &mut Cluster, name: &str) {
    assert_eq!(Vec::from_iter(start_pods(cluster, name)), cluster.nodes(), "the nodes that start pods");
}

/// Checks that no two running nodes hold the same address, whether they reach each other or not. The addresses of an outside
/// machine count also while it is switched off, and it never loses one.
fn check_unique_addresses(cluster: &Cluster) {
    let mut holders = BTreeMap::new();
    for machine in cluster.outside_machines() {
        assert_eq!(cluster.world.machine(machine).lost, 0, "node{machine} has lost addresses");
        for address in cluster.world.machine(machine).disk.addresses() {
            assert_eq!(holders.insert(address, machine), None, "node{machine} has {address}, too");
        }
    }
    for node in cluster.nodes() {
        for allocation in cluster.world.control_plane(node).into_iter().flat_map(|it| it.ipam().allocations())
        {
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

/// A node that is cut off removes the founders alone. Its checkpoint has a higher number than that of the real mesh.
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

/// Adds an outside machine with a container.
fn join(cluster: &mut Cluster) -> NodeIndex {
    let machine = cluster.add_outside_machine();
    cluster.run(5);
    start_pods(cluster, &format!("joined-{machine}"));
    assert!(cluster.world.machine(machine).disk.addresses().len() > 1, "the container has no address");
    let ranges = cluster.world.control_plane(machine).expect("the agent runs").ipam().ranges();
    let owned: u128 = ranges[&cluster.world.name_of(machine)].iter().map(|range| range.len()).sum();
    assert_eq!(owned, 256, "the share of an outside machine");
    machine
}

fn replace_all_nodes(cluster: &mut Cluster) {
    for old in cluster.nodes() {
        cluster.delete_node(old);
        cluster.add_node();
    }
}

/// Returns the owners in the ring of the first Node.
fn owners(cluster: &Cluster) -> BTreeSet<NodeIndex> {
    let ranges = cluster.world.control_plane(cluster.nodes()[0]).expect("the agent runs").ipam().ranges();
    cluster.world.nodes().filter(|node| ranges.contains_key(&cluster.world.name_of(*node))).collect()
}

/// The three machines are older than all later Nodes, and the last two never meet the first.
#[test]
fn offline_machines_keep_their_addresses_while_all_nodes_are_replaced() {
    let mut cluster = started(1, GRACE_PERIOD, 3);
    let first = join(&mut cluster);
    cluster.set_power(first, false);
    let [second, third] = [join(&mut cluster), join(&mut cluster)];
    cluster.add_node();
    // These two stay connected with each other.
    block_port(&mut cluster, &[second, third]);
    for round in 0..3 {
        cluster.run(GRACE_PERIOD.as_secs() * 2);
        replace_all_nodes(&mut cluster);
        cluster.run(15);
        check_all_start_pods(&mut cluster, &format!("round{round}"));
        check_unique_addresses(&cluster);
    }
    cluster.nodes().into_iter().for_each(|node| cluster.stop_agent(node));
    cluster.run(GRACE_PERIOD.as_secs() * 2);
    assert_eq!(Vec::from_iter(owners(&cluster)), machines(&cluster));

    cluster.world.step(Step::Heal);
    cluster.run(60);
    invariants::rings_agree(&cluster.world);
    cluster.set_power(first, true);
    cluster.run(15);
    invariants::rings_agree(&cluster.world);
    check_unique_addresses(&cluster);
}

/// Returns the number of addresses that a machine uses: its own, and those of its containers.
fn used_addresses(cluster: &Cluster, machine: NodeIndex) -> usize {
    cluster.world.machine(machine).disk.addresses().len()
}

/// The two machines are more owners than the cluster has afterwards.
#[test]
fn machines_use_no_address_that_only_lost_nodes_knew() {
    let mut cluster = started(1, GRACE_PERIOD, 8);
    cluster.is_api_up = false;
    let machines = [cluster.add_outside_machine(), cluster.add_outside_machine()];
    cluster.run(15);
    cluster.stop_agent(machines[0]);
    cluster.run(5);
    start_pods(&mut cluster, "early");
    for machine in machines {
        let status =
            cluster.world.control_plane(machine).expect("an agent").ipam().status(cluster.world.now());
        assert!(status.state.contains("until the Kubernetes cluster has saved"), "{}", status.state);
        assert!(owners(&cluster).contains(&machine) && used_addresses(&cluster, machine) == 0);
    }

    block_port(&mut cluster, &machines);
    cluster.lose_disk(0, false);
    cluster.is_api_up = true;
    cluster.run(GRACE_PERIOD.as_secs());
    cluster.world.step(Step::Heal);
    cluster.run(90);

    check_all_start_pods(&mut cluster, "late");
    assert_eq!(machines.map(|machine| used_addresses(&cluster, machine)), [2, 2]);
    check_unique_addresses(&cluster);
    invariants::rings_agree(&cluster.world);
}

/// The second founder is off during the donation, so its store does not have it.
#[test]
fn machine_loses_no_address_after_an_outage_of_the_api_server() {
    for lost_disks in [vec![0], vec![0, 1]] {
        let mut cluster = started(2, GRACE_PERIOD, 11);
        cluster.set_power(1, false);
        cluster.is_api_up = false;
        let machine = cluster.add_outside_machine();
        cluster.run(15);
        start_pods(&mut cluster, "during");
        assert!(owners(&cluster).contains(&machine), "the machine has got no addresses");
        assert!(cluster.roster.iter().all(|roster| roster.addresses.is_empty()));

        cluster.set_power(machine, false);
        lost_disks.into_iter().for_each(|node| cluster.lose_disk(node, false));
        cluster.set_power(1, true);
        cluster.is_api_up = true;
        cluster.run(GRACE_PERIOD.as_secs() * 2);
        assert_eq!(Vec::from_iter(owners(&cluster)), cluster.nodes(), "the Nodes own the whole range");

        cluster.set_power(machine, true);
        cluster.run(RECOVERY_SECONDS);
        check_all_start_pods(&mut cluster, "after");
        check_unique_addresses(&cluster);
        assert_eq!(used_addresses(&cluster, machine), 2);
        invariants::rings_agree(&cluster.world);
    }
}

#[test]
fn only_a_node_confirms_the_addresses_of_a_machine() {
    let mut cluster = started(2, GRACE_PERIOD, 9);
    let other = join(&mut cluster);
    cluster.is_api_up = false;
    let machine = cluster.add_outside_machine();
    cluster.run(30);
    let range = cluster.world.control_plane(machine).expect("an agent").ipam().unsaved()[0];
    for (sender, used) in [(other, 0), (0, 1)] {
        cluster.world.send_message(sender, machine, RoutedBody::RosterCheck(RosterCheck::Saved(range)));
        cluster.run(5);
        assert_eq!(used_addresses(&cluster, machine), used);
    }
}

/// The new Nodes have never met the machine, and a new installation empties the ConfigMap.
#[test]
fn restarted_agents_refill_the_roster_from_their_stores() {
    let mut cluster = started(2, GRACE_PERIOD, 6);
    let machine = join(&mut cluster);
    let name = cluster.world.name_of(machine);
    cluster.set_power(machine, false);
    replace_all_nodes(&mut cluster);
    cluster.run(15);

    cluster.nodes().into_iter().for_each(|node| cluster.set_power(node, false));
    cluster.roster = None;
    cluster.run(5);
    cluster.nodes().into_iter().for_each(|node| cluster.set_power(node, true));
    cluster.run(GRACE_PERIOD.as_secs() * 2);

    assert!(owners(&cluster).contains(&machine));
    assert!(cluster.roster.as_ref().is_some_and(|roster| roster.addresses.contains_key(&name)));
}

#[test]
fn removed_machine_leaves_the_roster_and_returns_as_a_new_peer() {
    let mut cluster = started(2, GRACE_PERIOD, 4);
    let machine = join(&mut cluster);
    let name = cluster.world.name_of(machine);
    cluster.set_power(machine, false);
    cluster.run(10);
    // The agents write a deleted ConfigMap again.
    cluster.roster = None;
    cluster.run(5);
    assert!(cluster.roster.as_ref().is_some_and(|roster| roster.addresses.contains_key(&name)));

    cluster.world.step(Step::Remove(0, machine));
    cluster.run(10);
    assert!(cluster.roster.as_ref().is_some_and(|roster| roster.addresses.is_empty()));
    replace_all_nodes(&mut cluster);
    cluster.run(15);
    cluster.set_power(machine, true);
    cluster.run(30);
    assert_ne!(cluster.world.name_of(machine), name);
    check_all_start_pods(&mut cluster, "new");
}

#[test]
fn machine_without_its_store_inherits_from_its_former_peer() {
    let mut cluster = started(2, GRACE_PERIOD, 10);
    let machine = join(&mut cluster);
    let former = cluster.world.name_of(machine);
    let address = cluster.world.machine(machine).disk.addresses().into_iter().max().expect("an address");
    cluster.lose_disk(machine, true);
    cluster.run(10);
    cluster.world.request_removal(machine, former);
    cluster.run(15);
    cluster.world.claim(machine, "again".to_owned(), address);
    assert!(cluster.world.machine(machine).disk.addresses().contains(&address));
}

#[test]
fn roster_has_no_opinions() {
    let mut cluster = started(3, GRACE_PERIOD, 7);
    join(&mut cluster);
    // The vote has no majority, so it stays open.
    cluster.set_power(1, false);
    cluster.set_power(2, false);
    cluster.run(10);
    cluster.world.step(Step::Remove(0, 2));
    let has_opinions =
        |ring: &IpamState| matches!(&ring.phase, IpamPhase::Checkpointed(it) if !it.opinions.is_empty());
    assert!(has_opinions(&cluster.world.control_plane(0).expect("an agent").ipam().state()));

    let step = cluster.world.sync_roster(0, None, BTreeSet::new());

    assert!(matches!(step, Some(RosterStep::Write(roster)) if !has_opinions(&roster.ring)));
}

/// A thief of an agent's token can write any roster.
#[test]
fn roster_takes_neither_the_addresses_nor_the_vote_of_a_node() {
    let mut cluster = started(2, GRACE_PERIOD, 5);
    join(&mut cluster);
    let (name, mut earlier) = (cluster.world.name_of(0), cluster.roster.clone().expect("a roster"));
    let voters =
        |cluster: &Cluster| cluster.world.control_plane(0).expect("an agent").ipam().ring_snapshot().voters;
    let peers = BTreeSet::from([name]);
    earlier.addresses.insert(name, Vec::new());
    cluster.world.sync_roster(0, Some(&earlier), peers.clone());
    assert!(voters(&cluster).contains(&name));

    block_port(&mut cluster, &[0]);
    cluster.run(10);
    cluster.world.step(Step::Remove(1, 0));
    cluster.run(10);
    let roster = cluster.roster.clone();
    assert_eq!(cluster.world.sync_roster(0, roster.as_ref(), peers), Some(RosterStep::Behind));
    assert!(cluster.world.name_of(0) == name && owners(&cluster).contains(&0));
}

/// Lets an outside machine join, or switches one off or on.
fn random_outside_event(cluster: &mut Cluster, rng: &mut StdRng) {
    let machines = cluster.outside_machines();
    let (kind, one) = (rng.random_range(0..4), machines.choose(rng).copied());
    println!("outside event {kind}: one {one:?} of {machines:?}");
    match (kind, one) {
        (0, _) if machines.len() < MAX_OUTSIDE_MACHINES => drop(cluster.add_outside_machine()),
        (1 | 2, Some(one)) => cluster.set_power(one, kind == 1),
        _ => {}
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

fn run_history(seed: u64, has_nats: bool) {
    let mut rng = StdRng::seed_from_u64(seed);
    let range = "10.32.0.0/12".parse().expect("a range");
    let mut cluster = Cluster::new(range, rng.random_range(1..=4), GRACE_PERIOD, seed);
    if has_nats {
        cluster.world.access = |node| if node % 4 == 0 { Access::Public } else { Access::ForwardedPorts };
    }
    cluster.run(5);
    for event in 0..EVENTS_PER_HISTORY {
        random_event(&mut cluster, &mut rng);
        if seed % 2 == 1 {
            random_outside_event(&mut cluster, &mut rng);
        }
        // Each fixed address is another donation to the machine.
        for machine in cluster.outside_machines().into_iter().filter(|_| seed % 8 == 7) {
            let address = [10, rng.random_range(32..48), rng.random(), 9];
            cluster.world.claim(machine, format!("fixed{event}"), address.into());
        }
        cluster.run(*[0, 3, 8, 20, 80, 160].choose(&mut rng).expect("a duration"));
        start_pods(&mut cluster, &format!("pod{event}"));
        check_unique_addresses(&cluster);
    }
    cluster.world.step(Step::Heal);
    cluster.is_api_up = true;
    cluster.nodes().into_iter().for_each(|node| cluster.set_power(node, true));
    let detection = if has_nats { QUIET_LINK_TIMEOUT.as_secs() } else { 0 };
    cluster.run(detection + RECOVERY_SECONDS - 2);
    check_all_start_pods(&mut cluster, "last");
    check_unique_addresses(&cluster);
    cluster.outside_machines().into_iter().for_each(|machine| cluster.set_power(machine, true));
    cluster.run(RECOVERY_SECONDS);
    check_unique_addresses(&cluster);
    wait_for_donations(&mut cluster);
    invariants::rings_agree(&cluster.world);
}

/// Waits up to a second until all nodes have the same ring. New nodes still ask for their share, so a donation can be on its way.
fn wait_for_donations(cluster: &mut Cluster) {
    for _ in 0..50 {
        let control_planes =
            machines(cluster).into_iter().filter_map(|node| cluster.world.control_plane(node));
        let rings: BTreeSet<_> = control_planes.map(|control_plane| control_plane.ipam().ranges()).collect();
        if rings.len() == 1 {
            return;
        }
        cluster.world.step(Step::Wait(Duration::from_millis(20)));
    }
}

#[test]
fn no_history_gives_an_address_twice_or_keeps_pods_from_starting() {
    for seed in seeds(SEEDS) {
        println!("seed {seed}");
        run_history(seed, false);
    }
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_no_history_with_quiet_links_gives_an_address_twice() {
    for seed in seeds(8) {
        println!("seed {seed}");
        run_history(seed, true);
    }
}
