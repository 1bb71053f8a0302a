//! A peer returns after the others have made checkpoints. Each test chooses the order in which that peer learns of the changes.

use std::ops::RangeInclusive;

use weave_proto::peer::ipam::Donation;

use super::*;

/// Peers with the numbers 1 to 9, which receive only what the test sends them.
struct Peers {
    all: BTreeMap<u8, Ipam>,
    now: Instant,
}

impl Peers {
    fn with_founders(founders: RangeInclusive<u8>) -> Self {
        let (mode, now) = (Mode::Seed(founders.map(name).collect()), start());
        Self { all: (1..=9).map(|index| (index, peer(index, mode.clone(), now))).collect(), now }
    }

    fn get(&mut self, index: u8) -> &mut Ipam {
        self.all.get_mut(&index).unwrap()
    }

    /// Lets these peers reach each other, and no other peer.
    fn connect(&mut self, group: &[u8]) {
        let now = self.now;
        for &index in group {
            let reachable = group.iter().map(|&other| (name(other), ReachablePeer::default()));
            self.get(index).handle_peers(reachable.collect(), now);
        }
    }

    fn send_state(&mut self, from: u8, to: u8) {
        let (state, now) = (self.get(from).state(), self.now);
        self.get(to).handle_gossip(name(from), state, now).unwrap();
    }

    fn send_donation(&mut self, donation: Donation, to: u8) {
        let now = self.now;
        self.get(to).handle_donations(donation.giver, &[donation], now).unwrap();
    }

    /// Lets these peers exchange their states for ten seconds, which is enough for a vote.
    fn gossip(&mut self, group: &[u8]) {
        for _ in 0..100 {
            self.now += Duration::from_millis(100);
            let now = self.now;
            for &from in group {
                self.get(from).handle_timeout(now);
                group.iter().filter(|to| **to != from).for_each(|&to| self.send_state(from, to));
            }
        }
    }

    fn donate(&mut self, giver: u8, block: &str, taker: u8) -> Donation {
        let donation = self.get(giver).donate(block.parse().unwrap(), name(taker)).unwrap();
        let now = self.now;
        self.get(giver).handle_timeout(now);
        self.send_state(giver, taker);
        donation
    }

    /// Lets the `group` make a checkpoint without the `absent` peers. The first of the group is the heir.
    fn remove(&mut self, absent: &[u8], group: &[u8]) {
        let now = self.now;
        for &index in absent {
            let request = Request::RemovePeer { peer: name(index) };
            self.get(group[0]).handle_request(RequestId(index.into()), request, now);
        }
        self.gossip(group);
        let removed = self.get(group[0]).removed_peers();
        assert!(absent.iter().all(|&index| removed.contains(&name(index))), "{absent:?} are not removed");
    }

    fn voters_known_to(&self, index: u8) -> Vec<PeerName> {
        self.all[&index].founded().unwrap().current_voters()
    }

    fn checkpoint_of(&self, index: u8) -> u64 {
        self.all[&index].checkpoint_number()
    }
}

#[test]
fn returning_peer_expects_no_signature_of_a_later_owner() {
    let (heir, returning, later_owner) = (1, 2, 3);
    let mut peers = Peers::with_founders(heir..=returning);
    peers.remove(&[returning], &[heir]);
    let donation = peers.donate(heir, "10.32.1.0/24", later_owner);

    peers.connect(&[heir, returning, later_owner]);
    peers.send_donation(donation, returning);
    assert_eq!(peers.checkpoint_of(returning), 0);
    assert!(peers.voters_known_to(returning).contains(&name(later_owner)));
    peers.send_state(heir, returning);

    assert_eq!(peers.checkpoint_of(returning), peers.checkpoint_of(heir));
}

#[test]
fn peer_that_owns_nothing_before_the_checkpoint_notices_its_removal() {
    let (heir, returning, later_owner) = (1, 2, 3);
    let mut peers = Peers::with_founders(heir..=heir);
    peers.donate(heir, "10.32.1.0/24", returning);
    peers.remove(&[returning], &[heir]);
    let donation = peers.donate(heir, "10.32.1.0/24", later_owner);

    peers.connect(&[heir, returning, later_owner]);
    assert_ne!(peers.get(returning).own_ranges(), []);
    peers.send_donation(donation, returning);
    assert_eq!(peers.get(returning).own_ranges(), []);
    assert_eq!((peers.checkpoint_of(returning), peers.get(returning).heir()), (0, None));
    peers.send_state(heir, returning);

    // This makes the agent join again as a new peer. Under its old name, it would get no addresses.
    assert_eq!(peers.get(returning).heir(), Some(name(heir)));
}

#[test]
fn removed_voters_that_make_a_checkpoint_after_their_return_still_yield() {
    let mut peers = Peers::with_founders(1..=5);
    assert_eq!(peers.voters_known_to(1), [1, 2, 3].map(name));
    peers.connect(&[4, 5]);
    peers.remove(&[1, 2, 3], &[4, 5]);

    // Two voters return. The first learns of its removal, but cannot adopt it until the second yields, too.
    peers.connect(&[1, 2, 4, 5]);
    peers.send_state(4, 1);
    assert!(peers.checkpoint_of(1) == 0 && peers.get(1).is_in_doubt());
    peers.remove(&[3], &[2, 1]);
    assert!((1..peers.checkpoint_of(4)).contains(&peers.checkpoint_of(1)));

    assert!(peers.get(1).is_in_doubt(), "the own checkpoint has ended the yielding");
    peers.send_state(4, 2);
    peers.gossip(&[1, 2]);
    assert_eq!([1, 2].map(|voter| peers.get(voter).heir()), [Some(name(4)); 2]);
}

#[test]
fn returning_machine_adopts_a_checkpoint_of_unknown_voters() {
    let (founder, heir, young_node, deleted_node, other_machine, returning) = (1, 2, 5, 6, 8, 9);
    let mut peers = Peers::with_founders(founder..=founder);
    for ipam in peers.all.values_mut() {
        ipam.handle_outside_peers([other_machine, returning].map(name).into(), peers.now);
    }
    peers.donate(founder, "10.32.8.0/24", other_machine);
    peers.donate(founder, "10.32.9.0/24", returning);
    peers.send_state(founder, heir);

    // While the machine is off, new Nodes replace the founder. The youngest gets its addresses from the other machine.
    let online = [heir, 3, 4, young_node, other_machine];
    peers.connect(&online);
    peers.remove(&[founder], &online);
    for node in [3, 4, deleted_node] {
        peers.donate(heir, &format!("10.32.{node}.0/24"), node);
    }
    peers.gossip(&online);
    let donation = peers.donate(other_machine, "10.32.8.0/25", young_node);
    peers.remove(&[deleted_node], &online);

    peers.connect(&[heir, 3, 4, young_node, other_machine, returning]);
    peers.send_donation(donation, returning);
    assert_eq!(peers.voters_known_to(heir), [heir, 3, 4].map(name));
    assert_eq!(peers.voters_known_to(returning), [founder, young_node].map(name));
    let addresses = peers.get(returning).own_ranges();
    peers.send_state(heir, returning);

    assert_eq!(peers.checkpoint_of(returning), peers.checkpoint_of(heir));
    assert_eq!(peers.get(returning).own_ranges(), addresses);
}

#[test]
fn restored_admin_node_removes_no_owner_from_its_old_ring() {
    let mut peers = Peers::with_founders(1..=2);
    let backup = Restored { state: Some(peers.get(1).state()), ..Restored::default() };
    peers.connect(&[1, 2, 3]);
    peers.donate(2, "10.32.12.0/24", 3);
    let share = peers.get(3).ranges().remove(&name(3));

    let now = peers.now;
    peers.all.insert(1, Ipam::new(config(1, Mode::Observer), backup, 0, now).unwrap());
    peers.gossip(&[1]);
    // The member list arrives before the ring.
    let membership = Membership {
        members: [1, 3].map(name).into(),
        revoked: [name(2)].into(),
        is_admin: true,
        is_restored: false,
    };
    let now = peers.now;
    peers.get(1).handle_membership(membership, now);
    peers.connect(&[1, 3]);
    peers.gossip(&[1]);
    assert_eq!(peers.get(1).revoked_owners(), [name(2)].into());

    peers.gossip(&[1, 3]);
    peers.gossip(&[1, 3]);
    assert!(peers.get(1).revoked_owners().is_empty());
    assert_eq!(peers.get(1).ranges().remove(&name(3)), share);
}

#[test]
fn restored_admin_node_gives_out_addresses_only_after_the_wait_for_a_ring() {
    let now = start();
    let mut ipam = alone(1, now);
    ipam.handle_membership(Membership { is_restored: true, ..Membership::default() }, now);
    reply_to(&mut ipam, Request::Allocate { key: AttachmentKey::expose(), port: None }, now).unwrap();
    let error = allocate(&mut ipam, "pod", now).unwrap_err();
    assert!(matches!(error, RequestError::NotReady { .. }), "{error:?}");
    assert!(error.to_string().contains("and then run `weave admin accept`"), "{error}");

    let later = now + Duration::from_secs(60);
    ipam.handle_membership(Membership::default(), later);
    assert!(ipam.is_in_doubt());
    allocate(&mut ipam, "pod", later).unwrap();
}
