//! Simulates announcements of new pods, and the labels of containers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use weave_ipam::Answer;
use weave_proto::containers::Item;
use weave_proto::networks::{Network, network_labels};
use weave_proto::peer::directory::Listing;
use weave_proto::peer::labels::{LabelledContainer, NodeLabels};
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

#[test]
fn member_can_label_only_its_own_addresses() {
    let mut world = World::with_founders(3, 3, 3);
    start(&mut world);
    let (stolen, own) = (allocate(&mut world, 0), allocate(&mut world, 1));
    world.set_labels(1, labels(&[stolen, own]));
    world.set_labels(2, labels(&[]));
    world.step(Step::Wait(Duration::from_secs(1)));
    assert_eq!(labelled_addresses(&world, 2), [own]);
    assert_eq!(world.control_plane(2).expect("an agent").peer_extra_addresses(), [own.into()].into());
    // Only the first node has no policies.
    assert_eq!(
        world
            .control_plane(2)
            .expect("an agent")
            .peers_with_other(weave_proto::peer::settings::AdvertisedSetting::Policies)
            .len(),
        1
    );
}

#[test]
fn saved_labels_count_until_the_next_run_of_their_owner_replaces_them() {
    let mut world = World::with_founders(2, 2, 4);
    start(&mut world);
    let address = allocate(&mut world, 1);
    world.set_labels(1, labels(&[address]));
    world.step(Step::Wait(Duration::from_secs(1)));
    let saved = world.control_plane(0).expect("an agent").label_listings();
    for step in
        [Step::CrashAfter(1, 0), Step::CrashAfter(0, 0), Step::Wait(Duration::from_secs(30)), Step::Start(0)]
    {
        world.step(step);
    }
    assert!(labelled_addresses(&world, 0).is_empty());
    world.restore_labels(0, saved.iter().map(|listing| Listing::clone(listing)).collect());
    world.step(Step::Wait(Duration::from_secs(60)));
    assert_eq!(labelled_addresses(&world, 0), [address]);

    world.step(Step::Start(1));
    world.set_labels(1, NodeLabels::default());
    world.step(Step::Wait(Duration::from_secs(30)));
    assert!(labelled_addresses(&world, 0).is_empty());
}

fn labels(addresses: &[Ipv4Addr]) -> NodeLabels {
    let container = |&address| LabelledContainer {
        address,
        namespace: "shop".to_owned(),
        name: "web".to_owned(),
        labels: network_labels(&[Network::default()]),
    };
    NodeLabels {
        policies: Some(7),
        containers: addresses.iter().map(container).collect(),
        extra_addresses: addresses.to_vec(),
        tcp_port: None,
    }
}

fn labelled_addresses(world: &World, at: NodeIndex) -> Vec<Ipv4Addr> {
    let mut addresses = Vec::new();
    for peer in world.control_plane(at).into_iter().flat_map(|it| it.peer_containers().into_values()) {
        for listed in peer.items() {
            let Item::Container(record) = listed.item() else { continue };
            addresses
                .extend(record.addresses.iter().map(|own| own.address).filter(|&it| peer.owns(it.into())));
        }
    }
    addresses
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
