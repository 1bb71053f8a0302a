//! Reduces a spec (the desired network of the node) to an *excerpt*: a copy with only the few peers that
//! matter for a change.
//!
//! The desired state of 5,000 peers has 55,000 objects, and one peer's change concerns about ten. The desired
//! states of two excerpts differ in the same objects as those of the whole specs. So the reconciler plans
//! with the excerpts.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_proto::local::cni::PodPort;
use weave_proto::{Cidr, PeerName};

use super::validate::{check_peer, is_valid_underlay};
use crate::spec::{HostOptions, NodeSpec, PeerSpec};

/// The keys of the kernel objects that may change. Several peers can claim the same key, such as a range
/// while it moves. An excerpt has all peers that claim a key: if one of them leaves, the object must lead to
/// another.
#[derive(Debug, Default)]
struct ChangedKeys {
    names: BTreeSet<PeerName>,
    /// Addresses in the overlay and on the underlay.
    addresses: BTreeSet<IpAddr>,
    ranges: BTreeSet<Cidr>,
}

impl ChangedKeys {
    fn new(before: &NodeSpec, after: &NodeSpec) -> Self {
        let mut keys = Self::default();
        for peer in changed(&before.peers, &after.peers) {
            keys.names.insert(peer.peer);
            keys.addresses.extend(addresses(peer));
            keys.ranges.extend(peer.ranges.iter());
        }

        let senders = changed(&before.vxlan_from, &after.vxlan_from);
        keys.addresses.extend(senders.into_iter().map(IpAddr::to_canonical));
        let masqueraded =
            before.options.masqueraded_peers.symmetric_difference(&after.options.masqueraded_peers);
        keys.addresses.extend(masqueraded.map(IpAddr::to_canonical));
        keys.ranges.extend(changed(&before.own_ranges, &after.own_ranges));
        keys
    }

    fn concerns(&self, peer: &PeerSpec) -> bool {
        self.names.contains(&peer.peer)
            || addresses(peer).any(|address| self.addresses.contains(&address))
            || peer.ranges.iter().any(|range| self.ranges.contains(range))
    }

    /// Returns the spec with the peers and the addresses that have one of the keys.
    fn excerpt(&self, spec: &NodeSpec, pods: &[PodPort]) -> NodeSpec {
        let is_changed = |address: &IpAddr| self.addresses.contains(&address.to_canonical());
        let rest = without_peers(spec, pods.to_vec());
        let masqueraded_peers = spec.options.masqueraded_peers.iter().copied().filter(is_changed).collect();
        NodeSpec {
            peers: select_peers(spec, |peer| self.concerns(peer)),
            vxlan_from: spec.vxlan_from.iter().copied().filter(is_changed).collect(),
            options: HostOptions { masqueraded_peers, ..rest.options },
            ..rest
        }
    }
}

/// Returns the peers that `is_wanted` selects, and at most one more.
///
/// The VXLAN device for IPv6 is desired only while a peer needs it. If unselected peers need it, the one with
/// the lowest name is added, so that the device stays. Both excerpts of a change have the same unselected
/// peers, and so add the same one.
fn select_peers(spec: &NodeSpec, is_wanted: impl Fn(&PeerSpec) -> bool) -> Vec<PeerSpec> {
    let (wanted, others): (Vec<_>, Vec<_>) = spec.peers.iter().partition(|peer| is_wanted(peer));
    let keeps_ipv6_device = others.into_iter().filter(|peer| needs_ipv6_device(spec, peer)).min();

    let mut peers = Vec::new();
    if let Some(peer) = keeps_ipv6_device {
        peers.push(peer.clone());
    }
    peers.extend(wanted.into_iter().cloned());
    peers
}

fn needs_ipv6_device(spec: &NodeSpec, peer: &PeerSpec) -> bool {
    peer.underlay.is_some_and(|address| address.is_ipv6() && is_valid_underlay(spec, address))
        && check_peer(spec, peer).is_ok()
}

/// Returns the excerpt for the objects that do not belong to peers, with these pods. It keeps the invalid
/// peers, so that the reconciler still reports them.
pub(super) fn local(spec: &NodeSpec, pods: Vec<PodPort>) -> NodeSpec {
    let peers = select_peers(spec, |peer| check_peer(spec, peer).is_err());
    NodeSpec { peers, ..without_peers(spec, pods) }
}

/// Returns the excerpt that has all objects of pods, with these pods.
pub(super) fn without_peers(spec: &NodeSpec, pods: Vec<PodPort>) -> NodeSpec {
    NodeSpec { own_ranges: spec.own_ranges.clone(), pods, ..settings(spec) }
}

/// Returns the excerpts of two specs for the change between them, both with these pods. `None` if more than
/// peers and ranges have changed.
pub(super) fn of_change(before: &NodeSpec, after: &NodeSpec, pods: &[PodPort]) -> Option<[NodeSpec; 2]> {
    if settings(before) != settings(after) {
        return None;
    }
    let keys = ChangedKeys::new(before, after);
    Some([keys.excerpt(before, pods), keys.excerpt(after, pods)])
}

/// Returns the spec without peers, ranges and pods.
fn settings(spec: &NodeSpec) -> NodeSpec {
    NodeSpec {
        peers: Vec::new(),
        vxlan_from: Vec::new(),
        own_ranges: Vec::new(),
        pods: Vec::new(),
        extra_addresses: spec.extra_addresses.clone(),
        options: HostOptions { masqueraded_peers: BTreeSet::new(), ..spec.options.clone() },
        ..*spec
    }
}

fn addresses(peer: &PeerSpec) -> impl Iterator<Item = IpAddr> {
    peer.underlay.into_iter().chain([peer.overlay]).map(|address| address.to_canonical())
}

/// Returns the items that only one of two lists has.
fn changed<'a, T: Ord>(mut before: &'a [T], mut after: &'a [T]) -> Vec<&'a T> {
    // The lists keep their order, so most items are in an equal start and an equal end.
    let start = before.iter().zip(after).take_while(|(one, other)| one == other).count();
    before = &before[start..];
    after = &after[start..];

    let end = before.iter().rev().zip(after.iter().rev()).take_while(|(one, other)| one == other).count();
    let before = BTreeSet::from_iter(&before[..before.len() - end]);
    let after = BTreeSet::from_iter(&after[..after.len() - end]);
    before.symmetric_difference(&after).copied().collect()
}

#[cfg(test)]
mod tests;
