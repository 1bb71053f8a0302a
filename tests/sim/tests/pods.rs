//! Simulates announcements of new pods.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use weave_ipam::Answer;
use weave_proto::peer::{Message, PodAddress};
use weave_sim::world::NodeIndex;
use weave_sim::{Step, World};

#[test]
fn announced_pod_reaches_all_peers_of_a_line_within_a_second() {
    let mut world = World::with_founders(5, 5, 1);
    for node in 1..5 {
        let before = world.machine(node - 1).addr.to_string().parse().expect("a target");
        world.set_targets(node, vec![before]);
    }
    world.step(Step::Partition((1..5).map(|node| BTreeSet::from([node - 1, node])).collect()));
    start(&mut world);
    let pod = pod("web-0", allocate(&mut world, 0));
    world.step(Step::Announce(0, pod.clone()));
    world.step(Step::Wait(Duration::from_secs(1)));
    for node in 1..5 {
        assert_eq!(world.announced_pods(node), std::slice::from_ref(&pod), "node{node}");
    }
    assert_eq!(world.cost.sent["pod_addresses"].0, 4);
}

#[test]
fn member_cannot_claim_addresses_of_other_nodes() {
    let mut world = World::with_founders(3, 3, 2);
    start(&mut world);
    let stolen = pod("trusted", allocate(&mut world, 0));
    let own = pod("honest", allocate(&mut world, 1));

    world.step(Step::Announce(1, stolen.clone()));
    assert!(!world.cost.sent.contains_key("pod_addresses"), "an honest agent does not even send it");
    for src in [0, 1, 2] {
        let pods = vec![stolen.clone(), own.clone()];
        let message = world.announcement(src, 2, pods);
        world.inject(1, 2, &Message::PodAddresses(message));
    }
    world.step(Step::Wait(Duration::from_secs(1)));
    assert_eq!(world.announced_pods(2), [own]);
}

fn start(world: &mut World) {
    for node in world.nodes() {
        world.step(Step::Start(node));
    }
    world.step(Step::Wait(Duration::from_secs(20)));
}

fn allocate(world: &mut World, node: NodeIndex) -> Ipv4Addr {
    world.step(Step::Allocate(node, "pod".to_owned()));
    match world.answers.pop_back() {
        Some((_, _, Ok(Answer::Allocated { allocation, .. }))) => match allocation.address {
            IpAddr::V4(address) => address,
            IpAddr::V6(address) => panic!("{address} is not in the range"),
        },
        answer => panic!("no address: {answer:?}"),
    }
}

fn pod(name: &str, address: Ipv4Addr) -> PodAddress {
    PodAddress { namespace: "shop".to_owned(), name: name.to_owned(), address }
}
