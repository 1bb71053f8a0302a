use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;
use crate::api::Output;

#[test]
fn single_founder_decides_at_once() {
    let mut election = Election::new(name(1), informed(1), BTreeMap::new());

    let step = step(&mut election, [], start());

    assert_eq!(step.decided.map(|founding| founding.founders), Some(BTreeSet::from([name(1)])));
    assert!(step.changed && step.locked.is_some());
}

#[test]
fn step_without_events_changes_nothing() {
    let mut election = Election::new(name(1), informed(2), BTreeMap::new());
    assert!(step(&mut election, [], start()).changed);

    assert_eq!(step(&mut election, [2], start()), ElectionStep::default());
}

#[test]
fn observer_only_passes_on_candidacies() {
    let mut observer = Election::new(name(9), VoterRole::Observer, BTreeMap::new());
    let mut candidate = Election::new(name(1), informed(2), BTreeMap::new());
    step(&mut candidate, [9], start());

    observer.merge(candidate.candidacies.clone()).unwrap();
    assert!(observer.effects.learned);

    assert_eq!(step(&mut observer, [1], start()), ElectionStep::default());
    assert_eq!(observer.candidacies, candidate.candidacies);
    assert_eq!(observer.waiting_for(&BTreeSet::new()), WaitingFor::Ring);
}

#[test]
fn peer_without_founder_count_refuses_nobody_if_the_others_disagree() {
    let mut election = Election::new(name(9), VoterRole::Uninformed, BTreeMap::new());
    for (peer, founders) in [(1, 3), (2, 5)] {
        let mut candidate = Election::new(name(peer), informed(founders), BTreeMap::new());
        step(&mut candidate, [9], start());
        assert_eq!(election.merge(candidate.candidacies), Ok(()));
    }

    assert_eq!(election.expected(), None);
}

#[test]
fn candidate_without_founder_count_adopts_that_of_the_others() {
    let mut election = Election::new(name(9), VoterRole::Uninformed, BTreeMap::new());
    step(&mut election, [1], start());
    assert_eq!(election.waiting_for(&BTreeSet::new()), WaitingFor::FounderCount);

    let mut candidate = Election::new(name(1), informed(2), BTreeMap::new());
    step(&mut candidate, [9], start());
    election.merge(candidate.candidacies.clone()).unwrap();

    assert_eq!(election.expected(), Some(2));
    assert_eq!(step(&mut election, [1], start()).locked, Some(BTreeSet::from([name(1), name(9)])));
}

#[test]
fn candidate_with_another_founder_count_is_reported_and_not_counted() {
    let mut one = Election::new(name(1), informed(2), BTreeMap::new());
    let mut other = Election::new(name(2), informed(3), BTreeMap::new());
    step(&mut one, [2], start());
    step(&mut other, [1], start());

    let merged = one.merge(other.candidacies.clone());

    assert_eq!(merged, Err(Rejection::Founders { peer: name(2), theirs: 3, ours: 2 }));
    assert_eq!(step(&mut one, [2], start()).locked, None);
    let waiting = one.waiting_for(&BTreeSet::from([name(2)]));
    assert_eq!(waiting, WaitingFor::FounderCountsDiffer { ours: 2, peer: name(2), theirs: 3 });
}

#[test]
fn peer_with_an_old_store_does_not_vote() {
    let mut election = Election::new(name(1), informed(2), BTreeMap::new());
    step(&mut election, [], start());
    let copy = election.candidacies.clone();
    let mut other = Election::new(name(2), informed(2), copy.clone());
    step(&mut other, [1], start());
    election.merge(other.candidacies.clone()).unwrap();
    step(&mut election, [2], start());

    let mut restored = Election::new(name(1), informed(2), copy);
    assert_eq!(restored.merge(election.candidacies.clone()), Err(Rejection::OldStore));

    assert_eq!(step(&mut restored, [2], start()), ElectionStep::default());
}

#[test]
fn two_founders_agree_by_exchanging_states() {
    let (one, other) = agreed_pair();

    assert_eq!(one.founders, BTreeSet::from([name(1), name(2)]));
    assert_eq!(one, other);
}

#[test]
fn restart_with_another_founder_count_does_not_change_a_vote() {
    let mut one = Election::new(name(1), informed(2), BTreeMap::new());
    let mut other = Election::new(name(2), informed(2), BTreeMap::new());
    until_decided(&mut one, &mut other);

    let restarted = Election::new(name(1), informed(5), one.candidacies.clone());

    assert_eq!(restarted.expected(), Some(2));
}

#[test]
fn candidacies_above_the_limit_are_ignored() {
    let mut election = Election::new(name(1), informed(2), BTreeMap::new());
    step(&mut election, [], start());
    let one = election.candidacies[&name(1)].clone();
    let crowd = (0..=MAX_VOTERS).map(|index| {
        let [high, low] = u16::try_from(index).unwrap().to_be_bytes();
        (PeerName::from_bits([2, 9, 9, 9, high, low]), one.clone())
    });

    assert_eq!(election.merge(crowd.collect()), Err(Rejection::TooManyCandidates));

    assert_eq!(election.candidacies.len(), MAX_VOTERS);
}

#[test]
fn proposer_with_the_highest_ballot_opens_no_other() {
    let mut first = locked(2).remove(0);
    let promised = first.candidacies[&name(1)].vote.promised;
    assert_eq!(promised.map(|ballot| ballot.proposer), Some(name(1)));

    step(&mut first, [2], start() + Duration::from_secs(60));

    assert_eq!(first.candidacies[&name(1)].vote.promised, promised);
}

#[test]
fn no_founder_is_named_if_a_majority_is_connected() {
    let first = locked(3).remove(0);
    let text =
        |reachable: &[u8]| first.waiting_for(&reachable.iter().copied().map(name).collect()).to_string();

    assert_eq!(text(&[2, 3]), "the founders vote on the first split: 3 are connected, 2 must agree");
    assert_eq!(text(&[2]), "the founders vote on the first split: 2 are connected, 2 must agree");
    assert!(text(&[]).contains("1 of 2 are connected; reconnect 02:00:00:00:00:02"));
}

/// Returns candidates that know that all have locked, and have received no vote.
fn locked(count: u8) -> Vec<Election> {
    let candidate = |index| Election::new(name(index), informed(count.into()), BTreeMap::new());
    let mut all: Vec<_> = (1..=count).map(candidate).collect();
    for _ in 0..3 {
        let states: Vec<_> = all.iter().map(|election| election.candidacies.clone()).collect();
        for election in &mut all {
            states.iter().for_each(|state| election.merge(state.clone()).unwrap());
            step(election, [1, 2, 3], start());
        }
    }
    all
}

fn agreed_pair() -> (Founding, Founding) {
    let mut one = Election::new(name(1), informed(2), BTreeMap::new());
    let mut other = Election::new(name(2), informed(2), BTreeMap::new());
    until_decided(&mut one, &mut other)
}

fn until_decided(one: &mut Election, other: &mut Election) -> (Founding, Founding) {
    for _ in 0..20 {
        let (a, b) = (step(one, [2], start()), step(other, [1], start()));
        if let (Some(a), Some(b)) = (a.decided, b.decided) {
            return (a, b);
        }
        one.merge(other.candidacies.clone()).unwrap();
        other.merge(one.candidacies.clone()).unwrap();
    }
    panic!("no decision: {:?}", one.candidacies);
}

/// What one step has done.
#[derive(Debug, PartialEq, Eq, Default)]
struct ElectionStep {
    changed: bool,
    locked: Option<BTreeSet<PeerName>>,
    decided: Option<Founding>,
}

fn step<const N: usize>(election: &mut Election, reachable: [u8; N], now: Instant) -> ElectionStep {
    let reachable = reachable.into_iter().map(name).collect();
    let decided = election.step(&reachable, &mut StdRng::seed_from_u64(1), now);
    let Effects { changed, outputs, .. } = std::mem::take(&mut election.effects);
    let locked = outputs.into_iter().find_map(|output| {
        let Output::Notify(Notice::Locked(members)) = output else { return None };
        Some(members)
    });
    ElectionStep { changed, locked, decided }
}

fn informed(founders: u16) -> VoterRole {
    VoterRole::Informed(NonZeroU16::new(founders).unwrap())
}

fn name(index: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, index])
}

#[expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]
fn start() -> Instant {
    static START: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
    *START
}
