//! The events that the topology reports to the operator.

use std::net::SocketAddr;
use std::time::Duration;

use weave_proto::peer::Refusal;
use weave_proto::{Nickname, PeerKey, PeerName};

use crate::target::Target;

/// An event that concerns the operator, with its text for the log.
///
/// Not every event is a failure. `thiserror` is used only to derive `Display`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each variant explains its fields")]
pub enum Notice {
    /// The first link with a peer is up.
    #[error("link with {peer}({nickname}) at {addr} is up")]
    LinkUp { peer: PeerName, nickname: Nickname, addr: SocketAddr },
    /// The last link with a peer is down.
    #[error("link with {peer}({nickname}) at {addr} is down: {text}")]
    LinkDown { peer: PeerName, nickname: Nickname, addr: SocketAddr, text: String },
    /// This peer has refused an inbound connection.
    #[error("refused the connection with {addr}: {}", .refusal.text)]
    Refused { addr: SocketAddr, refusal: Refusal },
    /// A target cannot be reached. Reported once for each new reason.
    #[error("cannot reach {addr}: {text}; {}", next_attempt(*.retry))]
    DialFailed { addr: SocketAddr, text: String, retry: Option<Duration> },
    /// A TCP target cannot be reached. Reported once for each new reason.
    #[error("cannot reach {target}: {text}")]
    TcpDialFailed { target: Target, text: String },
    /// A target's name cannot be resolved. Reported once for each new reason.
    #[error("cannot look up {target}: {text}")]
    Unresolved { target: Target, text: String },
    /// Two keys claim the same name. The one that was known first keeps it.
    #[error(
        "peer {nickname} with key {claimed} claims the name {name}, which belongs to key {known}; stop one of \
         the two, remove its data directory and start it again"
    )]
    NameCollision { name: PeerName, known: PeerKey, claimed: PeerKey, nickname: Nickname },
    /// A Kubernetes Node lists another key than the peer has proved. `refused` is one of the two.
    #[error(
        "peer {name} has proved the key {proved}, but a Node lists {listed} for its name; {refused} is refused"
    )]
    NodeKey { name: PeerName, proved: PeerKey, listed: PeerKey, refused: PeerKey },
    /// The text contains the other agent's address, and what to do.
    #[error("this peer gives out no addresses while another agent has its identity: {0}")]
    DuplicateIdentity(String),
    #[error("no other agent has used this peer's identity for a minute; addresses are given out again")]
    DuplicateIdentityGone,
    #[error("peer {peer}({nickname}) has been unreachable for a while and is no longer listed")]
    PeerDeparted { peer: PeerName, nickname: Nickname },
}

fn next_attempt(retry: Option<Duration>) -> String {
    match retry {
        Some(retry) => format!("next attempt in {:.1} s", retry.as_secs_f64()),
        None => "there will be no other attempt".to_owned(),
    }
}
