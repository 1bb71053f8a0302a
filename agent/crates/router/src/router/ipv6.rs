//! Derives the IPv6 range of pods, and compares it with that of other peers.
//!
//! Each advertisement shows by [`Features::IPV6`] whether its peer has a prefix. Neighbours also send each other their range.

use std::collections::BTreeMap;

use weave_proto::peer::{Features, Message};
use weave_proto::{Ipv6Prefix, Ipv6Range, PeerName};
use weave_topology::{LinkId, PeerView};

use super::Router;
use crate::Output;

/// Most peers that a warning names.
const MAX_NAMED: usize = 3;

/// The setting of this peer, and what it has exchanged with its neighbours.
#[derive(Debug, Default)]
pub(crate) struct Ipv6State {
    prefix: Option<Ipv6Prefix>,
    /// The last link on which each neighbour got the range.
    last_sent: BTreeMap<PeerName, LinkId>,
    pub(super) last_received: BTreeMap<PeerName, Ipv6Range>,
}

impl Router {
    /// Sets the operator's prefix. Call it before the first [`Self::poll_output`].
    #[must_use]
    pub const fn with_ipv6(mut self, prefix: Option<Ipv6Prefix>) -> Self {
        self.ipv6.prefix = prefix;
        self
    }

    pub(super) fn ipv6_range(&self) -> Option<Ipv6Range> {
        self.ipv6.prefix?.range(self.range, self.ipam.universe_id())
    }

    /// Sends the range on each new link, and forgets former neighbours.
    pub(super) fn send_ipv6_range(&mut self) {
        self.ipv6.last_received.retain(|&peer, _| self.topology.link_to(peer).is_some());
        let Some(range) = self.ipv6_range() else { return };
        let before = std::mem::replace(&mut self.ipv6.last_sent, self.topology.links().collect());
        for (peer, &link) in &self.ipv6.last_sent {
            if before.get(peer) != Some(&link) {
                self.outputs.push_back(Output::Send { link, message: Message::Ipv6Range(range) });
            }
        }
    }

    /// Returns a warning if reachable peers have another prefix than this one, or only one side has one.
    pub(super) fn ipv6_warning(&self) -> Option<String> {
        let own = self.ipv6_range();
        let mut differing = Vec::new();
        for PeerView { advertisement: peer, reachable } in self.topology.peers() {
            let has_prefix = peer.features.has(Features::IPV6);
            let range = self.ipv6.last_received.get(&peer.name).filter(|_| has_prefix);
            let has_other_range = own.zip(range).is_some_and(|(own, &other)| own != other);
            let differs = has_prefix != self.ipv6.prefix.is_some() || has_other_range;
            if differs && reachable && peer.name != self.me {
                differing.push(format!("{} has {}", peer.nickname, describe(has_prefix, range)));
            }
        }
        if differing.is_empty() {
            return None;
        }
        if differing.len() > MAX_NAMED {
            let more = differing.split_off(MAX_NAMED).len();
            differing.push(format!("{more} more differ"));
        }
        Some(format!(
            "peers disagree about IPv6, so their pods reach each other only by IPv4: this peer has {}, {}; start all \
             peers with the same --ipv6-prefix",
            describe(self.ipv6.prefix.is_some(), own.as_ref()),
            differing.join(", ")
        ))
    }
}

/// Describes a peer's setting. Its `range` is known only if it is this peer or a neighbour.
fn describe(has_prefix: bool, range: Option<&Ipv6Range>) -> String {
    range.map_or_else(|| if has_prefix { "a prefix" } else { "none" }.to_owned(), ToString::to_string)
}
