//! Finds peers in a status by the names that the operator knows: the peer name, or the host name.

use std::collections::{BTreeMap, BTreeSet};

use weave_dns::node_name;
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::local::status::Status;
use weave_settings::values::{did_you_mean, list_items, plain_name};

use super::{KnownPeers, known_peers, reachable_peers};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoSuchPeer {
    #[error("no peer is called {name:?}: `weave nodes` lists all{offer}")]
    Unknown {
        name: String,
        /// The end of the message, which may suggest a similar name.
        offer: String,
    },
    #[error("{nickname:?} is the host name of {}: name the peer by its MAC-like name", list(.peers))]
    Ambiguous { nickname: String, peers: BTreeSet<PeerName> },
}

impl From<NoSuchPeer> for Failure {
    fn from(error: NoSuchPeer) -> Self {
        let code = match error {
            NoSuchPeer::Unknown { .. } => FailureCode::NotFound,
            NoSuchPeer::Ambiguous { .. } => FailureCode::Ambiguous,
        };
        Self::new(code, error.to_string())
    }
}

fn list(peers: &BTreeSet<PeerName>) -> String {
    peers.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
}

/// Returns the peer with this peer name, or with this host name or DNS name if only one peer has it. Also
/// finds unreachable peers that own addresses, because the operator can remove them.
pub fn resolve_peer(status: &Status, text: &str) -> Result<PeerName, NoSuchPeer> {
    resolve_among(&known_peers(status), text)
}

/// Like [`resolve_peer`], but chooses the only reachable one of several peers with a host name, as after a
/// new installation.
pub fn resolve_running(status: &Status, text: &str) -> Result<PeerName, NoSuchPeer> {
    let result = resolve_peer(status, text);
    if let Err(NoSuchPeer::Ambiguous { peers, .. }) = &result
        && let [only] = Vec::from_iter(peers & &reachable_peers(status))[..]
    {
        return Ok(only);
    }
    result
}

/// Like [`resolve_peer`], but also finds the members of a locked mesh that own nothing, and each member by
/// the host name that it had at its admission. It finds a revoked peer only if no other has the name.
pub fn resolve_member(status: &Status, text: &str) -> Result<PeerName, NoSuchPeer> {
    let mut known = known_peers(status);
    let mut revoked = BTreeMap::new();
    if let Some(membership) = &status.membership {
        for member in &membership.members {
            known.entry(member.name).or_default().push(&member.nickname);
        }
        for peer in &membership.revoked {
            known.remove(&peer.name);
            revoked.insert(peer.name, vec![&peer.nickname]);
        }
    }

    match resolve_among(&known, text) {
        Err(unknown @ NoSuchPeer::Unknown { .. }) => match resolve_among(&revoked, text) {
            // The first error is the useful one: it suggests the names of members.
            Err(NoSuchPeer::Unknown { .. }) => Err(unknown),
            result => result,
        },
        result => result,
    }
}

fn resolve_among(known: &KnownPeers<'_>, text: &str) -> Result<PeerName, NoSuchPeer> {
    let plain = plain_name(text);
    // `weave status` prints `NAME(HOST)`.
    let before_host = plain.split_once('(').map_or(plain.as_str(), |(name, _)| name);
    if let Ok(name) = before_host.parse::<PeerName>() {
        return if known.contains_key(&name) { Ok(name) } else { Err(unknown_peer(known, text)) };
    }

    for spelling in Spelling::ALL {
        let mut peers = BTreeSet::new();
        for (&name, nicknames) in known {
            if nicknames.iter().any(|nickname| spelling.matches(nickname.as_str(), text, &plain)) {
                peers.insert(name);
            }
        }
        if peers.len() > 1 {
            return Err(NoSuchPeer::Ambiguous { nickname: text.to_owned(), peers });
        }
        if let Some(&only) = peers.first() {
            return Ok(only);
        }
    }
    Err(unknown_peer(known, text))
}

fn unknown_peer(known: &KnownPeers<'_>, text: &str) -> NoSuchPeer {
    let nicknames = known.values().flatten().map(|nickname| nickname.as_str());
    NoSuchPeer::Unknown { name: text.to_owned(), offer: did_you_mean(text, nicknames) }
}

/// A way in which the operator may write a host name.
#[derive(Clone, Copy)]
enum Spelling {
    Exact,
    /// In any letter case, also as `node HOST`, which `weave flows` prints.
    Plain,
    /// The node's DNS name, with hyphens in place of the dots of its host name.
    HyphenatedDnsName,
    /// The node's usual DNS name.
    DnsName,
}

impl Spelling {
    /// The strictest first. The first one that matches any peer decides.
    const ALL: [Self; 4] = [Self::Exact, Self::Plain, Self::HyphenatedDnsName, Self::DnsName];

    /// Returns whether the operator's `text` means this host name. `plain` is the [`plain_name`] of the text.
    fn matches(self, nickname: &str, text: &str, plain: &str) -> bool {
        match self {
            Self::Exact => nickname == text,
            Self::Plain => plain_name(nickname) == plain.trim_start_matches("node "),
            Self::HyphenatedDnsName => node_name(&nickname.replace('.', "-")).as_deref() == Some(plain),
            Self::DnsName => node_name(nickname).as_deref() == Some(plain),
        }
    }
}

/// Splits the words that are lists of peers. A host name with a comma or a blank stays whole.
pub fn split_lists(status: &Status, words: &[String]) -> Vec<String> {
    let mut names = Vec::new();
    for word in words {
        let is_unknown = matches!(resolve_peer(status, word), Err(NoSuchPeer::Unknown { .. }));
        // A word without any item stays, so that it is reported as unknown.
        if is_unknown && list_items(word).next().is_some() {
            names.extend(list_items(word).map(str::to_owned));
        } else {
            names.push(word.clone());
        }
    }
    names
}
