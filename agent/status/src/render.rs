//! Prints the agent's state as text. The summary begins with the problems. All other lines have the format of Weave Net.
//!
//! The command line and the HTTP server print the same text. Control characters in texts from other machines are replaced, so
//! that no peer can control an operator's terminal.

mod table;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::Value;
pub use table::{Table, clean};
use weave_os::time::timestamp;
use weave_proto::local::status::{
    AllocationStatus, CacheState, ConnectionState, ConnectionStatus, ControlTrust, FlowCacheStatus,
    IpamStatus, MethodStatus, NatStatus, NodeStatus, PeerLinkStatus, PeerStatus, PolicyStatus, ProblemStatus,
    RemovalState, Severity, ShareStatus, Status, TunnelStatus,
};
use weave_proto::text::abridged;
use weave_proto::{Cidr, Ipv6Range, Nickname, PeerName};

use super::containers::{find, label, short_id};
use super::peers::{is_revoked, locked_membership};
use super::problems::has_left;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum View {
    /// A summary. As JSON, the whole state.
    Summary,
    /// The addresses to which the agent connects.
    Targets,
    /// Connections to peers, also failed ones.
    Connections,
    /// All peers and their connections.
    Peers,
    /// Who owns how many addresses.
    Ipam,
}

pub fn text(status: &Status, view: View) -> String {
    match view {
        View::Summary => summary(status),
        View::Targets => targets(status),
        View::Connections => connections(status),
        View::Peers => peers(status),
        View::Ipam => ipam(status),
    }
}

/// Returns a copy of the status with two additions for output: the host name of each link's peer, and the counters of tunnel
/// drops under the names that an earlier release used.
pub fn completed(status: &Status) -> Status {
    let nicknames: BTreeMap<PeerName, &Nickname> =
        status.router.peers.iter().map(|peer| (peer.name, &peer.nickname)).collect();
    let mut status = status.clone();
    for link in status.router.peers.iter_mut().flat_map(|peer| Arc::make_mut(&mut peer.links)) {
        link.nickname = nicknames.get(&link.peer).copied().cloned();
    }
    if let Some(tunnels) = &mut status.tunnels {
        tunnels.drops = tunnels.drops_with_former_names();
    }
    status
}

pub fn json(status: &Status, view: View) -> serde_json::Result<String> {
    let mut text = match view {
        View::Summary => serde_json::to_string_pretty(&completed(status)),
        View::Targets => serde_json::to_string_pretty(&status.router.targets),
        View::Connections => serde_json::to_string_pretty(&status.router.connections),
        View::Peers => serde_json::to_string_pretty(&completed(status).router.peers),
        View::Ipam => serde_json::to_string_pretty(&status.ipam),
    }?;
    text.push('\n');
    Ok(text)
}

/// Returns the value at a JSON pointer: a text without quotes, anything else as JSON.
/// If there is none, the error lists what exists.
pub fn value_at(status: &Status, pointer: &str) -> Result<String, String> {
    if !pointer.is_empty() && !pointer.starts_with('/') {
        return Err(format!(
            "{pointer:?} is not a JSON pointer: write it like /ipam/range (templates are not supported)"
        ));
    }
    let mut status = completed(status);
    // The lists of a large mesh take many times more memory as JSON values. Drop those that the pointer does not select.
    let is_needed = |list: &str| list.starts_with(pointer) || pointer.starts_with(list);
    if !is_needed("/router/peers") {
        status.router.peers.clear();
    }
    if !is_needed("/ipam/entries")
        && let Some(ipam) = &mut status.ipam
    {
        ipam.entries.clear();
    }
    let document = serde_json::to_value(status).map_err(|error| error.to_string())?;
    match document.pointer(pointer) {
        Some(Value::String(text)) => Ok(format!("{text}\n")),
        Some(value) => {
            serde_json::to_string_pretty(value).map(|text| text + "\n").map_err(|it| it.to_string())
        }
        None => Err(format!("there is nothing at {pointer:?}; {}", what_is_there(&document, pointer))),
    }
}

/// Describes the value at the longest part of `pointer` that exists.
fn what_is_there(document: &Value, pointer: &str) -> String {
    let mut known = pointer;
    while let Some((parent, _)) = known.rsplit_once('/') {
        known = parent;
        match document.pointer(known) {
            Some(Value::Object(fields)) => {
                let names: Vec<_> = fields.keys().map(String::as_str).collect();
                return format!("at {known:?} there are {}", names.join(", "));
            }
            Some(Value::Array(items)) => return format!("the list at {known:?} has {} items", items.len()),
            Some(Value::Null) => return format!("the value at {known:?} is not set"),
            Some(_) => return format!("the value at {known:?} has no parts"),
            None => {}
        }
    }
    "a pointer begins with a slash".to_owned()
}

/// Replaces control characters, except line ends.
pub fn clean_lines(text: &str) -> String {
    text.lines().map(clean).collect::<Vec<_>>().join("\n")
}

#[derive(Default)]
struct Summary(String);

impl Summary {
    /// The width of labels, as in Weave Net.
    const LABEL_WIDTH: usize = 15;

    fn line(&mut self, label: &str, value: &str) {
        let _ = writeln!(self.0, "{label:>width$}: {}", clean(value), width = Self::LABEL_WIDTH);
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

fn summary(status: &Status) -> String {
    let mut out = Summary::default();
    problems(status, &mut out);
    out.line("Version", &status.version);
    out.line("Ready", &readiness(status));
    out.empty_line();
    router_summary(status, &mut out);
    if let Some(ipam) = &status.ipam {
        out.empty_line();
        ipam_summary(ipam, &mut out);
    }
    out.empty_line();
    node_summary(&status.node, &mut out);
    if let Some(tunnels) = &status.tunnels {
        // Records of an unknown session are no sign of a fault. The JSON counts them.
        let faults = tunnels.drops.iter().filter(|(kind, _)| *kind != TunnelStatus::UNKNOWN_SESSION);
        out.counters("TunnelDrops", faults);
    }
    out.0
}

/// Adds one line per problem, or a line that says that there is none. An empty line follows.
fn problems(status: &Status, out: &mut Summary) {
    for ProblemStatus { severity, since, summary, detail, remedy, .. } in &status.problems {
        let label = match severity {
            Severity::Error => "Error",
            Severity::Warning => "Warning",
        };
        let since = since_text(status, *since);
        let detail = detail.iter().map(|detail| format!(": {detail}"));
        let remedy = remedy.iter().map(|remedy| format!("; next: {remedy}"));
        let rest: String = detail.chain(remedy).collect();
        out.line(label, &format!("{summary} ({since}){rest}"));
    }
    if status.problems.is_empty() && status.is_ready() {
        let _ = writeln!(out.0, "No problems: {}.", health_text(status));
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
    let present = status.router.peers.iter().filter(|peer| !has_left(status, peer));
    let is_one_absent = crate::absence::excused(status).keys().any(|peer| !is_revoked(status, *peer));
    let peers = match present.count().saturating_sub(1) {
        _ if is_one_absent => "only peers that may be absent are offline".to_owned(),
        0 => "no other peer is known".to_owned(),
        1 => "the other peer is reachable".to_owned(),
        others => format!("all {others} other peers are reachable"),
    };
    format!("pods can be attached, and {peers}")
}

fn readiness(status: &Status) -> String {
    if status.is_ready() { "yes".to_owned() } else { format!("no, {}", status.waiting_for.join("; ")) }
}

fn router_summary(status: &Status, out: &mut Summary) {
    let router = &status.router;
    out.line("Service", "router");
    out.line("Protocol", &format!("weave {}..{}", status.wire.lowest.0, status.wire.highest.0));
    out.line("Name", &named(status.name, Some(&status.nickname)));
    out.line("Encryption", &super::encryption::summary(router));
    out.line("ControlTrust", trust(router.encryption.control, locked_membership(status).is_some()));
    if let Some(membership) = &status.membership {
        out.line("Members", &super::membership::summary(membership, super::peers::admin_name(status)));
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

const fn trust(control: ControlTrust, is_locked: bool) -> &'static str {
    match control {
        ControlTrust::ClusterSecret if is_locked => {
            "mesh secret and member list (only invited nodes can join)"
        }
        ControlTrust::ClusterSecret => "mesh secret (only nodes that have it can join)",
        ControlTrust::PublicSecret => "public secret (anybody who reaches the port can join)",
    }
}

fn connection_counts(connections: &[ConnectionStatus]) -> String {
    let classes = ConnectionState::ALL.iter().filter_map(|&state| {
        let count = connections.iter().filter(|connection| connection.state == state).count();
        (count > 0).then(|| format!("{count} {}", state.name()))
    });
    match classes.collect::<Vec<_>>().as_slice() {
        [] => "0".to_owned(),
        classes => format!("{} ({})", connections.len(), classes.join(", ")),
    }
}

fn peer_counts(peers: &[PeerStatus]) -> String {
    // The last advertisement of an unreachable peer does not describe its present links.
    let links = || peers.iter().filter(|peer| peer.reachable).flat_map(|peer| peer.links.iter());
    let established = links().filter(|link| link.established).count();
    let pending = links().count() - established;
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

/// Maximum number of machines outside the cluster that the summary names. `weave status ipam` lists all.
const MAX_OUTSIDE: usize = 5;

fn ipam_summary(ipam: &IpamStatus, out: &mut Summary) {
    out.line("Service", "ipam");
    out.line("Status", &ipam.state);
    out.line("Range", &ipam.range.to_string());
    out.line("DefaultSubnet", &ipam.range.to_string());
    let outside = ipam.shares.iter().filter(|share| share.outside);
    let outside: Vec<_> = outside.map(|share| named(share.peer, share.nickname.as_ref())).collect();
    if !outside.is_empty() {
        out.line("Outside", &abridged(outside, MAX_OUTSIDE));
    }
    for pending in ipam.pending.iter().filter_map(|pending| without_repetition(pending, &ipam.state)) {
        out.line("Pending", pending);
    }
    let (done, open): (Vec<_>, Vec<_>) =
        ipam.removed.iter().partition(|it| it.state == RemovalState::Acknowledged);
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
    for refused in &ipam.refused {
        out.line("Refused", refused);
    }
}

/// Returns the text of a pending request, without its reason if the line `Status` shows the same `state` already. In that case,
/// returns `None` for the request for the node's own address.
fn without_repetition<'a>(pending: &'a str, state: &str) -> Option<&'a str> {
    let Some(object) = pending.strip_suffix(state) else { return Some(pending) };
    let object = object.trim_end_matches([':', ' ']);
    (!object.contains(EXPOSE)).then_some(object)
}

fn node_summary(node: &NodeStatus, out: &mut Summary) {
    out.line("Service", "node");
    out.line("Bridge", if node.bridge.is_empty() { "none yet" } else { &node.bridge });
    let hidden = if node.hidden { " (hidden from containers until `weave expose`)" } else { "" };
    let address = node.address.map_or_else(|| "none yet".to_owned(), |address| format!("{address}{hidden}"));
    out.line("Address", &address);
    if let Some(range) = node.ipv6_range {
        let only = if node.ipv6_only { " (pods have no IPv4)" } else { "" };
        out.line("IPv6Range", &format!("{range}{only}"));
    }
    if !node.extra_addresses.is_empty() {
        let addresses: Vec<_> = node.extra_addresses.iter().map(IpAddr::to_string).collect();
        out.line("ExtraAddresses", &addresses.join(", "));
    }
    out.line("MTU", &node.mtu.map_or_else(|| "not known yet".to_owned(), |mtu| mtu.to_string()));
    out.line("Pods", &node.pods.to_string());
    if let Some(PolicyStatus { policies, pods, denied, .. }) = &node.policies {
        let packets: u64 = denied.iter().map(|denied| denied.packets).sum();
        out.line("Policies", &format!("{policies}, for {pods} pods of this node ({packets} packets denied)"));
    }
    if let Some(cache) = &node.flow_cache {
        flow_cache(out, cache);
    }
    if let Some(log) = &node.flow_log {
        out.line("FlowLog", &format!("{} flows ({} connections did not fit)", log.flows, log.unlisted));
    }
    if !node.top_senders.is_empty() {
        let mut senders = Vec::from_iter(&node.top_senders);
        senders.sort_by_key(|&(_, rate)| std::cmp::Reverse(rate));
        let texts = senders.iter().map(|&(pod, rate)| format!("{pod} ({} Mbit/s)", rate / 1_000_000));
        out.line("TopSenders", &Vec::from_iter(texts).join(", "));
    }
    out.counters("Repairs", &node.repairs);
    out.counters("Drops", &node.drops);
}

fn flow_cache(out: &mut Summary, cache: &FlowCacheStatus) {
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

fn targets(status: &Status) -> String {
    let mut table = Table::default();
    for target in &status.router.targets {
        table.row([target.target.clone(), target.problem.clone().unwrap_or_default()]);
    }
    table.to_string()
}

fn connections(status: &Status) -> String {
    let mut table = Table::default();
    for connection in &status.router.connections {
        // A target has no address if its host name cannot be resolved.
        let address = connection.address;
        let address =
            if address.ip().is_unspecified() { "no address".to_owned() } else { address.to_string() };
        let scheme = if connection.tcp && !connection.address.ip().is_unspecified() { "tcp://" } else { "" };
        let other_end = format!("{} {scheme}{address}", direction(connection.outbound));
        table.row([other_end, connection.state.name().to_owned(), connection_info(status, connection)]);
    }
    // A peer that is relayed because of an obstacle may have no address to dial, and so no connection.
    for peer in &status.router.peers {
        let method = peer.method.as_ref().filter(|method| method.via.is_some() && method.obstacle.is_some());
        if method.is_some() && status.router.connections.iter().all(|it| it.peer != Some(peer.name)) {
            let info = joined([named(peer.name, Some(&peer.nickname)), relayed(status, method)], " ");
            table.row(["   no address".to_owned(), "relayed".to_owned(), info]);
        }
    }
    table.to_string()
}

const fn direction(outbound: bool) -> &'static str {
    if outbound { "->" } else { "<-" }
}

/// Returns the text behind a connection's state. For an open connection: encryption, method, peer and MTU. For a failed one:
/// the error and the time of the next attempt.
fn connection_info(status: &Status, connection: &ConnectionStatus) -> String {
    let peer = connection.peer.map(|peer| named(peer, connection.nickname.as_ref())).unwrap_or_default();
    let info = connection.info.clone();
    let relay = relayed(status, connection.method.as_ref());
    match connection.state {
        ConnectionState::Established | ConnectionState::Pending => match &connection.method {
            Some(method) if method.via.is_none() => {
                let encrypted = if method.encrypted { "encrypted" } else { "unencrypted" };
                let mtu = method.mtu.map(|mtu| format!("mtu={mtu}")).unwrap_or_default();
                let reason =
                    if method.reason.is_empty() { String::new() } else { format!("({})", method.reason) };
                joined([format!("{encrypted:<11} {:<6}", method.name), peer, mtu, reason, info], " ")
            }
            Some(_) | None => joined([peer, relay, info], " "),
        },
        ConnectionState::Retrying | ConnectionState::Failed => {
            let retry = match connection.retry_in_seconds {
                Some(seconds) => format!("retry: in {seconds} s"),
                None if connection.outbound => "retry: never".to_owned(),
                // The other peer opens inbound connections, so this one does not know when.
                None => String::new(),
            };
            joined([joined([peer, info], ": "), retry, relay], ", ")
        }
        ConnectionState::Connecting => joined([joined([peer, info], " "), relay], ", "),
    }
}

/// Describes the relay through which a peer is reached. Empty if it is reached directly.
fn relayed(status: &Status, method: Option<&MethodStatus>) -> String {
    let Some(method @ &MethodStatus { via: Some(via), .. }) = method else { return String::new() };
    let peers = &status.router.peers;
    let relay = named(via, peers.iter().find(|peer| peer.name == via).map(|peer| &peer.nickname));
    let by = method.by.as_ref().map(|by| format!(" ({by})")).unwrap_or_default();
    let mtu = method.mtu.map(|mtu| format!("mtu={mtu} ")).unwrap_or_default();
    format!("encrypted relay through {relay}{by}, {mtu}({})", method.reason)
}

/// Joins the parts that are not empty.
fn joined<const N: usize>(parts: [String; N], between: &str) -> String {
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(between)
}

fn peers(status: &Status) -> String {
    let status = &completed(status);
    let widths = table::widths(status.router.peers.iter().flat_map(|peer| peer.links.iter().map(link_cells)));
    let mut out = String::new();
    for peer in &status.router.peers {
        let lost = match (peer.reachable, has_left(status, peer)) {
            (true, _) => "",
            (false, true) => " - has left, and is forgotten within a minute",
            (false, false) => " - unreachable!",
        };
        let relay = relayed(status, peer.method.as_ref());
        let relay = if relay.is_empty() { relay } else { format!(" - {relay}") };
        let _ = writeln!(out, "{}{lost}{}", clean(&named(peer.name, Some(&peer.nickname))), clean(&relay));
        for link in peer.links.iter() {
            let _ = writeln!(out, "   {}", table::aligned(&link_cells(link), &widths));
        }
    }
    out
}

fn link_cells(link: &PeerLinkStatus) -> Vec<String> {
    vec![
        if link.address.port() == 0 {
            "by TCP".to_owned()
        } else {
            format!("{} {}", direction(link.outbound), link.address)
        },
        named(link.peer, link.nickname.as_ref()),
        if link.established { "established" } else { "pending" }.to_owned(),
    ]
}

fn ipam(status: &Status) -> String {
    let Some(ipam) = &status.ipam else { return "the IP allocator is disabled\n".to_owned() };
    let mut table = Table::default();
    let excused = crate::absence::excused(status);
    for share in &ipam.shares {
        let text = share_text(share, ipam.range, excused.get(&share.peer).copied());
        table.row([named(share.peer, share.nickname.as_ref()), text]);
    }
    // Before the first split, nobody owns addresses: say what the agent waits for.
    let mut out =
        if ipam.shares.is_empty() { format!("{}\n", clean(&ipam.state)) } else { table.to_string() };
    for refused in &ipam.refused {
        let _ = writeln!(out, "Refused: {}", clean(refused));
    }
    out
}

fn share_text(share: &ShareStatus, range: Cidr, excuse: Option<&str>) -> String {
    #[expect(clippy::cast_precision_loss, reason = "one decimal is shown")]
    let percentage = share.addresses as f64 * 100.0 / range.len() as f64;
    let active = share.active.map(|active| format!(" ({active} active)")).unwrap_or_default();
    let lost = if share.reachable { "" } else { " - unreachable!" };
    let outside = if share.outside { " - outside the cluster" } else { "" };
    let excuse = excuse.map(|reason| format!(" - {reason}")).unwrap_or_default();
    format!("{:>8} IPs ({percentage:>4.1}% of total){active}{outside}{excuse}{lost}", share.addresses)
}

/// Lists the node's address and the containers with theirs. `wanted` selects containers: see [`find`].
pub fn ps(status: &Status, wanted: &[String]) -> String {
    let mut table = Table::default();
    for (container, allocations) in containers(status, wanted) {
        for allocation in &allocations {
            let own = if container == EXPOSE { status.node.bridge_mac.clone() } else { None };
            let mac = allocation.mac.clone().or(own).unwrap_or_else(|| "-".to_owned());
            let pod = label(allocation).unwrap_or_default();
            // Name the interface only if the container has several.
            let has_several = allocations.len() > 1 && container != EXPOSE;
            let interface = if has_several { allocation.interface.as_str() } else { "" };
            let name = format!("{pod} {interface}").trim().to_owned();
            table.row([short_id(allocation), mac, both_addresses(status, allocation.address), name]);
        }
    }
    for lost in status.ipam.iter().flat_map(|ipam| &ipam.lost).filter(selection(status, wanted)) {
        let mac = lost.mac.clone().unwrap_or_else(|| "-".to_owned());
        let name = format!("{} (lost: cut off, restart it)", label(lost).unwrap_or_default());
        table.row([short_id(lost), mac, with_prefix(status, lost.address), name]);
    }
    table.to_string()
}

/// Returns an address as [`with_prefix`] does, and the IPv6 address that belongs to it.
fn both_addresses(status: &Status, address: IpAddr) -> String {
    let range = status.node.ipv6_range.and_then(|range| Ipv6Range::try_from(range).ok());
    let ipv6 =
        range.and_then(|range| Some(format!(" {}/{}", range.address(address)?, range.cidr().prefix())));
    with_prefix(status, address) + &ipv6.unwrap_or_default()
}

/// Returns a filter for the allocations of the `wanted` containers, or for all if none is named.
fn selection(status: &Status, wanted: &[String]) -> impl Fn(&&AllocationStatus) -> bool {
    let found: Vec<_> = wanted.iter().flat_map(|name| find(status, name)).collect();
    move |allocation| wanted.is_empty() || found.contains(&allocation.container.as_str())
}

/// Returns the address with the prefix length of the range, as Weave Net printed it.
pub fn with_prefix(status: &Status, address: IpAddr) -> String {
    let Some(ipam) = &status.ipam else { return address.to_string() };
    format!("{address}/{}", ipam.range.prefix())
}

/// The reserved container ID of the node's own address.
const EXPOSE: &str = "weave:expose";

/// Returns the allocations that [`ps`] lists, by container.
pub fn containers<'a>(status: &'a Status, wanted: &[String]) -> Vec<(&'a str, Vec<&'a AllocationStatus>)> {
    allocations(status, wanted)
        .chunk_by(|a, b| a.container == b.container)
        .filter_map(|group| Some((group.first()?.container.as_str(), group.to_vec())))
        .collect()
}

/// Returns the allocations of [`containers`] as one list.
pub fn allocations<'a>(status: &'a Status, wanted: &[String]) -> Vec<&'a AllocationStatus> {
    let mut allocations: Vec<_> =
        status.ipam.iter().flat_map(|ipam| &ipam.allocations).filter(selection(status, wanted)).collect();
    allocations.sort_by_key(|it| (it.container != EXPOSE, &it.container, &it.interface));
    allocations
}

/// Returns a peer as Weave Net printed it: its name, and its host name in brackets.
pub fn named(peer: PeerName, nickname: Option<&Nickname>) -> String {
    nickname.map_or_else(|| peer.to_string(), |nickname| format!("{peer}({nickname})"))
}

#[cfg(test)]
mod tests;
