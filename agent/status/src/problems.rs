//! Finds what is wrong on the node, and between it and its peers.
//!
//! ```text
//!   notes of tasks ──┐                 ┌─> Status::problems, with times ─> weave status, doctor, the page, metrics
//!                    ├─> Problems ─────┼─> Status::waiting_for ──────────> readiness
//!   facts of Status ─┘                 ├─> Status::warnings
//!                                      └─> the Node's condition and Events
//! ```
//! All readers use the same [`Problems`], so they agree. The list of [`ProblemKind`] decides where a problem appears.
//!
//! A problem affects *objects*, such as peers, pods or connections. The tracker remembers for each since when it is affected. All
//! times are seconds since 1970.
//!
//! The tracker gets two kinds of status. A *complete* one lists all peers. A *brief* one, which the event loop publishes in a
//! large mesh, lists none.

mod model;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_node::firewall::DropReason;
use weave_proto::local::status::{
    ConnectionState, ConnectionStatus, InvitationState, MethodName, MethodStatus, NodeStatus, PeerStatus,
    ProblemCategory, ProblemStatus, Status,
};
use weave_proto::ports::SLEEVE_PORT;
use weave_proto::text::abridged;
use weave_proto::{Names, PeerName};
use weave_reporting::notes::{HOW_TO_SET, ProblemKind};

use crate::absence::excused;
use model::Affected;
pub use model::{Problem, Problems};

/// Maximum number of objects that a problem names. The detailed views of `weave status` list all.
const MAX_NAMED: usize = 5;
/// Free addresses are few below 1/20 of the range. New pods then soon wait for donations of other peers.
const FEW_ADDRESSES_RATIO: u128 = 20;
/// Drops are a problem once they have lasted this many seconds. Shorter ones are normal when an agent starts or a path changes.
const MIN_DROPS_TIME: u64 = 30;
/// Drops have ended if there are none for this many seconds. The agent reads the counters every ten seconds.
const DROPS_PAUSE: u64 = 60;

/// Returns the methods from the best to the worst, with their UDP ports.
pub const fn methods(names: &Names) -> [(MethodName, u16); 3] {
    [
        (MethodName::FastDp, names.vxlan_port),
        (MethodName::Sleeve, SLEEVE_PORT),
        (MethodName::Quic, names.control_port),
    ]
}

/// The reason for VXLAN packets with a wrong checksum. The kernel drops them before the firewall.
pub const BAD_CHECKSUM: &str = "bad_checksum";

/// Returns the drop reasons that indicate a fault, as (reason, summary, remedy). Harmless packets, such as IPv6 of pods, cause
/// the other reasons.
fn faulty_drops(names: &Names) -> [(&'static str, &'static str, String); 8] {
    let port = names.vxlan_port;
    let check_senders =
        format!("check that no NAT is between the nodes, and that no other program uses UDP {port}");
    let raise_rate = format!("raise --multicast-rate on this node {HOW_TO_SET}, or let the pod send less");
    let drops = [
        (
            DropReason::MulticastRate.name(),
            "a pod's multicast and broadcast packets are dropped, because it sends too many",
            raise_rate.as_str(),
        ),
        (
            DropReason::ForgedAddress.name(),
            "a pod's packets are dropped, because they have another source address than the pod",
            "if a pod runs a VPN or a router, let it translate the addresses (masquerade)",
        ),
        (
            DropReason::ForgedMac.name(),
            "a pod's packets are dropped, because their MAC address is taken, or is not the one in the pod's ARP messages",
            "give each pod one MAC address that no other pod or device of the node has",
        ),
        (
            DropReason::UnknownPort.name(),
            "frames are dropped, because their port of the pods' bridge belongs to no pod",
            "`bridge link` lists the ports; remove those that another program has added",
        ),
        (
            DropReason::ForgedVxlan.name(),
            "VXLAN packets are dropped, because the sender's address is not a peer's or the peer must encrypt",
            check_senders.as_str(),
        ),
        (
            DropReason::ForgedSource.name(),
            "packets with a source address in the range are dropped, because the sender does not own it",
            "check that no other network uses the range (--ipalloc-range)",
        ),
        (
            DropReason::AroundOverlay.name(),
            "packets to pods are dropped, because another program's route leads them out of the overlay",
            "`ip route get ADDRESS`, with a pod's address, shows the route; remove it",
        ),
        (
            BAD_CHECKSUM,
            "VXLAN packets of other nodes are dropped, because their network card or its driver computes wrong checksums",
            "agents from 0.5.0 on avoid that themselves; on older nodes whose pods cannot connect to this one, run `ethtool -K DEVICE tx off` for the NIC",
        ),
    ];
    drops.map(|(reason, summary, remedy)| (reason, summary, remedy.to_owned()))
}

/// Finds the problems, and remembers since when each exists.
#[derive(Debug, Default)]
pub struct ProblemTracker {
    /// The ports that remedies name.
    names: &'static Names,
    /// Since when each object has a problem of a category.
    began: BTreeMap<(ProblemCategory, String), u64>,
    /// The value of `began` after the last complete status. A brief status lacks some problems, which must keep their times.
    began_in_complete: BTreeMap<(ProblemCategory, String), u64>,
    drops: BTreeMap<&'static str, DropCounter>,
    /// The problems that [`Self::update_readiness`] keeps from the last update.
    periodic: Arc<[Problem]>,
    /// The first targets of this run. Only these can come from an invitation.
    first_targets: BTreeSet<String>,
    has_run: bool,
}

/// The counter of packets that were dropped for one reason.
#[derive(Debug, Default)]
struct DropCounter {
    count: u64,
    /// `None` unless packets were dropped within [`DROPS_PAUSE`].
    period: Option<DropPeriod>,
}

/// The times of the first and the latest drop in a series without a pause.
#[derive(Debug, Clone, Copy)]
struct DropPeriod {
    first: u64,
    latest: u64,
}

impl DropCounter {
    fn update(&mut self, count: u64, now: u64) {
        self.period.take_if(|period| now > period.latest + DROPS_PAUSE);
        if count > self.count {
            let first = self.period.map_or(now, |period| period.first);
            self.period = Some(DropPeriod { first, latest: now });
        }
        self.count = count;
    }

    /// Returns when the drops began, if they have lasted long enough to be a problem.
    fn problem_since(&self) -> Option<u64> {
        let DropPeriod { first, latest } = self.period?;
        (latest >= first + MIN_DROPS_TIME).then_some(first)
    }
}

impl ProblemTracker {
    pub fn new(names: &'static Names) -> Self {
        Self { names, ..Self::default() }
    }

    /// Returns the problems of a complete status, and writes them into it. `raised` are those that other modules have found.
    pub fn update(&mut self, status: &mut Status, raised: Vec<Problem>, now: u64) -> Problems {
        // Restore the times of problems that brief statuses since the last call could not show.
        for (key, began) in std::mem::take(&mut self.began_in_complete) {
            self.began.entry(key).or_insert(began);
        }
        let problems = self.update_brief(status, raised, now);
        self.began_in_complete = self.began.clone();
        problems
    }

    /// Like [`Self::update`], for a brief status. It lists no peers, but its shares and connections show most problems with peers.
    pub fn update_brief(&mut self, status: &mut Status, raised: Vec<Problem>, now: u64) -> Problems {
        // A problem at the first call may be older than the agent. It counts from the agent's start.
        let noticed = if self.has_run { now } else { status.started_at };
        self.has_run = true;
        let targets = &status.router.targets;
        if self.first_targets.is_empty() {
            self.first_targets.extend(targets.iter().map(|it| it.target.clone()));
        }
        let has_new_targets = targets.iter().any(|it| !self.first_targets.contains(&it.target));
        let mut periodic = find_periodic(self.names, status, has_new_targets);
        periodic.extend(self.track_drops(&status.node, now));
        self.periodic = periodic.into();
        let problems = self.update_readiness(status, raised);
        status.problems = self.add_times(problems.lines(), noticed);
        problems
    }

    /// Like [`Self::update`], but does not look at the peers again, and leaves `status.problems` as it is.
    pub fn update_readiness(&self, status: &mut Status, raised: Vec<Problem>) -> Problems {
        let found = [no_address(self.names, status), node_not_configured(status)];
        let warnings = status.node.warnings.iter().map(|text| Problem::new(ProblemKind::OtherPrograms, text));
        let immediate = found.into_iter().flatten().chain(warnings).chain(raised).collect();
        let problems = Problems { immediate, periodic: Arc::clone(&self.periodic) };
        problems.write_sentences(status);
        problems
    }

    /// Returns the lines with their times. Newly affected objects get the time `noticed`.
    fn add_times(&mut self, lines: Vec<Problem>, noticed: u64) -> Vec<ProblemStatus> {
        // Only the objects that are still affected get their times back, so the others are forgotten.
        let earlier = std::mem::take(&mut self.began);
        let mut entries = Vec::new();
        for line in lines {
            let Problem { kind, summary, affected, .. } = &line;
            let mut keep_time = |object: &str| {
                let key = (kind.category(), object.to_owned());
                let began = earlier.get(&key).copied().unwrap_or(noticed);
                self.began.insert(key, began);
                began
            };
            let times: Vec<u64> = affected.iter().map(|one| keep_time(&one.object)).collect();
            let since = times.iter().copied().min().unwrap_or_else(|| keep_time(summary));
            let texts = affected.iter().zip(times).map(|(one, began)| one.describe(began, since));
            let detail = (!affected.is_empty()).then(|| abridged(texts, MAX_NAMED));
            entries.push(line.into_status(since, detail));
        }
        entries
    }

    /// Returns whether packets were dropped recently. Then [`Self::update`] must be called again, even if nothing changes.
    pub fn awaits_end_of_drops(&self) -> bool {
        self.drops.values().any(|counter| counter.period.is_some())
    }

    /// Updates the drop counters. Returns the reasons for which packets are dropped repeatedly, with the pods that send them.
    fn track_drops(&mut self, node: &NodeStatus, now: u64) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (reason, summary, remedy) in faulty_drops(self.names) {
            let counter = self.drops.entry(reason).or_default();
            counter.update(node.drops.get(reason).copied().unwrap_or(0), now);
            let Some(first_drop) = counter.problem_since() else { continue };
            let kind = ProblemKind::DroppedPackets;
            let summary = summary.to_owned();
            let pods = node.dropped_pods.get(reason).map(Vec::as_slice).unwrap_or_default();
            // The problem dates from the first drop, not from the moment at which it is first reported.
            for object in pods.iter().chain([&summary]) {
                self.began.entry((kind.category(), object.clone())).or_insert(first_drop);
            }
            let affected = pods.iter().map(Affected::without_reason).collect();
            problems.push(Problem { kind, summary, affected, remedy: Some(remedy) });
        }
        problems
    }
}

/// Another peer that is listed or owns addresses.
struct OtherPeer<'a> {
    /// The host name, or the name if that is unknown.
    label: String,
    is_reachable: bool,
    /// Whether this agent has ever received an advertisement that the peer has signed.
    has_proved_key: bool,
    owns_addresses: bool,
    method: Option<&'a MethodStatus>,
}

type OtherPeers<'a> = BTreeMap<PeerName, OtherPeer<'a>>;

fn find_periodic(names: &Names, status: &Status, has_new_targets: bool) -> Vec<Problem> {
    let peers = other_peers(status);
    let found = [
        lost_containers(status),
        no_path(&peers),
        unreachable_peers(names, status, &peers),
        failed_connections(status, &peers, has_new_targets),
        secret_mismatch(status),
        slow_path(names, status, &peers),
        few_addresses(status),
        claimed_addresses(status),
    ];
    found.into_iter().flatten().collect()
}

/// Returns whether a peer is unreachable and owns no addresses, as after `weave reset --force` or `weave rmpeer`. No pod depends
/// on such a peer, and the status lists it for a minute only.
pub(crate) fn has_left(status: &Status, peer: &PeerStatus) -> bool {
    !peer.reachable && owns_nothing(status, peer.name)
}

/// Returns whether the range is split, and the peer has no share. That of a deleted Node does not count.
fn owns_nothing(status: &Status, peer: PeerName) -> bool {
    let shares = status.ipam.as_ref().map(|ipam| ipam.shares.as_slice()).unwrap_or_default();
    !shares.is_empty() && shares.iter().all(|share| share.peer != peer || share.node_deleted)
}

/// Returns the other peers that have not left.
fn other_peers(status: &Status) -> OtherPeers<'_> {
    let mut peers = BTreeMap::new();
    // An unreachable peer is listed for a minute only, but it keeps its addresses.
    let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
    for share in shares.filter(|share| share.peer != status.name && !share.node_deleted) {
        let label = share.nickname.as_ref().map_or_else(|| share.peer.to_string(), ToString::to_string);
        let owner = OtherPeer {
            label,
            is_reachable: share.reachable,
            has_proved_key: !share.key_unproved,
            owns_addresses: true,
            method: None,
        };
        peers.insert(share.peer, owner);
    }
    // A brief status lists no peers, but its connections show some of the methods.
    if status.router.peers.is_empty() {
        for connection in &status.router.connections {
            if let Some(peer) = connection.peer.and_then(|name| peers.get_mut(&name)) {
                peer.method = connection.method.as_ref();
            }
        }
    }
    for peer in &status.router.peers {
        if peer.name != status.name && !has_left(status, peer) {
            let label = peer.nickname.to_string();
            let method = peer.method.as_ref();
            let owns_addresses = peers.contains_key(&peer.name);
            let is_reachable = peer.reachable;
            peers.insert(
                peer.name,
                OtherPeer { label, is_reachable, has_proved_key: true, owns_addresses, method },
            );
        }
    }
    peers
}

/// Returns the other peers whose pods this node reaches.
pub fn reached_peers(status: &Status) -> BTreeSet<PeerName> {
    let mut peers = other_peers(status);
    peers.retain(|_, peer| peer.is_reachable);
    // A brief status has only the methods of linked peers. If all of those lack a path, so do the others.
    let mut methods = peers.values().filter_map(|peer| peer.method).peekable();
    let is_path_likely = methods.peek().is_none() || methods.any(MethodStatus::has_path);
    peers.retain(|_, peer| peer.method.map_or(is_path_likely, MethodStatus::has_path));
    peers.into_keys().collect()
}

/// Returns the problem unless no object is affected.
fn if_affected(
    kind: ProblemKind,
    summary: impl Into<String>,
    affected: Vec<Affected>,
    remedy: Option<&str>,
) -> Option<Problem> {
    let problem = Problem { kind, summary: summary.into(), affected, remedy: remedy.map(str::to_owned) };
    (!problem.affected.is_empty()).then_some(problem)
}

/// Returns why the allocator gives out no address, or that the node still lacks its own.
fn no_address(names: &Names, status: &Status) -> Option<Problem> {
    let ipam = status.ipam.as_ref()?;
    if ipam.ready {
        let text = "waiting for the bridge and the node's address";
        return status.node.address.is_none().then(|| Problem::new(ProblemKind::Starting, text));
    }
    let lacks_an_owner = ipam.shares.iter().any(|share| share.addresses > 0 && !share.reachable);
    let kind = if ipam.removed.iter().any(|removed| removed.peer == status.name) {
        ProblemKind::Removed
    } else if ipam.entries.is_empty() || lacks_an_owner {
        ProblemKind::NoQuorum
    } else {
        ProblemKind::RangeExhausted
    };
    let (cause, remedy) = unanswered_dials(names, status).unzip();
    let affected = Vec::from_iter(cause.map(|reason| Affected { object: String::new(), reason }));
    Some(Problem { kind, summary: ipam.state.clone(), affected, remedy })
}

/// Returns the cause and the remedy if the node waits for addresses while its dials get no answer.
fn unanswered_dials(names: &Names, status: &Status) -> Option<(String, String)> {
    let ipam = status.ipam.as_ref()?;
    // An outside machine with a share needs only one Node. Its token may name others that no longer exist.
    let is_outside = ipam.shares.iter().any(|share| share.peer == status.name && share.outside);
    let reaches_node = ipam.shares.iter().any(|share| share.reachable && !share.outside);
    if is_outside && reaches_node {
        return None;
    }
    let silent = status.router.connections.iter().filter(|it| it.outbound && it.unanswered);
    let (hosts, ports): (BTreeSet<_>, BTreeSet<_>) =
        silent.map(|it| (it.address.ip(), it.address.port())).unzip();
    if hosts.is_empty() {
        return None;
    }
    let named = abridged(hosts.iter().map(ToString::to_string), MAX_NAMED);
    let ports = ports.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let remedy = format!(
        "open UDP {ports} between the nodes, and {} and {SLEEVE_PORT} for packets of pods; check that an agent runs on each node",
        names.vxlan_port
    );
    Some((format!("no answer on UDP {ports} from {named}"), remedy))
}

fn node_not_configured(status: &Status) -> Option<Problem> {
    let affected = status.node.problems.iter().map(Affected::without_reason).collect();
    let remedy = "the agent tries again; if this stays, look for other programs that change the same objects";
    if_affected(ProblemKind::NodeNotConfigured, "the node is not fully configured", affected, Some(remedy))
}

fn lost_containers(status: &Status) -> Option<Problem> {
    let lost = status.ipam.iter().flat_map(|ipam| &ipam.lost);
    let affected = lost.map(|lost| Affected {
        object: lost.pod.clone().unwrap_or_else(|| lost.container.clone()),
        reason: lost.address.to_string(),
    });
    let summary = "containers have no connectivity, because their addresses now belong to another peer";
    if_affected(ProblemKind::LostContainers, summary, affected.collect(), Some("restart them"))
}

fn no_path(peers: &OtherPeers<'_>) -> Option<Problem> {
    let owners = peers.values().filter(|peer| peer.is_reachable && peer.owns_addresses);
    let affected: Vec<_> = owners
        .filter_map(|peer| {
            let method = peer.method.filter(|method| !method.has_path())?;
            Some(Affected { object: peer.label.clone(), reason: method.reason.clone() })
        })
        .collect();
    let summary = format!("packets do not reach the pods of {} of {} peers", affected.len(), peers.len());
    if_affected(ProblemKind::NoPath, summary, affected, None)
}

fn unreachable_peers(names: &Names, status: &Status, peers: &OtherPeers<'_>) -> Option<Problem> {
    let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
    let outside: BTreeSet<_> = shares.filter(|share| share.outside).map(|share| share.peer).collect();
    let mut affected = Vec::new();
    let excused = excused(status);
    for (&name, peer) in peers.iter().filter(|(name, peer)| !peer.is_reachable && !excused.contains_key(name))
    {
        let failed = status.router.connections.iter().find(|it| it.peer == Some(name) && !it.info.is_empty());
        let facts = [
            outside.contains(&name).then_some("outside the cluster, keeps its addresses"),
            (!peer.has_proved_key).then_some("has never proved its key to this agent"),
        ];
        let reason = match failed {
            Some(connection) => format!("last error: {}", connection.info),
            None => Vec::from_iter(facts.into_iter().flatten()).join("; "),
        };
        affected.push(Affected { object: peer.label.clone(), reason });
    }
    let summary = format!("{} of {} peers unreachable", affected.len(), peers.len());
    // `weave rmpeer` would leave a lost node a member.
    let is_locked = status.membership.as_ref().is_some_and(|membership| membership.locked);
    let command = if is_locked { "`weave revoke` on the admin node" } else { "`weave rmpeer`" };
    let remedy = format!(
        "check that an agent runs there and that UDP {} is open; remove peers that will never return with {command}",
        names.control_port
    );
    if_affected(ProblemKind::UnreachablePeers, summary, affected, Some(&remedy))
}

fn failed_connections(status: &Status, peers: &OtherPeers<'_>, has_new_targets: bool) -> Option<Problem> {
    let is_connected = peers.values().any(|peer| peer.is_reachable);
    // A target of `weave connect` may be mistyped.
    let may_excuse = is_connected && !has_new_targets && may_all_be_excused(status);
    let failing =
        status.router.connections.iter().filter(|it| has_error(it) && !is_explained(it, status, peers));
    let failing = failing.filter(|it| !(may_excuse && may_lead_to_former_member(it, status)));
    let affected = failing.map(|ConnectionStatus { address, outbound, info, .. }| {
        if address.ip().is_unspecified() {
            // The target's host name could not be resolved. `info` names it.
            return Affected::without_reason(info);
        }
        let object = if *outbound { address.to_string() } else { format!("from {}", address.ip()) };
        Affected { object, reason: info.clone() }
    });
    let awaits_admission = status.membership.as_ref().is_some_and(|membership| membership.admin.is_none());
    let has_other_secret = status.router.connections.iter().any(|it| it.outbound && it.other_secret);
    let remedy = if awaits_admission && has_other_secret {
        "if the mesh secret has changed, this node needs a new invitation: run `weave invite` on the admin node"
    } else {
        "`weave status connections` lists all attempts; `weave forget` ends those to a wrong address"
    };
    if_affected(ProblemKind::FailedConnections, "connections fail", affected.collect(), Some(remedy))
}

fn secret_mismatch(status: &Status) -> Option<Problem> {
    let refused = status.router.connections.iter().filter(|connection| connection.other_secret);
    let texts: Vec<_> = refused.map(|it| format!("{}: {}", it.address.ip(), it.info)).collect();
    (!texts.is_empty()).then(|| Problem::new(ProblemKind::SecretMismatch, texts.join("; ")))
}

/// Returns whether a connection is down, and its `info` has an error.
fn has_error(connection: &ConnectionStatus) -> bool {
    let is_up = matches!(connection.state, ConnectionState::Established | ConnectionState::Pending);
    // `Failed` means that no attempt follows. For a dial, that happens only if the address is this peer's own.
    let is_own_address = connection.outbound && connection.state == ConnectionState::Failed;
    !is_up && !is_own_address && !connection.info.is_empty()
}

/// Returns whether a connection fails because its peer is unreachable, which is another problem, or has left the mesh. NAT or a
/// network without UDP also explains that a dial gets no answer.
fn is_explained(connection: &ConnectionStatus, status: &Status, peers: &OtherPeers<'_>) -> bool {
    let locked = status.membership.iter().filter(|membership| membership.locked);
    let mut revoked = locked.flat_map(|membership| &membership.revoked);
    let Some(name) = connection.peer else { return false };
    // The operator cannot stop a stolen node from dialling.
    if revoked.any(|peer| peer.name == name) || has_met_revoked(connection) {
        return true;
    }
    if let Some(peer) = peers.get(&name) {
        // The method `quic` has the port of links.
        let cannot_answer = peer.method.is_some_and(|method| method.is_silence_expected(MethodName::Quic));
        return !peer.is_reachable
            || (cannot_answer && connection.outbound && !connection.tcp && !connection.other_secret);
    }
    // After a peer has left, the agent still dials it for an hour. At first the peer is still listed, and `info` is the error
    // of the closed link. Later the dials get no answer, or reach the node in its next mesh.
    let is_listed = status.router.peers.iter().any(|peer| peer.name == name);
    connection.outbound
        && owns_nothing(status, name)
        && (is_listed || connection.other_secret || connection.unanswered)
}

/// Returns whether a dial to an unknown peer gets no answer, or reaches a revoked one. An invitation can have the addresses of nodes
/// that have left since. A missing member is another problem.
fn may_lead_to_former_member(connection: &ConnectionStatus, status: &Status) -> bool {
    let is_locked = status.membership.as_ref().is_some_and(|membership| membership.locked);
    if !is_locked || !connection.outbound || connection.peer.is_some() || !has_error(connection) {
        return false;
    }
    connection.unanswered || connection.tcp || has_met_revoked(connection)
}

/// Returns whether this agent has refused the other end as revoked. That node may have a new name, which no list has.
fn has_met_revoked(connection: &ConnectionStatus) -> bool {
    connection.info.ends_with(") was revoked")
}

/// Returns whether revoked, reset and marked nodes can explain all such dials, while another target is left.
fn may_all_be_excused(status: &Status) -> bool {
    let Some(mesh) = &status.membership else { return false };
    let failing =
        Vec::from_iter(status.router.connections.iter().filter(|it| may_lead_to_former_member(it, status)));
    let hosts = BTreeSet::from_iter(failing.iter().map(|it| it.address.ip()));
    // Of a node that was reset, the list keeps only the used invitation.
    let of_members = BTreeSet::from_iter(mesh.members.iter().filter_map(|it| it.invitation.as_deref()));
    let used = mesh.invitations.iter().filter(|it| it.state == InvitationState::Used);
    let departed = used.filter(|it| !of_members.contains(it.id.as_str())).count();
    let reset = departed.saturating_sub(mesh.revoked.len());
    hosts.len() <= excused(status).len() + reset && failing.len() != status.router.targets.len()
}

fn slow_path(names: &Names, status: &Status, peers: &OtherPeers<'_>) -> Option<Problem> {
    // VXLAN gets no reply until this node has an address, even if its port is open.
    status.node.address?;
    let mut affected = Vec::new();
    let mut blocked_ports = BTreeSet::new();
    for peer in peers.values().filter(|peer| peer.is_reachable) {
        let Some(method) = peer.method else { continue };
        // Without discovery, the operator chooses which peers are connected directly. A relay alone is then no problem.
        let is_relay_unexpected =
            method.via.is_some() && status.router.discovery && !method.is_silence_expected(MethodName::Quic);
        let blocked =
            Vec::from_iter(method.blocked.iter().copied().filter(|&name| !method.is_silence_expected(name)));
        if blocked.is_empty() && !is_relay_unexpected {
            continue;
        }
        let reason = match method.via {
            Some(relay) => {
                let label = peers.get(&relay).map_or_else(|| relay.to_string(), |relay| relay.label.clone());
                format!("relayed by {label}")
            }
            None => {
                let silent = Vec::from_iter(blocked.iter().map(|name| name.as_str()));
                format!("{}, no reply on {}", method.name, silent.join(" and "))
            }
        };
        affected.push(Affected { object: peer.label.clone(), reason });
        for (name, port) in methods(names) {
            // A relayed peer may never have been probed directly, so all methods count as blocked for it.
            if method.via.is_some() || blocked.contains(&name) {
                blocked_ports.insert(port.to_string());
            }
        }
    }
    let summary = format!("packets to {} of {} peers take a slower path", affected.len(), peers.len());
    let remedy = format!(
        "open UDP {} in both directions between these nodes and this one; `weave doctor` on each names its firewall",
        Vec::from_iter(blocked_ports).join(", ")
    );
    if_affected(ProblemKind::SlowPath, summary, affected, Some(&remedy))
}

fn few_addresses(status: &Status) -> Option<Problem> {
    let ipam = status.ipam.as_ref().filter(|ipam| ipam.ready)?;
    let free = ipam.free?;
    let all = ipam.range.len();
    if u128::from(free) * FEW_ADDRESSES_RATIO >= all {
        return None;
    }
    let reason = format!("{free} of {all} on the reachable peers");
    let affected = vec![Affected { object: String::new(), reason }];
    let remedy =
        "delete pods that are not needed, and remove peers that will never return with `weave rmpeer`";
    if_affected(ProblemKind::FewAddresses, "few addresses are free", affected, Some(remedy))
}

/// Reports the pods that have announced an address other than their own by ARP. Unlike other drops, a single packet counts,
/// because a pod rarely repeats the announcement.
fn claimed_addresses(status: &Status) -> Option<Problem> {
    let pods = status.node.dropped_pods.get(DropReason::ForgedArp.name())?;
    let affected = pods.iter().map(Affected::without_reason);
    let summary =
        "a pod has announced an IP address that is not its own, and other pods do not reach it there";
    let remedy = "a virtual address (VRRP, keepalived) cannot move between pods; use a Service or a DNS name";
    if_affected(ProblemKind::DroppedPackets, summary, affected.collect(), Some(remedy))
}

#[cfg(test)]
mod tests;
