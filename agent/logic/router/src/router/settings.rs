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

    /// Returns the reachable peers that allow unencrypted packets. `None` unless other peers require encryption.
    pub fn plaintext_peers(&self) -> Option<PlaintextPeers> {
        let encrypts = |peer: &&Advertisement| peer.features.has(Features::ENCRYPT);
        self.reachable_peers().find(encrypts)?;
        // All methods except `fastdp` encrypt.
        let plaintext =
            self.reachable_peers().filter(|it| !encrypts(it) && it.features.has(Features::FASTDP));
        PlaintextPeers::new(plaintext.map(|peer| &peer.nickname).collect())
    }

    /// Returns how this peer shows a setting to others. `None` if it shows no value.
    pub fn own_setting(&self, setting: AdvertisedSetting) -> Option<String> {
        self.setting_of(self.topology.own_advertisement(), setting)
    }

    /// Returns the reachable peers that show another value of a setting, each with that value.
    pub fn peers_with_other(&self, setting: AdvertisedSetting) -> Vec<(Nickname, String)> {
        let Some(own) = self.own_setting(setting) else { return Vec::new() };
        let values = self.reachable_peers().filter_map(|peer| Some((peer, self.setting_of(peer, setting)?)));
        values
            .filter(|(_, value)| *value != own)
            .map(|(peer, value)| (peer.nickname.clone(), value))
            .collect()
    }

    /// Describes a peer's value. `None` if it is not known, or cannot be compared with that of this peer.
    fn setting_of(&self, peer: &Advertisement, setting: AdvertisedSetting) -> Option<String> {
        match setting {
            AdvertisedSetting::Multicast => {
                self.directories.names.own()?;
                let names = self.directories.names.listings().get(&peer.name);
                let is_on = names.is_some_and(|it| it.listing.entries.groups.is_some());
                Some(if is_on { "it on" } else { "it off" }.to_owned())
            }
            AdvertisedSetting::DnsDomain if peer.features.has(Features::DEFAULT_DOMAIN) => {
                Some(DEFAULT_DOMAIN.to_owned())
            }
            AdvertisedSetting::DnsDomain => self.listed_settings(peer)?.dns_domain.clone(),
            AdvertisedSetting::Ipv6Range => self.describe_ipv6_range(peer),
            AdvertisedSetting::Policies => {
                let labels = self.directories.labels.listings().get(&peer.name);
                let hash = labels.and_then(|it| it.listing.entries.policies);
                // The Nodes of a cluster have its policies, and cannot have the folder of an outside machine.
                let is_outside = self.topology.own_advertisement().features.has(Features::OUTSIDE);
                let is_comparable = peer.features.has(Features::OUTSIDE) == is_outside;
                if !is_comparable {
                    return None;
                }
                match hash {
                    Some(hash) => Some(format!("version {hash:x}")),
                    None => Some("none".to_owned()),
                }
            }
        }
    }

    /// Returns what a peer has listed since its last start.
    pub(super) fn listed_settings(&self, peer: &Advertisement) -> Option<&ListedSettings> {
        let listing = &self.directories.settings.listings().get(&peer.name)?.listing;
        if listing.uid == peer.uid { Some(&listing.entries) } else { None }
    }

    /// Returns this peer, and those to which links lead.
    fn reachable_peers(&self) -> impl Iterator<Item = &Advertisement> {
        self.topology.peers().filter(|peer| peer.reachable).map(|peer| peer.advertisement)
    }
}
