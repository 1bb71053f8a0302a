//! Prints the summary of `weave status`: the problems, and then one section per service, as in Weave Net.

use std::net::IpAddr;

use weave_os::time::timestamp;
use weave_proto::local::status::{
    CacheState, ConnectionState, ConnectionStatus, ControlTrust, FlowCacheStatus, IpamStatus, NatStatus,
    NodeStatus, PeerStatus, PolicyStatus, ProblemStatus, RefusedSource, RemovalState, Severity, Status,
    TunnelStatus,
};
use weave_proto::text::abridged;

use super::pending::PendingRequest;
use super::table::clean;
use super::{EXPOSE, named};
use crate::containers::with_display_names;
use crate::peers::{has_left, is_revoked, locked_membership};

/// Maximum number of machines outside the cluster that the summary names. `weave status ipam` lists all.
const MAX_OUTSIDE: usize = 5;
const BITS_PER_MEGABIT: u64 = 1_000_000;

/// The text so far. The functions below each add some lines to it.
#[derive(Default)]
struct Summary(String);

impl Summary {
    /// The width of labels, as in Weave Net.
    const LABEL_WIDTH: usize = 15;

    fn line(&mut self, label: &str, value: &str) {
        self.0 += &format!("{label:>width$}: {}\n", clean(value), width = Self::LABEL_WIDTH);
    }

    fn empty_line(&mut self) {
        self.0.push('\n');
    }

    /// Adds a line such as `Drops: 5 (3 forged_mac, 2 forged_arp)`, unless all counters are 0.
    fn counters<'a>(&mut self, label: &str, counters: impl IntoIterator<Item = (&'a String, &'a u64)>) {
        let mut total = 0_u64;
        let mut kinds = Vec::new();
        for (kind, count) in counters.into_iter().filter(|(_, count)| **count > 0) {
            total += count;
            kinds.push(format!("{count} {kind}"));
        }
        if total > 0 {
            self.line(label, &format!("{total} ({})", kinds.join(", ")));
        }
    }
}

/// Returns the summary. `other_nodes` says whose problems it does not cover.
pub fn summary(status: &Status, other_nodes: Option<&str>) -> String {
    let mut out = Summary::default();
    add_problems(status, other_nodes, &mut out);
    out.line("Version", &status.version);
    out.line("Ready", &readiness(status));
    out.empty_line();
    add_router(status, &mut out);
    if let Some(ipam) = &status.ipam {
        out.empty_line();
        add_ipam(ipam, &mut out);
    }
    out.empty_line();
    add_node(status, &mut out);
    if let Some(tunnels) = &status.tunnels {
        // Records of an unknown session are no sign of a fault. The JSON counts them.
        let faults = tunnels.drops.iter().filter(|(kind, _)| *kind != TunnelStatus::UNKNOWN_SESSION);
        out.counters("TunnelDrops", faults);
    }
    out.0
}

/// Adds one line per problem. For a ready node without any, adds a line that says so. Then adds the refused sources.
fn add_problems(status: &Status, other_nodes: Option<&str>, out: &mut Summary) {
    for ProblemStatus { severity, since, summary, detail, remedy, .. } in &status.problems {
        let label = match severity {
            Severity::Error => "Error",
            Severity::Warning => "Warning",
        };
        let mut text = format!("{summary} ({})", since_text(status, *since));
        if let Some(detail) = detail {
            text += &format!(": {detail}");
        }
        if let Some(remedy) = remedy {
            text += &format!("; next: {remedy}");
        }
        out.line(label, &text);
    }
    if status.problems.is_empty() && status.is_ready() {
        out.0 += &format!("No problems: {}.\n", health_text(status));
    }
    for RefusedSource { summary, remedy, .. } in &status.node.refused {
        out.line("Refused", &format!("{summary}; to allow it: {remedy}"));
    }
    if let Some(text) = other_nodes {
        out.line("OtherNodes", text);
    }
    if !out.0.is_empty() {
        out.empty_line();
    }
}

/// Says when a problem began.
pub fn since_text(status: &Status, since: u64) -> String {
    if since <= status.started_at {
        "since the agent started".to_owned()
    } else {
        format!("since {} UTC", timestamp(since))
    }
}

/// Describes a node without problems.
pub fn health_text(status: &Status) -> String {
    if crate::absence::excused(status).keys().any(|peer| !is_revoked(status, *peer)) {
        return "pods can be attached, and only peers that may be absent are offline".to_owned();
    }

    let present = status.router.peers.iter().filter(|peer| !has_left(status, peer));
    // The list of peers includes this node.
    let peers = match present.count().saturating_sub(1) {
        0 => "no other peer is known".to_owned(),
        1 => "the other peer is reachable".to_owned(),
        others => format!("all {others} other peers are reachable"),
    };
    format!("pods can be attached, and {peers}")
}

fn readiness(status: &Status) -> String {
    if status.is_ready() { "yes".to_owned() } else { format!("no, {}", status.waiting_for.join("; ")) }
}

fn add_router(status: &Status, out: &mut Summary) {
    let router = &status.router;
    out.line("Service", "router");
    out.line("Protocol", &format!("weave {}..{}", status.wire.lowest.0, status.wire.highest.0));
    out.line("Name", &named(status.name, Some(&status.nickname)));
    out.line("Encryption", &crate::encryption::summary(router));
    out.line("ControlTrust", trust(status));
    if let Some(membership) = &status.membership {
        out.line("Members", &crate::membership::summary(membership, crate::peers::admin_name(status)));
    }

    out.line("PeerDiscovery", if router.discovery { "enabled" } else { "disabled" });
    if let Some(NatStatus { kind, address }) = router.nat {
        out.line("NAT", &format!("behind {kind}, seen at {address}"));
    }
    if let Some(port) = router.tcp_port {
        out.line("TCPPort", &format!("{port} (for peers without UDP)"));
    }

    out.line("Targets", &router.targets.len().to_string());
    out.line("Connections", &connection_counts(&router.connections));
    out.line("Peers", &peer_counts(&router.peers));
    let refused: u64 = router.refused.values().sum();
    if refused > 0 {
        let kinds: Vec<_> = router.refused.iter().map(|(why, count)| format!("{count} {why}")).collect();
        out.line("Refused", &format!("{refused} messages ({})", kinds.join(", ")));
    }
}

/// Says who can join the mesh.
fn trust(status: &Status) -> &'static str {
    match status.router.encryption.control {
        ControlTrust::ClusterSecret if locked_membership(status).is_some() => {
            "mesh secret and member list (only invited nodes can join)"
        }
        ControlTrust::ClusterSecret => "mesh secret (only nodes that have it can join)",
        ControlTrust::PublicSecret => "public secret (anybody who reaches the port can join)",
    }
}

fn connection_counts(connections: &[ConnectionStatus]) -> String {
    let mut classes = Vec::new();
    for state in ConnectionState::ALL {
        let count = connections.iter().filter(|connection| connection.state == state).count();
        if count > 0 {
            classes.push(format!("{count} {}", state.name()));
        }
    }
    if classes.is_empty() {
        return "0".to_owned();
    }
    format!("{} ({})", connections.len(), classes.join(", "))
}

fn peer_counts(peers: &[PeerStatus]) -> String {
    // The last advertisement of an unreachable peer does not describe its present links.
    let reachable = peers.iter().filter(|peer| peer.reachable);
    let links = reachable.flat_map(|peer| peer.links.iter());
    let established = links.clone().filter(|link| link.established).count();
    let pending = links.filter(|link| !link.established).count();

    let mut details = Vec::new();
    if established > 0 {
        details.push(format!("{established} established"));
    }
    if pending > 0 {
        details.push(format!("{pending} pending"));
    }
    match details.as_slice() {
        [] => peers.len().to_string(),
        details => format!("{} (with {} connections)", peers.len(), details.join(", ")),
    }
}

fn add_ipam(ipam: &IpamStatus, out: &mut Summary) {
    out.line("Service", "ipam");
    out.line("Status", &ipam.state);
    out.line("Range", &ipam.range.to_string());
    // Weave Net's format has this line. Here, pods always get their addresses from the whole range.
    out.line("DefaultSubnet", &ipam.range.to_string());

    let outside = ipam.shares.iter().filter(|share| share.outside);
    let outside: Vec<_> = outside.map(|share| named(share.peer, share.nickname.as_ref())).collect();
    if !outside.is_empty() {
        out.line("Outside", &abridged(outside, MAX_OUTSIDE));
    }

    add_pending_requests(ipam, out);
    add_removed_peers(ipam, out);
    for refused in &ipam.refused {
        out.line("Refused", refused);
    }
}

/// Adds a line for each removal that is under way, and one for all that have ended.
fn add_removed_peers(ipam: &IpamStatus, out: &mut Summary) {
    let (done, open): (Vec<_>, Vec<_>) =
        ipam.removed.iter().partition(|removed| removed.state == RemovalState::Acknowledged);
    for removed in open {
        out.line("Removed", &format!("{}, heir {}: {}", removed.peer, removed.heir, removed.state));
    }
    match done.as_slice() {
        [] => {}
        [one] => out.line("Removed", &format!("{}, its addresses are {}'s", one.peer, one.heir)),
        many => out.line(
            "Removed",
            &format!("{} peers for good; `weave report --format /ipam/removed` lists them", many.len()),
        ),
    }
}

/// Adds the waiting requests. A reason that the line `Status` shows already is not repeated.
fn add_pending_requests(ipam: &IpamStatus, out: &mut Summary) {
    for item in &ipam.pending {
        match PendingRequest::parse(item) {
            Some(request) if request.reason == ipam.state => {
                // Every node requests its own address, so that request adds nothing to the line `Status`.
                if request.container != Some(EXPOSE) {
                    out.line("Pending", request.operation);
                }
            }
            Some(_) | None => out.line("Pending", item),
        }
    }
}

fn add_node(status: &Status, out: &mut Summary) {
    let node = &status.node;
    out.line("Service", "node");
    out.line("Bridge", if node.bridge.is_empty() { "none yet" } else { &node.bridge });
    add_node_addresses(node, out);
    out.line("MTU", &node.mtu.map_or_else(|| "not known yet".to_owned(), |mtu| mtu.to_string()));
    out.line("Pods", &node.pods.to_string());
    if let Some(PolicyStatus { policies, pods, denied, .. }) = &node.policies {
        let packets: u64 = denied.iter().map(|denied| denied.packets).sum();
        out.line("Policies", &format!("{policies}, for {pods} pods of this node ({packets} packets denied)"));
    }

    if !node.routes.is_empty() {
        out.line("Routes", &crate::routes::summary(&node.routes));
    }
    if let Some(cache) = &node.flow_cache {
        add_flow_cache(cache, out);
    }
    if let Some(log) = &node.flow_log {
        out.line("FlowLog", &format!("{} flows ({} connections did not fit)", log.flows, log.unlisted));
    }
    if !node.top_senders.is_empty() {
        out.line("TopSenders", &with_display_names(status, &top_senders(node)));
    }
    out.counters("Repairs", &node.repairs);
    out.counters("Drops", &node.drops);
}

fn add_node_addresses(node: &NodeStatus, out: &mut Summary) {
    let hidden = if node.hidden { " (hidden from containers until `weave expose`)" } else { "" };
    let address = node.address.map_or_else(|| "none yet".to_owned(), |address| format!("{address}{hidden}"));
    out.line("Address", &address);
    if let Some(range) = node.ipv6_range {
        let only = if node.ipv6_only { " (pods have no IPv4)" } else { "" };
        out.line("IPv6Range", &format!("{range}{only}"));
    }
    if !node.gateway_clients.is_empty() {
        let networks: Vec<_> = node.gateway_clients.iter().map(ToString::to_string).collect();
        out.line("GatewayClients", &networks.join(", "));
    }
    if !node.extra_addresses.is_empty() {
        let addresses: Vec<_> = node.extra_addresses.iter().map(IpAddr::to_string).collect();
        out.line("ExtraAddresses", &addresses.join(", "));
    }
}

/// Lists the pods that send the most, the fastest first.
fn top_senders(node: &NodeStatus) -> String {
    let mut senders = Vec::from_iter(&node.top_senders);
    senders.sort_by_key(|&(_, rate)| std::cmp::Reverse(rate));
    let texts = senders.iter().map(|&(pod, rate)| format!("{pod} ({} Mbit/s)", rate / BITS_PER_MEGABIT));
    Vec::from_iter(texts).join(", ")
}

fn add_flow_cache(cache: &FlowCacheStatus, out: &mut Summary) {
    let state = match cache.state {
        CacheState::On => format!("{} flows ({} packets forwarded)", cache.flows, cache.packets),
        CacheState::Off => "off (--accelerate=never)".to_owned(),
        CacheState::Unavailable => "unavailable".to_owned(),
    };
    let reason = cache.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    out.line("FlowCache", &format!("{state}{reason}"));
    if cache.state != CacheState::On {
        return;
    }

    let Some(shortcut) = &cache.shortcut else { return out.line("Shortcut", "off (--no-shortcut)") };
    let reason = shortcut.reason.as_ref().map(|reason| format!("; not taken: {reason}")).unwrap_or_default();
    out.line("Shortcut", &format!("{} packets sent, {} received{reason}", shortcut.sent, shortcut.received));
}
