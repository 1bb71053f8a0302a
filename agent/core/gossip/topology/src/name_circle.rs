//! The circle of names: all reachable peers in an order that each peer computes alike.
//!
//! Links between neighbours in the circle keep the mesh connected if peers have few links
//! ([`crate::link_limit`]).

use weave_proto::PeerName;

/// Peers sorted by name. The last one is followed by the first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct NameCircle {
    names: Vec<PeerName>,
}

impl NameCircle {
    /// Returns the circle of `me` and the `others`, which must be sorted, unique and without `me`.
    pub(crate) fn new(others: impl Iterator<Item = PeerName>, me: PeerName) -> Self {
        let mut names: Vec<PeerName> = others.collect();
        names.insert(names.partition_point(|&name| name < me), me);
        debug_assert!(names.is_sorted_by(|before, after| before < after), "names are unsorted or repeated");
        Self { names }
    }

    pub(crate) const fn len(&self) -> usize {
        self.names.len()
    }

    /// Returns the peers before and after `peer`, which need not be in the circle yet. The result has
    /// fewer than two if the circle has fewer than two other peers.
    pub(crate) fn neighbours(&self, peer: PeerName) -> Vec<PeerName> {
        let (smaller, rest) = self.names.split_at(self.names.partition_point(|&name| name < peer));
        let larger = rest.strip_prefix(&[peer]).unwrap_or(rest);
        let before = smaller.last().or_else(|| larger.last());
        let after = larger.first().or_else(|| smaller.first());

        let mut neighbours: Vec<PeerName> = Vec::new();
        neighbours.extend(before);
        neighbours.extend(after);
        neighbours.dedup();
        neighbours
    }

    /// Returns whether two peers are next to each other. Both directions are checked, because either peer may
    /// be missing from the circle, and is then no other peer's neighbour.
    pub(crate) fn are_neighbours(&self, one: PeerName, other: PeerName) -> bool {
        self.neighbours(one).contains(&other) || self.neighbours(other).contains(&one)
    }
}
