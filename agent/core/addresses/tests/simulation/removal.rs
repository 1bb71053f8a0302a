//! Removes lost peers, and checks who inherits their addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use weave_ipam::{Answer, Mode, Request, RequestError};
use weave_proto::PeerName;

use crate::invariants::{
    agreed, all_get_addresses, always, heal, mesh, no_duplicates_among_reachable,
    removal_recovers_all_addresses, rest, ring_of, states,
};
use crate::transition::{Transition, cases, with_removals, with_removals_of_live_peers};
use crate::world::{ALL_LOST, GOOD, World};

#[test]
fn lost_peer_is_removed_and_its_addresses_inherited() {
    let mut world = mesh(3, 1);
    world.wipe(2);
    world.pass(Duration::from_secs(1));
    let gone = world.machines[2].name;

    let request = world.request(0, Request::RemovePeer { peer: gone });
    world.pass(Duration::from_secs(9));

    let Ok(Answer::Removed { heir, addresses }) = &world.replies[&request] else {
        panic!("{:?}", world.replies[&request]);
    };
    assert_eq!(*heir, world.machines[0].name);
    assert!(*addresses >= 300, "{addresses}");
    removal_recovers_all_addresses(&mut world);
}

#[test]
fn reachable_peer_cannot_be_removed() {
    let mut world = mesh(3, 2);
    let alive = world.machines[2].name;

    let request = world.request(0, Request::RemovePeer { peer: alive });

    assert_eq!(world.replies[&request], Err(RequestError::StillAlive(alive)));
}

#[test]
fn removed_peer_does_not_wait_for_a_donor() {
    use Transition::{Pass, RemoveUnseen, Split};
    // Found by the property below: the peer went on waiting, and was woken without end.
    let mut world = mesh(3, 340_602_884_186_711_451);
    let events = [
        Split(53),
        Pass(500),
        RemoveUnseen(17_581_905_846_266_799_652),
        Pass(2023),
        Split(163),
        Pass(676),
        RemoveUnseen(9_703_991_720_087_784_500),
        Pass(2047),
    ];
    events.into_iter().for_each(|transition| transition.apply(&mut world, &Mode::Observer));
    rest(&mut world);
    restart_conflicting(&mut world);
    agreed(&world);
}

#[test]
fn simultaneous_removals_of_one_peer_have_one_heir() {
    for seed in 0..20 {
        let mut world = mesh(4, seed);
        world.wipe(3);
        world.pass(Duration::from_secs(1));
        let gone = world.machines[3].name;

        let requests = [0, 1, 2].map(|index| world.request(index, Request::RemovePeer { peer: gone }));
        world.pass(Duration::from_secs(9));

        let heirs: Vec<_> = requests
            .iter()
            .map(|request| match &world.replies[request] {
                Ok(Answer::Removed { heir, .. }) => *heir,
                other => panic!("{other:?}"),
            })
            .collect();
        assert!(heirs.iter().all(|heir| *heir == heirs[0]), "{heirs:?}");
        always(&world);
        removal_recovers_all_addresses(&mut world);
    }
}

#[test]
fn minority_cannot_remove_peers_of_the_majority() {
    let mut world = mesh(5, 3);
    world.cut_off(0..2);
    world.pass(Duration::from_secs(1));
    let other = world.machines[4].name;

    let request = world.request(0, Request::RemovePeer { peer: other });
    world.pass(Duration::from_secs(11));

    let Err(error) = &world.replies[&request] else { panic!("{:?}", world.replies[&request]) };
    assert!(error.to_string().contains(&world.machines[3].name.to_string()), "{error}");
    heal(&mut world);
    assert!(world.up().all(|(_, ipam)| ipam.removed_peers().is_empty()), "it was seen again in time");
    all_get_addresses(&mut world);
}

#[test]
fn remaining_minority_can_remove_a_lost_majority() {
    let mut world = mesh(7, 4);
    (2..7).for_each(|index| world.wipe(index));
    world.pass(Duration::from_secs(1));

    removal_recovers_all_addresses(&mut world);
    all_get_addresses(&mut world);
}

#[test]
fn returned_removed_peer_gives_up_and_reports_its_addresses() {
    let mut world = mesh(3, 5);
    let pod = world.allocate(2);
    world.pass(Duration::from_secs(1));
    let Ok(Answer::Allocated { allocation, .. }) = world.replies[&pod].clone() else { panic!("no address") };
    world.crash(2);
    world.pass(Duration::from_secs(1));
    let peer = world.machines[2].name;
    world.request(0, Request::RemovePeer { peer });
    world.pass(Duration::from_secs(9));

    world.start(2);
    world.pass(Duration::from_secs(9));

    assert_eq!(world.machines[2].lost, [allocation]);
    let request = world.allocate(2);
    assert!(
        matches!(world.replies[&request], Err(RequestError::Removed { .. })),
        "{:?}",
        world.replies[&request]
    );
    let returned = world.machines[2].ipam.as_ref().unwrap();
    assert_eq!(returned.heir(), Some(world.machines[0].name));
    no_duplicates_among_reachable(&world);
    agreed(&world);
}

#[test]
fn donations_behind_a_partition_survive_checkpoints() {
    let mut world = mesh(3, 6);
    let others = [0; 4].map(|_| world.add(Mode::Observer));
    others.into_iter().for_each(|index| world.start(index));
    world.pass(Duration::from_secs(60));
    let [lost, also_lost, giver, taker] = by_age(&world)[3..] else { panic!("{}", states(&world)) };
    world.cut_off([giver, taker]);
    let owned = world.machines[taker].ipam.as_ref().unwrap().status(world.now()).shares[0].addresses;
    for _ in 0..owned + 10 {
        world.allocate(taker);
        world.pass(Duration::from_millis(20));
    }
    for index in [lost, also_lost] {
        world.wipe(index);
        remove(&mut world, 0, &[index]);
    }

    heal(&mut world);

    agreed(&world);
    assert_eq!(world.machines[taker].held().len() as u64, owned + 10);
}

#[test]
fn peers_that_were_off_join_as_new_ones_and_no_other_pod_is_touched() {
    for seed in 0..10 {
        let mut world = mesh(5, seed);
        let (off, on) = (by_age(&world)[..3].to_vec(), by_age(&world)[3]);
        off.iter().for_each(|index| world.crash(*index));
        remove(&mut world, on, &off);
        let _pods = [on; 700].map(|index| world.allocate(index));

        off.iter().for_each(|index| world.start(*index));
        world.pass(Duration::from_secs(3));

        assert!(off.iter().all(|index| world.machines[*index].ipam.as_ref().unwrap().heir().is_some()));
        assert_eq!(world.machines[on].held().len(), 700);
        heal(&mut world);
        agreed(&world);
    }
}

#[test]
fn running_peers_that_were_removed_together_refuse_until_they_restart() {
    let mut world = mesh(5, 9);
    world.pass(Duration::from_secs(60));
    let (cut_off, on) = (by_age(&world)[3..].to_vec(), by_age(&world)[0]);
    world.cut_off(cut_off.clone());
    remove(&mut world, on, &cut_off);

    rest(&mut world);
    let conflicts = |world: &World| world.up().filter(|(_, ipam)| ipam.conflict().is_some()).count();
    assert_eq!(conflicts(&world), 2);

    restart_conflicting(&mut world);
    agreed(&world);
    assert_eq!(world.up().filter(|(_, ipam)| ipam.heir().is_some()).count(), 2);
}

#[test]
fn new_peer_that_knows_the_first_split_joins_while_the_last_founder_is_off() {
    let mut world = mesh(1, 13);
    let others = [0; 3].map(|_| world.add(Mode::Observer));
    others.into_iter().for_each(|index| world.start(index));
    world.pass(Duration::from_secs(60));
    let [founder, _, voter, lost] = by_age(&world)[..] else { panic!("{}", states(&world)) };
    let founding = world.machines[founder].state().unwrap().universe_state().unwrap().founding.clone();
    world.crash(founder);
    world.wipe(lost);
    remove(&mut world, voter, &[lost]);

    let new = world.add(Mode::Decided(founding));
    world.start(new);
    let request = world.allocate(new);
    world.pass(Duration::from_secs(2));

    assert!(world.replies[&request].is_ok(), "{}", states(&world));
}

#[test]
fn withdrawn_removal_is_not_carried_out_when_the_peer_is_off_again() {
    let mut world = mesh(4, 14);
    let peer = by_age(&world)[3];
    withdraw_removal(&mut world, peer);

    world.crash(peer);
    world.pass(Duration::from_secs(60));

    assert!(world.up().all(|(_, ipam)| ipam.removed_peers().is_empty()), "{}", states(&world));
}

#[test]
fn voters_that_have_left_do_not_block_the_next_removal() {
    let mut world = mesh(5, 15);
    let [first, second, third, returned, lost] = by_age(&world)[..] else { panic!("{}", states(&world)) };
    withdraw_removal(&mut world, returned);
    // These two can no longer promise a ballot, and so show that they have not accepted the withdrawn removal.
    for index in [second, third] {
        let request = world.request(index, Request::Leave);
        world.pass(Duration::from_secs(1));
        assert!(world.replies[&request].is_ok());
        world.wipe(index);
        world.pass(Duration::from_secs(1));
    }

    world.wipe(lost);
    world.pass(Duration::from_secs(1));
    let peer = world.machines[lost].name;
    world.request(first, Request::RemovePeer { peer });
    world.pass(Duration::from_secs(60));

    assert!(world.up().all(|(_, ipam)| ipam.removed_peers() == [peer].into()), "{}", states(&world));
}

#[test]
fn leaving_peer_is_answered_only_after_another_knows_its_donations() {
    let mut world = mesh(3, 16);
    world.wipe(2);
    remove(&mut world, 0, &[2]);
    // The checkpoint does not list a later owner. That must not pass for a checkpoint after its departure.
    let before_it_joined = world.machines[0].state().unwrap();
    let leaver = world.add(Mode::Observer);
    world.start(leaver);
    world.pass(Duration::from_secs(20));
    let name = world.machines[leaver].name;
    let is_owner = |world: &World| world.machines[0].ipam.as_ref().unwrap().ranges().contains_key(&name);
    assert!(is_owner(&world));

    world.send_state(0, leaver, before_it_joined);
    world.send_state(0, leaver, world.machines[0].state().unwrap());
    world.network.conditions = ALL_LOST;
    let request = world.request(leaver, Request::Leave);
    world.pass(Duration::from_secs(5));
    assert_eq!(world.replies.get(&request), None);

    world.network.conditions = GOOD;
    world.pass(Duration::from_secs(2));
    assert!(matches!(world.replies[&request], Ok(Answer::Removed { addresses: 1.., .. })));
    assert!(!is_owner(&world));
}

#[test]
fn peers_named_together_are_removed_by_one_checkpoint() {
    let mut world = mesh(7, 10);
    let (on, lost) = (by_age(&world)[0], by_age(&world)[3..].to_vec());
    lost.iter().for_each(|index| world.wipe(*index));

    remove(&mut world, on, &lost);

    assert!(world.up().all(|(_, ipam)| ipam.status(world.now()).checkpoint_number == 1));
}

#[test]
fn leaving_peer_hands_over_all_addresses_without_a_checkpoint() {
    let mut world = mesh(3, 11);
    for index in [2, 1] {
        world.allocate(index);
        let request = world.request(index, Request::Leave);
        world.pass(Duration::from_millis(100));
        assert!(matches!(world.replies[&request], Ok(Answer::Removed { addresses: 300.., .. })));
        world.wipe(index);
    }

    let status = world.machines[0].ipam.as_ref().unwrap().status(world.now());
    assert_eq!((status.shares.len(), status.checkpoint_number), (1, 0));
    world.pass(Duration::from_secs(1));
    let request = world.request(0, Request::Leave);
    assert!(matches!(world.replies[&request], Err(RequestError::CannotLeave(_))));
}

#[test]
fn peer_with_an_old_copy_of_its_disk_learns_what_it_gave_away_before_it_allocates() {
    for has_checkpoint in [false, true] {
        let mut world = mesh(3, 12);
        let copy = world.machines[0].disk.clone();
        for _ in 0..900 {
            world.allocate(1);
            world.pass(Duration::from_millis(20));
        }
        if has_checkpoint {
            world.wipe(2);
            remove(&mut world, 1, &[2]);
        }
        world.crash(0);
        world.machines[0].disk = copy;

        world.start(0);
        let requests: Vec<_> = (0..100).map(|_| world.allocate(0)).collect();
        heal(&mut world);

        agreed(&world);
        assert!(requests.iter().all(|request| world.replies[request].is_ok()));
        assert!(world.machines.iter().all(|machine| machine.lost.is_empty()));
    }
}

/// Returns the owners, the oldest first.
fn by_age(world: &World) -> Vec<usize> {
    let ring = ring_of(&world.up().next().unwrap().1.state()).unwrap();
    let index = |name| world.machines.iter().position(|machine| machine.name == name).unwrap();
    ring.checkpoint(1, &BTreeMap::new()).owners.iter().map(|owner| index(owner.name)).collect()
}

/// Runs `weave rmpeer` with all these machines, and checks that it succeeds.
pub(crate) fn remove(world: &mut World, on: usize, machines: &[usize]) {
    world.pass(Duration::from_secs(1));
    let peers: Vec<PeerName> = machines.iter().map(|index| world.machines[*index].name).collect();
    let requests: Vec<_> =
        peers.into_iter().map(|peer| world.request(on, Request::RemovePeer { peer })).collect();
    world.pass(Duration::from_secs(10));
    for request in requests {
        assert!(matches!(world.replies[&request], Ok(Answer::Removed { .. })), "{}", states(world));
    }
}

/// Requests the removal of `peer`, which returns when only the first voter has accepted it.
fn withdraw_removal(world: &mut World, peer: usize) {
    let [first, second, third, ..] = by_age(world)[..] else { panic!("{}", states(world)) };
    world.crash(peer);
    world.pass(Duration::from_secs(10));
    // The other voters have just restarted, so only the first accepts the removal.
    for index in [second, third] {
        world.crash(index);
        world.start(index);
    }
    let request = world.request(first, Request::RemovePeer { peer: world.machines[peer].name });
    world.pass(Duration::from_secs(3));
    world.start(peer);
    world.pass(Duration::from_secs(60));
    assert!(matches!(world.replies[&request], Err(RequestError::StillAlive(_))));
}

/// Follows the advice of the machines that refuse a checkpoint.
fn restart_conflicting(world: &mut World) {
    for index in 0..world.machines.len() {
        if world.machines[index].ipam.as_ref().is_some_and(|ipam| ipam.conflict().is_some()) {
            world.crash(index);
        }
    }
    rest(world);
    world.refused.retain(|refused| !refused.contains("lacks the consent"));
}

#[test]
fn addresses_of_a_removed_heir_are_inherited_again() {
    let mut world = mesh(4, 7);
    world.wipe(3);
    world.pass(Duration::from_secs(1));
    let first = world.machines[3].name;
    world.request(2, Request::RemovePeer { peer: first });
    world.pass(Duration::from_secs(9));
    world.wipe(2);
    world.pass(Duration::from_secs(1));

    removal_recovers_all_addresses(&mut world);
    all_get_addresses(&mut world);
}

proptest! {
    #![proptest_config(cases(48))]

    #[test]
    fn lost_peers_have_one_heir_after_any_sequence_of_events(
        seed: u64,
        count in 2_u16..6,
        events in prop::collection::vec(with_removals(), 1..60),
    ) {
        let mut world = mesh(count, seed);
        for transition in events {
            if world.machines.iter().filter(|machine| !machine.gone).count() <= 1
                && matches!(transition, Transition::Replace(_))
            {
                continue;
            }
            transition.apply(&mut world, &Mode::Observer);
            always(&world);
        }
        heal(&mut world);
        if world.up().any(|(_, ipam)| ipam.universe_id().is_some()) {
            removal_recovers_all_addresses(&mut world);
            all_get_addresses(&mut world);
            removal_recovers_all_addresses(&mut world);
        }
    }
}

proptest! {
    #![proptest_config(cases(48))]

    #[test]
    fn removed_peers_give_up_their_addresses_when_they_return(
        seed: u64,
        count in 3_u16..6,
        events in prop::collection::vec(with_removals_of_live_peers(), 1..60),
    ) {
        let mut world = mesh(count, seed);
        for transition in events {
            transition.apply(&mut world, &Mode::Observer);
        }
        rest(&mut world);
        restart_conflicting(&mut world);
    agreed(&world);
        let first = world.machines[0].ipam.as_ref().unwrap();
        prop_assert_eq!(first.heir(), None, "nobody requested that");
        let removed = first.removed_peers();
        for (machine, ipam) in world.up() {
            prop_assert_eq!(ipam.heir().is_some(), removed.contains(&machine.name));
            prop_assert!(ipam.heir().is_none() || machine.held().is_empty());
        }
        let request = world.allocate(0);
        world.pass(Duration::from_secs(15));
        prop_assert!(world.replies[&request].is_ok(), "{:?}", world.replies[&request]);
        no_duplicates_among_reachable(&world);
    }
}
