//! Derives the IPv6 range of pods, and compares it with that of other peers.
//!
//! Each advertisement shows by [`Features::IPV6`] whether its peer has a prefix. The directory of settings has the ranges.
//! Neighbours also send each other their range, because agents of 0.2.0 lack that directory.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::peer::settings::ListedSettings;
use weave_proto::peer::{Features, Message};
use weave_proto::text::abridged;
use weave_proto::{Cidr, Ipv6Prefix, Ipv6Range, PeerName};
use weave_topology::{LinkId, PeerView};

use super::Router;
use super::directory::Mesh;
use crate::Output;

/// Most peers that a warning names.
const MAX_NAMED: usize = 3;

/// The setting of this peer, and what it has exchanged with its neighbours.
#[derive(Debug, Default)]
pub(crate) struct Ipv6State {
    prefix: Option<Ipv6Prefix>,
    /// The last link on which each neighbour got the range.
    last_sent: BTreeMap<PeerName, LinkId>,
    last_received: BTreeMap<PeerName, Ipv6Range>,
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

    pub(super) fn on_ipv6_range(&mut self, from: PeerName, range: Ipv6Range) {
        self.ipv6.last_received.insert(from, range);
        if Some(range) != self.ipv6_range() {
            self.unpublished.note_other();
        }
    }

    /// Lists the range once it is known. With [`Ipv6Prefix::Auto`], that is after the first split.
    pub(super) fn list_ipv6_range(&mut self) {
        let ipv6_range = self.ipv6_range();
        if self.directories.settings.own().is_none_or(|own| own.ipv6_range != ipv6_range) {
            let own =
                ListedSettings { ipv6_range, ..self.directories.settings.own().cloned().unwrap_or_default() };
            self.directories.settings.set_own(&mut Mesh::new(&self.topology, &mut self.outputs), own);
        }
    }

    /// Returns the ranges of the peers with another prefix. Unreachable peers count, because their pods may still run.
    pub(super) fn other_ipv6_ranges(&self) -> BTreeSet<Cidr> {
        let own = self.ipv6_range();
        let listed =
            self.directories.settings.listings().values().filter_map(|peer| peer.listing.entries.ipv6_range);
        let all = listed.chain(self.ipv6.last_received.values().copied());
        // A member must not name any other addresses than the twins of the mesh's range, because the node blocks them.
        all.filter(|&range| Some(range) != own).filter_map(|range| range.part(self.range)).collect()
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
            let listed = || self.listed_settings(peer)?.ipv6_range.as_ref();
            let range = self.ipv6.last_received.get(&peer.name).or_else(listed).filter(|_| has_prefix);
            let has_other_range = own.zip(range).is_some_and(|(own, &other)| own != other);
            let differs = has_prefix != self.ipv6.prefix.is_some() || has_other_range;
            if differs && reachable && peer.name != self.me {
                differing.push(format!("{} has {}", peer.nickname, describe(has_prefix, range)));
            }
        }
        if differing.is_empty() {
            return None;
        }
        Some(format!(
            "peers disagree about IPv6, so their pods reach each other only by IPv4: this peer has {}, {}; start all \
             peers with the same --ipv6-prefix",
            describe(self.ipv6.prefix.is_some(), own.as_ref()),
            abridged(differing, MAX_NAMED)
        ))
    }
}

/// Describes a peer's setting. Its `range` may be unknown.
fn describe(has_prefix: bool, range: Option<&Ipv6Range>) -> String {
    range.map_or_else(|| if has_prefix { "a prefix" } else { "none" }.to_owned(), ToString::to_string)
}
