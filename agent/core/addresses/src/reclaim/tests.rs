use proptest::prelude::*;

use super::*;

const GRACE_PERIOD: Duration = Duration::from_secs(600);

fn peer(number: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, number])
}

fn peers(numbers: &[u8]) -> BTreeSet<PeerName> {
    numbers.iter().copied().map(peer).collect()
}

#[derive(Debug, Clone)]
struct Situation {
    ring: RingSnapshot,
    nodes: Option<RegisteredNodes>,
}

impl Situation {
    /// The first three owners are the voters, and all Nodes run.
    fn new(owners: &[u8], reachable: &[u8], registered: &[u8]) -> Self {
        let ring = RingSnapshot {
            owners: peers(owners),
            voters: owners.iter().take(3).copied().map(peer).collect(),
            reachable: peers(reachable),
            requested: BTreeSet::new(),
            can_allocate: owners.iter().any(|owner| reachable.contains(owner)),
        };
        let node =
            |number: &u8| (peer(*number), RegisteredNode { name: format!("n{number}"), is_running: true });
        Self { ring, nodes: Some(registered.iter().map(node).collect()) }
    }

    fn switch_off(mut self, number: u8) -> Self {
        self.nodes.as_mut().unwrap().get_mut(&peer(number)).unwrap().is_running = false;
        self
    }

    fn step(&self, reclaimer: &mut Reclaimer, now: Instant) -> ReclaimStep {
        reclaimer.update(&self.ring, self.nodes.as_ref(), now)
    }

    /// Returns the second of an hour from `start` in which the first removals are requested, and their peers.
    fn run(&self, reclaimer: &mut Reclaimer, start: Instant) -> Option<(u64, Vec<PeerName>)> {
        (0..3600).find_map(|second| match self.step(reclaimer, start + Duration::from_secs(second)) {
            ReclaimStep::Remove(due) => Some((second, due)),
            ReclaimStep::NotDue | ReclaimStep::Idle | ReclaimStep::WaitForNodes(_) => None,
        })
    }

    fn first_request(&self, me: u8) -> Option<(u64, Vec<PeerName>)> {
        self.run(&mut reclaimer(me), start_time())
    }
}

fn reclaimer(me: u8) -> Reclaimer {
    Reclaimer::new(peer(me), None, GRACE_PERIOD)
}

#[expect(clippy::disallowed_methods, reason = "virtual time needs a beginning")]
fn start_time() -> Instant {
    Instant::now()
}

#[test]
fn deleted_node_is_removed_once_after_the_grace_period() {
    let mut situation = Situation::new(&[1, 2, 3], &[1, 2], &[1, 2]);
    assert_eq!(situation.first_request(1), Some((600, vec![peer(3)])));
    situation.ring.requested = peers(&[3]);
    assert_eq!(situation.first_request(1), None);
}

#[test]
fn owner_with_the_next_name_has_the_first_turn() {
    let situation = Situation::new(&[1, 2, 3, 4], &[1, 3, 4, 9], &[1, 3, 4, 9]);
    let seconds = [3, 4, 1, 9].map(|me| situation.first_request(me).unwrap().0);
    assert_eq!(seconds, [600, 615, 630, 645]);
}

#[test]
fn returning_node_restarts_the_grace_period() {
    let (start, gone) = (start_time(), Situation::new(&[1, 2], &[1], &[1]));
    for back in [Situation::new(&[1, 2], &[1], &[1, 2]), Situation::new(&[1, 2], &[1, 2], &[1])] {
        let mut reclaimer = reclaimer(1);
        gone.step(&mut reclaimer, start);
        assert_eq!(back.step(&mut reclaimer, start + GRACE_PERIOD / 2), ReclaimStep::Idle);
        assert_eq!(gone.run(&mut reclaimer, start + GRACE_PERIOD).unwrap().0, 600, "{back:?}");
    }
}

#[test]
fn outage_of_the_api_server_counts_but_removes_no_peer() {
    let (start, known) = (start_time(), Situation::new(&[1, 2], &[1], &[1]));
    let mut reclaimer = reclaimer(1);
    known.step(&mut reclaimer, start);
    assert_eq!(Situation { nodes: None, ..known.clone() }.run(&mut reclaimer, start), None);
    assert_eq!(known.run(&mut reclaimer, start + GRACE_PERIOD * 6), Some((5, vec![peer(2)])));
}

#[test]
fn agent_that_no_node_names_removes_no_peer() {
    assert_eq!(Situation::new(&[1, 2], &[1], &[]).first_request(1), None);
}

#[test]
fn new_node_that_reaches_no_peer_waits_and_names_the_nodes() {
    let situation = Situation::new(&[1, 2], &[9], &[7, 8, 9]).switch_off(8);
    assert_eq!(situation.first_request(9), None);
    let awaited = ReclaimStep::WaitForNodes(["n7", "n8"].map(str::to_owned).into());
    assert_eq!(situation.step(&mut reclaimer(9), start_time()), awaited);
}

#[test]
fn node_that_is_off_delays_no_removal_while_most_voters_are_in_reach() {
    let situation = Situation::new(&[1, 2, 3, 4], &[1, 2], &[1, 2, 4]);
    assert_eq!(situation.first_request(1), None);
    assert_eq!(situation.switch_off(4).first_request(1), Some((600, vec![peer(3)])));
}

#[test]
fn one_agent_takes_over_within_seconds_when_all_nodes_are_replaced() {
    let situation = Situation::new(&[1, 2], &[7, 8], &[7, 8]);
    assert_eq!(situation.first_request(7), Some((8, vec![peer(1), peer(2)])));
    assert_eq!(situation.first_request(8).unwrap().0, 23);
}

#[test]
fn agents_share_a_turn_only_while_an_owner_votes() {
    let nodes: Vec<u8> = (11..=22).collect();
    let last_turns = |owners: &[u8]| {
        let situation = Situation::new(owners, &nodes, &nodes);
        [19, 20, 21, 22].map(|me| situation.first_request(me).unwrap().0)
    };
    assert_eq!(last_turns(&[1, 2]), [128, 143, 158, 173]);
    assert_eq!(last_turns(&[&[1], &nodes[..]].concat()), [720; 4]);
}

#[test]
fn node_with_running_pods_requests_its_former_peer_first() {
    let situation = Situation::new(&[1, 2], &[7, 8], &[7, 8]);
    let mut reclaimer = Reclaimer::new(peer(8), Some(peer(2)), GRACE_PERIOD);
    assert_eq!(situation.run(&mut reclaimer, start_time()), Some((5, vec![peer(2)])));
}

fn situations() -> impl Strategy<Value = Vec<(u64, Situation)>> {
    let numbers = || proptest::collection::vec(0..4_u8, 0..4);
    let situation =
        (numbers(), numbers(), proptest::bool::weighted(0.8)).prop_map(|(owners, reachable, answers)| {
            let (owners, reachable) = ([&[9], &owners[..]].concat(), [&[9], &reachable[..]].concat());
            let situation = Situation::new(&owners, &reachable, &reachable);
            Situation { nodes: situation.nodes.filter(|_| answers), ..situation }
        });
    proptest::collection::vec((0..400_u64, situation), 1..40)
}

proptest! {
    #[test]
    fn owner_removes_only_peers_that_were_gone_for_the_whole_grace_period(history in situations()) {
        let (mut now, mut reclaimer) = (start_time(), reclaimer(9));
        let mut past: Vec<(Instant, Situation)> = Vec::new();
        for (pause, situation) in history {
            now += Duration::from_secs(pause);
            let step = situation.step(&mut reclaimer, now);
            past.push((now, situation.clone()));
            let ReclaimStep::Remove(due) = step else { continue };
            prop_assert!(situation.nodes.is_some());
            for gone in due {
                let is_away = |ring: &RingSnapshot| ring.owners.contains(&gone) && !ring.reachable.contains(&gone);
                let since = past.iter().rev().take_while(|(_, situation)| is_away(&situation.ring))
                    .filter(|(_, situation)| situation.nodes.is_some()).map(|(at, _)| *at).last();
                prop_assert!(since.is_some_and(|since| now >= since + GRACE_PERIOD), "{since:?}");
            }
        }
    }
}

#[test]
fn unreachable_owner_is_gone_only_while_no_node_names_it() {
    let mut reclaimer = reclaimer(1);
    Situation::new(&[1, 2, 3], &[1], &[1, 2]).step(&mut reclaimer, start_time());
    assert_eq!(reclaimer.gone(), peers(&[3]));
    Situation::new(&[1, 2, 3], &[1], &[1, 2, 3]).step(&mut reclaimer, start_time());
    assert_eq!(reclaimer.gone(), peers(&[]));
}
