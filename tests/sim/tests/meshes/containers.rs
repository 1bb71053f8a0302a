//! Simulates the exchange of the containers' records.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::time::Duration;

use weave_proto::containers::{ContainerAddress, ContainerRecord, DnsName, Item};
use weave_proto::networks::Network;
use weave_proto::peer::Features;
use weave_proto::peer::containers::{ContainerListing, ListedItem};
use weave_proto::peer::directory::{Entries, Listing};
use weave_proto::peer::labels::NodeLabels;
use weave_sim::world::{NodeIndex, Setup, target};
use weave_sim::{Step, World};

fn listing(serial: u64, numbers: Range<u32>) -> ContainerListing {
    let record = |number| {
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(10, 32, 0, 0).to_bits() + number);
        ContainerRecord {
            id: format!("{number:012}"),
            addresses: vec![ContainerAddress { address, network: Network::default().name }],
            networks: vec![Network::default()],
            names: vec![DnsName { name: format!("web-{number}"), address: address.into() }],
            ..ContainerRecord::default()
        }
    };
    let items =
        BTreeSet::from_iter(numbers.map(|number| ListedItem::from(Item::Container(record(number).into()))));
    ContainerListing { serial, items: items.into_iter().collect() }
}

fn wait(world: &mut World, millis: u64) {
    world.step(Step::Wait(Duration::from_millis(millis)));
}

/// Starts a host as the agent does. One without records stands for 0.7.0.
fn start(world: &mut World, node: NodeIndex, has_records: bool) {
    let features = if has_records { Features::FASTDP.with(Features::RECORDS) } else { Features::FASTDP };
    world.configure(node, Setup { features, ..Setup::default() });
    world.step(Step::Start(node));
    if has_records {
        world.set_containers(node, listing(1, 0..0));
    }
    world.set_labels(node, NodeLabels::default());
    world.set_entries(node, Entries::default());
}

/// Returns a mesh in which each host has links only to the one before it and the one after it.
fn line(have_records: &[bool]) -> World {
    let count = have_records.len();
    let mut world = World::with_founders(count, count as u16, 1);
    (1..count).for_each(|node| world.set_targets(node, vec![target(node - 1)]));
    world.step(Step::Partition((1..count).map(|node| BTreeSet::from([node - 1, node])).collect()));
    (0..count).for_each(|node| start(&mut world, node, have_records[node]));
    wait(&mut world, 20_000);
    world
}

fn known(world: &World, at: NodeIndex, owner: NodeIndex) -> Option<Vec<ListedItem>> {
    world.control_plane(at)?.peer_containers().get(&world.name_of(owner)).map(|peer| peer.items())
}

fn sent_bytes(world: &World, kind: &str) -> u64 {
    world.cost.sent.get(kind).map_or(0, |sent| sent.1)
}

#[test]
fn one_more_container_costs_only_its_record_on_each_link() {
    let mut world = line(&[true; 4]);
    world.set_containers(0, listing(2, 0..500));
    wait(&mut world, 1000);
    let before = sent_bytes(&world, "containers");
    for serial in 3..13 {
        let next = listing(serial, serial as u32 - 2..serial as u32 + 498);
        world.set_containers(0, next.clone());
        wait(&mut world, 200);
        assert_eq!(known(&world, 3, 0), Some(next.items));
    }
    let per_change_and_link = (sent_bytes(&world, "containers") - before) / (10 * 3);
    assert!(per_change_and_link < 600, "{per_change_and_link} bytes");
    assert_eq!([sent_bytes(&world, "labels"), sent_bytes(&world, "directory")], [0, 0]);
}

#[test]
fn host_that_has_missed_many_changes_catches_up() {
    let mut world = line(&[true; 2]);
    world.set_containers(0, listing(2, 0..5));
    wait(&mut world, 1000);
    let saved = world.control_plane(1).expect("an agent").container_listings();
    world.step(Step::CrashAfter(1, 0));
    for serial in 3..20 {
        world.set_containers(0, listing(serial, 0..serial as u32));
        wait(&mut world, 1000);
    }
    start(&mut world, 1, true);
    world.restore_containers(1, saved.iter().map(|listing| Listing::clone(listing)).collect());
    assert_eq!(known(&world, 1, 0), Some(listing(2, 0..5).items));
    wait(&mut world, 5000);
    assert_eq!(known(&world, 1, 0), Some(listing(19, 0..19).items));
}

#[test]
fn old_listings_are_filled_only_by_agents_that_have_seen_an_older_one() {
    let mut world = line(&[true, false]);
    let mut restart = |node, has_records| {
        world.step(Step::CrashAfter(node, 0));
        start(&mut world, node, has_records);
        world.set_containers(0, listing(2, 0..5));
        wait(&mut world, 15_000);
        assert_eq!(known(&world, 1, 0), Some(listing(2, 0..5).items));
        world.listed(1, 0).map_or(0, |it| it.listing.entries.names.len())
    };
    assert_eq!(restart(1, false), 5);
    assert_eq!(restart(1, true), 5, "the peer may be rolled back");
    assert_eq!(restart(0, true), 0);
    assert_eq!(restart(1, false), 5);
}

#[test]
fn old_listing_never_replaces_the_records_of_a_neighbour() {
    let mut world = line(&[true, true, false]);
    // The old listings have no room for this field.
    let record = ContainerRecord { cni_network: Some("weave".to_owned()), ..ContainerRecord::default() };
    let lasting = ListedItem::from(Item::Container(record.into()));
    for serial in 2..100 {
        let mut next = listing(serial, 0..serial as u32);
        next.items.push(lasting.clone());
        next.items.sort();
        world.set_containers(0, next);
        wait(&mut world, if serial == 2 { 1010 } else { [3, 11, 41][serial as usize % 3] });
        assert!(known(&world, 1, 0).is_some_and(|items| items.contains(&lasting)), "{serial}");
    }
}
