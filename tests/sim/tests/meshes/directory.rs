//! Simulates the replication of DNS names and multicast groups.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use weave_proto::peer::directory::{Entries, Listing, NameEntry};
use weave_proto::peer::{DirectoryMessage, GossipVersion, Message};
use weave_sim::large_mesh::default_setup;
use weave_sim::world::Access;
use weave_sim::world::NodeIndex;
use weave_sim::{Step, World};
use weave_simnet::seeds;

fn entries(name: &str) -> Entries {
    let entry = NameEntry { name: name.to_owned(), address: [10, 32, 0, 9].into(), container: String::new() };
    Entries { names: vec![entry], groups: Some([[239, 1, 1, 1].into()].into()) }
}

fn wait(world: &mut World, millis: u64) {
    world.step(Step::Wait(Duration::from_millis(millis)));
}

fn started(mut world: World) -> World {
    world.nodes().for_each(|node| world.step(Step::Start(node)));
    wait(&mut world, 20_000);
    world
}

/// Returns the nodes that lack these entries of `owner`.
fn lacking(world: &World, owner: NodeIndex, entries: &Entries) -> Vec<NodeIndex> {
    world
        .nodes()
        .filter(|&at| world.listed(at, owner).is_none_or(|it| it.listing.entries != *entries))
        .collect()
}

fn messages(world: &World) -> u64 {
    world.cost.sent.get("directory").map_or(0, |sent| sent.0)
}

#[test]
fn mesh_without_entries_sends_nothing_and_a_full_mesh_one_copy_each() {
    let mut world = started(World::with_founders(6, 6, 1));
    world.nodes().for_each(|node| world.set_entries(node, Entries::default()));
    wait(&mut world, 30_000);
    assert_eq!(messages(&world), 0);
    world.set_entries(2, entries("web"));
    wait(&mut world, 200);
    assert_eq!(lacking(&world, 2, &entries("web")), [0; 0]);
    // Each peer may also have sent its first summary.
    assert!((5..=5 + 6).contains(&messages(&world)), "{}", messages(&world));
}

#[test]
fn peers_at_rest_send_all_versions_with_every_sixtieth_summary() {
    let mut world = started(World::with_founders(2, 2, 1));
    world.set_entries(0, entries("web"));
    wait(&mut world, 20_000);
    let before = messages(&world);
    wait(&mut world, 3_000_000);
    // Each of the two sends 300 summaries and 5 lists, give or take one summary.
    let sent = messages(&world) - before;
    assert!((608..=612).contains(&sent), "{sent}");
}

#[test]
fn entries_cross_a_line_within_a_second() {
    let mut world = World::with_founders(5, 5, 1);
    (1..5).for_each(|node| world.set_targets(node, vec![weave_sim::world::target(node - 1)]));
    world.step(Step::Partition((1..5).map(|node| BTreeSet::from([node - 1, node])).collect()));
    let mut world = started(world);
    for name in ["web", "db"] {
        world.set_entries(0, entries("other"));
        world.set_entries(0, entries(name));
        wait(&mut world, 1000);
        assert_eq!(lacking(&world, 0, &entries(name)), [0; 0]);
    }
}

#[test]
fn large_mesh_and_a_joiner_exchange_entries_within_seconds() {
    let mut world = World::large(3);
    for _ in 0..60 {
        world.start_next(default_setup());
    }
    wait(&mut world, 60_000);
    world.set_entries(7, entries("web"));
    wait(&mut world, 1000);
    assert_eq!(lacking(&world, 7, &entries("web")), [0; 0]);
    let joiner = world.start_next(default_setup());
    world.set_entries(joiner, entries("db"));
    wait(&mut world, 2000);
    assert_eq!([lacking(&world, 7, &entries("web")), lacking(&world, joiner, &entries("db"))], [[0; 0]; 2]);

    let before = messages(&world);
    for node in world.nodes() {
        world.set_entries(node, entries("job"));
        wait(&mut world, 10);
    }
    wait(&mut world, 2000);
    assert!(world.nodes().all(|node| lacking(&world, node, &entries("job")).is_empty()));
    let per_pair = (messages(&world) - before) as f64 / (61.0 * 60.0);
    assert!(per_pair < 2.5, "{per_pair} messages per listing and receiver");
}

#[test]
fn listing_stays_while_the_agent_is_down_and_its_next_run_replaces_it() {
    let mut world = started(World::with_founders(3, 3, 2));
    world.set_entries(1, entries("web"));
    wait(&mut world, 1000);
    world.step(Step::CrashAfter(1, 0));
    wait(&mut world, 120_000);
    let listed = world.listed(0, 1).expect("the listing stays");
    assert!(listed.unreachable_since.is_some() && listed.listing.entries == entries("web"));
    world.step(Step::Start(1));
    world.set_entries(1, Entries::default());
    wait(&mut world, 5000);
    assert_eq!(lacking(&world, 1, &Entries::default()), [0; 0]);
    assert_eq!(world.listed(0, 1).expect("the new listing").unreachable_since, None);
}

#[test]
fn member_cannot_change_the_listing_of_another() {
    let mut world = started(World::with_founders(3, 3, 3));
    world.set_entries(0, entries("web"));
    wait(&mut world, 1000);
    let real = Listing::clone(&world.listed(1, 0).expect("the listing").listing);
    let forged = Listing { version: GossipVersion(99), entries: entries("stolen"), ..real };
    world.inject(1, 2, &Message::Directory(DirectoryMessage::Listing(Box::new(forged))));
    wait(&mut world, 1000);
    assert_eq!(lacking(&world, 0, &entries("web")), [0; 0]);
}

#[test]
fn all_peers_agree_after_random_partitions_and_restarts() {
    const NODES: usize = 6;
    for seed in seeds(18) {
        let mut world = World::with_founders(NODES, 6, seed);
        if seed % 3 == 2 {
            world.access = |node| if node == 0 { Access::Public } else { Access::ForwardedPorts };
        }
        let (mut world, mut rng) = (started(world), StdRng::seed_from_u64(seed));
        let mut expected = vec![entries("first"); NODES];
        world.nodes().for_each(|node| world.set_entries(node, entries("first")));
        for step in 0..30 {
            let node = rng.random_range(0..NODES);
            match rng.random_range(0..4) {
                0 => {
                    let mut group = || (0..NODES).filter(|_| rng.random()).collect::<BTreeSet<_>>();
                    // A node that is in none of the random groups is alone.
                    let mut groups = vec![group(), group(), group()];
                    groups.extend((0..NODES).map(|node| BTreeSet::from([node])));
                    world.step(Step::Partition(groups));
                }
                1 => [Step::CrashAfter(node, 0), Step::Start(node)]
                    .into_iter()
                    .for_each(|step| world.step(step)),
                _ => expected[node] = entries(&format!("name{step}")),
            }
            world.set_entries(node, expected[node].clone());
            wait(&mut world, rng.random_range(0..8000));
        }
        world.step(Step::Heal);
        wait(&mut world, 90_000);
        for (owner, entries) in expected.iter().enumerate() {
            assert_eq!(lacking(&world, owner, entries), [0; 0], "seed {seed}, node{owner}");
        }
    }
}
