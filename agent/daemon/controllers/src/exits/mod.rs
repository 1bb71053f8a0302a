//! Applies the routes through other nodes: probes their exit nodes, chooses among them, and passes the result to the
//! node's network. Without routes, the task sleeps.

mod containers;
mod saved;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::OptionFuture;
use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::MissedTickBehavior;
use weave_node::firewall::exit_probe::{ExitProber, ProbeReply};
use weave_node::net::exits::host_routes;
use weave_node::net::{NetError, NodeNetwork};
use weave_node::spec::RoutesSpec;
use weave_proto::local::status::{ExitState, ExitStatus, RouteStatus};
use weave_proto::routes::{Destination, ExitNode, Route};
use weave_proto::{Cidr, PeerName};
use weave_router::NodeSnapshot;
use weave_routes::RouteList;
use weave_routes::failover::{Failover, Probe, ROUND_INTERVAL};
use weave_routes::forwarding::{Forwarding, NextHop};
use weave_routes::uplink::{can_forward, own_networks};

use self::containers::Containers;
use self::saved::Saved;
use crate::identity::{ContainerUpdates, Identities, UpdateError, UpdateRequests, resolvers};
use crate::routes::{RouteFeed, RoutesReceiver};

/// How often the node's own routes, its resolvers and its containers are read.
const READ_INTERVAL: Duration = Duration::from_millis(900);
/// How long an address counts as a node's after its peer has lost its path, as it may at a restart.
const NODE_LIFETIME: Duration = Duration::from_secs(600);

/// Lets other tasks wait for the routes, and shows their state. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ExitsHandle {
    routes: RoutesReceiver,
    updates: ContainerUpdates,
    pub(crate) status: watch::Receiver<Vec<RouteStatus>>,
}

impl ExitsHandle {
    /// Returns the handle, and the ends that [`ExitController`] needs.
    pub fn new(feed: RouteFeed) -> (Self, ExitChannels) {
        let routes = feed.subscribe();
        let (updates, requests) =
            ContainerUpdates::new("the routes through other nodes are not in force yet");
        let (sender, status) = watch::channel(Vec::new());
        (
            Self { routes: routes.clone(), updates, status },
            ExitChannels { _feed: feed, routes, requests, status: sender },
        )
    }

    pub(crate) fn has_routes(&self) -> bool {
        self.routes.borrow().as_ref().is_some_and(|routes| !routes.is_empty())
    }

    /// Returns when the present routes apply to the containers as they are now.
    pub(crate) async fn update(&self) -> Result<(), UpdateError> {
        if self.has_routes() { self.updates.update().await } else { Ok(()) }
    }
}

pub struct ExitChannels {
    /// Keeps the channel of the routes open. The task that follows the member list ends to request a restart, and
    /// a reader that failed at that moment would make the agent exit instead.
    _feed: RouteFeed,
    routes: RoutesReceiver,
    requests: UpdateRequests,
    status: watch::Sender<Vec<RouteStatus>>,
}

/// The parts of the agent that the task reads and drives.
pub struct ExitController {
    pub me: PeerName,
    pub node: NodeNetwork,
    pub identities: Identities,
    pub snapshots: watch::Receiver<Option<NodeSnapshot>>,
    pub run_dir: PathBuf,
    pub resolv_conf: PathBuf,
}

/// What the task has found out.
#[derive(Default)]
struct State {
    routes: RouteList,
    failover: Failover,
    /// The socket for probes, and the node's address to which it is bound.
    prober: Option<(IpAddr, ExitProber)>,
    /// The destinations for which this node had a route of its own.
    had_route: BTreeSet<Destination>,
    /// The routes whose packets this node forwards as an exit node.
    served: Vec<Route>,
    own_networks: BTreeSet<Cidr>,
    /// The addresses of other nodes, and when each was last seen.
    nodes: BTreeMap<IpAddr, Instant>,
    resolvers: BTreeSet<IpAddr>,
    containers: Containers,
    /// `None` if the node must be read again.
    read_at: Option<Instant>,
    /// Why the last reading of the node is incomplete.
    errors: Vec<String>,
    applied: Option<RoutesSpec>,
    saved: Saved,
}

impl ExitController {
    /// Runs until the agent stops. The kernel's state stays.
    pub async fn run(self, mut channels: ExitChannels) -> Result<()> {
        // With less knowledge, the first rules would interrupt the connections of running containers.
        channels.routes.wait_for(Option::is_some).await?;
        self.node.watch_bridge().wait_for(Option::is_some).await?;
        self.identities.table().wait_for(|table| !table.is_starting).await?;

        let saved = Saved::load(&self.run_dir);
        let failover = Failover::new(saved.choices.clone());
        let mut state = State { failover, had_route: saved.had_route.clone(), saved, ..State::default() };
        let mut local = self.identities.local();
        let mut rounds = tokio::time::interval(ROUND_INTERVAL);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let routes = channels.routes.borrow_and_update().clone().unwrap_or_default();
            let result = self.update(&mut state, routes, &channels.status).await;
            channels.requests.answer(&result);

            let has_routes = !state.routes.is_empty();
            loop {
                let reply = OptionFuture::from(state.prober.as_ref().map(|(_, prober)| prober.receive()));
                tokio::select! {
                    Some(()) = channels.requests.accept() => state.read_at = None,
                    changed = channels.routes.changed() => changed?,
                    Ok(()) = local.changed(), if has_routes => state.read_at = None,
                    _ = rounds.tick(), if has_routes || result.is_err() => {
                        let probes = state.failover.start_round();
                        self.send_probes(&mut state, probes);
                    }
                    Some(Ok(reply)) = reply => if !self.handle_reply(&mut state, reply) { continue },
                }
                break;
            }
        }
    }

    /// Passes the routes and their present exit nodes to the node's network, and then publishes them.
    async fn update(
        &self,
        state: &mut State,
        routes: RouteList,
        status: &watch::Sender<Vec<RouteStatus>>,
    ) -> Result<(), NetError> {
        let mut new_probes = Vec::new();
        if state.applied.is_none() || routes != state.routes {
            new_probes = state.failover.set_routes(&routes);
            state.had_route.retain(|&to| routes.through(self.me).any(|route| route.to == to));
            state.routes = routes;
            state.read_at = None;
        }
        let mut spec = RoutesSpec::default();
        if state.routes.is_empty() {
            state.prober = None;
        } else {
            if state.read_at.is_none_or(|at| at.elapsed() >= READ_INTERVAL) {
                self.read_node(state).await?;
            }
            self.send_probes(state, new_probes);
            spec = self.build_spec(state);
        }

        let saved = Saved { choices: state.failover.choices().clone(), had_route: state.had_route.clone() };
        if saved != state.saved {
            match block_in_place(|| saved.store(&self.run_dir)) {
                Ok(()) => state.saved = saved,
                Err(error) => {
                    state.note_error(format!("a restart of the agent may change the exit node: {error}"))
                }
            }
        }
        if state.applied.as_ref() != Some(&spec) {
            state.applied = None;
            // The node's status shows an error.
            self.node.set_routes(spec.clone()).await?;
        }

        let new: Vec<_> =
            spec.forwarding.entries().map(|(_, route, hop)| self.status(state, route, hop)).collect();
        status.send_if_modified(|old| {
            log_changes(old, &new);
            std::mem::replace(old, new) != *old
        });
        state.applied = Some(spec);
        Ok(())
    }

    async fn read_node(&self, state: &mut State) -> Result<(), NetError> {
        let now = Instant::now();
        state.read_at = Some(now);
        state.errors.clear();
        let pods = self.node.pods().await?;
        block_in_place(|| {
            if let Err(error) = state.containers.read(&self.identities, pods) {
                state.note_error(format!("cannot check whether containers have other networks: {error}"));
            }
            state.resolvers = resolvers::read(&self.resolv_conf);
            self.read_uplinks(state);
        });

        if let Some(snapshot) = &*self.snapshots.borrow() {
            let addresses = snapshot.table.routes.iter().filter_map(|route| route.underlay);
            state.nodes.extend(addresses.map(|address| (address.to_canonical(), now)));
        }
        state.nodes.retain(|_, seen| now < *seen + NODE_LIFETIME);

        let own = self.node.bridge().and_then(|bridge| bridge.address);
        if state.prober.as_ref().map(|(address, _)| *address) != own {
            match own.map(|own| ExitProber::open(own).map(|prober| (own, prober))).transpose() {
                Ok(prober) => state.prober = prober,
                Err(error) => state.note_error(format!("cannot probe the exit nodes: {error}")),
            }
        }
        Ok(())
    }

    /// Finds the routes that this node can serve as an exit node.
    fn read_uplinks(&self, state: &mut State) {
        state.served = state.routes.through(self.me).cloned().collect();
        if state.served.is_empty() {
            return;
        }
        match host_routes() {
            Ok(table) => {
                state.served.retain(|route| can_forward(&table, route.to, &mut state.had_route));
                state.own_networks = own_networks(&table);
            }
            Err(error) => {
                state.served.clear();
                state.note_error(format!("this node cannot be an exit node: {error}"));
            }
        }
    }

    fn send_probes(&self, state: &mut State, probes: Vec<Probe>) {
        let snapshot = self.snapshots.borrow();
        for probe in probes {
            if probe.exit == self.me {
                state.failover.handle_reply(probe, state.served.iter().any(|route| route.to == probe.to));
            } else if let Some((_, prober)) = &state.prober
                && let Some(route) = snapshot.as_ref().and_then(|snapshot| snapshot.table.route(probe.exit))
            {
                prober.send(route.overlay, probe.to);
            }
        }
    }

    /// Returns whether the reply has changed the state of its exit node.
    fn handle_reply(&self, state: &mut State, reply: ProbeReply) -> bool {
        let snapshot = self.snapshots.borrow();
        let Some(NodeSnapshot { table, .. }) = &*snapshot else { return false };
        let mut exits =
            state.routes.iter().flat_map(|route| &route.via).filter_map(|exit| table.route(exit.peer?));
        let Some(sender) = exits.find(|route| route.overlay == reply.from) else { return false };

        let probe = Probe { exit: sender.peer, to: reply.to };
        let before = state.failover.state(probe);
        state.failover.handle_reply(probe, reply.is_served);
        state.failover.state(probe) != before
    }

    fn build_spec(&self, state: &mut State) -> RoutesSpec {
        let hops = state.routes.iter().map(|route| match state.failover.choose(route) {
            Some(exit) if exit == self.me => NextHop::Local,
            Some(exit) => NextHop::Exit(exit),
            None => NextHop::Refused,
        });
        let forwarding =
            Forwarding { routes: state.routes.clone(), hops: hops.collect(), ..Forwarding::default() };
        let mut spec = RoutesSpec { forwarding, served: state.served.clone(), ..RoutesSpec::default() };
        if state.routes.iter().any(|route| route.to == Destination::Default) {
            spec.nodes = state.nodes.keys().copied().collect();
            spec.resolvers.clone_from(&state.resolvers);
            spec.own_networks.clone_from(&state.own_networks);
        }
        if let Some(bridge) = self.node.bridge() {
            state.containers.add_to(&mut spec, &bridge);
        }
        spec
    }

    fn status(&self, state: &State, route: &Route, hop: NextHop) -> RouteStatus {
        let active = match hop {
            NextHop::Exit(peer) => Some(peer),
            NextHop::Local => Some(self.me),
            NextHop::Refused => None,
        };
        let is_in_kubernetes = self.identities.is_in_kubernetes();
        let mut problems = state.containers.problems(route, hop);
        problems.extend(state.errors.iter().cloned());
        let resolvers = state.resolvers.iter().filter(|_| route.to == Destination::Default);
        let mut unattached = self.identities.unattached();
        unattached.retain(|container| hop != NextHop::Local && route.from.contains(&container.namespace));
        RouteStatus {
            resolvers: resolvers.copied().collect(),
            with_second_network: state.containers.with_second_network(route, hop),
            unattached: unattached.into_iter().map(|container| container.name).collect(),
            route: route.clone(),
            active: route.via.iter().find(|exit| active.is_some() && exit.peer == active).cloned(),
            exits: route
                .via
                .iter()
                .map(|exit| exit_status(&state.failover, exit, route.to, is_in_kubernetes))
                .collect(),
            problems,
        }
    }
}

impl State {
    fn note_error(&mut self, text: String) {
        if !self.errors.contains(&text) {
            self.errors.push(text);
        }
    }
}

fn exit_status(failover: &Failover, exit: &ExitNode, to: Destination, is_in_kubernetes: bool) -> ExitStatus {
    let state = exit.peer.map_or(ExitState::Missing, |exit| failover.state(Probe { exit, to }));
    let reason = match (state, to) {
        (ExitState::Missing, _) if !is_in_kubernetes => Some(
            "it was revoked or has left; to use a new node with its name, add the route again".to_owned(),
        ),
        (ExitState::Unreachable, _) => Some("it does not answer pings through the overlay".to_owned()),
        (ExitState::NotServing, Destination::Default) => {
            Some("it has no working default route, or has not applied this route".to_owned())
        }
        (ExitState::NotServing, Destination::Network(network)) => {
            Some(format!("it has no working route to {network}, or has not applied this route"))
        }
        (ExitState::Ready | ExitState::Missing | ExitState::Unknown, _) => None,
    };
    ExitStatus { node: exit.node.clone(), state, reason }
}

fn log_changes(old: &[RouteStatus], new: &[RouteStatus]) {
    for RouteStatus { route, active, .. } in new {
        if old.iter().any(|before| before.route == *route && before.active != *active) {
            match active {
                Some(exit) => tracing::info!(%route, exit = exit.node, "a route has changed its exit node"),
                None => tracing::warn!(%route, "no exit node of a route works"),
            }
        }
    }
}
