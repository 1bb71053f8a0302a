//! Simulates whole meshes: they form, stay connected, and then send little.

mod clones;
mod world;

use std::time::Duration;

use weave_proto::codec::advertisement_text;
use weave_proto::local::status::ConnectionState;
use weave_proto::peer::{AdvertisementSignature, Message, PodAddress, RefusalCode, Signer as _, WireVersion};
use weave_simnet::Named;
use weave_topology::Notice;
use world::{Options, World, message, name};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn chain_of_targets_becomes_a_full_mesh() {
    for seed in 0..10 {
        let mut world = World::new(seed);
        world.add_many(8, chain);
        let took = world.run_until(10 * SECOND, is_full_mesh);
        assert!(took < 8 * SECOND, "{took:?}");
        world.run_for(5 * SECOND);
        assert!(is_full_mesh(&world));
        world.assert_ends_agree();
        for at in world.all() {
            let connections = world.topology(at).connections(world.now());
            assert!(connections.iter().all(|connection| connection.state == ConnectionState::Established));
        }
    }
}

#[test]
fn star_of_targets_becomes_a_full_mesh() {
    let mut world = World::new(1);
    world.add_many(12, |at| to(if at == 0 { &[] } else { &[0] }));
    world.run_until(15 * SECOND, is_full_mesh);
    world.run_for(5 * SECOND);
    world.assert_ends_agree();
}

#[test]
fn without_discovery_only_targets_are_dialled_and_messages_are_forwarded() {
    let mut world = World::new(2);
    world.add_many(6, |at| Options { no_discovery: true, ..chain(at) });
    world.run_until(10 * SECOND, |world| world.agree(&world.all()));
    world.run_for(60 * SECOND);
    assert_eq!((0..6).map(|at| world.links(at)).collect::<Vec<_>>(), [1, 2, 2, 2, 2, 1]);
    assert_eq!(world.hops(0, 5), Some(5));
    let sent = message(name(world.nodes[0].key), name(world.nodes[5].key));
    world
        .with(0, |topology, _| topology.send_unicast(sent.clone(), Message::Directed))
        .expect("there is a route");
    world.run_for(SECOND);
    assert_eq!(world.nodes[5].received.len(), 1);
    assert_eq!(world.nodes[5].received[0].hops_left, sent.hops_left - 4);
}

#[test]
fn peers_that_dial_each_other_at_once_keep_the_same_link() {
    for seed in 0..30 {
        let mut world = World::new(seed);
        world.add_many(5, |at| to(&(0..5).filter(|&other| other != at).collect::<Vec<_>>()));
        world.run_until(10 * SECOND, is_full_mesh);
        world.run_for(5 * SECOND);
        world.assert_ends_agree();
        let dials = world.dials();
        world.run_for(600 * SECOND);
        assert_eq!(world.dials(), dials, "duplicates are not dialled again");
        world.assert_ends_agree();
    }
}

#[test]
fn partitioned_mesh_joins_again() {
    for seed in 0..5 {
        let mut world = World::new(seed);
        world.add_many(8, chain);
        world.run_until(10 * SECOND, is_full_mesh);
        world.partition(&[&[1, 3, 5, 7]]);
        world.run_for(4 * SECOND);
        world.run_until(10 * SECOND, |world| world.agree(&[0, 2, 4, 6]) && world.agree(&[1, 3, 5, 7]));
        assert!(!world.topology(0).is_reachable(name(world.nodes[1].key)));
        world.run_for(600 * SECOND);
        assert_eq!(world.topology(0).peers().count(), 4, "the peers on the other side have departed");
        world.heal();
        world.run_until(60 * SECOND, is_full_mesh);
        world.run_for(5 * SECOND);
        world.assert_ends_agree();
    }
}

#[test]
fn partitioned_mesh_joins_again_if_an_advertisement_has_not_changed() {
    // A chain 0 - 1 - 2 without discovery: if 0 loses 1, the advertisement of 2 does not change.
    let mut world = World::new(3);
    world.add_many(3, |at| Options { no_discovery: true, ..chain(at) });
    world.run_until(10 * SECOND, |world| world.agree(&world.all()));
    let before = world.topology(2).own_advertisement().version;
    world.partition(&[&[0]]);
    world.run_for(200 * SECOND);
    assert_eq!(world.topology(0).peers().count(), 1);
    assert_eq!(world.topology(2).own_advertisement().version, before);
    world.heal();
    world.run_until(60 * SECOND, |world| world.agree(&world.all()));
}

#[test]
fn dead_peer_departs_for_good_and_its_addresses_are_kept() {
    let mut world = World::new(4);
    world.add_many(6, chain);
    world.run_until(10 * SECOND, is_full_mesh);
    let (dead, addr) = (name(world.nodes[3].key), world.nodes[3].addr);
    world.kill(3);
    world.run_for(10 * SECOND);
    assert!(world.topology(0).peer(dead).is_some_and(|view| !view.reachable));
    world.run_for(80 * SECOND);
    for _ in 0..60 {
        for at in world.all() {
            assert!(world.topology(at).peer(dead).is_none(), "a dead peer does not return");
            let known =
                world.topology(at).known_peers().find(|known| known.name == dead).expect("it is saved");
            assert_eq!(known.underlay, Some(addr));
        }
        world.run_for(5 * SECOND);
    }
    let departed = |notice: &&Notice| matches!(notice, Notice::PeerDeparted { peer, .. } if *peer == dead);
    assert_eq!(world.nodes[0].notices.iter().filter(departed).count(), 1);
}

#[test]
fn restarted_peer_replaces_its_old_links_and_advertisement() {
    for seed in 0..10 {
        let mut world = World::new(seed);
        world.add_many(5, chain);
        world.run_until(10 * SECOND, is_full_mesh);
        world.kill(2);
        world.run_for(Duration::from_millis(100 * (seed + 1)));
        world.start(2);
        world.run_until(10 * SECOND, is_full_mesh);
        world.run_for(5 * SECOND);
        world.assert_ends_agree();
        let advertisement =
            world.topology(0).peer(name(world.nodes[2].key)).expect("it is back").advertisement;
        assert_eq!(advertisement.uid.0, 2);
    }
}

#[test]
fn peers_without_targets_find_each_other_by_saved_addresses() {
    let mut world = World::new(6);
    world.add_many(3, |at| to(if at == 0 { &[] } else { &[0] }));
    world.run_until(10 * SECOND, is_full_mesh);
    world.kill(1);
    world.kill(2);
    for at in [1, 2] {
        world.nodes[at].options = to(&[]);
    }
    world.kill(0);
    for at in [0, 1, 2] {
        world.start(at);
    }
    world.run_until(10 * SECOND, is_full_mesh);
}

#[test]
fn rolling_upgrade_of_the_wire_version_keeps_a_full_mesh() {
    let restart = |world: &mut World, at: usize, (lowest, highest): (u16, u16)| {
        world.kill(at);
        world.run_for(SECOND);
        world.nodes[at].options.wire = Some((WireVersion(lowest), WireVersion(highest)));
        world.start(at);
    };
    let mut world = World::new(7);
    world.add_many(4, chain);
    world.run_until(10 * SECOND, is_full_mesh);
    // Upgrade and downgrade. Each release supports a version of the one before it.
    for wire in [(1, 2), (2, 2), (1, 2), (1, 1)] {
        for at in 0..4 {
            restart(&mut world, at, wire);
            world.run_until(10 * SECOND, is_full_mesh);
        }
    }
    restart(&mut world, 0, (2, 2));
    world.run_for(20 * SECOND);
    assert_eq!(world.links(0), 0, "it has skipped a release");
    // The refusals delay its return only a little.
    restart(&mut world, 0, (1, 2));
    world.run_until(10 * SECOND, is_full_mesh);
}

#[test]
fn limited_mesh_stays_connected() {
    for seed in 0..3 {
        let mut world = World::new(seed);
        world.add_many(30, |at| Options { conn_limit: Some(3), ..to(if at == 0 { &[] } else { &[0] }) });
        world.run_until(30 * SECOND, |world| world.agree(&world.all()));
        for round in 0..60 {
            world.run_for(5 * SECOND);
            assert!(world.is_connected(), "split in round {round} with seed {seed}");
        }
        assert!(world.agree(&world.all()));
        world.assert_ends_agree();
        let links: Vec<usize> = (0..30).map(|at| world.links(at)).collect();
        assert!(links.iter().all(|&links| (2..=5).contains(&links)), "{links:?}");
        assert!(links.iter().sum::<usize>() <= 30 * 4, "{links:?}");
        let before = world.dials();
        world.run_for(600 * SECOND);
        let attempts = world.dials() - before;
        assert!(attempts <= 30 * 20, "{attempts} attempts in ten minutes");
    }
}

#[test]
fn limited_mesh_survives_the_loss_of_a_third_of_its_peers() {
    let mut world = World::new(9);
    world.add_many(30, |at| Options { conn_limit: Some(3), ..to(if at == 0 { &[] } else { &[0] }) });
    world.run_for(200 * SECOND);
    for at in (0..30).step_by(3) {
        world.kill(at);
    }
    world.run_until(60 * SECOND, |world| world.agree(&world.all()));
    world.run_for(120 * SECOND);
    assert!(world.agree(&world.all()));
}

#[test]
fn peers_behind_a_firewall_use_a_third_one_and_dial_rarely() {
    let mut world = World::new(10);
    world.partition(&[&[0, 2], &[1, 2]]);
    world.add_many(3, |at| to(if at == 2 { &[] } else { &[2] }));
    world.run_until(10 * SECOND, |world| world.agree(&world.all()));
    assert_eq!(world.hops(0, 1), Some(2));
    world.run_for(600 * SECOND);
    assert_eq!(world.hops(0, 1), Some(2));
    let attempts = world.nodes[0].dials.len() + world.nodes[1].dials.len();
    assert!(attempts <= 2 * 30 + 20, "{attempts} attempts in ten minutes");
}

#[test]
fn advertisements_converge_if_messages_are_lost() {
    for seed in 0..5 {
        let mut world = World::new(seed);
        world.lose(1.0 / 3.0);
        world.add_many(10, chain);
        world.run_for(60 * SECOND);
        world.kill(4);
        world.run_for(60 * SECOND);
        world.start(4);
        // Most seeds need a minute. If summaries collide, as with the seed 0, only the rare digests help, and they are lost, too.
        let end = world.now() + 7200 * SECOND;
        while !world.agree(&world.all()) {
            assert!(world.now() < end, "seed {seed}");
            world.run_for(10 * SECOND);
        }
    }
}

#[test]
fn own_address_is_dialled_once() {
    let mut world = World::new(11);
    world.add(to(&[0]));
    world.run_for(600 * SECOND);
    assert_eq!(world.nodes[0].dials.len(), 1);
    let connections = world.topology(0).connections(world.now());
    assert_eq!(connections.len(), 1, "{connections:?}");
    assert_eq!(connections[0].state, ConnectionState::Failed);
    assert!(connections[0].info.contains("reached itself"), "{}", connections[0].info);
}

#[test]
fn different_ranges_are_shown_on_both_sides_and_dialled_rarely() {
    let mut world = World::new(12);
    world.add(Options { range: Some("10.40.0.0/13"), ..to(&[]) });
    world.add(to(&[0]));
    world.run_for(600 * SECOND);
    for at in [0, 1] {
        let connections = world.topology(at).connections(world.now());
        assert_eq!(connections.len(), 1, "{connections:?}");
        let info = &connections[0].info;
        assert!(info.contains("10.40.0.0/13") && info.contains("10.32.0.0/12"), "{info}");
        assert!(info.contains("--ipalloc-range"), "{info}");
    }
    let attempts = world.nodes[1].dials.len();
    assert!((15..=30).contains(&attempts), "{attempts} attempts in ten minutes");
    assert!(world.nodes[1].refusals.iter().all(|refusal| refusal.code == RefusalCode::Range));
}

#[test]
fn unreachable_address_is_dialled_rarely_and_reported_once() {
    let mut world = World::new(13);
    world.add(to(&[77]));
    world.run_for(1200 * SECOND);
    let dials = &world.nodes[0].dials;
    assert!((36..=60).contains(&dials.len()), "{} attempts in twenty minutes", dials.len());
    let failed = |notice: &&Notice| matches!(notice, Notice::DialFailed { .. });
    assert_eq!(world.nodes[0].notices.iter().filter(failed).count(), 1, "the reason is the same");
}

#[test]
fn idle_mesh_sends_only_digests() {
    let mut world = World::new(15);
    world.add_many(10, chain);
    world.run_until(20 * SECOND, is_full_mesh);
    world.run_for(30 * SECOND);
    let before = world.sent();
    world.run_for(100 * SECOND);
    let sent = world.sent() - before;
    assert!(sent <= 10 * 10 * 3, "{sent} messages in 100 s");
}

#[test]
fn start_of_forty_peers_needs_a_limited_number_of_messages() {
    let mut world = World::new(16);
    world.add_many(40, |at| to(if at == 0 { &[] } else { &[0] }));
    let took = world.run_until(30 * SECOND, is_full_mesh);
    world.run_for(5 * SECOND);
    // Each of 780 links needs a few messages. Each peer sends a few versions of its advertisement to each other one.
    assert!(world.sent() < 40 * 40 * 40, "{} messages in {took:?}", world.sent());
}

#[test]
fn announced_pod_reaches_fifty_peers_by_one_message_each() {
    for mesh in ["line", "limited links"] {
        let options = |at| match mesh {
            "line" => Options { no_discovery: true, ..chain(at) },
            _ => Options { conn_limit: Some(3), ..to(if at == 0 { &[] } else { &[0] }) },
        };
        let mut world = World::new(20);
        world.add_many(50, options);
        world.run_until(60 * SECOND, |world| world.agree(&world.all()));
        let address = std::net::Ipv4Addr::new(10, 32, 0, 5);
        let pod = PodAddress { namespace: "shop".to_owned(), name: "web-0".to_owned(), address };
        // The ends of the line are within the hop limit of its middle.
        let middle = 25;
        world.with(middle, |topology, _| topology.announce_pods(std::slice::from_ref(&pod)));
        world.run_for(SECOND);
        let expected = (name(world.nodes[middle].key), vec![pod]);
        for (at, node) in world.nodes.iter().enumerate() {
            let received = if at == middle { &[][..] } else { std::slice::from_ref(&expected) };
            assert_eq!(node.pods, received, "node {at} in {mesh}");
        }
        let messages: usize = world.nodes.iter().map(|node| node.announcements).sum();
        assert_eq!(messages, 49, "{mesh}");
    }
}

#[test]
fn mesh_with_new_addresses_forms_again_soon_after_dns_is_updated() {
    let mut world = World::new(19);
    let all = Options { targets: (0..3).collect(), by_name: true, ..Options::default() };
    world.add_many(3, |_| all.clone());
    world.run_until(90 * SECOND, is_full_mesh);
    for (network, outage) in [(1, 10), (2, 45), (3, 300)] {
        world.run_for(100 * SECOND);
        world.renumber(network);
        world.run_for(outage * SECOND);
        world.update_names();
        let took = world.run_until(10 * SECOND, is_full_mesh);
        assert!(took > SECOND, "the peers cannot know this at once: {took:?}");
    }
}

#[test]
fn removed_target_keeps_its_link_but_is_not_dialled_again() {
    let mut world = World::new(17);
    world.add_many(2, |at| Options { no_discovery: true, ..to(if at == 0 { &[] } else { &[0] }) });
    world.run_until(5 * SECOND, is_full_mesh);
    let targets = world.topology(1).targets();
    world.with(1, |topology, now| topology.remove_targets(&targets, now));
    world.run_for(60 * SECOND);
    assert!(is_full_mesh(&world), "a link that is up stays up");
    world.kill(0);
    let dials = world.nodes[1].dials.len();
    world.run_for(60 * SECOND);
    assert_eq!(world.nodes[1].dials.len(), dials, "it is no longer a target");
    world.start(0);
    world.with(1, |topology, now| topology.replace_targets(targets, now));
    world.run_until(SECOND, is_full_mesh);
}

#[test]
fn invalid_advertisement_is_refused_and_the_others_are_taken() {
    let mut world = World::new(18);
    world.add_many(2, chain);
    world.run_until(5 * SECOND, is_full_mesh);
    let stranger = name(99);
    let (link, _) = world.topology(0).link_to(name(world.nodes[1].key)).expect("there is a link");
    let mut good = world.topology(0).own_advertisement().clone();
    good.name = stranger;
    good.key = weave_proto::PeerKey([99; 32]);
    good.links.clear();
    let signature = Named(stranger).sign(&advertisement_text(&good, None)).into();
    good.signature = Some(AdvertisementSignature { local: None, value: signature });
    let mut bad = world.topology(0).own_advertisement().clone();
    bad.name = name(98);
    bad.links = vec![bad.links[0].clone(), bad.links[0].clone()];
    let message = Message::Topology(vec![bad, good]);
    let error = world
        .with(0, |topology, now| topology.handle_message(link, message, now))
        .expect_err("an advertisement is invalid");
    assert!(error.to_string().contains(&name(98).to_string()), "{error}");
    assert!(world.topology(0).peer(stranger).is_some());
    assert!(world.topology(0).peer(name(98)).is_none());
}

fn chain(at: usize) -> Options {
    to(&at.checked_sub(1).map_or(vec![], |before| vec![before]))
}

fn to(targets: &[usize]) -> Options {
    Options { targets: targets.to_vec(), ..Options::default() }
}

fn is_full_mesh(world: &World) -> bool {
    let all = world.all();
    all.iter().all(|&at| world.links(at) == all.len() - 1) && world.agree(&all)
}
