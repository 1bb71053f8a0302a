//! Applies the routes through other nodes: follows their exit nodes, chooses among them, and passes the result to the
//! node's network. Without routes, the task sleeps. Without a container that uses one, it reads and sends next to nothing.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

mod containers;
mod feed;
mod saved;
mod status;
mod uplinks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::OptionFuture;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::block_in_place;
use tokio::time::MissedTickBehavior;
use weave_control_plane::NodeSnapshot;
use weave_event_loop::EventLoopHandle;
use weave_exit_routes::RouteList;
use weave_exit_routes::failover::{ExitInfo, Failover, Probe, ROUND_INTERVAL};
use weave_exit_routes::forwarding::{Forwarding, NextHop, NextHops};
use weave_kernel::KernelError;
use weave_node::firewall::exit_probe::{ExitProber, ProbeReply};
use weave_node::net::exits::RouteTraffic;
use weave_node::net::{NetError, NodeNetwork};
use weave_node::spec::RoutesSpec;
use weave_os::time::unix_time;
use weave_paths::Path;
use weave_proto::local::status::RouteStatus;
use weave_proto::peer::VersionStamp;
use weave_proto::peer::directory::Directory;
use weave_proto::peer::exits::ExitListing;
use weave_proto::routes::{Destination, Route};
use weave_proto::{Cidr, Names, PeerName};
use weave_state_files::data_dir::{DataFile, json};

use self::containers::{Containers, Inspect};
pub use self::feed::{RouteFeed, RoutesReceiver};
use self::saved::{SavedChoices, SavedUplinks};
use self::uplinks::{NodeInputs, Uplinks};
use weave_containers::{
    ContainerUpdates, Identities, UnattachedContainer, UpdateError, UpdateRequests, resolvers,
};

/// How often the node's resolvers and its containers are read while a route applies to one of them, and otherwise.
const READ_INTERVAL: Duration = Duration::from_millis(900);
const UNUSED_READ_INTERVAL: Duration = Duration::from_secs(10);
/// How long an address counts as a node's after its peer has lost its path, as it may at a restart.
const NODE_LIFETIME: Duration = Duration::from_secs(600);
/// How long `weave check` waits for the exit nodes. A silent one has failed by then.
const RETEST_TIMEOUT: Duration = Duration::from_secs(6);

/// Lets other tasks wait for the routes, and shows their state. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ExitsHandle {
    routes: RoutesReceiver,
    updates: ContainerUpdates,
    retests: mpsc::UnboundedSender<oneshot::Sender<()>>,
    pub status: watch::Receiver<Vec<RouteStatus>>,
}

impl ExitsHandle {
    /// Returns the handle, and the ends that [`ExitController`] needs.
    pub fn new(feed: RouteFeed) -> (Self, ExitChannels) {
        let routes = feed.subscribe();
        let (updates, requests) =
            ContainerUpdates::new("the routes through other nodes are not in force yet");
        let (retests, retest_requests) = mpsc::unbounded_channel();
        let (sender, status) = watch::channel(Vec::new());
        (
            Self { routes: routes.clone(), updates, retests, status },
            ExitChannels { _feed: feed, routes, requests, retests: retest_requests, status: sender },
        )
    }

    pub fn has_routes(&self) -> bool {
        self.routes.borrow().as_ref().is_some_and(|routes| !routes.is_empty())
    }

    /// Returns when the present routes apply to the containers as they are now.
    pub async fn update(&self) -> Result<(), UpdateError> {
        if self.has_routes() { self.updates.update().await } else { Ok(()) }
    }

    /// Probes all exit nodes, also those of idle routes, and returns when the status has the results.
    pub async fn retest(&self) {
        let (done, finished) = oneshot::channel();
        if self.has_routes() && self.retests.send(done).is_ok() {
            // The task drops the sender. On a path that keeps losing probes, the status has the latest results.
            let _ = tokio::time::timeout(RETEST_TIMEOUT, finished).await;
        }
    }
}

pub struct ExitChannels {
    /// Keeps the channel of the routes open. The task that follows the member list ends to request a restart, and
    /// a reader that failed at that moment would make the agent exit instead.
    _feed: RouteFeed,
    routes: RoutesReceiver,
    requests: UpdateRequests,
    retests: mpsc::UnboundedReceiver<oneshot::Sender<()>>,
    status: watch::Sender<Vec<RouteStatus>>,
}

/// The parts of the agent that the task reads and drives.
pub struct ExitController {
    pub me: PeerName,
    pub names: &'static Names,
    pub node: NodeNetwork,
    pub identities: Identities,
    pub event_loop: EventLoopHandle,
    pub snapshots: watch::Receiver<Option<NodeSnapshot>>,
    pub listings: watch::Receiver<Directory<ExitListing>>,
    pub no_masquerade: Vec<Cidr>,
    pub run_dir: PathBuf,
    pub uplinks_file: DataFile,
    pub resolv_conf: PathBuf,
}

/// What the task has found out.
#[derive(Default)]
struct State {
    routes: RouteList,
    failover: Failover,
    /// The socket for probes, and the node's address to which it is bound.
    prober: Option<(IpAddr, ExitProber)>,
    traffic: Option<RouteTraffic>,
    uplinks: Option<Uplinks>,
    /// The last listing of this node.
    published: Option<ExitListing>,
    /// What was known of each exit node when it was last retested.
    exits: BTreeMap<PeerName, ExitVersion>,
    /// The addresses of other nodes, and when each was last seen.
    nodes: BTreeMap<IpAddr, Instant>,
    resolvers: BTreeSet<IpAddr>,
    containers: Containers,
    unattached: Vec<UnattachedContainer>,
    /// Whether containers have come, gone or changed since they were read.
    are_containers_outdated: bool,
    /// `None` if the node must be read again.
    read_at: Option<Instant>,
    errors: BTreeMap<Step, String>,
    applied: Option<RoutesSpec>,
    memory: SavedUplinks,
    saved_memory: SavedUplinks,
    saved_choices: SavedChoices,
    /// The warning about a failed write of the choices.
    unsaved_choices: Option<String>,
}

/// A part of the work whose error the status shows until it succeeds again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Containers,
    Probes,
    Traffic,
    Uplinks,
}

/// A change of any field is a reason to probe an exit node.
#[derive(PartialEq, Eq)]
struct ExitVersion {
    listing: Option<VersionStamp>,
    is_present: bool,
    path: Option<Path>,
}

impl ExitController {
    /// Runs until the agent stops. The kernel's state stays.
    pub async fn run(self, mut channels: ExitChannels) -> Result<()> {
        // With less knowledge, the first rules would interrupt the connections of running containers.
        channels.routes.wait_for(Option::is_some).await?;
        self.node.watch_bridge().wait_for(Option::is_some).await?;
        self.identities.table().wait_for(|table| !table.is_starting).await?;

        let saved_choices = SavedChoices::load(&self.run_dir);
        let failover = Failover::new(saved_choices.choices.clone());
        let memory: SavedUplinks = self.uplinks_file.load(json).unwrap_or_default();
        let mut state =
            State { failover, saved_choices, saved_memory: memory.clone(), memory, ..State::default() };
        let (mut local, mut listings) = (self.identities.local(), self.listings.clone());
        let mut rounds = tokio::time::interval(ROUND_INTERVAL);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut retests = Vec::new();
        loop {
            let routes = channels.routes.borrow_and_update().clone().unwrap_or_default();
            let result = self.update(&mut state, routes, &channels.status).await;
            channels.requests.answer(&result);

            let has_routes = !state.routes.is_empty();
            let mut needs_update = false;
            while !needs_update {
                if state.failover.is_settled() {
                    retests.clear();
                }
                let reply = OptionFuture::from(state.prober.as_ref().map(|(_, prober)| prober.receive()));
                let uplink_change = OptionFuture::from(state.uplinks.as_mut().map(Uplinks::changed));
                needs_update = true;
                tokio::select! {
                    Some(()) = channels.requests.accept() => state.are_containers_outdated = true,
                    changed = channels.routes.changed() => changed?,
                    Ok(()) = local.changed(), if has_routes => state.are_containers_outdated = true,
                    Ok(()) = listings.changed(), if has_routes => {}
                    Some(()) = uplink_change => {}
                    Some(done) = channels.retests.recv() => {
                        state.failover.retest(None);
                        retests.push(done);
                    }
                    _ = rounds.tick(), if has_routes || result.is_err() => {
                        needs_update = self.start_round(&mut state) || result.is_err();
                    }
                    Some(Ok(reply)) = reply => needs_update = self.handle_reply(&mut state, reply),
                }
            }
        }
    }

    /// Sends the probes that are due. Returns whether anything may have changed.
    fn start_round(&self, state: &mut State) -> bool {
        let is_used = state.containers.use_any(&state.routes);
        let used = if is_used { state.used_routes() } else { Ok(Vec::new()) };
        let has_changed = state.note(Step::Traffic, "cannot count the routes' packets", used.as_ref().err());
        // Without the counters, all routes are probed.
        for position in used.unwrap_or_else(|_| (0..state.routes.len()).collect()) {
            if let Some(route) = state.routes.get(position) {
                state.failover.handle_traffic(route.to);
            }
        }
        let has_news = self.read_exits(state);
        let probes = state.failover.start_round();
        let has_probes = !probes.is_empty();
        self.send_probes(state, probes);

        let interval = if is_used { READ_INTERVAL } else { UNUSED_READ_INTERVAL };
        state.read_at.take_if(|at| at.elapsed() >= interval);
        has_changed
            || has_news
            || has_probes
            || state.read_at.is_none()
            || state.unattached != self.identities.unattached()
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
            state.exits.retain(|&exit, _| routes.through(exit).next().is_some());
            state.memory.sources.retain(&routes);
            state.uplinks.iter_mut().for_each(Uplinks::invalidate);
            state.routes = routes;
            state.read_at = None;
        }
        let mut spec = RoutesSpec::default();
        if state.routes.is_empty() {
            (state.prober, state.traffic, state.uplinks) = (None, None, None);
            state.memory.remembered.clear();
        } else {
            self.read_node(state).await?;
            let surveyed = block_in_place(|| self.read_uplinks(state));
            state.note(Step::Uplinks, "cannot read the node's own routes", surveyed.as_ref().err());
            self.read_exits(state);
            self.send_probes(state, new_probes);
            spec = self.build_spec(state);
        }

        self.save(state);
        if state.applied.as_ref() != Some(&spec) {
            state.applied = None;
            // The node's status shows an error.
            self.node.set_routes(spec.clone()).await?;
        }
        // Other nodes probe when the listing arrives, so it follows the rules that answer them.
        let listing = match &mut state.uplinks {
            Some(uplinks) => uplinks.take_listing(state.published.as_ref()),
            None => Some(ExitListing::default()).filter(|empty| state.published.as_ref() != Some(empty)),
        };
        if let Some(listing) = listing {
            self.event_loop.set_exit_listing(listing.clone()).await;
            state.published = Some(listing);
        }

        state.unattached = self.identities.unattached();
        let has_ipv6 = spec.forwarding.pod_cidrs.iter().any(|pods| pods.first().is_ipv6());
        let entries = spec.forwarding.entries();
        let new: Vec<_> = entries.map(|(_, route, hops)| self.status(state, route, hops, has_ipv6)).collect();
        status.send_if_modified(|old| {
            status::log_changes(old, &new);
            std::mem::replace(old, new) != *old
        });
        state.applied = Some(spec);
        Ok(())
    }

    fn save(&self, state: &mut State) {
        if *state.failover.choices() != state.saved_choices.choices {
            let choices = SavedChoices { choices: state.failover.choices().clone() };
            let stored =
                block_in_place(|| choices.store(&self.run_dir)).map(|()| state.saved_choices = choices);
            state.unsaved_choices =
                stored.err().map(|error| format!("a restart of the agent may change the exit node: {error}"));
        }
        state.memory.sources.expire(unix_time());
        // The file reports a failed write in the status, and the next update repeats it.
        if state.memory != state.saved_memory
            && block_in_place(|| self.uplinks_file.write_json(&state.memory)).is_ok()
        {
            state.saved_memory = state.memory.clone();
        }
    }

    /// Reads the containers if they have changed, and all that the kernel does not report if that is due.
    async fn read_node(&self, state: &mut State) -> Result<(), NetError> {
        let is_due = state.read_at.is_none();
        if !is_due && !state.are_containers_outdated {
            return Ok(());
        }
        let pods = self.node.pods().await?;
        let now = Instant::now();
        state.read_at.get_or_insert(now);
        state.are_containers_outdated = false;
        block_in_place(|| {
            let inspect = if is_due { Inspect::All } else { Inspect::Changed };
            let read = state.containers.read(&self.identities, pods, &state.routes, inspect);
            state.note(
                Step::Containers,
                "cannot check whether containers have other networks",
                read.as_ref().err(),
            );
            state.resolvers = resolvers::read(&self.resolv_conf);
        });

        if let Some(snapshot) = &*self.snapshots.borrow() {
            let addresses = snapshot.table.routes.iter().filter_map(|route| route.underlay);
            state.nodes.extend(addresses.map(|address| (address.to_canonical(), now)));
        }
        state.nodes.retain(|_, seen| now < *seen + NODE_LIFETIME);
        Ok(())
    }

    fn read_uplinks(&self, state: &mut State) -> Result<(), KernelError> {
        let uplinks = match &mut state.uplinks {
            Some(uplinks) => uplinks,
            closed => closed.insert(Uplinks::open(self.names)?),
        };
        let (Some(bridge), Some(snapshot)) = (self.node.bridge(), self.snapshots.borrow().clone()) else {
            return Ok(());
        };
        let routes = Vec::from_iter(state.routes.through(self.me).cloned());
        let node = NodeInputs {
            routes: &routes,
            bridge: &bridge,
            snapshot: &snapshot,
            no_masquerade: &self.no_masquerade,
        };
        uplinks.update(&node, &mut state.memory.remembered)
    }

    /// Passes what the mesh knows of the exit nodes to the failover. Returns whether any of it is new.
    fn read_exits(&self, state: &mut State) -> bool {
        let (listings, snapshot) = (self.listings.borrow(), self.snapshots.borrow());
        let mut has_news = false;
        for exit in state.routes.iter().flat_map(|route| &route.via) {
            let Some(peer) = exit.peer else { continue };
            let listed = listings.get(&peer);
            let version = ExitVersion {
                listing: listed.map(|listed| listed.listing.stamp()),
                is_present: listed.is_some_and(|listed| listed.unreachable_since.is_none()),
                path: snapshot
                    .as_ref()
                    .and_then(|snapshot| snapshot.table.route(peer))
                    .map(|route| route.path),
            };
            if state.exits.get(&peer) == Some(&version) {
                continue;
            }
            if let Some(listed) = listed {
                state.memory.sources.update(&exit.node, &listed.listing.entries, unix_time());
            }
            let listing = listed.map(|listed| listed.listing.entries.clone()).unwrap_or_default();
            state.failover.set_exit(peer, ExitInfo { listing, is_present: version.is_present });
            state.exits.insert(peer, version);
            has_news = true;
        }
        has_news
    }

    fn send_probes(&self, state: &mut State, probes: Vec<Probe>) {
        if probes.is_empty() {
            return;
        }
        let own = self.node.bridge().and_then(|bridge| bridge.address);
        if state.prober.as_ref().map(|(address, _)| *address) != own {
            let opened = own.map(|own| ExitProber::open(own).map(|prober| (own, prober))).transpose();
            state.note(Step::Probes, "cannot probe the exit nodes", opened.as_ref().err());
            state.prober = opened.ok().flatten();
        }
        let snapshot = self.snapshots.borrow();
        for probe in probes {
            if probe.exit == self.me {
                let is_served = state.serves(probe.to);
                state.failover.handle_reply(probe, is_served);
            } else if let Some((_, prober)) = &state.prober
                && let Some(route) = snapshot.as_ref().and_then(|snapshot| snapshot.table.route(probe.exit))
            {
                prober.send(route.overlay, probe.to);
            }
        }
    }

    /// Returns whether the reply may change the state or the choice of an exit node.
    fn handle_reply(&self, state: &mut State, reply: ProbeReply) -> bool {
        let snapshot = self.snapshots.borrow();
        let Some(NodeSnapshot { table, .. }) = &*snapshot else { return false };
        let mut exits =
            state.routes.iter().flat_map(|route| &route.via).filter_map(|exit| table.route(exit.peer?));
        let Some(sender) = exits.find(|route| route.overlay == reply.from) else { return false };
        state.failover.handle_reply(Probe { exit: sender.peer, to: reply.to }, reply.is_served)
    }

    fn build_spec(&self, state: &mut State) -> RoutesSpec {
        let bridge = self.node.bridge();
        let has_ipv6 = bridge.as_ref().is_some_and(|bridge| bridge.ipv6.is_some());
        let hops = state.routes.iter().map(|route| self.choose(&mut state.failover, route, has_ipv6));
        let forwarding =
            Forwarding { routes: state.routes.clone(), hops: hops.collect(), ..Forwarding::default() };
        let mut spec = RoutesSpec {
            forwarding,
            served: state.routes.through(self.me).filter(|route| state.serves(route.to)).cloned().collect(),
            uplinks: state.uplinks.as_ref().map(|uplinks| uplinks.survey.rules.clone()).unwrap_or_default(),
            ..RoutesSpec::default()
        };
        if state.routes.iter().any(|route| route.to == Destination::Default) {
            spec.nodes = state.nodes.keys().copied().collect();
            spec.resolvers.clone_from(&state.resolvers);
        }
        if let Some(bridge) = bridge {
            state.containers.add_to(&mut spec, &bridge);
        }
        spec
    }

    fn choose(&self, failover: &mut Failover, route: &Route, has_ipv6: bool) -> NextHops {
        let mut choose = |family| match failover.choose(route, family) {
            Some(exit) if exit == self.me => NextHop::Local,
            Some(exit) => NextHop::Exit(exit),
            None => NextHop::Refused,
        };
        match route.to {
            Destination::Default if has_ipv6 => {
                NextHops { ipv4: choose(Cidr::ALL_IPV4), ipv6: choose(Cidr::ALL_IPV6) }
            }
            Destination::Network(network) if network.first().is_ipv6() => choose(Cidr::ALL_IPV6).into(),
            Destination::Default | Destination::Network(_) => choose(Cidr::ALL_IPV4).into(),
        }
    }
}

impl State {
    /// Returns whether this node forwards to a destination as an exit node.
    fn serves(&self, to: Destination) -> bool {
        self.uplinks.as_ref().is_some_and(|uplinks| uplinks.survey.serves(to))
    }

    /// Returns the positions of the routes that have had packets since the last call.
    fn used_routes(&mut self) -> Result<Vec<usize>, KernelError> {
        match &mut self.traffic {
            Some(traffic) => traffic.take_used(),
            closed => closed.insert(RouteTraffic::open()?).take_used(),
        }
    }

    /// Sets or ends the error of a step. Returns whether that is a change.
    fn note(&mut self, step: Step, what: &str, error: Option<&impl std::fmt::Display>) -> bool {
        let Some(error) = error else { return self.errors.remove(&step).is_some() };
        self.errors.insert(step, format!("{what}: {error}")).is_none()
    }
}
