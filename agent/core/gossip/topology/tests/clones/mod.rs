//! A clone is refused while the original runs. A restarted agent is accepted.

use weave_topology::{LinkId, LocalInfo, Notice};

use crate::world::{Options, World, name};
use crate::{SECOND, chain, is_full_mesh, to};

/// The node whose store is copied. It has started three times.
const ORIGINAL: usize = 2;
/// The stored UIDs with which a clone starts less often than the original, as often, and more often.
const STORED_UIDS: [u64; 3] = [0, 2, 7];

#[test]
fn clone_is_refused_and_the_original_keeps_its_links() {
    let targets: [&[usize]; 4] = [&[0], &[ORIGINAL], &[0, 1], &[0, 1, ORIGINAL]];
    for seed in 0..36 {
        let mut world = mesh(seed as u64);
        let links = links_with_original(&world);
        let clone = start_clone(&mut world, STORED_UIDS[seed % 3], to(targets[seed % 4]));
        world.run_for(SECOND / 10);
        let before = world.sent();
        assert_only_clone_stops(&mut world, clone);
        assert_eq!(links_with_original(&world), links);
        assert_eq!(world.links(clone), 0);
        assert!(world.agree(&[0, 1, ORIGINAL]));
        assert!(world.sent() - before < 4 * 300, "{} messages in five minutes", world.sent() - before);
        let text = world.topology(clone).duplicate_identity(world.now()).unwrap_or_default();
        assert!(text.contains("remove its data directory"), "{text}");
        assert!(text.contains(&format!("the original is at {}", world.nodes[ORIGINAL].addr.ip())), "{text}");
    }
}

#[test]
fn clone_that_all_peers_dial_is_refused() {
    for seed in 0..9 {
        let mut world = mesh(seed as u64);
        let links = links_with_original(&world);
        let clone = start_clone(&mut world, STORED_UIDS[seed % 3], to(&[]));
        let target = world.nodes[clone].addr.to_string().parse().expect("it is an address");
        let targets = vec![target];
        for at in [0, 1, ORIGINAL] {
            world.with(at, |topology, now| topology.add_targets(targets.clone(), now));
        }
        world.run_for(SECOND / 10);
        assert_only_clone_stops(&mut world, clone);
        assert_eq!(links_with_original(&world), links);
    }
}

#[test]
fn clone_that_dials_an_original_without_links_is_refused() {
    for uid in STORED_UIDS {
        let mut world = World::new(uid);
        world.add_many(3, |_| to(&[]));
        let clone = start_clone(&mut world, uid, to(&[ORIGINAL]));
        world.run_for(SECOND / 10);
        assert_only_clone_stops(&mut world, clone);
    }
}

#[test]
fn clone_that_reaches_no_neighbour_of_the_original_stops_first() {
    for seed in 0..12 {
        let mut world = World::new(seed as u64);
        world.add_many(3, |at| Options { no_discovery: true, ..chain(at) });
        world.run_for(10 * SECOND);
        let clone =
            start_clone(&mut world, STORED_UIDS[seed % 3], Options { no_discovery: true, ..to(&[0]) });
        // Advertisements with the same UID and version look alike, so the agents notice each other only after a change.
        world.run_for(SECOND);
        world.with(ORIGINAL, |topology, now| {
            topology.set_local_info(LocalInfo { free: 9, ..LocalInfo::default() }, now)
        });
        world.run_until(30 * SECOND, |world| is_stopped(world, clone));
        assert_only_clone_stops(&mut world, clone);
        assert_eq!(world.links(ORIGINAL), 1);
    }
}

#[test]
fn clone_takes_over_after_the_original_has_ended() {
    for uid in STORED_UIDS {
        let mut world = mesh(uid);
        let clone = start_clone(&mut world, uid, to(&[0]));
        world.run_for(10 * SECOND);
        world.kill(ORIGINAL);
        world.run_until(120 * SECOND, |world| is_full_mesh(world) && !is_stopped(world, clone));
    }
}

#[test]
fn restart_at_the_same_address_replaces_the_links_at_once() {
    for uid in STORED_UIDS {
        let mut world = mesh(uid);
        world.kill(ORIGINAL);
        world.nodes[ORIGINAL].uid = if uid == 2 { 3 } else { uid };
        world.nodes[ORIGINAL].options = to(&[0, 1]);
        world.start(ORIGINAL);
        world.run_until(SECOND / 2, is_full_mesh);
        world.run_for(60 * SECOND);
        assert!(is_full_mesh(&world) && !was_stopped(&world, ORIGINAL));
    }
}

#[test]
fn restart_at_another_address_is_accepted_when_the_old_links_end() {
    for uid in STORED_UIDS {
        let mut world = mesh(uid);
        world.kill(ORIGINAL);
        let moved = start_clone(&mut world, uid, to(&[0, 1]));
        // The simulation ends dead links after 3 s.
        world.run_until(3 * SECOND + SECOND / 4, is_full_mesh);
        assert_eq!(world.nodes[moved].dials.len(), 2, "the first connections become links");
        world.run_for(60 * SECOND);
        assert!(is_full_mesh(&world) && !was_stopped(&world, moved));
        world.assert_ends_agree();
    }
}

/// Returns a full mesh of three nodes.
fn mesh(seed: u64) -> World {
    let mut world = World::new(seed);
    world.add_many(3, chain);
    world.kill(ORIGINAL);
    world.nodes[ORIGINAL].uid = 2;
    world.start(ORIGINAL);
    world.run_for(10 * SECOND);
    assert!(is_full_mesh(&world));
    world
}

/// Starts a node at a new address, with the original's key.
fn start_clone(world: &mut World, stored_uid: u64, options: Options) -> usize {
    let clone = world.add(to(&[]));
    world.kill(clone);
    world.nodes[clone].key = world.nodes[ORIGINAL].key;
    world.nodes[clone].uid = stored_uid;
    world.nodes[clone].options = options;
    world.start(clone);
    clone
}

/// Runs for five minutes, and panics if the clone may give out addresses at any time, or the original may not.
fn assert_only_clone_stops(world: &mut World, clone: usize) {
    for second in 0..300 {
        assert!(is_stopped(world, clone), "the clone gives out addresses after {second} s");
        world.run_for(SECOND);
    }
    assert!(!was_stopped(world, ORIGINAL));
}

fn links_with_original(world: &World) -> [Option<LinkId>; 2] {
    [0, 1].map(|at| world.topology(at).link_to(name(world.nodes[ORIGINAL].key)).map(|(link, _)| link))
}

fn is_stopped(world: &World, at: usize) -> bool {
    world.topology(at).duplicate_identity(world.now()).is_some()
}

fn was_stopped(world: &World, at: usize) -> bool {
    world.nodes[at].notices.iter().any(|notice| matches!(notice, Notice::DuplicateIdentity(_)))
}
