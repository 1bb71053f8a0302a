//! Derives the IPv6 range of pods, and exchanges it with other peers.
//!
//! Each advertisement shows by [`Features::IPV6`] whether its peer has a prefix. The directory of settings
//! has the ranges. Neighbours also send each other their range, because agents of 0.2.0 lack that directory.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::peer::settings::ListedSettings;
use weave_proto::peer::{Advertisement, Features, Message};
use weave_proto::{Cidr, Ipv6Prefix, Ipv6Range, PeerName};
use weave_topology::LinkId;

use super::Router;
use super::directory::Mesh;
use super::settings::SettingValue;
use crate::Output;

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
        let previous = self.ipv6.last_received.insert(from, range);
        // Only a range that differs from this peer's concerns the kernel: see `other_ipv6_ranges`.
        let own = self.ipv6_range();
        let differs = |range| Some(range) != own;
        if differs(range) || previous.is_some_and(differs) {
            self.unpublished.note_other();
        }
    }

    /// Writes the range to the directory of settings if it has changed. With [`Ipv6Prefix::Auto`], it is
    /// known only after the mesh's initial allocation.
    pub(super) fn update_listed_ipv6_range(&mut self) {
        let ipv6_range = self.ipv6_range();
        let dns_domain = match self.directories.settings.own() {
            Some(listed) if listed.ipv6_range == ipv6_range => return,
            Some(listed) => listed.dns_domain.clone(),
            None => None,
        };
        let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
        self.directories.settings.set_own(mesh, ListedSettings { dns_domain, ipv6_range });
    }

    /// Returns the ranges of the peers with another prefix. The listings of unreachable peers count,
    /// because their pods may still run.
    pub(super) fn other_ipv6_ranges(&self) -> BTreeSet<Cidr> {
        let listings = self.directories.settings.listings().values();
        let listed = listings.filter_map(|peer| peer.listing.entries.ipv6_range);
        let received = self.ipv6.last_received.values().copied();

        let own = self.ipv6_range();
        let mut others = BTreeSet::new();
        for range in listed.chain(received).filter(|&range| Some(range) != own) {
            // The node blocks these addresses. So only the part that corresponds to the mesh's IPv4 range
            // counts, whatever a member names.
            others.extend(range.part(self.range));
        }
        others
    }

    /// Forgets the ranges that former neighbours have sent. Their listed ranges stay.
    pub(super) fn forget_unlinked_ipv6_ranges(&mut self) {
        self.ipv6.last_received.retain(|&peer, _| self.topology.link_to(peer).is_some());
    }

    /// Sends this peer's range on each link that has not carried it yet.
    pub(super) fn send_ipv6_range(&mut self) {
        let Some(range) = self.ipv6_range() else { return };
        let before = std::mem::replace(&mut self.ipv6.last_sent, self.topology.links().collect());
        for (peer, &link) in &self.ipv6.last_sent {
            if before.get(peer) != Some(&link) {
                self.outputs.push_back(Output::Send { link, message: Message::Ipv6Range(range) });
            }
        }
    }

    /// Returns the range of a peer. `None` if it is not known, and may be that of this peer.
    pub(super) fn ipv6_setting(&self, peer: &Advertisement) -> Option<SettingValue<'static>> {
        if !peer.features.has(Features::IPV6) {
            return Some(SettingValue::Unset);
        }
        if let Some(&range) = self.ipv6.last_received.get(&peer.name) {
            return Some(SettingValue::Ipv6Range(range));
        }
        match self.listed_settings(peer).and_then(|listed| listed.ipv6_range) {
            Some(range) => Some(SettingValue::Ipv6Range(range)),
            // The peer has some prefix and this one has none, so they differ whatever its range is.
            None if self.ipv6.prefix.is_none() => Some(SettingValue::UnknownIpv6Prefix),
            None => None,
        }
    }
}
