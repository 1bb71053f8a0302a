//! Prints the detailed views of `weave status`: targets, connections, peers and the owners of addresses.

use weave_proto::Cidr;
use weave_proto::local::status::{
    ConnectionState, ConnectionStatus, MethodStatus, PeerLinkStatus, PeerStatus, ShareStatus, Status,
};

use super::table::{Table, aligned, clean, widths};
use super::{for_output, named};
use crate::absence::{Excuse, excused};
use crate::peers::has_left;

pub(super) fn targets(status: &Status) -> String {
    let mut table = Table::default();
    for target in &status.router.targets {
        table.row([target.target.clone(), target.problem.clone().unwrap_or_default()]);
    }
    table.to_string()
}

pub(super) fn connections(status: &Status) -> String {
    let mut table = Table::default();
    for connection in &status.router.connections {
        let other_end = format!("{} {}", direction(connection.outbound), address_text(connection));
        table.row([other_end, connection.state.name().to_owned(), connection_info(status, connection)]);
    }

    for peer in status.router.peers.iter().filter(|peer| is_relayed_without_dial(status, peer)) {
        let name = named(peer.name, Some(&peer.nickname));
        let info = joined([Some(name), relay_text(status, peer.method.as_ref())], " ");
        table.row(["   no address".to_owned(), "relayed".to_owned(), info.unwrap_or_default()]);
    }
    table.to_string()
}

fn address_text(connection: &ConnectionStatus) -> String {
    let address = connection.address;
    // A target has no address if its host name cannot be resolved.
    if address.ip().is_unspecified() {
        "no address".to_owned()
    } else if connection.tcp {
        format!("tcp://{address}")
    } else {
        address.to_string()
    }
}

/// Returns whether a peer is relayed because of an obstacle, and has no address to dial, and so no connection.
fn is_relayed_without_dial(status: &Status, peer: &PeerStatus) -> bool {
    let Some(method) = &peer.method else { return false };
    let has_obstacle = method.via.is_some() && method.obstacle.is_some();
    has_obstacle && status.router.connections.iter().all(|connection| connection.peer != Some(peer.name))
}

const fn direction(outbound: bool) -> &'static str {
    if outbound { "->" } else { "<-" }
}

/// Returns the text behind a connection's state. For an open connection: encryption, method, peer and MTU.
/// For a failed one: the error and the time of the next attempt.
fn connection_info(status: &Status, connection: &ConnectionStatus) -> String {
    let peer = connection.peer.map(|peer| named(peer, connection.nickname.as_ref()));
    let info = non_empty(&connection.info).map(str::to_owned);
    let relay = relay_text(status, connection.method.as_ref());

    let text = match connection.state {
        ConnectionState::Established | ConnectionState::Pending => match &connection.method {
            Some(method) if method.via.is_none() => joined([Some(direct_text(method, peer)), info], " "),
            Some(_) | None => joined([peer, relay, info], " "),
        },
        ConnectionState::Retrying | ConnectionState::Failed => {
            let failure = joined([peer, info], ": ");
            joined([failure, retry_text(connection), relay], ", ")
        }
        ConnectionState::Connecting => {
            let attempt = joined([peer, info], " ");
            joined([attempt, relay], ", ")
        }
    };
    text.unwrap_or_default()
}

/// Describes a direct path to `peer`. The encryption and the method are padded to their longest values.
fn direct_text(method: &MethodStatus, peer: Option<String>) -> String {
    let encrypted = if method.encrypted { "encrypted" } else { "unencrypted" };
    let mut parts = vec![format!("{encrypted:<11} {:<6}", method.name)];
    parts.extend(peer);
    if let Some(mtu) = method.mtu {
        parts.push(format!("mtu={mtu}"));
    }
    if let Some(reason) = non_empty(&method.reason) {
        parts.push(format!("({reason})"));
    }
    parts.join(" ")
}

/// Says when a failed connection is tried again. `None` for an inbound one, which the other peer opens.
fn retry_text(connection: &ConnectionStatus) -> Option<String> {
    match connection.retry_in_seconds {
        Some(seconds) => Some(format!("retry: in {seconds} s")),
        None if connection.outbound => Some("retry: never".to_owned()),
        None => None,
    }
}

/// Describes the relay through which a peer is reached. `None` if there is none.
fn relay_text(status: &Status, method: Option<&MethodStatus>) -> Option<String> {
    let method = method?;
    let via = method.via?;
    let peers = &status.router.peers;
    let relay = named(via, peers.iter().find(|peer| peer.name == via).map(|peer| &peer.nickname));
    let by = method.by.as_ref().map(|by| format!(" ({by})")).unwrap_or_default();
    let mtu = method.mtu.map(|mtu| format!("mtu={mtu} ")).unwrap_or_default();
    Some(format!("encrypted relay through {relay}{by}, {mtu}({})", method.reason))
}

/// Returns a text of the status, which has an empty one for none.
fn non_empty(text: &str) -> Option<&str> {
    if text.is_empty() { None } else { Some(text) }
}

/// Joins the parts that exist. `None` if there are none.
fn joined<const N: usize>(parts: [Option<String>; N], between: &str) -> Option<String> {
    parts.into_iter().flatten().reduce(|text, part| text + between + &part)
}

pub(super) fn peers(status: &Status) -> String {
    let status = &for_output(status);
    let widths = widths(status.router.peers.iter().flat_map(|peer| peer.links.iter().map(link_cells)));
    let mut out = String::new();
    for peer in &status.router.peers {
        out += &peer_heading(status, peer);
        out.push('\n');
        for link in peer.links.iter() {
            out += &format!("   {}\n", aligned(&link_cells(link), &widths));
        }
    }
    out
}

/// Returns a peer's name, and what is unusual about its path.
fn peer_heading(status: &Status, peer: &PeerStatus) -> String {
    let mut parts = vec![clean(&named(peer.name, Some(&peer.nickname)))];
    if has_left(status, peer) {
        parts.push("has left, and is forgotten within a minute".to_owned());
    } else if !peer.reachable {
        parts.push("unreachable!".to_owned());
    }
    if let Some(relay) = relay_text(status, peer.method.as_ref()) {
        parts.push(clean(&relay));
    }
    parts.join(" - ")
}

fn link_cells(link: &PeerLinkStatus) -> Vec<String> {
    // Only a link by TCP is advertised without a port.
    let other_end = if link.address.port() == 0 {
        "by TCP".to_owned()
    } else {
        format!("{} {}", direction(link.outbound), link.address)
    };
    let state = if link.established { "established" } else { "pending" };
    vec![other_end, named(link.peer, link.nickname.as_ref()), state.to_owned()]
}

pub(super) fn ipam(status: &Status) -> String {
    let Some(ipam) = &status.ipam else { return "the IP allocator is disabled\n".to_owned() };
    let mut table = Table::default();
    let excused = excused(status);
    for share in &ipam.shares {
        let text = share_text(share, ipam.range, excused.get(&share.peer).copied());
        table.row([named(share.peer, share.nickname.as_ref()), text]);
    }

    // Before the first split, nobody owns addresses: say what the agent waits for.
    let mut out =
        if ipam.shares.is_empty() { format!("{}\n", clean(&ipam.state)) } else { table.to_string() };
    for refused in &ipam.refused {
        out += &format!("Refused: {}\n", clean(refused));
    }
    out
}

fn share_text(share: &ShareStatus, range: Cidr, excuse: Option<Excuse>) -> String {
    #[expect(clippy::cast_precision_loss, reason = "one decimal is shown")]
    let percentage = share.addresses as f64 * 100.0 / range.len() as f64;
    let mut text = format!("{:>8} IPs ({percentage:>4.1}% of total)", share.addresses);
    if let Some(active) = share.active {
        text += &format!(" ({active} active)");
    }
    if share.outside {
        text += " - outside the cluster";
    }
    if let Some(excuse) = excuse {
        text += &format!(" - {excuse}");
    }
    if !share.reachable {
        text += " - unreachable!";
    }
    text
}
