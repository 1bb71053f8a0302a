//! Chooses the exit node of each route from the replies to probes. Each node chooses for itself.
//!
//! A node probes all exit nodes once per *round*. It keeps an exit node while that works, because a change breaks
//! open connections. Time is counted in rounds, so a node that was paused does not blame its exit nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use weave_proto::PeerName;
use weave_proto::local::status::ExitState;
use weave_proto::routes::{Destination, Route};

use crate::list::RouteList;

/// The length of a round.
pub const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// An exit node is down after so many rounds without a confirmation. That is within five seconds, but leaves the agent
/// of an encrypting exit node 3.5 seconds to restart.
const DOWN_ROUNDS: u8 = 9;
/// A working exit node is down after so many refusals. Fewer occur while it restores deleted rules.
const DOWN_REFUSALS: u8 = 4;
/// A reply counts as recent for so many rounds.
const RECENT_ROUNDS: u8 = 2;
/// The confirmations that an exit node needs to replace a preferred one. After an outage of this node, they give the
/// preferred one the time to reply, too.
const TAKEOVER_CONFIRMATIONS: u8 = 4;

/// Asks an exit node whether it forwards to a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct Probe {
    pub exit: PeerName,
    pub to: Destination,
}

/// The last exit node of each route, for the next start of the agent.
pub type Choices = BTreeMap<String, PeerName>;

#[derive(Debug, Clone, Copy)]
struct Health {
    state: ExitState,
    rounds_since_confirmation: u8,
    rounds_since_reply: u8,
    /// The refusals since the last confirmation.
    refusals: u8,
    /// The confirmations since the last gap.
    confirmations: u8,
}

impl Health {
    const NEW: Self = Self {
        state: ExitState::Unknown,
        rounds_since_confirmation: 0,
        rounds_since_reply: 0,
        refusals: 0,
        confirmations: 0,
    };

    fn on_reply(&mut self, is_served: bool) {
        if is_served {
            let confirmations = self.confirmations.saturating_add(1);
            *self = Self { state: ExitState::Ready, confirmations, ..Self::NEW };
            return;
        }
        self.rounds_since_reply = 0;
        self.confirmations = 0;
        self.refusals = self.refusals.saturating_add(1);
        // A new exit node gets all its rounds, because it may learn of the route later than this node.
        if self.refusals >= DOWN_REFUSALS && self.state != ExitState::Unknown {
            self.state = ExitState::NotServing;
        }
    }

    const fn on_round(&mut self) {
        self.rounds_since_confirmation = self.rounds_since_confirmation.saturating_add(1);
        self.rounds_since_reply = self.rounds_since_reply.saturating_add(1);
        if self.rounds_since_confirmation > RECENT_ROUNDS {
            self.confirmations = 0;
        }
        if self.rounds_since_confirmation >= DOWN_ROUNDS {
            let is_refusing = self.refusals > 0 && self.rounds_since_reply < DOWN_ROUNDS;
            self.state = if is_refusing { ExitState::NotServing } else { ExitState::Unreachable };
        }
    }
}

/// The health of all exit nodes, and the choice for each route.
#[derive(Debug, Default)]
pub struct Failover {
    health: BTreeMap<Probe, Health>,
    choices: Choices,
}

impl Failover {
    /// Continues with the choices of an earlier run.
    pub const fn new(choices: Choices) -> Self {
        Self { health: BTreeMap::new(), choices }
    }

    /// Returns the choices, which the next run should get.
    pub const fn choices(&self) -> &Choices {
        &self.choices
    }

    /// Starts to follow the exit nodes of these routes, and forgets all others. Returns the new probes.
    pub fn set_routes(&mut self, routes: &RouteList) -> Vec<Probe> {
        let earlier = std::mem::take(&mut self.health);
        for probe in routes.iter().flat_map(probes) {
            self.health.insert(probe, earlier.get(&probe).copied().unwrap_or(Health::NEW));
        }
        let keys: Vec<_> = routes.iter().map(choice_key).collect();
        self.choices.retain(|key, _| keys.contains(key));
        self.health.keys().copied().filter(|probe| !earlier.contains_key(probe)).collect()
    }

    /// Starts a round, and returns the probes to send.
    pub fn start_round(&mut self) -> Vec<Probe> {
        self.health.values_mut().for_each(Health::on_round);
        self.health.keys().copied().collect()
    }

    /// Notes the reply to a probe.
    pub fn handle_reply(&mut self, probe: Probe, is_served: bool) {
        if let Some(health) = self.health.get_mut(&probe) {
            health.on_reply(is_served);
        }
    }

    /// Returns the state of an exit node for a destination.
    pub fn state(&self, probe: Probe) -> ExitState {
        self.health.get(&probe).map_or(ExitState::Unknown, |health| health.state)
    }

    /// Returns the exit node for a route. `None` if none works.
    ///
    /// The preferred exit node is the last choice, or else the first one. It is used before its first reply, so a
    /// restart of this agent changes nothing.
    pub fn choose(&mut self, route: &Route) -> Option<PeerName> {
        let key = choice_key(route);
        let last = probes(route).find(|probe| self.choices.get(&key) == Some(&probe.exit));
        let preferred = last.or_else(|| probes(route).next())?;
        let has_recovered = |probe: &Probe| {
            self.health.get(probe).is_some_and(|health| health.confirmations >= TAKEOVER_CONFIRMATIONS)
        };
        let chosen = if matches!(self.state(preferred), ExitState::Ready | ExitState::Unknown) {
            preferred
        } else {
            probes(route).find(has_recovered)?
        };
        self.choices.insert(key, chosen.exit);
        Some(chosen.exit)
    }
}

fn probes(route: &Route) -> impl Iterator<Item = Probe> {
    route.via.iter().filter_map(|exit| Some(Probe { exit: exit.peer?, to: route.to }))
}

/// The key includes the exit nodes, so that a new order of them takes effect.
fn choice_key(route: &Route) -> String {
    let exits: Vec<_> = route.via.iter().map(|exit| exit.node.as_str()).collect();
    format!("{route} via {}", exits.join(","))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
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
            let route =
                Route { to: Destination::Default, via: via.into(), from: Vec::new(), except: Vec::new() };
            let routes = RouteList::new(vec![route]).unwrap();
            let mut failover = Failover::new(choices);
            failover.set_routes(&routes);
            Self { failover, routes }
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
            self.failover.choose(&self.routes[0]).map(|exit| exit.mac()[5].into())
        }

        /// Runs rounds in which the least preferred exit node replies first.
        fn run(&mut self, replies: Replies, rounds: usize) -> Option<usize> {
            for _ in 0..rounds {
                for probe in self.failover.start_round().into_iter().rev() {
                    self.active();
                    if let Some(is_served) = replies[usize::from(probe.exit.mac()[5])] {
                        self.failover.handle_reply(probe, is_served);
                    }
                }
            }
            self.active()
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
}
