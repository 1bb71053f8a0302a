use std::collections::BTreeSet;

use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;

#[test]
fn voter_promises_the_highest_ballot() {
    let mut mine = Vote::default();

    assert_eq!(follow(&mut mine, &votes([&promise(1), &promise(3), &promise(2)]), |_| true), Promise::Raised);

    assert_eq!(mine, promise(3));
}

#[test]
fn voter_accepts_what_others_have_accepted() {
    let mut mine = promise(2);

    follow(&mut mine, &votes([&accepted(2, "a")]), |_| true);

    assert_eq!(mine, accepted(2, "a"));
}

#[test]
fn promise_excludes_lower_ballots() {
    let mut mine = promise(3);

    assert_eq!(follow(&mut mine, &votes([&accepted(2, "a")]), |_| true), Promise::Unchanged);

    assert_eq!(mine, promise(3));
}

#[test]
fn promise_takes_precedence_over_a_lower_proposal() {
    let mut mine = Vote::default();

    follow(&mut mine, &votes([&accepted(1, "a"), &promise(2)]), |_| true);

    assert_eq!(mine, promise(2));
}

#[test]
fn voter_can_decline_a_proposal() {
    let mut mine = Vote::default();

    follow(&mut mine, &votes([&accepted(1, "a")]), |value| *value != "a");

    assert_eq!(mine.accepted, None);
}

#[test]
fn only_later_proposals_replace_earlier_ones() {
    let mut mine = accepted(1, "a");

    follow(&mut mine, &votes([&accepted(2, "b")]), |_| true);
    follow(&mut mine, &votes([&accepted(1, "a")]), |_| true);

    assert_eq!(mine, accepted(2, "b"));
}

#[test]
fn majorities_overlap() {
    for voters in 1..100 {
        assert!(2 * majority(voters) > voters && 2 * (majority(voters) - 1) <= voters);
    }
}

#[test]
fn new_ballot_is_above_those_of_all_proposers() {
    let mut mine = Vote::<u8>::default();
    open_ballot(&mut mine, name(0xff));
    let first = mine.promised;

    open_ballot(&mut mine, name(0));

    assert!(mine.promised > first);
}

#[test]
fn first_voter_opens_a_ballot_first() {
    let now = start();

    assert!(Proposer::default().schedule_turn(0, Duration::ZERO, now) <= now);
    let mut second = Proposer::default();
    assert!(second.schedule_turn(1, Duration::ZERO, now) > now);
    assert_eq!(second.turn, Some(now + STAGGER));
    assert!(second.schedule_turn(1, Duration::ZERO, now + STAGGER) <= now + STAGGER);
}

#[test]
fn proposer_waits_for_the_ballot_of_another_peer() {
    let mut proposer = Proposer::default();
    proposer.yield_to_others(&mut StdRng::seed_from_u64(1), start());

    let turn = proposer.schedule_turn(0, Duration::ZERO, start());
    assert!((start() + BALLOT_TIMEOUT..=start() + 2 * BALLOT_TIMEOUT).contains(&turn));
}

#[test]
fn waiting_time_doubles_with_each_ballot_of_others() {
    let mut rng = StdRng::seed_from_u64(1);
    let mut proposer = Proposer::default();
    for pause in [
        BALLOT_TIMEOUT,
        BALLOT_TIMEOUT * 2,
        BALLOT_TIMEOUT * 4,
        MAX_BALLOT_TIMEOUT,
        MAX_BALLOT_TIMEOUT,
        MAX_BALLOT_TIMEOUT,
    ] {
        proposer.yield_to_others(&mut rng, start());
        let turn = proposer.turn.unwrap();
        assert!(turn >= start() + pause && turn <= start() + pause * 2, "{:?}", turn - start());
    }
}

#[test]
fn proposer_repeats_the_latest_accepted_value() {
    let promised = Some(ballot(3, 1));
    let early = Vote { promised, accepted: Some(Accepted { ballot: ballot(1, 2), value: 7 }) };
    let late = Vote { promised, accepted: Some(Accepted { ballot: ballot(2, 2), value: 8 }) };
    let mut mine = Vote { promised, accepted: None };

    propose(&mut mine, name(1), &votes([&early, &late]), |it| Some(proposals(it).next()?.value));

    assert_eq!(mine.accepted, Some(Accepted { ballot: ballot(3, 1), value: 8 }));
}

#[test]
fn value_is_chosen_by_a_majority_in_one_ballot() {
    let (first, second) = (accepted(1, "a"), accepted(2, "a"));

    assert_eq!(chosen(&votes([&first, &promise(1)]), 2), None);
    assert_eq!(chosen(&votes([&first, &second]), 2), None);
    assert_eq!(chosen(&votes([&first, &second, &first]), 2), Some(&"a"));
}

proptest! {
    /// Voters act in any order. Each sees any earlier state of the others, as with gossip.
    #[test]
    fn only_one_value_is_ever_chosen(
        voters in 1_u8..6,
        acts in prop::collection::vec((0_u8..6, 0_u8..6, prop::bool::weighted(0.2), 0_usize..12), 1..120),
    ) {
        let quorum = majority(voters.into());
        // All states of each voter, and the last state that each voter has received from each other one.
        let mut sent = vec![vec![Vote::<u8>::default()]; voters.into()];
        let mut received = vec![vec![0_usize; voters.into()]; voters.into()];
        let mut decided = BTreeSet::new();
        for (me, other, opens, which) in acts {
            let (me, other) = (usize::from(me % voters), usize::from(other % voters));
            received[me][other] = received[me][other].max(which.min(sent[other].len() - 1));
            let mut mine = sent[me].last().unwrap().clone();
            let others: Vec<Vote<u8>> = (0..voters.into()).filter(|index| *index != me)
                .map(|index: usize| sent[index][received[me][index]].clone()).collect();
            let my_name = name(u8::try_from(me).unwrap());
            let others = votes(&others);
            follow(&mut mine, &others, |_| true);
            if opens {
                open_ballot(&mut mine, my_name);
            }
            propose(&mut mine, my_name, &others, |promises| {
                let earlier = proposals(promises).next().map(|earlier| earlier.value);
                (promises.len() >= quorum).then(|| earlier.unwrap_or_else(|| u8::try_from(me).unwrap()))
            });
            sent[me].push(mine);
            // All states ever sent count, because a peer may receive any of them together.
            let ballots: BTreeSet<_> = sent.iter().flatten().filter_map(accepted_ballot).collect();
            for ballot in ballots {
                let in_it = |vote: &&Vote<u8>| accepted_ballot(vote) == Some(ballot);
                let votes: Vec<_> = sent.iter().filter_map(|voter| voter.iter().find(in_it)).collect();
                if votes.len() >= quorum {
                    decided.extend(votes.iter().filter_map(|vote| Some(vote.accepted.as_ref()?.value)));
                }
            }
            prop_assert!(decided.len() <= 1, "chosen: {decided:?}");
        }
    }
}

fn promise(round: u64) -> Vote<&'static str> {
    Vote { promised: Some(ballot(round, 1)), accepted: None }
}

fn accepted(round: u64, value: &'static str) -> Vote<&'static str> {
    Vote { promised: Some(ballot(round, 1)), accepted: Some(Accepted { ballot: ballot(round, 1), value }) }
}

/// Returns the votes of other voters.
fn votes<'a, V>(votes: impl IntoIterator<Item = &'a Vote<V>>) -> Votes<'a, V> {
    (100..).map(name).zip(votes).collect()
}

fn accepted_ballot<V>(vote: &Vote<V>) -> Option<Ballot> {
    vote.accepted.as_ref().map(|accepted| accepted.ballot)
}

fn ballot(round: u64, proposer: u8) -> Ballot {
    Ballot { round, proposer: name(proposer) }
}

fn name(index: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, index])
}

#[expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]
fn start() -> Instant {
    static START: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
    *START
}
