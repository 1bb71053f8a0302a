//! Prints the detailed views of `weave status`: targets, connections, peers and the owners of addresses.

use std::fmt::Write as _;

use weave_proto::Cidr;
use weave_proto::local::status::{
    ConnectionState, ConnectionStatus, MethodStatus, PeerLinkStatus, ShareStatus, Status,
};

use super::table::{Table, aligned, clean, widths};
use super::{completed, named};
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
        // A target has no address if its host name cannot be resolved.
        let address = connection.address;
        let address = if address.ip().is_unspecified() {
            "no address".to_owned()
        } else if connection.tcp {
            format!("tcp://{address}")
        } else {
            address.to_string()
        };
        let other_end = format!("{} {address}", direction(connection.outbound));
        table.row([other_end, connection.state.name().to_owned(), connection_info(status, connection)]);
    }

    // A peer that is relayed because of an obstacle may have no address to dial, and so no connection.
    for peer in &status.router.peers {
        let Some(method) = &peer.method else { continue };
        let has_obstacle = method.via.is_some() && method.obstacle.is_some();
        if has_obstacle
            && status.router.connections.iter().all(|connection| connection.peer != Some(peer.name))
        {
            let info = joined([named(peer.name, Some(&peer.nickname)), relayed(status, Some(method))], " ");
            table.row(["   no address".to_owned(), "relayed".to_owned(), info]);
        }
    }
    table.to_string()
}

const fn direction(outbound: bool) -> &'static str {
    if outbound { "->" } else { "<-" }
}

/// Returns the text behind a connection's state. For an open connection: encryption, method, peer and MTU.
/// For a failed one: the error and the time of the next attempt.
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

pub(super) fn peers(status: &Status) -> String {
    let status = &completed(status);
    let widths = widths(status.router.peers.iter().flat_map(|peer| peer.links.iter().map(link_cells)));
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
            let _ = writeln!(out, "   {}", aligned(&link_cells(link), &widths));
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
        let _ = writeln!(out, "Refused: {}", clean(refused));
    }
    out
}

fn share_text(share: &ShareStatus, range: Cidr, excuse: Option<Excuse>) -> String {
    #[expect(clippy::cast_precision_loss, reason = "one decimal is shown")]
    let percentage = share.addresses as f64 * 100.0 / range.len() as f64;
    let active = share.active.map(|active| format!(" ({active} active)")).unwrap_or_default();
    let lost = if share.reachable { "" } else { " - unreachable!" };
    let outside = if share.outside { " - outside the cluster" } else { "" };
    let excuse = excuse.map(|reason| format!(" - {reason}")).unwrap_or_default();
    format!("{:>8} IPs ({percentage:>4.1}% of total){active}{outside}{excuse}{lost}", share.addresses)
}
