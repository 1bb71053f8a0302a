use proptest::prelude::*;
use weave_proto::peer::exits::{ExitReport, Uplink};
use weave_proto::routes::ExitNode;

use super::*;

/// What each of three exit nodes replies. `None` is silence.
type Replies = [Option<bool>; 3];
const ALL_WORK: Replies = [Some(true); 3];

fn peer(number: usize) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, number as u8])
}

struct Node {
    failover: Failover,
    routes: RouteList,
}

impl Node {
    fn new(order: [usize; 3], choices: Choices) -> Self {
        let via = order.map(|number| ExitNode { node: number.to_string(), peer: Some(peer(number)) });
        let route = Route { to: Destination::Default, via: via.into(), from: Vec::new(), except: Vec::new() };
        let routes = RouteList::new(vec![route]).unwrap();
        let mut failover = Failover::new(choices);
        failover.set_routes(&routes);
        let mut node = Self { failover, routes };
        for exit in order {
            node.list(exit, &[Cidr::ALL_IPV4, Cidr::ALL_IPV6], &[]);
        }
        node
    }

    fn list(&mut self, exit: usize, working: &[Cidr], lost: &[Cidr]) {
        let uplink =
            |&network| Uplink { network, device: "eth0".to_owned(), source: None, is_by_default_route: true };
        let report =
            ExitReport { network: None, uplinks: working.iter().map(uplink).collect(), lost: lost.to_vec() };
        self.failover.set_exit(
            peer(exit),
            ExitInfo { listing: ExitListing { reports: vec![report] }, is_present: true },
        );
    }

    /// Returns a node after any history, and after all exit nodes have worked for a while.
    fn settled(history: &[(Replies, usize)]) -> Self {
        let mut node = Self::new([0, 1, 2], Choices::new());
        for &(replies, rounds) in history.iter().chain(&[(ALL_WORK, 5)]) {
            node.run(replies, rounds);
        }
        node
    }

    fn active(&mut self) -> Option<usize> {
        self.active_for(Cidr::ALL_IPV4)
    }

    fn active_for(&mut self, family: Cidr) -> Option<usize> {
        self.failover.choose(&self.routes[0], family).map(|exit| exit.mac()[5].into())
    }

    /// Runs rounds with traffic.
    fn run(&mut self, replies: Replies, rounds: usize) -> Option<usize> {
        for _ in 0..rounds {
            self.failover.handle_traffic(Destination::Default);
            self.run_idle(replies, 1);
        }
        self.active()
    }

    /// Runs rounds in which the least preferred exit node replies first. Returns the number of probes.
    fn run_idle(&mut self, replies: Replies, rounds: usize) -> usize {
        let mut sent = 0;
        for _ in 0..rounds {
            for probe in self.failover.start_round().into_iter().rev() {
                sent += 1;
                self.active();
                if let Some(is_served) = replies[usize::from(probe.exit.mac()[5])] {
                    self.failover.handle_reply(probe, is_served);
                }
            }
        }
        sent
    }
}

fn history() -> impl Strategy<Value = Vec<(Replies, usize)>> {
    prop::collection::vec((any::<Replies>(), 1..15_usize), 0..8)
}

fn except(exit: usize, reply: Option<bool>) -> Replies {
    let mut replies = ALL_WORK;
    replies[exit] = reply;
    replies
}

fn rounds_in(milliseconds: u128) -> usize {
    (milliseconds / ROUND_INTERVAL.as_millis()) as usize
}

proptest! {
    #[test]
    fn failed_exit_is_replaced_in_time_and_for_good(history in history(), refuses: bool) {
        let mut node = Node::settled(&history);
        let failed = node.active().unwrap();
        let next = node.run(except(failed, refuses.then_some(false)), rounds_in(4500));
        prop_assert_eq!(next, Some(usize::from(failed == 0)));
        prop_assert_eq!(node.run(ALL_WORK, 20), next);
    }

    #[test]
    fn short_silence_of_an_exit_changes_nothing(history in history(), rounds in 0..=rounds_in(3500)) {
        let mut node = Node::settled(&history);
        let active = node.active();
        prop_assert_eq!(node.run(except(active.unwrap(), None), rounds), active);
        prop_assert_eq!(node.run(ALL_WORK, 1), active);
    }

    #[test]
    fn own_outage_or_restart_keeps_the_exit(history in history(), rounds in 0..30_usize, restarts: bool) {
        let mut node = Node::settled(&history);
        let active = node.active();
        if restarts {
            node = Node::new([0, 1, 2], node.failover.choices().clone());
            prop_assert_eq!(node.active(), active);
        }
        node.run([None; 3], rounds);
        prop_assert_eq!(node.run(ALL_WORK, 5), active);
    }

    #[test]
    fn idle_node_follows_a_retest_and_then_rests(history in history(), replies: Replies) {
        let mut node = Node::settled(&history);
        node.run_idle(ALL_WORK, TRAFFIC_ROUNDS.into());
        prop_assert_eq!(node.run_idle(replies, 1000), 0);

        node.failover.retest(None);
        node.run_idle(replies, rounds_in(5000));
        prop_assert!(node.failover.is_settled());
        prop_assert_eq!(node.active().is_some(), replies.contains(&Some(true)));
        prop_assert!(node.active().is_none_or(|exit| replies[exit] == Some(true)));
    }

    #[test]
    fn lasting_state_yields_a_working_exit_or_none(history in history(), replies: Replies) {
        let active = Node::settled(&history).run(replies, rounds_in(4500));
        prop_assert_eq!(active.is_some(), replies.contains(&Some(true)));
        prop_assert!(active.is_none_or(|exit| replies[exit] == Some(true)));
    }
}

#[test]
fn new_order_of_exits_takes_effect_at_once() {
    let node = Node::settled(&[]);
    assert_eq!(Node::new([2, 0, 1], node.failover.choices().clone()).active(), Some(2));
}

#[test]
fn failed_exit_gets_few_probes_but_is_found_again() {
    let day = rounds_in(24 * 3600 * 1000);
    let mut node = Node::new([0, 1, 2], Choices::new());
    let sent = node.run_idle(except(0, None), day);
    assert!(sent < 70 && node.active() == Some(1), "{sent}");
    node.run_idle(ALL_WORK, day / 24 + 1);
    assert_eq!(node.failover.state(Probe { exit: peer(0), to: Destination::Default }), ExitState::Ready);
}

#[test]
fn only_the_lost_family_changes_its_exit() {
    let mut node = Node::settled(&[]);
    node.list(0, &[Cidr::ALL_IPV4], &[Cidr::ALL_IPV6]);
    node.list(1, &[Cidr::ALL_IPV4], &[]);
    assert_eq!((node.active(), node.active_for(Cidr::ALL_IPV6)), (Some(0), Some(2)));
    assert_eq!(node.failover.state(Probe { exit: peer(0), to: Destination::Default }), ExitState::Partial);
    node.list(2, &[], &[Cidr::ALL_IPV4, Cidr::ALL_IPV6]);
    assert_eq!((node.active(), node.active_for(Cidr::ALL_IPV6)), (Some(0), None));
}

#[test]
fn exit_that_has_lost_a_part_is_the_last_resort() {
    let mut node = Node::settled(&[]);
    let part = ["192.168.7.0/24".parse().unwrap()];
    node.list(0, &[Cidr::ALL_IPV4], &part);
    assert_eq!(node.active(), Some(1));
    assert_eq!(node.run([Some(true), None, None], rounds_in(4500)), Some(0));
}

#[test]
fn silent_exit_is_not_called_ready_while_it_is_still_in_use() {
    let mut node = Node::settled(&[]);
    assert_eq!(node.run(except(0, None), 3), Some(0));
    assert_eq!(node.failover.state(Probe { exit: peer(0), to: Destination::Default }), ExitState::Unknown);
}
