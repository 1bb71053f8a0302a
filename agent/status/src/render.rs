//! Prints the agent's state as text. The summary begins with the problems. All other lines have the format of
//! Weave Net.
//!
//! The command line and the HTTP server print the same text. Control characters in texts from other machines
//! are replaced, so that no peer can control an operator's terminal.

mod container_list;
mod lists;
mod pending;
mod pointer;
mod summary;
mod table;

use std::collections::BTreeMap;
use std::sync::Arc;

use weave_proto::local::status::Status;
use weave_proto::{Nickname, PeerName};

use self::lists::{connections, ipam, peers, targets};

pub use self::container_list::{
    allocations, containers, networks_text, ports_text, ps, ps_table, with_prefix,
};
pub use self::pointer::{PointerError, value_at};
pub use self::summary::{health_text, since_text, summary};
pub use self::table::{Table, clean, pad};

/// The reserved container ID of the node's own address.
const EXPOSE: &str = "weave:expose";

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
        View::Summary => summary(status, None),
        View::Targets => targets(status),
        View::Connections => connections(status),
        View::Peers => peers(status),
        View::Ipam => ipam(status),
    }
}

/// Returns a copy of the status for output, with the host name of each link's peer.
pub fn for_output(status: &Status) -> Status {
    let nicknames: BTreeMap<PeerName, &Nickname> =
        status.router.peers.iter().map(|peer| (peer.name, &peer.nickname)).collect();
    let mut status = status.clone();
    for link in status.router.peers.iter_mut().flat_map(|peer| Arc::make_mut(&mut peer.links)) {
        link.nickname = nicknames.get(&link.peer).copied().cloned();
    }
    status
}

pub fn json(status: &Status, view: View) -> serde_json::Result<String> {
    let mut text = match view {
        View::Summary => serde_json::to_string_pretty(&for_output(status)),
        View::Targets => serde_json::to_string_pretty(&status.router.targets),
        View::Connections => serde_json::to_string_pretty(&status.router.connections),
        View::Peers => serde_json::to_string_pretty(&for_output(status).router.peers),
        View::Ipam => serde_json::to_string_pretty(&status.ipam),
    }?;
    text.push('\n');
    Ok(text)
}

/// Replaces control characters, except line ends.
pub fn clean_lines(text: &str) -> String {
    text.lines().map(clean).collect::<Vec<_>>().join("\n")
}

/// Returns a peer as Weave Net printed it: its name, and its host name in brackets.
pub fn named(peer: PeerName, nickname: Option<&Nickname>) -> String {
    nickname.map_or_else(|| peer.to_string(), |nickname| format!("{peer}({nickname})"))
}

#[cfg(test)]
mod tests;
