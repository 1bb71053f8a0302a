use std::collections::BTreeSet;

use proptest::prelude::*;
use weave_proto::peer::Advertisement;

use super::*;
use crate::mesh_snapshot::MeshSnapshot;
use crate::peers::Peers;
use crate::testing::{advertisement, links_with, name, now};

const PEERS: u8 = 12;

proptest! {
    #[test]
    fn each_hop_reduces_the_distance_by_one(
        links in prop::collection::btree_set((0..PEERS, 0..PEERS), 0..40),
    ) {
        let links: BTreeSet<(u8, u8)> = links.into_iter().filter(|(a, b)| a != b).collect();
        let routes: Vec<Graph> = (0..PEERS).map(|me| graph(me, &links)).collect();
        for (from, to) in (0..PEERS).flat_map(|from| (0..PEERS).map(move |to| (from, to))) {
            let hop = routes[usize::from(from)].next_hop(name(to));
            prop_assert_eq!(hop.map(|hop| hop.distance), distance(from, to, &links).filter(|&d| d > 0));
            if let Some(hop) = hop {
                prop_assert!(linked(&links, name(from), hop.via));
                let rest = distance(hop.via.mac()[5], to, &links);
                prop_assert_eq!(rest, Some(hop.distance - 1));
            }
        }
    }

    #[test]
    fn graph_does_not_depend_on_earlier_advertisements(
        steps in prop::collection::vec((0..PEERS, prop::collection::btree_set(0..PEERS, 0..8), any::<bool>()), 1..60),
    ) {
        let (mut peers, mut snapshot, start) = (Peers::default(), MeshSnapshot::default(), now());
        let mut neighbours = Vec::new();
        for (version, (peer, mut others, is_forgotten)) in (1..).zip(steps) {
            others.remove(&peer);
            let others: Vec<u8> = others.into_iter().collect();
            match (peer, is_forgotten && version % 3 == 0) {
                (0, _) => neighbours = others,
                (_, true) => peers.forget(name(peer)),
                (_, false) => drop(peers.merge(advertisement(peer, 1, version, &others), name(peer), start)),
            }
            if version % 2 == 1 {
                continue;
            }
            let before: Vec<_> = (0..PEERS).map(|peer| describe(snapshot.graph(), peer)).collect();
            let changed = snapshot.advance(name(0), &links_with(0, &neighbours, start), &mut peers, start).unwrap();
            let fresh = graph_of(0, &neighbours, &peers.all().cloned().collect::<Vec<_>>());
            for (peer, before) in (0..PEERS).zip(before).skip(1) {
                let after = describe(snapshot.graph(), peer);
                prop_assert_eq!(&after, &describe(&fresh, peer));
                prop_assert!(after == before || changed.contains(&name(peer)), "peer {peer} has changed unnoticed");
            }
        }
    }
}

/// Returns a peer's neighbours, relays and next hop, as the peer 0 sees them.
fn describe(graph: &Graph, peer: u8) -> (Vec<PeerName>, Vec<PeerName>, Option<PeerName>) {
    let peer = name(peer);
    (
        graph.neighbours(peer).collect(),
        graph.relays(name(0), peer, |_| true),
        graph.next_hop(peer).map(|hop| hop.via),
    )
}

#[test]
fn link_that_only_one_end_reports_does_not_count() {
    let advertisements =
        [advertisement(1, 1, 1, &[2]), advertisement(2, 1, 1, &[1, 3]), advertisement(3, 1, 1, &[])];
    let graph = graph_of(9, &[1], &advertisements);
    assert_eq!(graph.next_hop(name(2)), Some(NextHop { via: name(1), distance: 2 }));
    assert_eq!(graph.next_hop(name(3)), None);
    assert!(graph.has_link(name(1), name(9)), "own links need no advertisement of the other end");
}

#[test]
fn lost_own_link_does_not_count_even_if_the_other_end_reports_it() {
    let advertisements = [advertisement(1, 1, 1, &[9]), advertisement(9, 1, 1, &[1])];
    let routes = graph_of(9, &[], &advertisements);
    assert!(!routes.is_reachable(name(1)));
    assert_eq!(routes.reachable_peers().count(), 0);
}

fn linked(links: &BTreeSet<(u8, u8)>, one: PeerName, other: PeerName) -> bool {
    let (one, other) = (one.mac()[5], other.mac()[5]);
    links.contains(&(one, other)) || links.contains(&(other, one))
}

fn graph(me: u8, links: &BTreeSet<(u8, u8)>) -> Graph {
    let neighbours =
        |of: u8| -> Vec<u8> { (0..PEERS).filter(|&other| linked(links, name(of), name(other))).collect() };
    let advertisements: Vec<Advertisement> =
        (0..PEERS).map(|peer| advertisement(peer, 1, 1, &neighbours(peer))).collect();
    graph_of(me, &neighbours(me), &advertisements)
}

/// Returns the graph of `me`, which has no advertisement of itself.
fn graph_of(me: u8, neighbours: &[u8], advertisements: &[Advertisement]) -> Graph {
    let (mut peers, mut snapshot, start) = (Peers::default(), MeshSnapshot::default(), now());
    for advertisement in advertisements.iter().filter(|advertisement| advertisement.name != name(me)) {
        peers.merge(advertisement.clone(), advertisement.name, start);
    }
    while snapshot.advance(name(me), &links_with(me, neighbours, start), &mut peers, start).is_none() {}
    snapshot.graph().clone()
}

/// Computes the distance in a simple way, by extending the set of reached peers step by step.
fn distance(from: u8, to: u8, links: &BTreeSet<(u8, u8)>) -> Option<usize> {
    let mut within = BTreeSet::from([from]);
    for steps in 0..=usize::from(PEERS) {
        if within.contains(&to) {
            return Some(steps);
        }
        let reached: Vec<u8> =
            (0..PEERS).filter(|&next| within.iter().any(|&at| linked(links, name(at), name(next)))).collect();
        within.extend(reached);
    }
    None
}
