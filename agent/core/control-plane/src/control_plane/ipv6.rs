//! Derives the IPv6 range of pods, and exchanges it with other peers.
//!
//! Each advertisement shows by [`Features::IPV6`] whether its peer has a prefix. The directory of settings
//! has the ranges.

use std::collections::BTreeSet;

use weave_proto::peer::settings::ListedSettings;
use weave_proto::peer::{Advertisement, Features};
use weave_proto::{Cidr, Ipv6Prefix, Ipv6Range};

use super::ControlPlane;
use super::directory::Mesh;
use super::settings::SettingValue;

impl ControlPlane {
    /// Sets the operator's prefix. Call it before the first [`Self::poll_output`].
    #[must_use]
    pub const fn with_ipv6(mut self, prefix: Option<Ipv6Prefix>) -> Self {
        self.ipv6_prefix = prefix;
        self
    }

    pub(super) fn ipv6_range(&self) -> Option<Ipv6Range> {
        self.ipv6_prefix?.range(self.range, self.ipam.universe_id())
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

        let own = self.ipv6_range();
        let mut others = BTreeSet::new();
        for range in listed.filter(|&range| Some(range) != own) {
            // The node blocks these addresses. So only the part that corresponds to the mesh's IPv4 range
            // counts, whatever a member names.
            others.extend(range.part(self.range));
        }
        others
    }

    /// Returns the range of a peer. `None` if it is not known, and may be that of this peer.
    pub(super) fn ipv6_setting(&self, peer: &Advertisement) -> Option<SettingValue<'static>> {
        if !peer.features.has(Features::IPV6) {
            return Some(SettingValue::Unset);
        }
        match self.listed_settings(peer).and_then(|listed| listed.ipv6_range) {
            Some(range) => Some(SettingValue::Ipv6Range(range)),
            // The peer has some prefix and this one has none, so they differ whatever its range is.
            None if self.ipv6_prefix.is_none() => Some(SettingValue::UnknownIpv6Prefix),
            None => None,
        }
    }
}
