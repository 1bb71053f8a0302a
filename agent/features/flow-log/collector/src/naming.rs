//! Turns sightings into flows: names both ends, and the policy that denied a connection.
//!
//! An address of another node is named by that node's agent. Until it has answered, the sighting is
//! *pending*.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::pin;
use std::sync::Arc;

use futures_util::stream::{self, StreamExt};
use tokio::time::sleep;
use weave_control_plane::NodeSnapshot;
use weave_event_loop::EventLoopHandle;
use weave_flow_log::{
    Departure, End, FlowKey, Naming, Observation, Protocol, RemoteHolders, Sighting, SightingKey, Workload,
};
use weave_node::net::own;
use weave_policy::{Compiler, Connection, DomainName, Endpoint, Pod};
use weave_policy_engine::{PolicyHandle, denied_by};
use weave_proto::PeerName;
use weave_proto::ipv6::to_ipv4;
use weave_proto::peer::flows::MAX_ADDRESSES;
use weave_status::StatusReceiver;
use weave_status::peers::host_names;
use weave_status::routes::{exit_for, route_for};

use super::clock;
use super::local::LocalEnds;
use super::peers::{ASK_TIMEOUT, MAX_PARALLEL_QUERIES, NodeAddresses, ask_holders};

/// How long a sighting may be pending. An agent that is being updated answers again within this time.
const PENDING_TIMEOUT_MS: u64 = 60_000;
/// Limits the pending sightings. Further ones get addresses instead of names.
const MAX_PENDING: usize = 8192;
/// Limits the queries for holders in one round.
const MAX_QUERIES: usize = 512;
/// How much older than its time the last packet of an open connection may be. The kernel reports whole
/// seconds.
const OPEN_PRECISION_MS: u64 = 2000;
/// For at least this long, a node still names a pod that has left.
const NAME_LIFETIME_MS: u64 = 120_000;
/// How long an answer is cached for later connections, per peer of the mesh. So even a node to which all others
/// connect gets only about ten queries per second. Up to 600 peers, the cache expires within the minute for
/// which a freed address stays unused.
const CACHE_TTL_PER_PEER_MS: u64 = 100;
/// In a mesh with up to this many peers, answers are not cached for later connections.
const SMALL_MESH: usize = 10;
/// How many sightings are named in one step. The task that enforces policies explains their denials, and new
/// pods wait meanwhile.
const BATCH: usize = 256;

/// Names sightings.
#[derive(Debug)]
pub struct Namer {
    local: LocalEnds,
    event_loop: EventLoopHandle,
    status: StatusReceiver,
    policies: PolicyHandle,
    remote: RemoteHolders,
    node_addresses: NodeAddresses,
    /// The node's addresses on all devices.
    own_addresses: Vec<IpAddr>,
    /// The oldest first.
    pending: Vec<Pending>,
}

#[derive(Debug, Clone)]
struct Pending {
    sighting: Sighting,
    domains: Vec<DomainName>,
    deadline_ms: u64,
}

/// What happens to a sighting if the name of an end is still pending.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfPending {
    Wait,
    UseAddress,
}

/// What another agent is asked for.
enum Question {
    /// Who has these addresses of its ranges.
    Holders(Vec<IpAddr>),
    /// The addresses of its node outside the overlay.
    NodeAddresses,
}

impl Question {
    /// Returns the addresses of the query. On the wire, a query without any asks for those of the node.
    fn addresses(&self) -> &[IpAddr] {
        match self {
            Self::Holders(addresses) => addresses,
            Self::NodeAddresses => &[],
        }
    }
}

/// What is needed to tell the kinds of addresses apart.
struct Network<'a> {
    snapshot: &'a NodeSnapshot,
    /// The names of nodes by their addresses.
    nodes: BTreeMap<IpAddr, String>,
}

impl Network<'_> {
    fn node(&self, address: IpAddr) -> Option<End> {
        Some(End::Node { name: self.nodes.get(&address)?.clone(), address: Some(address) })
    }
}

impl Namer {
    pub fn new(
        local: LocalEnds,
        event_loop: EventLoopHandle,
        status: StatusReceiver,
        policies: PolicyHandle,
    ) -> Self {
        Self {
            local,
            event_loop,
            status,
            policies,
            remote: RemoteHolders::default(),
            node_addresses: NodeAddresses::default(),
            own_addresses: Vec::new(),
            pending: Vec::new(),
        }
    }

    pub(super) const fn local(&self) -> &LocalEnds {
        &self.local
    }

    pub(super) const fn event_loop(&self) -> &EventLoopHandle {
        &self.event_loop
    }

    pub(super) const fn status(&self) -> &StatusReceiver {
        &self.status
    }

    pub(super) const fn policies(&self) -> &PolicyHandle {
        &self.policies
    }

    /// Returns the node's addresses on all devices, as of the last [`Self::refresh_own_addresses`].
    pub(super) fn own_addresses(&self) -> &[IpAddr] {
        &self.own_addresses
    }

    /// Reads the node's addresses from the kernel. After an error, the former ones stay.
    pub(super) fn refresh_own_addresses(&mut self, snapshot: &NodeSnapshot) -> io::Result<()> {
        self.own_addresses = own::all_addresses(snapshot.ipv6.is_some()).map_err(io::Error::other)?;
        Ok(())
    }

    /// Notes when the last connections of another node's pod were read.
    pub(super) fn note_handover(&mut self, departure: Departure, read_ms: u64) {
        self.remote.note_handover(departure, read_ms);
    }

    /// Adds a sighting to the pending ones. Multicast and broadcast are no connections.
    pub(super) fn push(&mut self, sighting: Sighting, domains: Vec<DomainName>) {
        let is_group = |address: IpAddr| address.is_multicast() || address == Ipv4Addr::BROADCAST;
        if !sighting.key.destination.is_some_and(is_group) {
            self.pending.push(Pending {
                sighting,
                domains,
                deadline_ms: clock::now_ms() + PENDING_TIMEOUT_MS,
            });
        }
    }

    pub(super) fn pending(&self) -> impl Iterator<Item = Sighting> {
        self.pending.iter().map(|pending| pending.sighting)
    }

    /// Returns whether a pending sighting has an address outside the overlay, which may be that of a node.
    pub(super) fn has_outside_address(&self, snapshot: &NodeSnapshot) -> bool {
        let mut addresses = self.pending().flat_map(|sighting| known_addresses(sighting.key));
        addresses.any(|address| !snapshot.universe.contains(to_ipv4(snapshot.ipv6, address)))
    }

    /// Asks other agents for the names that pending sightings need. May be cancelled.
    pub(super) async fn ask_other_nodes(&mut self, snapshot: &NodeSnapshot) {
        self.remote.forget_outdated(clock::now_ms());
        let cache_ttl_ms =
            snapshot.table.routes.len().saturating_sub(SMALL_MESH) as u64 * CACHE_TTL_PER_PEER_MS;
        let mut queries = self.holder_questions(snapshot);
        if self.has_outside_address(snapshot) {
            let due = self.node_addresses.take_due(snapshot, clock::now_ms());
            queries.extend(due.into_iter().map(|peer| (peer, Question::NodeAddresses)));
        }

        let event_loop = &self.event_loop;
        let asks = queries.into_iter().map(|(peer, question)| async move {
            let answer = ask_holders(event_loop, peer, question.addresses()).await;
            (peer, question, answer)
        });
        let asks: Vec<_> = asks.collect();
        let mut answers =
            pin!(stream::iter(asks).buffer_unordered(MAX_PARALLEL_QUERIES).take_until(sleep(ASK_TIMEOUT)));
        while !self.remote.is_full()
            && let Some((peer, question, answer)) = answers.next().await
        {
            // Without an answer, the sightings stay pending, and a later round asks again.
            let Some(answer) = answer else { continue };
            if matches!(question, Question::NodeAddresses) {
                self.node_addresses.insert(peer, &answer.node_addresses, clock::now_ms());
            }
            self.remote.insert(question.addresses(), answer, cache_ttl_ms, clock::now_ms());
        }
    }

    /// Returns the peers to ask, each with its addresses whose holders are not known.
    fn holder_questions(&self, snapshot: &NodeSnapshot) -> Vec<(PeerName, Question)> {
        let mut wanted = BTreeSet::new();
        for Sighting { key, observation } in self.pending() {
            for address in known_addresses(key) {
                let address = to_ipv4(snapshot.ipv6, address);
                if self.remote.name(address, observation.time_ms) == Naming::Pending {
                    wanted.insert(address);
                }
            }
        }
        if wanted.is_empty() {
            return Vec::new();
        }

        let mut queries = Vec::new();
        for route in &snapshot.table.routes {
            let in_ranges = route.ranges.iter().flat_map(|range| wanted.range(range.first()..=range.last()));
            let addresses: Vec<_> = in_ranges.copied().collect();
            for chunk in addresses.chunks(MAX_ADDRESSES) {
                queries.push((route.peer, Question::Holders(chunk.to_vec())));
            }
        }
        queries.truncate(MAX_QUERIES);
        queries
    }

    /// Calls `add` with each pending sighting whose names are known now, or that can wait no longer. Drops
    /// those between two nodes, and the open connections of pods that have left.
    pub(super) async fn name_pending(
        &mut self,
        snapshot: &NodeSnapshot,
        mut add: impl FnMut(&FlowKey, Observation),
    ) {
        if self.pending.is_empty() {
            return;
        }
        let network = self.network(snapshot);
        let now_ms = clock::now_ms();
        for batch in std::mem::take(&mut self.pending).chunks(BATCH) {
            let mut named = Vec::new();
            for pending in batch {
                let may_wait = now_ms < pending.deadline_ms && self.pending.len() < MAX_PENDING;
                let if_pending = if may_wait { IfPending::Wait } else { IfPending::UseAddress };
                let Some(key) = self.flow_key(&network, pending, if_pending) else {
                    self.pending.push(pending.clone());
                    continue;
                };
                let is_ignored = is_between_nodes(&key)
                    || self.may_be_left_over(&network, pending.sighting)
                    || is_abandoned(&key, pending.sighting.observation, now_ms);
                if !is_ignored {
                    named.push((pending.sighting, key));
                }
            }

            self.explain_denials(&mut named).await;
            for (sighting, key) in &named {
                add(key, sighting.observation);
            }
            // A scan brings thousands of sightings at once, and other tasks share this thread.
            tokio::task::yield_now().await;
        }
    }

    fn network<'a>(&self, snapshot: &'a NodeSnapshot) -> Network<'a> {
        let status = self.status.borrow().clone();
        let names = host_names(&status);
        let mut owners = self.node_addresses.owners(snapshot);
        for peer in &status.router.peers {
            if let Some(overlay) = peer.overlay {
                owners.insert(overlay, peer.name);
            }
        }

        let mut nodes = BTreeMap::new();
        for (address, peer) in owners {
            nodes.insert(address, names.get(&peer).cloned().unwrap_or_else(|| peer.to_string()));
        }
        for &address in &self.own_addresses {
            nodes.insert(address, status.nickname.to_string());
        }
        Network { snapshot, nodes }
    }

    /// Returns whether open connections may be those of a pod that has just left. Only its own node stops
    /// tracking them.
    fn may_be_left_over(&self, network: &Network<'_>, Sighting { key, observation }: Sighting) -> bool {
        let has_changed = |address| {
            let name = |time_ms| self.holder_at(network, to_ipv4(network.snapshot.ipv6, address), time_ms);
            name(observation.time_ms) != name(observation.time_ms.saturating_sub(OPEN_PRECISION_MS))
        };
        !observation.is_new() && known_addresses(key).any(has_changed)
    }

    /// Returns the flow of a sighting, without the name of a policy. `None` if it should wait for a name.
    fn flow_key(&self, network: &Network<'_>, pending: &Pending, if_pending: IfPending) -> Option<FlowKey> {
        let Pending { sighting, domains, .. } = pending;
        let SightingKey { source, destination, protocol, port, .. } = sighting.key;
        let end = |address| self.flow_end(network, address, sighting.observation.time_ms, if_pending);

        let mut destination_end = end(destination)?;
        let source_end = self.with_gateway(end(source)?, destination, network.snapshot);
        if let End::Outside { address, .. } = *destination_end {
            let exit = if sighting.key.is_denied {
                None
            } else {
                self.exit_node(&source_end, address, sighting.key)
            };
            destination_end =
                Arc::new(End::behind_exit(address, domains.iter().map(ToString::to_string), exit));
        }
        Some(FlowKey {
            protocol,
            port,
            ..FlowKey::between(source_end, destination_end, sighting.key.verdict())
        })
    }

    /// Returns the exit node that now carries the connections of a container to an outside host. The kernel's
    /// counters do not record it, so connections just before a failover can get the name of the next one.
    fn exit_node(&self, source: &End, destination: IpAddr, key: SightingKey) -> Option<String> {
        let (End::Workload(_) | End::Container { .. }) = source else { return None };
        let status = self.status.borrow();
        // Only the routes of all containers select an unknown namespace.
        let namespace = source.namespace().unwrap_or_default();
        let port = matches!(key.protocol, Protocol::Tcp | Protocol::Udp).then_some(key.port);
        let route = route_for(&status.node.routes, namespace, destination, port)?;
        Some(exit_for(route, destination)?.node.clone())
    }

    /// Returns one end of a flow. `None` if it should wait for a name.
    fn flow_end(
        &self,
        network: &Network<'_>,
        address: Option<IpAddr>,
        time_ms: u64,
        if_pending: IfPending,
    ) -> Option<Arc<End>> {
        let Some(address) = address else { return Some(Arc::new(End::Many)) };
        let address = to_ipv4(network.snapshot.ipv6, address);
        match self.holder_at(network, address, time_ms) {
            Naming::Known(end) => Some(end),
            Naming::Pending if if_pending == IfPending::Wait => None,
            Naming::Pending | Naming::Nobody => {
                Some(Arc::new(network.node(address).unwrap_or(End::Unnamed { address })))
            }
        }
    }

    /// Names this node as the gateway of an outside source, if the destination is on another node.
    fn with_gateway(
        &self,
        source: Arc<End>,
        destination: Option<IpAddr>,
        snapshot: &NodeSnapshot,
    ) -> Arc<End> {
        if let End::Outside { address, .. } = *source
            && let Some(pod) = destination.map(|address| to_ipv4(snapshot.ipv6, address))
            && snapshot.universe.contains(pod)
            && !snapshot.own_ranges.iter().any(|range| range.contains(pod))
        {
            let gateway = Some(self.status.borrow().nickname.to_string());
            let other_domains = Vec::new();
            return Arc::new(End::Outside { address, domain: None, other_domains, gateway, exit: None });
        }
        source
    }

    /// Returns who had an address at `time_ms`. An address of the overlay must be that of IPv4.
    fn holder_at(&self, network: &Network<'_>, address: IpAddr, time_ms: u64) -> Naming {
        let snapshot = network.snapshot;
        let local = self.local.name(address, time_ms);
        if local != Naming::Nobody || snapshot.own_ranges.iter().any(|range| range.contains(address)) {
            return local;
        }
        if snapshot.universe.contains(address) {
            return self.remote.name(address, time_ms);
        }
        Naming::Known(Arc::new(network.node(address).unwrap_or_else(|| End::outside(address, []))))
    }

    /// Sets the policies that have denied flows.
    async fn explain_denials(&self, named: &mut [(Sighting, FlowKey)]) {
        if named.iter().all(|(sighting, _)| !sighting.key.is_denied) {
            return;
        }
        let flows = named.to_vec();
        let explain = move |compiler: &Compiler| -> Vec<_> {
            flows.iter().map(|(sighting, flow)| explain_denial(compiler, sighting.key, flow)).collect()
        };
        // Without a policy engine, the flows name no policy.
        let Some(reasons) = self.policies.read(explain).await else { return };
        for ((_, key), reason) in named.iter_mut().zip(reasons) {
            if reason.is_some() {
                key.denied_by = reason;
            }
        }
    }
}

/// Returns the source and the destination of a sighting, except those that stand for many addresses.
fn known_addresses(key: SightingKey) -> impl Iterator<Item = IpAddr> {
    key.source.into_iter().chain(key.destination)
}

/// Returns whether idle open connections are those of a pod that has left long ago. Other nodes track them
/// for days.
fn is_abandoned(key: &FlowKey, observation: Observation, now_ms: u64) -> bool {
    let has_unnamed_end =
        matches!(*key.source, End::Unnamed { .. }) || matches!(*key.destination, End::Unnamed { .. });
    has_unnamed_end && !observation.is_new() && now_ms.saturating_sub(observation.time_ms) > NAME_LIFETIME_MS
}

/// Returns whether neither end is a pod or a container, as in the tests of `weave check`.
fn is_between_nodes(key: &FlowKey) -> bool {
    matches!((&*key.source, &*key.destination), (End::Node { .. }, End::Node { .. }))
}

/// Returns what has denied a flow. `None` for an allowed one, and if an address is not known.
fn explain_denial(compiler: &Compiler, key: SightingKey, flow: &FlowKey) -> Option<String> {
    if !key.is_denied {
        return None;
    }

    let source = compiler.endpoint(key.source?);
    let destination = compiler.endpoint(key.destination?);
    let sender = departed_pod(&flow.source, source);
    let receiver = departed_pod(&flow.destination, destination);
    let connection = Connection {
        source: Endpoint { pod: sender.as_ref().or(source.pod), ..source },
        destination: Endpoint { pod: receiver.as_ref().or(destination.pod), ..destination },
        protocol: key.protocol.for_policies(),
        port: key.port,
    };
    Some(denied_by(compiler, &connection))
}

/// Returns a pod that stands for an end, if the policies have no pod or another one at its address now.
fn departed_pod(end: &End, present: Endpoint<'_>) -> Option<Pod> {
    let workload = end.workload().filter(|workload| !workload.is_partial)?;
    if present.pod.is_some_and(|pod| Workload::from(pod) == *workload) {
        return None;
    }
    Some(workload.to_pod())
}
