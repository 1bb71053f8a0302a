use weave_proto::peer::ipam::{Accepted, Ballot, Founding, Vote};

use super::*;

#[test]
fn candidate_locks_on_the_lowest_names() {
    let mut mesh = Mesh::standing(3, [1, 2]);
    assert_eq!(mesh.next_move(1), LockAction::Stay);

    mesh.stand(3);
    mesh.stand(4);

    assert_eq!(mesh.next_move(1), LockAction::Lock(electorate(1, [1, 2, 3])));
    assert_eq!(mesh.next_move(4), LockAction::Stay);
}

#[test]
fn candidate_joins_a_lock_that_names_it() {
    let mut mesh = Mesh::standing(3, [1, 2, 3, 4]);
    mesh.lock(4, electorate(1, [2, 3, 4]));

    assert_eq!(mesh.next_move(2), LockAction::Lock(electorate(1, [2, 3, 4])));
    assert_eq!(
        mesh.next_move(1),
        LockAction::Leave { attempt: 1 },
        "a candidate that the lock does not name stands aside"
    );
}

#[test]
fn of_two_locks_the_one_with_lower_names_is_preferred() {
    let mut mesh = Mesh::standing(2, [1, 2, 3]);
    mesh.lock(1, electorate(1, [1, 2]));
    mesh.lock(3, electorate(1, [2, 3]));

    assert_eq!(mesh.next_move(2), LockAction::Lock(electorate(1, [1, 2])));
    mesh.lock(2, electorate(1, [1, 2]));
    assert_eq!(mesh.next_move(1), LockAction::Stay);
    assert_eq!(mesh.next_move(3), LockAction::Leave { attempt: 2 });
}

#[test]
fn complete_lock_is_kept() {
    let mut mesh = Mesh::standing(2, [1, 2, 3, 4]);
    mesh.lock(3, electorate(1, [3, 4]));
    mesh.lock(4, electorate(1, [3, 4]));
    mesh.lock(1, electorate(2, [1, 2]));

    assert_eq!(mesh.next_move(3), LockAction::Stay);
}

#[test]
fn incomplete_lock_is_left_when_a_member_is_away() {
    let mut mesh = Mesh::standing(3, [1, 2, 3, 4]);
    mesh.lock(1, electorate(1, [1, 2, 3]));
    mesh.candidates.remove(&name(3));
    assert_eq!(mesh.next_move(1), LockAction::Stay);

    mesh.has_lost_member = true;

    assert_eq!(mesh.next_move(1), LockAction::Lock(electorate(2, [1, 2, 4])));
}

#[test]
fn candidate_that_has_accepted_a_proposal_stays() {
    let mut mesh = Mesh::standing(3, [1, 2, 3, 4]);
    mesh.lock(1, electorate(1, [1, 2, 3]));
    mesh.accept(1);
    mesh.candidates.remove(&name(2));
    mesh.candidates.remove(&name(3));
    mesh.stand(5);
    mesh.has_lost_member = true;

    assert_eq!(mesh.next_move(1), LockAction::Stay);
}

#[test]
fn dead_electorate_can_be_left() {
    let mut mesh = Mesh::standing(3, [1, 2, 3, 4]);
    mesh.lock(1, electorate(1, [1, 2, 3]));
    mesh.accept(1);
    mesh.lock(2, electorate(2, [2, 3, 4]));
    mesh.lock(3, electorate(2, [2, 3, 4]));
    mesh.candidates.remove(&name(2));
    mesh.candidates.remove(&name(3));
    mesh.stand(5);
    mesh.stand(6);
    mesh.has_lost_member = true;

    assert!(is_dead(&electorate(1, [1, 2, 3]), &mesh.candidacies));
    assert_eq!(mesh.next_move(1), LockAction::Lock(electorate(3, [1, 4, 5])));
}

#[test]
fn complete_electorate_is_left_when_its_members_have_moved() {
    let mut mesh = Mesh::standing(2, [1, 2, 3]);
    mesh.lock(2, electorate(1, [2, 3]));
    mesh.promise(2);
    mesh.lock(3, electorate(2, [1, 3]));

    assert_eq!(mesh.next_move(2), LockAction::Leave { attempt: 2 });
}

#[test]
fn electorate_without_a_remaining_majority_is_dead() {
    let mut mesh = Mesh::standing(5, [1, 2, 3, 4, 5]);
    let all = electorate(1, [1, 2, 3, 4, 5]);
    for (member, dead) in [(1, false), (2, false), (3, true)] {
        mesh.lock(member, electorate(2, [1, 2, 3, 4, 6]));
        assert_eq!(is_dead(&all, &mesh.candidacies), dead);
    }
}

#[test]
fn lock_does_not_count_while_its_holder_leaves_another() {
    let mut mesh = Mesh::standing(2, [1, 2]);
    let lock = electorate(2, [1, 2]);
    mesh.lock(1, lock.clone());
    mesh.lock(2, lock.clone());
    assert!(missing_locks(&lock, &mesh.candidacies).is_empty());

    mesh.candidacy(2).leaving.insert(electorate(1, [2, 3]));

    assert_eq!(missing_locks(&lock, &mesh.candidacies), BTreeSet::from([name(2)]));
}

#[test]
fn one_vote_proves_that_all_members_have_locked() {
    let mut mesh = Mesh::standing(3, [1, 2, 3]);
    let lock = electorate(1, [1, 2, 3]);
    mesh.lock(1, lock.clone());
    mesh.lock(2, lock.clone());
    mesh.accept(2);

    assert!(missing_locks(&lock, &mesh.candidacies).is_empty());
}

/// The candidacies that all peers know, and the reachable candidates.
struct Mesh {
    expected: u16,
    candidacies: BTreeMap<PeerName, Candidacy>,
    candidates: BTreeSet<PeerName>,
    has_lost_member: bool,
}

impl Mesh {
    fn standing<const N: usize>(expected: u16, peers: [u8; N]) -> Self {
        let mut mesh = Self {
            expected,
            candidacies: BTreeMap::new(),
            candidates: BTreeSet::new(),
            has_lost_member: false,
        };
        peers.into_iter().for_each(|peer| mesh.stand(peer));
        mesh
    }

    fn stand(&mut self, peer: u8) {
        let candidacy = Candidacy {
            version: 1,
            founders: self.expected,
            attempt: 0,
            lock: None,
            leaving: BTreeSet::new(),
            vote: Vote::default(),
        };
        self.candidacies.insert(name(peer), candidacy);
        self.candidates.insert(name(peer));
    }

    fn lock(&mut self, peer: u8, lock: Electorate) {
        let candidacy = self.candidacy(peer);
        candidacy.attempt = lock.attempt;
        candidacy.lock = Some(lock);
    }

    fn promise(&mut self, peer: u8) {
        self.candidacy(peer).vote.promised = Some(Ballot { round: 1, proposer: name(peer) });
    }

    fn accept(&mut self, peer: u8) {
        let ballot = Ballot { round: 1, proposer: name(peer) };
        let value = Founding { founders: BTreeSet::from([name(peer)]), nonce: 0 };
        self.candidacy(peer).vote =
            Vote { promised: Some(ballot), accepted: Some(Accepted { ballot, value }) };
    }

    fn candidacy(&mut self, peer: u8) -> &mut Candidacy {
        self.candidacies.get_mut(&name(peer)).unwrap()
    }

    fn next_move(&self, peer: u8) -> LockAction {
        let Self { expected, candidacies, candidates, has_lost_member } = self;
        ElectionView {
            me: name(peer),
            expected: *expected,
            candidacies,
            candidates,
            has_lost_member: *has_lost_member,
        }
        .next_action()
    }
}

fn electorate<const N: usize>(attempt: u32, members: [u8; N]) -> Electorate {
    Electorate { attempt, members: members.into_iter().map(name).collect() }
}

fn name(index: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, index])
}
