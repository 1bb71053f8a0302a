//! A hub with sites behind NAT and on TCP: what idle sites cost, and how soon they connect and recover.

use std::time::Duration;

use weave_sim::world::{Access, QUIET_LINK_TIMEOUT, target};
use weave_sim::{Step, World, invariants};
use weave_simnet::seeds;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HUB: usize = 0;
/// Each kind of site with each other kind.
const PAIRS: [(usize, usize); 6] = [(1, 2), (5, 3), (4, 6), (3, 8), (8, 4), (9, 4)];

fn check_connections(world: &mut World, pairs: &[(usize, usize)], limit: Duration) {
    for &(client, server) in pairs {
        let took = world.measure_first_connection(client, server);
        assert!(took.is_some_and(|took| took <= limit), "node{client} to node{server}: {took:?}");
    }
}

#[test]
fn small_mesh_is_quiet_and_outlasts_its_hub() {
    let mut world = World::with_sites(10, 1);
    let bytes = world.measure_sites(20 * MINUTE);
    assert!(bytes <= 20_000_000, "{bytes} bytes a day");
    check_connections(&mut world, &PAIRS, SECOND);

    world.step(Step::CrashAfter(HUB, 0));
    world.run_with_probes(5 * MINUTE);
    check_connections(&mut world, &[(1, 7), (5, 6)], SECOND);
    world.step(Step::Start(HUB));
    world.run_with_probes(45 * SECOND);
    check_connections(&mut world, &PAIRS, SECOND);
}

#[test]
fn sites_behind_firewalls_are_quiet_with_and_without_their_hub() {
    let mut world = World::with_access(10, 1, |node| match node % 3 {
        _ if node == HUB => Access::Public,
        0 => Access::Nat,
        1 => Access::Firewall,
        _ => Access::DualStack,
    });
    // The simulation lets both ends of a path send keep-alives, so nine direct paths cost more than on a real line.
    let mut with_nats =
        World::with_access(10, 1, |node| if node == HUB { Access::Public } else { Access::Nat });
    let control = with_nats.measure_sites(10 * MINUTE);
    let bytes = world.measure_sites(10 * MINUTE);
    assert!(bytes <= control + control / 10, "{bytes} bytes a day, and {control} behind NAT");
    check_connections(&mut world, &PAIRS, SECOND);

    world.step(Step::CrashAfter(HUB, 0));
    world.run_with_probes(5 * MINUTE);
    let topology = world.control_plane(1).unwrap().topology();
    assert!(topology.obstacle(world.name_of(4)).is_some() && topology.is_quiet(world.name_of(4)));
    check_connections(&mut world, &[(1, 4), (2, 3)], SECOND);
}

/// The seed decides which family links the first site with the hub.
#[test]
fn two_sites_link_in_the_family_that_they_share() {
    let meshes: [fn(usize) -> Access; 2] = [
        |node| [Access::Public, Access::DualStack, Access::Nat][node],
        |node| [Access::Public, Access::DualStack, Access::Firewall][node],
    ];
    for seed in seeds(6) {
        for access in meshes {
            let mut world = World::with_access(3, seed, access);
            assert_eq!(world.trace(1, 2), Some(vec![1, 2]), "seed {seed}, {:?}", access(2));
            world.step(Step::CrashAfter(1, 0));
            world.run_with_probes(2 * MINUTE);
            world.step(Step::Start(1));
            world.run_with_probes(2 * MINUTE);
            assert!(world.are_linked(1, 2), "after a restart: seed {seed}, {:?}", access(2));
        }
    }
}

/// In Kubernetes, the private address of each Node is a target, also while that Node is switched off.
#[test]
fn site_rarely_dials_a_private_address_that_has_never_answered() {
    const SITE: usize = 1;
    let mut world = World::with_sites(2, 1);
    let without = world.measure_sites(30 * MINUTE);
    world.connect_to(SITE, vec![target(HUB), "192.168.200.1".parse().unwrap()]);
    world.run_with_probes(5 * MINUTE);
    let added = world.measure_sites(30 * MINUTE).saturating_sub(without);
    assert!((1..=3_000_000).contains(&added), "{added} bytes a day");
}

#[test]
#[ignore = "needs time: make test STAGE=long"]
fn long_sites_of_a_large_mesh_link_only_while_they_have_traffic() {
    let mut world = World::with_sites(40, 1);
    let is_star = |world: &World| {
        world.nodes().skip(1).all(|site| world.links(site) == 1 && world.are_linked(site, HUB))
    };
    assert!(is_star(&world) && world.has_routes(39));
    let bytes = world.measure_sites(10 * MINUTE);
    assert!(bytes <= 10_000_000, "{bytes} bytes a day");

    check_connections(&mut world, &PAIRS, SECOND);
    for _ in 0..10 {
        world.send_packets(1, 2);
        world.run_with_probes(SECOND);
    }
    assert_eq!(world.trace(1, 2), Some(vec![1, 2]));
    world.run_with_probes(5 * MINUTE);
    assert!(is_star(&world));
    check_connections(&mut world, &PAIRS, SECOND);
}

/// The site has a link only with the first node, which has links with few of the others.
#[test]
fn first_packets_of_a_site_pass_several_relays_of_a_large_mesh() {
    const SITE: usize = 40;
    let mut world = World::large(1);
    world.access = |node| if node == SITE { Access::TcpOnly } else { Access::Public };
    for joiners in [SITE, 1] {
        for _ in 0..joiners {
            world.start_next(weave_sim::large_mesh::default_setup());
        }
        world.run_with_probes(2 * MINUTE);
    }
    let far: Vec<_> = (1..SITE).filter(|&node| !world.are_linked(HUB, node)).take(2).collect();
    check_connections(&mut world, &[(SITE, far[0]), (far[1], SITE)], SECOND);
    assert!(world.trace(SITE, far[0]).is_some_and(|nodes| nodes.len() > 3));
}

/// The others notice the loss of a site and remove it. It returns before it has missed them all.
#[test]
fn site_that_has_not_noticed_its_absence_accepts_its_removal() {
    const SITE: usize = 2;
    for seed in seeds(10) {
        let mut world = World::with_founders(3, 3, seed);
        world.access = |node| if node == SITE { Access::ForwardedPorts } else { Access::Public };
        world.nodes().for_each(|node| world.step(Step::Start(node)));
        world.step(Step::Wait(2 * MINUTE));
        let name = world.name_of(SITE);
        world.step(Step::Partition(vec![[SITE].into()]));
        // This changes the advertisements of both, which tests their links with the site.
        world.step(Step::BreakLinks(0, 1));
        let start = world.now();
        while world.control_plane(HUB).is_some_and(|hub| hub.ipam().ranges().contains_key(&name)) {
            assert!(world.now() < start + QUIET_LINK_TIMEOUT, "seed {seed}: the site is not removed");
            world.step(Step::Remove(HUB, SITE));
            world.step(Step::Wait(SECOND));
        }
        world.step(Step::Heal);
        world.step(Step::Wait(MINUTE));
        assert_ne!(world.name_of(SITE), name, "seed {seed}: the site keeps its addresses");
        invariants::rings_agree(&world);
    }
}
