//! Finds the ends that a peer of a rule matches, without trying all of them.
//!
//! An *end* is a pod or an external address. A *peer* is here an entry of a rule's `from` or `to`: a selector
//! or a block of addresses. Lookups by label or address give a short list of ends, and only these are
//! compared with the peer.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::labels::Labels;
use crate::model::{ClusterState, Endpoint, NAMESPACE_NAME, Peer};
use crate::selector::{Operator, Selector};

/// The positions of the ends that have a label, by its key and value.
type ByLabel<'a> = BTreeMap<(&'a str, &'a str), Vec<usize>>;

/// A list of ends with indexes. The methods return positions in this list.
pub(super) struct EndIndex<'a> {
    cluster: &'a ClusterState,
    ends: Vec<Endpoint<'a>>,
    by_pod_label: ByLabel<'a>,
    by_namespace_label: ByLabel<'a>,
    by_address: BTreeMap<IpAddr, Vec<usize>>,
}

impl<'a> EndIndex<'a> {
    pub(super) fn new(cluster: &'a ClusterState, ends: Vec<Endpoint<'a>>) -> Self {
        let mut by_pod_label = ByLabel::new();
        let mut by_namespace_label = ByLabel::new();
        let mut by_address: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (at, end) in ends.iter().enumerate() {
            if let Some(address) = end.address {
                by_address.entry(address).or_default().push(at);
            }

            let Some(pod) = end.pod else { continue };
            for label in pod.labels.iter() {
                by_pod_label.entry(label).or_default().push(at);
            }
            let labels = cluster.namespaces.get(&*pod.namespace).into_iter().flat_map(Labels::iter);
            for label in labels.chain([(NAMESPACE_NAME, &*pod.namespace)]) {
                by_namespace_label.entry(label).or_default().push(at);
            }
        }
        Self { cluster, ends, by_pod_label, by_namespace_label, by_address }
    }

    /// Returns the positions of the ends with this address. An unknown address (`None`) equals no other.
    pub(super) fn with_address(&self, address: Option<IpAddr>) -> &[usize] {
        address.and_then(|address| self.by_address.get(&address)).map_or(&[], Vec::as_slice)
    }

    /// Returns the sorted positions of the ends that match `peer` and no peer in `except`. `None` matches all
    /// ends.
    pub(super) fn matching(&self, peer: Option<&Peer>, except: &[&Peer]) -> Vec<usize> {
        let mut found = match peer.and_then(|peer| self.shortlist(peer)) {
            Some(lists) => lists.concat(),
            None => (0..self.ends.len()).collect(),
        };
        found.sort_unstable();
        found.dedup();

        found.retain(|&at| {
            let matches = |peer: &Peer| peer.matches(self.cluster, self.ends[at]);
            peer.is_none_or(matches) && !except.iter().copied().any(matches)
        });
        found
    }

    /// Returns lists that together contain every end that `peer` matches, and possibly others. `None` if any
    /// end may match.
    fn shortlist<'b>(&'b self, peer: &'b Peer) -> Option<Vec<&'b [usize]>> {
        match peer {
            Peer::Pods(selector) => shortlists_by_label(&self.by_pod_label, &selector.pods)
                .chain(shortlists_by_label(&self.by_namespace_label, &selector.namespaces))
                .min_by_key(|lists| lists.iter().map(|list| list.len()).sum::<usize>()),
            // The block of all addresses also matches ends without an address, which `by_address` lacks.
            Peer::Block(block) if block.cidr.prefix() == 0 => None,
            Peer::Block(block) => {
                let lists = self.by_address.range(block.cidr.network()..=block.cidr.broadcast());
                Some(lists.map(|(_, list)| list.as_slice()).collect())
            }
            Peer::Nodes(_) => None,
            // No end of an index has domain names.
            Peer::Domain(_) => Some(Vec::new()),
        }
    }
}

/// Returns, for each requirement that lists values, the ends with each of these.
fn shortlists_by_label<'a>(
    by_label: &'a ByLabel<'a>,
    selector: &'a Selector,
) -> impl Iterator<Item = Vec<&'a [usize]>> {
    selector.0.iter().filter_map(|requirement| {
        let Operator::In(values) = &requirement.operator else { return None };
        let ends =
            |value: &'a String| Some(by_label.get(&(requirement.key.as_str(), value.as_str()))?.as_slice());
        Some(values.iter().filter_map(ends).collect())
    })
}
