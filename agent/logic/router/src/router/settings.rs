//! Reads the settings of other peers from their advertisements and listings.

use weave_proto::Nickname;
use weave_proto::local::status::PlaintextPeers;
use weave_proto::peer::settings::{AdvertisedSetting, DEFAULT_DOMAIN, ListedSettings};
use weave_proto::peer::{Advertisement, Features};

use super::Router;
use super::directory::Mesh;

impl Router {
    /// Lists the domain of this node's DNS server. A node with [`Features::DEFAULT_DOMAIN`] lists none.
    #[must_use]
    pub fn with_dns_domain(mut self, domain: Option<String>) -> Self {
        let dns_domain = domain.filter(|domain| domain != DEFAULT_DOMAIN);
        let own = ListedSettings { dns_domain, ipv6_range: self.ipv6_range() };
        self.directories.settings.set_own(&mut Mesh::new(&self.topology, &mut self.outputs), own);
        self
    }

    /// Returns the reachable peers that allow unencrypted packets. `None` unless other peers require
    /// encryption.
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
        self.setting_of(self.topology.own_advertisement(), setting)
    }

    /// Returns the reachable peers that show another value of a setting, each with that value.
    pub fn peers_with_other(&self, setting: AdvertisedSetting) -> Vec<(Nickname, String)> {
        let Some(own) = self.own_setting(setting) else { return Vec::new() };
        let mut others = Vec::new();
        for peer in self.reachable_peers() {
            if let Some(value) = self.setting_of(peer, setting)
                && value != own
            {
                others.push((peer.nickname.clone(), value));
            }
        }
        others
    }

    /// Describes a peer's value. `None` if it is not known, or cannot be compared with that of this peer.
    fn setting_of(&self, peer: &Advertisement, setting: AdvertisedSetting) -> Option<String> {
        match setting {
            AdvertisedSetting::Multicast => self.describe_multicast(peer),
            AdvertisedSetting::DnsDomain if peer.features.has(Features::DEFAULT_DOMAIN) => {
                Some(DEFAULT_DOMAIN.to_owned())
            }
            AdvertisedSetting::DnsDomain => self.listed_settings(peer)?.dns_domain.clone(),
            AdvertisedSetting::Ipv6Range => self.describe_ipv6_range(peer),
            AdvertisedSetting::Policies => self.describe_policies(peer),
        }
    }

    /// Describes whether a peer forwards multicast. `None` until this peer has listed its own groups.
    fn describe_multicast(&self, peer: &Advertisement) -> Option<String> {
        self.directories.names.own()?;
        let listed = self.directories.names.listings().get(&peer.name);
        let is_on = listed.is_some_and(|listed| listed.listing.entries.groups.is_some());
        let text = if is_on { "it on" } else { "it off" };
        Some(text.to_owned())
    }

    /// Describes the version of a peer's policies. `None` if only one of the two peers is outside a cluster.
    fn describe_policies(&self, peer: &Advertisement) -> Option<String> {
        // The Nodes of a cluster have its policies, and cannot have the directory of an outside machine.
        let is_outside = self.topology.own_advertisement().features.has(Features::OUTSIDE);
        if peer.features.has(Features::OUTSIDE) != is_outside {
            return None;
        }

        let listed = self.directories.labels.listings().get(&peer.name);
        match listed.and_then(|listed| listed.listing.entries.policies) {
            Some(hash) => Some(format!("version {hash:x}")),
            None => Some("none".to_owned()),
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
