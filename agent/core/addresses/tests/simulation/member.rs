//! A malicious member has the secret, owns a share, signs anything and repeats others' signatures. Then the secret is
//! changed, so nobody receives its messages any more, and an operator removes it.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use weave_ipam::ring::Ring;
use weave_ipam::{Answer, Mode, Notary, Request, RequestId, universe_id};
use weave_proto::addr::{address_at, position};
use weave_proto::peer::checkpoint::{Base, CheckpointState, SignedCheckpoint, Stance};
use weave_proto::peer::ipam::{
    Accepted, Ballot, Decision, Donation, IpamPhase, IpamState, MAX_DONATIONS, Removal, Vote,
};
use weave_proto::{Cidr, PeerName};
use weave_simnet::Named;

use crate::invariants::{
    agreed, all_get_addresses, always, mesh, mesh_of, removal_recovers_all_addresses, ring_of, states,
};
use crate::removal::remove;
use crate::transition::cases;
use crate::world::World;

/// What the malicious member sends. Peers are given by number, modulo their count.
#[derive(Debug, Clone)]
enum Claim {
    /// A donation in the name of any peer. It has a valid signature only if the member itself is the giver.
    Gives { giver: usize, taker: usize, number: u64, block: (u8, u8, u8) },
    /// A decision to remove a peer, with the signatures that the member has.
    Removed { peer: usize, heir: usize },
    /// A checkpoint that removes a peer, signed by the member and, if `forges` is set, in the names of all.
    Checkpoint { peer: usize, heir: usize, lead: u64, forges: bool },
    /// A vote to remove a peer, in the name of any peer.
    Votes { voter: usize, peer: usize, heir: usize, round: u64, version: u64 },
    /// Sends nothing for a while, so that the others pass on its last message.
    Waits(u64),
    /// A peer's agent restarts.
    Restarts(usize),
    /// A peer allocates an address.
    Allocates(usize),
}

fn claims() -> impl Strategy<Value = Claim> {
    let numbers = || prop_oneof![3 => 0_u64..20, 1 => Just(1 << 32), 1 => Just(u64::MAX)];
    let peer = any::<usize>;
    prop_oneof![
        4 => (peer(), peer(), numbers(), (0_u8..4, any::<u8>(), 22_u8..=32))
            .prop_map(|(giver, taker, number, block)| Claim::Gives { giver, taker, number, block }),
        3 => (peer(), peer()).prop_map(|(peer, heir)| Claim::Removed { peer, heir }),
        3 => (peer(), peer(), peer(), numbers(), numbers())
            .prop_map(|(voter, peer, heir, round, version)| Claim::Votes { voter, peer, heir, round, version }),
        3 => (peer(), peer(), numbers(), any::<bool>())
            .prop_map(|(peer, heir, lead, forges)| Claim::Checkpoint { peer, heir, lead, forges }),
        3 => (1_u64..3000).prop_map(Claim::Waits),
        1 => peer().prop_map(Claim::Restarts),
        2 => peer().prop_map(Claim::Allocates),
    ]
}

proptest! {
    #![proptest_config(cases(48))]

    #[test]
    fn removal_of_a_malicious_member_leaves_one_ring_and_all_pods(
        seed: u64,
        count in 3_u16..6,
        claims in prop::collection::vec((claims(), any::<usize>()), 1..60),
    ) {
        let mut world = mesh(count, seed);
        let bad = usize::from(count) - 1;
        let pods: Vec<_> = (0..bad).flat_map(|index| [world.allocate(index), world.allocate(index)]).collect();
        world.pass(Duration::from_secs(1));
        for (claim, receiver) in claims {
            send_claim(&mut world, bad, receiver % bad, &claim);
            always(&world);
        }

        remove_after_change_of_secret(&mut world, bad, &pods);
    }
}

/// The order of names decides between equal claims.
#[test]
fn one_ring_is_left_for_each_order_of_names() {
    for order in 0..24 {
        let mut left = vec![1, 2, 3, 4];
        let name = |number| PeerName::from_bits([2, 0, 0, 0, 0, number]);
        let names = [order / 6, order / 2 % 3, order % 2, 0].map(|index| name(left.remove(index)));
        let mut world = mesh_of(&names, 1);
        let bad = 3;
        let pods: Vec<_> =
            (0..bad).flat_map(|index| [world.allocate(index), world.allocate(index)]).collect();
        world.pass(Duration::from_secs(1));
        for victim in 0..bad {
            let claims = [
                Claim::Gives { giver: bad, taker: victim, number: u64::MAX, block: (3, 0, 24) },
                Claim::Gives { giver: victim, taker: bad, number: u64::MAX, block: (0, 0, 22) },
                Claim::Votes { voter: bad, peer: victim, heir: bad, round: u64::MAX, version: u64::MAX - 1 },
                Claim::Votes { voter: bad, peer: bad, heir: victim, round: u64::MAX, version: 1 },
                Claim::Removed { peer: victim, heir: bad },
                Claim::Removed { peer: bad, heir: victim },
                Claim::Checkpoint { peer: victim, heir: bad, lead: 1, forges: false },
                Claim::Checkpoint { peer: bad, heir: victim, lead: 1, forges: true },
            ];
            claims.iter().for_each(|claim| send_claim(&mut world, bad, (victim + 1) % bad, claim));
            world.pass(Duration::from_secs(1));
            always(&world);
        }

        remove_after_change_of_secret(&mut world, bad, &pods);
    }
}

/// With the new secret, the healthy peers refuse the `bad` one. The first operator removes it. Two `pods` of each
/// healthy peer keep their addresses.
fn remove_after_change_of_secret(world: &mut World, bad: usize, pods: &[RequestId]) {
    world.wipe(bad);
    (0..bad).for_each(|index| world.start(index));
    world.pass(Duration::from_secs(30));
    let peer = world.machines[bad].name;
    // Other ballots, also of the bad member, may have to time out first. Then the operator tries again.
    let removed = (0..5).any(|_| {
        let removal = world.request(0, Request::RemovePeer { peer });
        world.pass(Duration::from_secs(15));
        matches!(world.replies[&removal], Ok(Answer::Removed { .. }))
    });
    assert!(removed, "{}", states(world));
    world.refused.clear();
    world.pass(Duration::from_secs(30));
    agreed(world);
    for (index, pod) in pods.iter().enumerate() {
        let Ok(Answer::Allocated { allocation, .. }) = &world.replies[pod] else { panic!("no address") };
        let machine = &world.machines[index / 2];
        assert_eq!(machine.promised.get(&allocation.key), Some(&allocation.address));
        assert!(machine.lost.is_empty(), "{:?}", machine.lost);
    }
    all_get_addresses(world);
    removal_recovers_all_addresses(world);
}

/// A malicious member invents other members, gives them addresses, and signs in their names.
#[test]
fn invented_members_remove_no_peer_and_can_be_removed() {
    for (seed, founders) in [(1, 1), (2, 1), (3, 3)] {
        let mut world = World::new("10.32.0.0/22", seed);
        (0..4).for_each(|index| {
            let mode = Mode::Consensus { founders: NonZeroU16::new(founders) };
            world.add(if index < founders { mode } else { Mode::Observer });
        });
        (0..4).for_each(|index| world.start(index));
        world.pass(Duration::from_secs(60));
        let bad = 3;
        let pods: Vec<_> = (0..bad).map(|index| world.allocate(index)).collect();
        world.pass(Duration::from_secs(1));
        agreed(&world);

        let invented: Vec<PeerName> =
            (0..10).map(|index| PeerName::from_bits([2, 9, 9, 9, 9, index])).collect();
        invent(&mut world, bad, &invented);
        world.pass(Duration::from_secs(60));

        assert!(world.up().all(|(_, ipam)| ipam.removed_peers().is_empty()), "{}", states(&world));
        assert!(invented.iter().all(|peer| world.up().all(|(_, ipam)| ipam.ranges().contains_key(peer))));
        // With the new secret, the other peers refuse the member.
        world.wipe(bad);
        world.refused.clear();
        world.pass(Duration::from_secs(10));
        for peer in invented {
            world.request(0, Request::RemovePeer { peer });
        }
        removal_recovers_all_addresses(&mut world);
        for (index, pod) in pods.iter().enumerate() {
            let Ok(Answer::Allocated { allocation, .. }) = &world.replies[pod] else { panic!("no address") };
            assert_eq!(world.machines[index].promised.get(&allocation.key), Some(&allocation.address));
        }
        all_get_addresses(&mut world);
    }
}

#[test]
fn one_malicious_voter_removes_no_peer_while_the_others_restart() {
    let mut world = mesh(3, 6);
    for claim in [Claim::Restarts(0), Claim::Restarts(1), Claim::Waits(1000)] {
        send_claim(&mut world, 2, 0, &claim);
    }

    for receiver in [0, 1, 0, 1] {
        send_claim(&mut world, 2, receiver, &Claim::Checkpoint { peer: 0, heir: 2, lead: 1, forges: false });
        world.pass(Duration::from_secs(1));
    }

    assert!(world.up().all(|(_, ipam)| ipam.removed_peers().is_empty()), "{}", states(&world));
}

/// Invented members become voters when older nodes are replaced.
#[test]
fn voters_that_are_all_malicious_take_nothing_from_running_peers() {
    let mut world = mesh(3, 4);
    let healthy = [0; 2].map(|_| world.add(Mode::Observer));
    healthy.into_iter().for_each(|index| world.start(index));
    world.pass(Duration::from_secs(60));
    let _pods = healthy.map(|index| world.allocate(index));
    let voters: Vec<PeerName> = world.machines[..3].iter().map(|machine| machine.name).collect();
    let before = world.machines[healthy[0]].state();

    // The voters also go away for a while, as if they had been cut off.
    for away in [0..0, 0..3, 0..0] {
        world.cut_off(away);
        world.pass(Duration::from_secs(10));
        for victim in healthy {
            let mut forgery = Forgery::of(&world, 0).unwrap();
            forgery.checkpoint(&[world.machines[victim].name], voters[0], 1, &voters);
            healthy.into_iter().for_each(|index| forgery.send(&mut world, index));
            world.pass(Duration::from_secs(1));
        }
    }

    assert!(healthy.into_iter().all(|index| world.machines[index].state() == before), "{}", states(&world));
}

#[test]
fn ring_that_a_member_has_filled_recovers_when_it_is_removed() {
    let mut world = World::new("10.32.0.0/16", 5);
    let founders = [0; 3].map(|_| world.add(Mode::Consensus { founders: NonZeroU16::new(3) }));
    founders.into_iter().for_each(|index| world.start(index));
    world.pass(Duration::from_secs(5));
    let mut forgery = Forgery::of(&world, 2).unwrap();
    let (me, other) = (world.machines[2].name, world.machines[1].name);
    let first = world.machines[2].ipam.as_ref().unwrap().ranges()[&me][0].first();
    let blocks = (0..MAX_DONATIONS as u128).map(|at| Cidr::host(address_at(position(first) + at, first)));
    let donations: Vec<_> = blocks
        .zip([me, other].into_iter().cycle())
        .map(|(block, taker)| forgery.notary(me).donate(1, block, taker))
        .collect();
    forgery.state.universe.donations = donations;
    forgery.send(&mut world, 0);
    world.wipe(2);

    remove(&mut world, 0, &[2]);

    let new = world.add(Mode::Observer);
    world.start(new);
    world.pass(Duration::from_secs(1));
    let request = world.allocate(new);
    world.pass(Duration::from_secs(1));
    assert!(world.replies[&request].is_ok());
}

/// A state that the malicious member changes.
struct Forgery {
    sender: usize,
    known: IpamState,
    state: CheckpointState,
}

impl Forgery {
    fn of(world: &World, sender: usize) -> Option<Self> {
        let known = world.machines[sender].state()?;
        let state = match known.phase.clone() {
            IpamPhase::Electing(_) => return None,
            IpamPhase::Founded(it) => {
                CheckpointState { universe: *it, base: Base::FirstSplit, opinions: BTreeMap::new() }
            }
            IpamPhase::Checkpointed(state) => *state,
        };
        Some(Self { sender, known, state })
    }

    fn notary(&self, me: PeerName) -> Notary {
        Notary {
            me,
            universe: universe_id(self.known.range, &self.state.universe.founding),
            signer: Arc::new(Named(me)),
        }
    }

    fn ring(&self) -> Ring {
        ring_of(&self.whole()).unwrap()
    }

    fn whole(&self) -> IpamState {
        IpamState { range: self.known.range, phase: IpamPhase::Checkpointed(Box::new(self.state.clone())) }
    }

    /// Makes a checkpoint the base that gives the addresses of `peers` to `heir`.
    fn checkpoint(&mut self, peers: &[PeerName], heir: PeerName, lead: u64, signers: &[PeerName]) {
        let (ring, heirs) = (self.ring(), peers.iter().map(|peer| (*peer, heir)).collect());
        let checkpoint = ring.checkpoint(ring.base().number.saturating_add(lead), &heirs);
        let signatures = signers.iter().map(|by| (*by, self.notary(*by).approve(&checkpoint))).collect();
        let evidence = std::mem::take(&mut self.state.universe.donations);
        self.state.base = Base::Checkpoint(SignedCheckpoint { checkpoint, signatures, evidence });
    }

    fn send(&self, world: &mut World, to: usize) {
        world.send_state(self.sender, to, self.whole());
    }
}

/// Gives an address to each invented member. These sign that the malicious member inherits from all other peers.
fn invent(world: &mut World, bad: usize, invented: &[PeerName]) {
    let me = world.machines[bad].name;
    let mut forgery = Forgery::of(world, bad).unwrap();
    let first = world.machines[bad].ipam.as_ref().unwrap().ranges()[&me][0].first();
    let peers: Vec<PeerName> = world.machines[..bad].iter().map(|machine| machine.name).collect();
    for (at, taker) in (position(first)..).zip(invented) {
        let donation = forgery.notary(me).donate(1000, Cidr::host(address_at(at, first)), *taker);
        forgery.state.universe.donations.push(donation);
    }
    for &peer in &peers {
        let acknowledged =
            invented.iter().map(|by| (*by, forgery.notary(*by).acknowledge(peer, me))).collect();
        let decision = Decision { heir: me, in_force: true, acknowledged };
        forgery.state.universe.removals.insert(peer, Removal::Decided(decision));
    }
    (0..bad).for_each(|index| forgery.send(world, index));
    world.pass(Duration::from_secs(1));
    forgery.checkpoint(&peers, me, 1, &[invented, &[me]].concat());
    (0..bad).for_each(|index| forgery.send(world, index));
}

fn send_claim(world: &mut World, bad: usize, receiver: usize, claim: &Claim) {
    let names: Vec<PeerName> = world.machines.iter().map(|machine| machine.name).collect();
    let me = names[bad];
    let name = |number: usize| names[number % names.len()];
    let Some(mut forgery) = Forgery::of(world, bad) else { return };
    let notary = forgery.notary(me);
    match *claim {
        Claim::Gives { giver, taker, number, block: (high, low, prefix) } => {
            let block = Cidr::containing([10, 32, high, low].into(), prefix).unwrap();
            // A bad member that gives its own space to healthy peers only does what any member does.
            let taker = if name(giver) == me { me } else { name(taker) };
            let donation = Donation { giver: name(giver), ..notary.donate(number, block, taker) };
            forgery.state.universe.donations.push(donation);
        }
        Claim::Removed { peer, heir } => {
            let (peer, heir) = (name(peer), name(heir));
            let acknowledged = names.iter().map(|by| (*by, notary.acknowledge(peer, heir))).collect();
            let decision = Decision { heir, in_force: true, acknowledged };
            forgery.state.universe.removals.insert(peer, Removal::Decided(decision));
        }
        Claim::Checkpoint { peer, heir, lead, forges } => {
            forgery.checkpoint(&[name(peer)], name(heir), lead, &[me]);
            if let (true, Base::Checkpoint(signed)) = (forges, &mut forgery.state.base) {
                signed.signatures = names.iter().map(|by| (*by, signed.signatures[&me])).collect();
            }
        }
        Claim::Votes { voter, peer, heir, round, version } => {
            let (ballot, ring) = (Ballot { round, proposer: me }, forgery.ring());
            let value = ring.checkpoint(ring.base().number + 1, &BTreeMap::from([(name(peer), name(heir))]));
            let vote = Vote { promised: Some(ballot), accepted: Some(Accepted { ballot, value }) };
            let stance = Stance { removes: BTreeSet::from([name(peer)]), yields: true, vote, approval: None };
            forgery
                .state
                .opinions
                .insert(name(voter), notary.sign_opinion(ring.base().number, version, stance));
        }
        Claim::Waits(millis) => world.pass(Duration::from_millis(millis)),
        Claim::Restarts(index) => {
            let index = index % bad;
            world.crash(index);
            world.start(index);
        }
        Claim::Allocates(index) => drop(world.allocate(index % bad)),
    }
    forgery.send(world, receiver);
}
