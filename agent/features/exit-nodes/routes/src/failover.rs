//! Chooses the exit node of each route from the exit nodes' listings and their replies to probes. Each node chooses
//! for itself, and for each family.
//!
//! A node keeps an exit node while that works, because a change breaks open connections. Time is counted in *rounds*,
//! so a node that was paused does not blame its exit nodes.
//!
//! A destination with traffic has all its exit nodes probed in each round. An idle one has that only until their state
//! is certain. After that, a working exit node is probed when there is a reason to [retest](Failover::retest) it, and a
//! failed one at growing intervals.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_proto::local::status::ExitState;
use weave_proto::peer::exits::ExitListing;
use weave_proto::routes::{Destination, Route};
use weave_proto::{Cidr, PeerName};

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
/// A destination has traffic for so many rounds after its last packet. A client that only receives falls silent when
/// its exit node fails, so this must exceed [`DOWN_ROUNDS`].
const TRAFFIC_ROUNDS: u8 = 20;
/// Limits the doubling of the rounds between two probes of a failed exit node: one hour.
const MAX_RETRY_ROUNDS: u32 = 7200;

/// Asks an exit node whether it forwards to a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct Probe {
    pub exit: PeerName,
    pub to: Destination,
}

/// The last exit node of each route, for the next start of the agent.
pub type Choices = BTreeMap<String, PeerName>;

/// What the mesh knows of an exit node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExitInfo {
    /// Empty if none has arrived.
    pub listing: ExitListing,
    /// Whether links lead to its agent, which would report a change.
    pub is_present: bool,
}

/// How much of a destination an exit node reaches, by its own listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    Nothing,
    Part,
    All,
}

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

    /// Returns whether the exit node may be used. A new one may, before its first reply.
    const fn works(&self) -> bool {
        matches!(self.state, ExitState::Ready | ExitState::Unknown)
    }

    /// Returns whether the state needs further rounds to be certain.
    const fn is_uncertain(&self) -> bool {
        self.works() && (self.rounds_since_confirmation > 0 || self.confirmations < TAKEOVER_CONFIRMATIONS)
    }
}

/// A probe's results, and when it is repeated without traffic.
#[derive(Debug, Clone, Copy)]
struct ProbeState {
    health: Health,
    is_requested: bool,
    /// The rounds for which the exit node has been failed or absent. It is probed when they are a power of two.
    failed_rounds: u32,
}

impl ProbeState {
    const NEW: Self = Self { health: Health::NEW, is_requested: false, failed_rounds: 0 };

    const fn is_unsettled(&self) -> bool {
        self.is_requested || self.health.is_uncertain()
    }

    const fn is_retry_due(&self) -> bool {
        match self.failed_rounds {
            rounds @ ..MAX_RETRY_ROUNDS => rounds.is_power_of_two(),
            rounds => rounds.is_multiple_of(MAX_RETRY_ROUNDS),
        }
    }
}

/// The health of all exit nodes, and the choice for each route.
#[derive(Debug, Default)]
pub struct Failover {
    probes: BTreeMap<Probe, ProbeState>,
    exits: BTreeMap<PeerName, ExitInfo>,
    /// The rounds for which a destination still counts as having traffic.
    traffic: BTreeMap<Destination, u8>,
    choices: Choices,
}

impl Failover {
    /// Continues with the choices of an earlier run.
    pub fn new(choices: Choices) -> Self {
        Self { choices, ..Self::default() }
    }

    /// Returns the choices, which the next run should get.
    pub const fn choices(&self) -> &Choices {
        &self.choices
    }

    /// Starts to follow the exit nodes of these routes, and forgets all others. Returns the new probes.
    pub fn set_routes(&mut self, routes: &RouteList) -> Vec<Probe> {
        let earlier = std::mem::take(&mut self.probes);
        for probe in routes.iter().flat_map(probes) {
            self.probes.insert(probe, earlier.get(&probe).copied().unwrap_or(ProbeState::NEW));
        }
        self.exits.retain(|&exit, _| routes.through(exit).next().is_some());
        let keys = routes
            .iter()
            .flat_map(|route| [Cidr::ALL_IPV4, Cidr::ALL_IPV6].map(|all| choice_key(route, all)));
        let keys: BTreeSet<_> = keys.collect();
        self.choices.retain(|key, _| keys.contains(key));
        self.probes.keys().copied().filter(|probe| !earlier.contains_key(probe)).collect()
    }

    /// Notes news about an exit node, and retests it.
    pub fn set_exit(&mut self, exit: PeerName, info: ExitInfo) {
        self.exits.insert(exit, info);
        self.retest(Some(exit));
    }

    /// Probes an exit node in the next round, or with `None` all of them.
    pub fn retest(&mut self, exit: Option<PeerName>) {
        for (_, state) in
            self.probes.iter_mut().filter(|(probe, _)| exit.is_none_or(|exit| probe.exit == exit))
        {
            *state = ProbeState { is_requested: true, failed_rounds: 0, ..*state };
        }
    }

    /// Returns whether the state of each exit node is certain.
    pub fn is_settled(&self) -> bool {
        !self.probes.values().any(ProbeState::is_unsettled)
    }

    /// Notes that a container has sent packets to a destination.
    pub fn handle_traffic(&mut self, to: Destination) {
        self.traffic.insert(to, TRAFFIC_ROUNDS);
    }

    /// Starts a round, and returns the probes to send.
    pub fn start_round(&mut self) -> Vec<Probe> {
        // An exit node is compared with the others of its destination, so all need replies of the same age.
        let unsettled =
            self.probes.iter().filter(|(_, state)| state.is_unsettled()).map(|(probe, _)| probe.to);
        let busy: BTreeSet<_> = unsettled.chain(self.traffic.keys().copied()).collect();
        self.traffic.retain(|_, rounds| {
            *rounds -= 1;
            *rounds > 0
        });

        let mut due = Vec::new();
        for (&probe, state) in &mut self.probes {
            let is_present = self.exits.get(&probe.exit).is_some_and(|info| info.is_present);
            state.failed_rounds =
                if state.health.works() && is_present { 0 } else { state.failed_rounds.wrapping_add(1) };
            state.is_requested = false;
            if busy.contains(&probe.to) || state.is_retry_due() {
                state.health.on_round();
                due.push(probe);
            }
        }
        due
    }

    /// Notes the reply to a probe. Returns whether it may change a state or a choice.
    pub fn handle_reply(&mut self, probe: Probe, is_served: bool) -> bool {
        let Some(ProbeState { health, .. }) = self.probes.get_mut(&probe) else { return false };
        let before = health.state;
        health.on_reply(is_served);
        health.state != before || health.confirmations == TAKEOVER_CONFIRMATIONS
    }

    /// Returns the state of an exit node for a destination. One that misses probes stays in use for a while, but does
    /// not count as ready.
    pub fn state(&self, probe: Probe) -> ExitState {
        let report = self.listing(probe.exit).and_then(|listing| listing.report(probe.to));
        let health = self.health(probe);
        match (health.state, report) {
            (ExitState::Unreachable, _) => ExitState::Unreachable,
            (_, Some(report)) if report.uplinks.is_empty() => ExitState::NotServing,
            (ExitState::Ready, _) if health.rounds_since_confirmation > RECENT_ROUNDS => ExitState::Unknown,
            (ExitState::Ready, Some(report)) if !report.lost.is_empty() => ExitState::Partial,
            (state, _) => state,
        }
    }

    /// Returns the listing of an exit node.
    pub fn listing(&self, exit: PeerName) -> Option<&ExitListing> {
        self.exits.get(&exit).map(|info| &info.listing)
    }

    /// Returns the exit node for a route's packets to the addresses `family`, which is `0.0.0.0/0` or `::/0`. `None` if
    /// none works.
    ///
    /// The preferred exit node is the last choice, or else the first one. It is used before its first reply, so a
    /// restart of this agent changes nothing. It gives way to one that reaches more of the destination.
    pub fn choose(&mut self, route: &Route, family: Cidr) -> Option<PeerName> {
        let key = choice_key(route, family);
        let last = self.choices.get(&key).or_else(|| self.choices.get(&choice_key(route, Cidr::ALL_IPV4)));
        let preferred =
            probes(route).find(|probe| Some(&probe.exit) == last).or_else(|| probes(route).next())?;
        let own_reach = self.reach(preferred, family);

        let can_take_over = |probe: &Probe| {
            let health = self.health(*probe);
            health.confirmations >= TAKEOVER_CONFIRMATIONS
                || (health.state == ExitState::Ready && self.reach(*probe, family) > own_reach)
        };
        let candidates = self
            .health(preferred)
            .works()
            .then_some(preferred)
            .into_iter()
            .chain(probes(route).filter(can_take_over));
        let reaching = candidates
            .map(|probe| (self.reach(probe, family), probe.exit))
            .filter(|(reach, _)| *reach > Reach::Nothing);
        let (_, chosen) = reaching.min_by_key(|&(reach, _)| std::cmp::Reverse(reach))?;
        self.choices.insert(key, chosen);
        Some(chosen)
    }

    fn health(&self, probe: Probe) -> Health {
        self.probes.get(&probe).map_or(Health::NEW, |state| state.health)
    }

    /// Without a report, only the probes decide.
    fn reach(&self, probe: Probe, family: Cidr) -> Reach {
        let Some(report) = self.listing(probe.exit).and_then(|listing| listing.report(probe.to)) else {
            return Reach::All;
        };
        let is_served = match probe.to {
            Destination::Default => report.uplinks.iter().any(|uplink| uplink.network == family),
            Destination::Network(_) => !report.uplinks.is_empty(),
        };
        if !is_served {
            Reach::Nothing
        } else if report.lost.iter().any(|lost| family.includes(*lost)) {
            Reach::Part
        } else {
            Reach::All
        }
    }
}

fn probes(route: &Route) -> impl Iterator<Item = Probe> {
    route.via.iter().filter_map(|exit| Some(Probe { exit: exit.peer?, to: route.to }))
}

/// The key includes the exit nodes, so that a new order of them takes effect.
fn choice_key(route: &Route, family: Cidr) -> String {
    let exits: Vec<_> = route.via.iter().map(|exit| exit.node.as_str()).collect();
    let suffix = if route.to == Destination::Default && family == Cidr::ALL_IPV6 { " for IPv6" } else { "" };
    format!("{route} via {}{suffix}", exits.join(","))
}
