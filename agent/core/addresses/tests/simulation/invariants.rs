//! Checks what must hold at every moment, and what must hold when the faults have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use weave_ipam::ring::Ring;
use weave_ipam::split::equal_shares;
use weave_ipam::{Answer, Ipam, Mode, Notary, Request, universe_id};
use weave_proto::PeerName;
use weave_proto::peer::Signer;
use weave_proto::peer::UniverseId;
use weave_proto::peer::checkpoint::Base;
use weave_proto::peer::ipam::{Donation, IpamPhase, IpamState, Signature};
use weave_simnet::Named;

use crate::world::{GOOD, Machine, World};

/// Checks that no address has two holders or two owners, and that there is one universe.
///
/// A removal counts from the moment of the decision, even if some machines have not received it yet. So removed
/// machines do not count. The same applies to addresses that they gave away before they received the decision. For the
/// time after, see [`no_duplicates_among_reachable`].
pub(crate) fn always(world: &World) {
    let rings: BTreeMap<PeerName, Ring> = world
        .machines
        .iter()
        .filter(|m| !m.gone)
        .filter_map(|m| Some((m.name, ring_of(&m.state()?)?)))
        .collect();
    let latest = merged_ring(rings.values());
    let is_removed = |machine: &Machine| {
        let is_listed = |ring: &Ring| ring.base().removed.iter().any(|(peer, _)| *peer == machine.name);
        machine.disk.restore().heir_of(machine.name).is_some() || latest.as_ref().is_some_and(is_listed)
    };
    let present = || world.machines.iter().filter(|machine| !machine.gone && !is_removed(machine));
    let counts = |ring: &Ring, address: IpAddr, owner: PeerName| {
        latest
            .as_ref()
            .is_some_and(|latest| ring.base() == latest.base() || latest.owner_of(address) == Some(owner))
    };
    let mut holders = BTreeMap::<IpAddr, PeerName>::new();
    let mut owned = Vec::new();
    for machine in present() {
        let Some(ring) = rings.get(&machine.name) else { continue };
        for address in machine.held().into_iter().filter(|address| counts(ring, *address, machine.name)) {
            let other = holders.insert(address, machine.name);
            assert_eq!(other, None, "{address} has two holders, {} is one", machine.name);
        }
        let mine = ring.spans().filter(|(_, entry)| entry.owner == machine.name).map(|(span, _)| span);
        owned.extend(
            mine.filter(|span| counts(ring, span.first(), machine.name)).map(|span| (span, machine.name)),
        );
    }
    owned.sort();
    for pair in owned.windows(2) {
        assert!(pair[0].0.last() < pair[1].0.first(), "owned twice: {:?} and {:?}", pair[0], pair[1]);
    }
    let universes: BTreeSet<UniverseId> =
        present().filter_map(Machine::state).filter_map(|state| universe_of(&state)).collect();
    assert!(universes.len() <= 1, "more than one universe: {universes:?}");
}

/// Checks that no two running machines hold the same address.
pub(crate) fn no_duplicates_among_reachable(world: &World) {
    let mut holders = BTreeMap::<IpAddr, PeerName>::new();
    for (machine, ipam) in world.up() {
        for allocation in ipam.allocations() {
            let other = holders.insert(allocation.address, machine.name);
            assert_eq!(other, None, "{} has two holders, {} is one", allocation.address, machine.name);
        }
    }
}

/// Returns a mesh of founders that has had its first split.
pub(crate) fn mesh(count: u16, seed: u64) -> World {
    let mut world = World::new("10.32.0.0/22", seed);
    (0..count).for_each(|_| {
        world.add(Mode::Consensus { founders: NonZeroU16::new(count) });
    });
    split_range(world)
}

/// As [`mesh`], with these names.
pub(crate) fn mesh_of(names: &[PeerName], seed: u64) -> World {
    let mut world = World::new("10.32.0.0/22", seed);
    let founders = u16::try_from(names.len()).ok().and_then(NonZeroU16::new);
    for name in names {
        let index = world.add(Mode::Consensus { founders });
        world.machines[index].name = *name;
    }
    split_range(world)
}

fn split_range(mut world: World) -> World {
    (0..world.machines.len()).for_each(|index| world.start(index));
    world.pass(Duration::from_secs(5));
    agreed(&world);
    world
}

/// Ends all faults and starts all machines. Then checks the invariants.
pub(crate) fn heal(world: &mut World) {
    rest(world);
    always(world);
}

/// As [`heal`], without checks. If reachable machines were removed, they may hold addresses of others for a while.
pub(crate) fn rest(world: &mut World) {
    world.network.conditions = GOOD;
    world.network.heal();
    for index in 0..world.machines.len() {
        world.keep_power(index);
        world.start(index);
    }
    world.pass(Duration::from_secs(60));
    world.deliver_in_flight();
}

/// Checks that all machines have the same state, and that none has rejected a message.
pub(crate) fn agreed(world: &World) {
    let digests: BTreeSet<u64> = world.up().map(|(_, ipam)| ipam.digest()).collect();
    assert!(digests.len() <= 1, "rings differ after healing: {:?}; {}", world.refused, states(world));
    assert!(world.up().all(|(_, ipam)| ipam.universe_id().is_some()), "no universe: {}", states(world));
    assert!(world.refused.is_empty(), "{:?}", world.refused);
    no_duplicates_among_reachable(world);
}

/// Checks that every running machine can allocate an address. One whose only donation was void would start as a new peer.
pub(crate) fn all_get_addresses(world: &mut World) {
    let up: Vec<usize> = (0..world.machines.len())
        .filter(|index| world.machines[*index].ipam.as_ref().is_some_and(|it| it.heir().is_none()))
        .collect();
    let requests: Vec<_> = up.iter().map(|index| world.allocate(*index)).collect();
    world.pass(Duration::from_secs(30));
    for request in requests {
        let reply = world.replies.get(&request).expect("every request is answered in time");
        assert!(matches!(reply, Ok(Answer::Allocated { .. })), "not served: {reply:?}; {}", states(world));
    }
    always(world);
}

/// Removes all lost machines, and checks that the others own the whole range.
pub(crate) fn removal_recovers_all_addresses(world: &mut World) {
    let gone: Vec<PeerName> = world.machines.iter().filter(|m| m.gone).map(|machine| machine.name).collect();
    let Some(one) = world.machines.iter().position(|machine| machine.ipam.is_some()) else { return };
    for peer in gone {
        world.request(one, Request::RemovePeer { peer });
    }
    world.pass(Duration::from_secs(60));
    world.deliver_in_flight();
    agreed(world);
    let here: BTreeSet<PeerName> = world.up().map(|(machine, _)| machine.name).collect();
    let (_, ipam) = world.up().next().unwrap();
    let owners: BTreeSet<PeerName> = ipam.ranges().into_keys().collect();
    assert!(owners.is_subset(&here), "{owners:?} own, {here:?} are here; {}", states(world));
}

/// Returns the status of all running machines.
pub(crate) fn states(world: &World) -> String {
    let line = |(machine, ipam): (&Machine, &Ipam)| {
        let status = ipam.status(world.now());
        format!("{}: {} {:?} {:?}; ", machine.name, status.state, status.removed, status.refused)
    };
    world.up().map(line).collect()
}

/// Returns the ring of a machine that knows everything.
fn merged_ring<'a>(rings: impl Iterator<Item = &'a Ring> + Clone) -> Option<Ring> {
    let mut all = rings.clone().max_by_key(|ring| ring.base())?.clone();
    let donations: Vec<Donation> = rings.flat_map(|ring| ring.donations().copied()).collect();
    all.merge(&donations, &notary(PeerName::from_bits([0; 6])));
    Some(all)
}

pub(crate) fn ring_of(state: &IpamState) -> Option<Ring> {
    let founded = state.universe_state()?;
    let founders = &founded.founding.founders;
    let mut ring = Ring::of_shares(state.range, equal_shares(state.range, founders), founders).unwrap();
    if let IpamPhase::Checkpointed(state) = &state.phase
        && let Base::Checkpoint(signed) = &state.base
    {
        ring = ring.rebased(signed.checkpoint.clone()).expect("what is known is a ring");
    }
    ring.merge(&founded.donations, &notary(PeerName::from_bits([0; 6])));
    Some(ring)
}

/// All machines of a world have the same universe. This is checked elsewhere.
fn notary(me: PeerName) -> Notary {
    Notary { me, universe: UniverseId(0), signer: Arc::new(Trusting(Named(me))) }
}

/// Accepts every signature, because a machine has verified it.
#[derive(Debug)]
struct Trusting(Named);

impl Signer for Trusting {
    fn sign(&self, text: &[u8]) -> Signature {
        self.0.sign(text)
    }

    fn verify(&self, _: PeerName, _: &[u8], _: &Signature) -> bool {
        true
    }

    fn name_of(&self, key: &weave_proto::PeerKey) -> PeerName {
        self.0.name_of(key)
    }
}

fn universe_of(state: &IpamState) -> Option<UniverseId> {
    Some(universe_id(state.range, &state.universe_state()?.founding))
}
