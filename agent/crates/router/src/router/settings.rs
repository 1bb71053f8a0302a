//! Compares the settings on which a mesh must agree: encryption, multicast, the DNS domain and network policies.

use weave_proto::Nickname;
use weave_proto::local::status::PlaintextPeers;
use weave_proto::peer::settings::{DEFAULT_DOMAIN, ListedSettings};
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

    /// Returns the reachable peers that have multicast if this one has none, and the reverse.
    pub fn peers_with_other_multicast(&self) -> Vec<Nickname> {
        let Some(own) = self.directories.names.own() else { return Vec::new() };
        let has_multicast = |peer: &Advertisement| {
            self.directories
                .names
                .listings()
                .get(&peer.name)
                .is_some_and(|it| it.listing.entries.groups.is_some())
        };
        let differing = self.reachable_peers().filter(|peer| has_multicast(peer) != own.groups.is_some());
        differing.map(|peer| peer.nickname.clone()).collect()
    }

    /// Returns the reachable peers whose DNS server has another domain than that of this one, each with its domain.
    pub fn peers_with_other_domain(&self) -> Vec<(Nickname, String)> {
        let Some(own) = self.domain_of(self.topology.own_advertisement()) else { return Vec::new() };
        let domains = self.reachable_peers().filter_map(|peer| Some((peer, self.domain_of(peer)?)));
        let differing = domains.filter(|(_, domain)| *domain != own);
        differing.map(|(peer, domain)| (peer.nickname.clone(), domain.to_owned())).collect()
    }

    /// Returns the reachable peers with another folder of policies than this one. Having none counts as another.
    pub fn peers_with_other_policies(&self) -> Vec<Nickname> {
        let own = self.topology.own_advertisement();
        let policies = |peer: &Advertisement| {
            self.directories.labels.listings().get(&peer.name)?.listing.entries.policies
        };
        // The Nodes of a cluster have its policies, and cannot have the folder of an outside machine.
        let is_outside = |peer: &Advertisement| peer.features.has(Features::OUTSIDE);
        let comparable = self.reachable_peers().filter(|peer| is_outside(peer) == is_outside(own));
        comparable.filter(|peer| policies(peer) != policies(own)).map(|peer| peer.nickname.clone()).collect()
    }

    /// Returns what a peer has listed since its last start.
    pub(super) fn listed_settings(&self, peer: &Advertisement) -> Option<&ListedSettings> {
        let listing = &self.directories.settings.listings().get(&peer.name)?.listing;
        (listing.uid == peer.uid).then_some(&listing.entries)
    }

    /// Returns the domain of a peer. `None` if it has no DNS server, or if its domain is not known.
    fn domain_of(&self, peer: &Advertisement) -> Option<&str> {
        if peer.features.has(Features::DEFAULT_DOMAIN) {
            return Some(DEFAULT_DOMAIN);
        }
        self.listed_settings(peer)?.dns_domain.as_deref()
    }

    /// Returns this peer, and those to which links lead.
    fn reachable_peers(&self) -> impl Iterator<Item = &Advertisement> {
        self.topology.peers().filter(|peer| peer.reachable).map(|peer| peer.advertisement)
    }
}
