//! Properties that must always hold.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_control_plane::Output;
use weave_ipam::Answer;
use weave_proto::AddressRange;
use weave_proto::addr::position;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::peer::checkpoint::Base;
use weave_proto::peer::ipam::IpamPhase;
use weave_proto::peer::{IpamState, IpamUnicast, Message, SpaceMessage};

use crate::World;
use crate::world::NodeIndex;

/// Checks the properties that must hold after every step.
///
/// # Panics
/// Panics if one does not hold.
pub fn check(world: &World) {
    for (node, control_plane) in
        world.unchecked.iter().filter_map(|&node| Some((node, world.control_plane(node)?)))
    {
        control_plane.ipam().check_invariants();
        check_complete_ring(world, node, control_plane.ipam().ranges().into_values().flatten().collect());
    }
    check_unique_addresses(world);
}

/// Two running peers that reach each other never have the same address. One that has not yet received the last checkpoint may
/// have been removed. Before the first checkpoint, the same holds for a peer that others have removed. A clone has the
/// allocations of its original.
fn check_unique_addresses(world: &World) {
    let mut holders: BTreeMap<IpAddr, Vec<(NodeIndex, &AttachmentKey)>> = BTreeMap::new();
    for node in world.nodes() {
        for allocation in
            world.control_plane(node).into_iter().flat_map(|control_plane| control_plane.ipam().allocations())
        {
            holders.entry(allocation.address).or_default().push((node, &allocation.key));
        }
    }
    let checkpoint = |node| {
        world
            .control_plane(node)
            .map(|control_plane| control_plane.ipam_status(world.clock(node)).checkpoint_number)
    };
    for (address, mut holders) in holders.into_iter().filter(|(_, holders)| holders.len() > 1) {
        let last = world.nodes().filter_map(checkpoint).max();
        let control_planes = world.nodes().filter_map(|node| world.control_plane(node));
        let removed: Vec<_> =
            control_planes.flat_map(|control_plane| control_plane.ipam().removed_peers()).collect();
        let is_removed = |node| last == Some(0) && removed.contains(&world.name_of(node));
        holders.retain(|&(node, _)| checkpoint(node) == last && !is_removed(node));
        for (index, (a, key_a)) in holders.iter().enumerate() {
            for (b, key_b) in &holders[index + 1..] {
                let is_copy = world.name_of(*a) == world.name_of(*b) && key_a == key_b;
                assert!(
                    is_copy || !world.can_reach(*a, *b),
                    "{key_a} on node{a} and {key_b} on node{b} have {address}"
                );
            }
        }
    }
}

/// A ring covers the whole range without overlaps.
fn check_complete_ring(world: &World, node: NodeIndex, mut ranges: Vec<AddressRange>) {
    ranges.sort_unstable();
    let Some((first, last)) = ranges.first().zip(ranges.last()) else { return };
    assert_eq!(AddressRange::new(first.first(), last.last()), Some(world.range().into()), "node{node}");
    for pair in ranges.windows(2) {
        let distance = position(pair[1].first()) - position(pair[0].last());
        assert_eq!(distance, 1, "node{node}: {} is followed by {}", pair[0], pair[1]);
    }
}

/// Checks that all running peers with a ring have the same one.
///
/// # Panics
/// Panics if they do not.
pub fn rings_agree(world: &World) {
    let rings = world.nodes().filter_map(|node| Some((node, world.control_plane(node)?.ipam().ranges())));
    let mut rings = rings.filter(|(_, ring)| !ring.is_empty());
    let Some((first, ring)) = rings.next() else { return };
    for (node, other) in rings {
        assert_eq!(other, ring, "node{node} and node{first} have different rings");
    }
}

/// Checks that an agent accepts no peer whose revocation it has known, in this run or an earlier one.
pub(crate) fn revoked_peers_are_refused(world: &World, node: NodeIndex) {
    let revoked = &world.machine(node).disk.known_revocations;
    if !revoked.is_empty() {
        let accepted = &world.accepted_peers(node) & revoked;
        assert!(accepted.is_empty(), "node{node} accepts the revoked {accepted:?}");
    }
}

/// Checks that a power cut after this output would lose nothing that other peers or the kernel have received with it.
#[expect(clippy::wildcard_enum_match_arm, reason = "few outputs have stored state")]
pub(crate) fn output_is_stored(world: &World, node: NodeIndex, output: &Output) {
    let disk = &world.machine(node).disk;
    let stored = disk.ipam_state();
    let is_stored =
        |state: &IpamState| match stored.and_then(IpamState::universe_state).zip(state.universe_state()) {
            Some(_) if matches!(state.phase, IpamPhase::Checkpointed(_)) => stored == Some(state),
            // The stored state may have a vote already.
            Some((stored, sent)) => stored.donations == sent.donations,
            None => stored.map_or_else(|| state.universe_state().is_none(), |stored| stored == state),
        };
    let holds = match output {
        Output::Send { message: Message::Ipam(state), .. } => is_stored(state),
        Output::Send {
            message: Message::Directed(IpamUnicast { src, body: SpaceMessage::Granted { state, .. }, .. }),
            ..
        } => {
            *src != world.name_of(node)
                || is_stored(state)
                || stored.is_some_and(|it| has_voted_since(it, state))
        }
        Output::Send { message: Message::Donations(donations), .. } => {
            let (me, universe) = (world.name_of(node), stored.and_then(IpamState::universe_state));
            let mut own = donations.iter().filter(|donation| donation.giver == me);
            own.all(|donation| universe.is_some_and(|it| it.donations.contains(donation)))
        }
        Output::Publish(snapshot) => {
            let removed = world
                .control_plane(node)
                .map(|control_plane| control_plane.ipam().removed_peers())
                .unwrap_or_default();
            let mut routes = snapshot
                .table
                .routes
                .iter()
                .filter(|it| it.underlay.is_some() && !removed.contains(&it.peer));
            routes.all(|route| disk.peers.contains_key(&route.peer))
        }
        _ => true,
    };
    assert!(holds, "node{node} has not stored what {output:?} depends on");
}

/// Returns whether `stored` follows from `sent` by a vote. The event that answers a request for addresses also advances the vote.
fn has_voted_since(stored: &IpamState, sent: &IpamState) -> bool {
    let (IpamPhase::Checkpointed(stored), IpamPhase::Checkpointed(sent)) = (&stored.phase, &sent.phase)
    else {
        return false;
    };
    let number = |base: &Base| if let Base::Checkpoint(signed) = base { signed.checkpoint.number } else { 0 };
    let has_opinions = sent
        .opinions
        .iter()
        .all(|(peer, sent)| stored.opinions.get(peer).is_some_and(|it| it.version >= sent.version));
    number(&stored.base) > number(&sent.base)
        || (stored.base == sent.base && stored.universe == sent.universe && has_opinions)
}

/// Checks that every returned address is on its peer's disk, unless it was freed. Do not use it after a [`crate::Step::Wipe`].
///
/// # Panics
/// Panics if one is missing.
pub fn answered_addresses_are_durable(world: &World, freed: &[(NodeIndex, AttachmentKey)]) {
    for (node, key, result) in &world.answers {
        let Ok(Answer::Allocated { allocation, .. }) = result else { continue };
        if !freed.contains(&(*node, key.clone())) {
            let stored =
                world.machine(*node).disk.ipam.allocations.get(key).map(|allocation| allocation.address);
            assert_eq!(stored, Some(allocation.address), "node{node} has lost the address of {key}");
        }
    }
}
