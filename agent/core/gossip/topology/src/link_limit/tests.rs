use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::links::Links;
use crate::name_circle::NameCircle;
use crate::peers::Peers;
use crate::testing::{advertisement, links_with, name, now};

const PEERS: u8 = 16;

proptest! {
    /// The worst case: no peer knows yet what the others close.
    #[test]
    fn mesh_stays_connected_if_all_peers_close_links_at_once(
        extra in prop::collection::btree_set((0..PEERS, 0..PEERS), 0..80),
        missing in prop::option::of(0..PEERS),
        salt in any::<u64>(),
    ) {
        let mut edges: BTreeSet<(u8, u8)> = extra.into_iter().filter(|(a, b)| a < b).collect();
        edges.extend((0..PEERS).map(|at| ordered(at, (at + 1) % PEERS)));
        if let Some(missing) = missing {
            // One link of the circle is impossible.
            edges.remove(&ordered(missing, (missing + 1) % PEERS));
        }
        let limit = NonZeroUsize::new(2).unwrap();
        let mut left = edges.clone();
        for me in 0..PEERS {
            let mesh = Mesh::seen_from(me, &edges);
            let policy = ShedPolicy { limit, may_close: &|_| true, salt };
            let closed = links_to_close(name(me), policy, mesh.view(), mesh.later);
            for peer in closed {
                left.remove(&ordered(me, peer.mac()[5]));
            }
        }
        prop_assert!(is_connected(&left), "{left:?}");
    }
}

#[test]
fn circle_returns_the_neighbours_of_members_and_new_peers() {
    let circle = NameCircle::new([1, 9].into_iter().map(name), name(5));
    assert_eq!(circle.neighbours(name(5)), [name(1), name(9)]);
    assert_eq!(circle.neighbours(name(1)), [name(9), name(5)]);
    assert_eq!(circle.neighbours(name(7)), [name(5), name(9)]);
    assert!(circle.are_neighbours(name(7), name(9)) && !circle.are_neighbours(name(7), name(1)));
    assert_eq!(NameCircle::new([name(1)].into_iter(), name(2)).neighbours(name(1)), [name(2)]);
    assert!(NameCircle::new(std::iter::empty(), name(1)).neighbours(name(1)).is_empty());
}

#[test]
fn only_unreachable_peers_and_circle_neighbours_are_needed() {
    let edges: BTreeSet<(u8, u8)> = (0..PEERS).map(|at| ordered(at, (at + 1) % PEERS)).collect();
    let snapshot = Mesh::seen_from(3, &edges).snapshot;
    assert!(is_needed(name(3), name(4), &snapshot));
    assert!(is_needed(name(3), name(99), &snapshot), "it is unreachable");
    assert!(!is_needed(name(3), name(9), &snapshot));
}

#[test]
fn only_old_links_above_the_limit_are_closed() {
    let mut edges: BTreeSet<(u8, u8)> = (0..PEERS).map(|at| ordered(at, (at + 1) % PEERS)).collect();
    edges.insert(ordered(0, 8));
    let mesh = Mesh::seen_from(0, &edges);
    let closed = |limit: usize, now: Instant| {
        let policy = ShedPolicy { limit: NonZeroUsize::new(limit).unwrap(), may_close: &|_| true, salt: 0 };
        links_to_close(name(0), policy, mesh.view(), now)
    };
    assert_eq!(closed(2, mesh.later), [name(8)]);
    assert!(closed(3, mesh.later).is_empty());
    assert!(closed(2, mesh.later - MIN_LINK_AGE).is_empty());
    assert_eq!(allowance(NonZeroUsize::new(3), 5), 0);
    assert_eq!(allowance(None, 5), usize::MAX);
}

fn ordered(one: u8, other: u8) -> (u8, u8) {
    (one.min(other), one.max(other))
}

/// The mesh as one peer sees it.
struct Mesh {
    links: Links,
    peers: Peers,
    snapshot: MeshSnapshot,
    /// All links are old enough to be closed.
    later: Instant,
}

impl Mesh {
    fn seen_from(me: u8, edges: &BTreeSet<(u8, u8)>) -> Self {
        let start = now();
        let neighbours =
            |of: u8| -> Vec<u8> { (0..PEERS).filter(|&other| edges.contains(&ordered(of, other))).collect() };
        let (links, mut peers, mut snapshot) =
            (links_with(me, &neighbours(me), start), Peers::default(), MeshSnapshot::default());
        for other in (0..PEERS).filter(|&other| other != me) {
            peers.merge(advertisement(other, 1, 1, &neighbours(other)), name(other), start);
        }
        while snapshot.advance(name(me), &links, &mut peers, start).is_none() {}
        Self { links, peers, snapshot, later: start + MIN_LINK_AGE }
    }

    fn view(&self) -> MeshView<'_> {
        MeshView { links: &self.links, peers: &self.peers, snapshot: &self.snapshot }
    }
}

fn is_connected(edges: &BTreeSet<(u8, u8)>) -> bool {
    let mut joined = BTreeSet::from([0]);
    for _ in 0..PEERS {
        let reached: Vec<u8> = edges
            .iter()
            .filter(|(a, b)| joined.contains(a) || joined.contains(b))
            .flat_map(|&(a, b)| [a, b])
            .collect();
        joined.extend(reached);
    }
    joined.len() == usize::from(PEERS)
}
