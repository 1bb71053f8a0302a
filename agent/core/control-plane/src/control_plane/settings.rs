//! Reads the settings of other peers from their advertisements and listings, and finds those that differ from
//! this peer's.

use std::fmt;

use weave_proto::local::status::PlaintextPeers;
use weave_proto::peer::settings::{AdvertisedSetting, DEFAULT_DOMAIN, ListedSettings};
use weave_proto::peer::{Advertisement, Features};
use weave_proto::{Ipv6Range, Nickname};

use super::ControlPlane;
use super::directory::Mesh;

/// The value of an [`AdvertisedSetting`] on one peer. Its text is a part of the warning about a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SettingValue<'a> {
    MulticastOn,
    MulticastOff,
    DnsDomain(&'a str),
    Ipv6Range(Ipv6Range),
    /// The peer has an IPv6 prefix, but has not said which.
    UnknownIpv6Prefix,
    /// The hash of the peer's policies.
    Policies(u64),
    /// The peer has no IPv6 prefix, or no policies.
    Unset,
}

impl fmt::Display for SettingValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // The warning has already named the setting, to which "it" refers.
            Self::MulticastOn => f.write_str("it on"),
            Self::MulticastOff => f.write_str("it off"),
            Self::DnsDomain(domain) => f.write_str(domain),
            Self::Ipv6Range(range) => write!(f, "{range}"),
            Self::UnknownIpv6Prefix => f.write_str("a prefix"),
            Self::Policies(hash) => write!(f, "version {hash:x}"),
            Self::Unset => f.write_str("none"),
        }
    }
}

impl ControlPlane {
    /// Lists the domain of this node's DNS server. A node with [`Features::DEFAULT_DOMAIN`] lists none.
    #[must_use]
    pub fn with_dns_domain(mut self, domain: Option<String>) -> Self {
        let dns_domain = domain.filter(|domain| domain != DEFAULT_DOMAIN);
        let own = ListedSettings { dns_domain, ipv6_range: self.ipv6_range() };
        self.directories.settings.set_own(&mut Mesh::new(&self.topology, &mut self.outputs), own);
        self
    }

    /// Returns the reachable peers that allow unencrypted packets. `None` if there are none, or if no
    /// reachable peer requires encryption. This peer counts as reachable.
    pub fn plaintext_peers(&self) -> Option<PlaintextPeers> {
        if !self.reachable_peers().any(|peer| peer.features.has(Features::ENCRYPT)) {
            return None;
        }

        // All methods except `fastdp` encrypt.
        let plaintext = self
            .reachable_peers()
            .filter(|peer| !peer.features.has(Features::ENCRYPT) && peer.features.has(Features::FASTDP));
        PlaintextPeers::new(plaintext.map(|peer| &peer.nickname).collect())
    }

    /// Returns how this peer shows a setting to others. `None` if it shows no value.
    pub fn own_setting(&self, setting: AdvertisedSetting) -> Option<String> {
        let value = self.setting_of(self.topology.own_advertisement(), setting)?;
        Some(value.to_string())
    }

    /// Returns the reachable peers that show another value of a setting, each with that value.
    pub fn peers_with_other(&self, setting: AdvertisedSetting) -> Vec<(Nickname, String)> {
        let Some(own) = self.setting_of(self.topology.own_advertisement(), setting) else {
            return Vec::new();
        };
        let mut others = Vec::new();
        for peer in self.reachable_peers() {
            if let Some(value) = self.setting_of(peer, setting)
                && value != own
            {
                others.push((peer.nickname.clone(), value.to_string()));
            }
        }
        others
    }

    /// Returns a peer's value. `None` if it is not known, or cannot be compared with that of this peer.
    fn setting_of(&self, peer: &Advertisement, setting: AdvertisedSetting) -> Option<SettingValue<'_>> {
        match setting {
            AdvertisedSetting::Multicast => self.multicast_setting(peer),
            AdvertisedSetting::DnsDomain => self.dns_domain_of(peer).map(SettingValue::DnsDomain),
            AdvertisedSetting::Ipv6Range => self.ipv6_setting(peer),
            AdvertisedSetting::Policies => self.policies_setting(peer),
        }
    }

    /// Returns whether a peer forwards multicast. `None` until this peer has listed its own groups.
    fn multicast_setting(&self, peer: &Advertisement) -> Option<SettingValue<'static>> {
        self.directories.names.own()?;
        let listed = self.directories.names.listings().get(&peer.name);
        let is_on = listed.is_some_and(|listed| listed.listing.entries.groups.is_some());
        Some(if is_on { SettingValue::MulticastOn } else { SettingValue::MulticastOff })
    }

    fn dns_domain_of(&self, peer: &Advertisement) -> Option<&str> {
        if peer.features.has(Features::DEFAULT_DOMAIN) {
            return Some(DEFAULT_DOMAIN);
        }
        self.listed_settings(peer)?.dns_domain.as_deref()
    }

    /// Returns the version of a peer's policies. `None` if the two peers need not have the same, and for this
    /// peer if it has none: another task reports that, unless the operator has switched policies off.
    fn policies_setting(&self, peer: &Advertisement) -> Option<SettingValue<'static>> {
        if !self.shares_policies_with(peer.features) {
            return None;
        }

        let listed = self.directories.labels.listings().get(&peer.name);
        match listed.and_then(|listed| listed.listing.entries.policies) {
            Some(hash) => Some(SettingValue::Policies(hash)),
            None if peer.name == self.me => None,
            None => Some(SettingValue::Unset),
        }
    }

    /// Returns what a peer has listed since its last start.
    pub(super) fn listed_settings(&self, peer: &Advertisement) -> Option<&ListedSettings> {
        let listing = &self.directories.settings.listings().get(&peer.name)?.listing;
        if listing.uid == peer.uid { Some(&listing.entries) } else { None }
    }

    /// Returns this peer, and those to which links lead.
    pub(super) fn reachable_peers(&self) -> impl Iterator<Item = &Advertisement> {
        self.topology.peers().filter(|peer| peer.reachable).map(|peer| peer.advertisement)
    }
}
