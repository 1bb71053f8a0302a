//! This peer's advertisement, and when a new version of it is published.
//!
//! Advertisements are ordered by their *UID*, which grows with each start of the agent, and then by their
//! version.
//!
//! Each version is sent to all neighbours. If a full mesh of n peers starts at once, each peer gets n links
//! within a second. Without a limit, the peers would send n versions of n advertisements over n² links. So
//! the first change is published at once, and the next after a delay that grows with the number of links. A
//! new number of free addresses waits longer. In a large mesh, each version costs every peer a message and a
//! signature. So new links wait for [`NEW_LINKS_INTERVAL`] there, or for [`SPARE_LINKS_INTERVAL`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_proto::codec::advertisement_text;
use weave_proto::peer::topology::MAX_ADVERTISED_LINKS;
use weave_proto::peer::{
    AdvertisedLink, Advertisement, AdvertisementSignature, Features, GossipVersion, Signer,
};
use weave_proto::{PeerName, PeerUid};

use crate::{Config, LocalInfo};

/// The minimum interval between two versions, without links.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The additional interval per link. With 200 links, this makes one version of about 8 KiB per second, to 200
/// neighbours.
const INTERVAL_PER_LINK: Duration = Duration::from_millis(5);
/// The minimum interval between two versions in a large mesh, if the second only adds links to those of the
/// first.
const NEW_LINKS_INTERVAL: Duration = Duration::from_secs(2);
/// Replaces [`NEW_LINKS_INTERVAL`] if the new links lead only to peers that are reachable through others.
const SPARE_LINKS_INTERVAL: Duration = Duration::from_secs(15);
/// The minimum interval between two versions that differ only in the number of free addresses. Peers that
/// need space compare numbers that differ by thousands, so an old number is good enough.
const FREE_COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// What the mesh gains from the links that the advertisement lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NewLinks {
    /// They lead only to peers that are reachable through others.
    Spare,
    /// A peer may be unreachable without one of them.
    Needed,
}

/// The most urgent difference between the published version and the next one.
#[derive(Debug, Clone, Copy)]
enum Difference {
    /// The node's address, the features, or whether any address is free. Other peers need the address for
    /// their routes, and must soon know whether this peer can donate at all.
    Essentials,
    /// A link has gone or changed, or these are the first links.
    Links,
    AddedLinks,
    FreeCount,
}

#[derive(Debug)]
pub(crate) struct OwnAdvertisement {
    advertisement: Advertisement,
    signer: Arc<dyn Signer>,
    /// The address before any NAT, for the next version.
    local: Option<SocketAddr>,
    /// The features for the next version.
    features: Features,
    /// What other modules know about this peer, for the next version.
    info: LocalInfo,
    /// Whether the content may have changed since the last [`Self::update`].
    is_outdated: bool,
    is_mesh_large: bool,
    new_links: NewLinks,
    /// When the last version was published. `None` before the first change.
    published: Option<Instant>,
    /// When a change that has to wait may be published.
    due: Option<Instant>,
}

impl OwnAdvertisement {
    pub(crate) fn new(config: &Config) -> Self {
        let advertisement = Advertisement {
            name: config.name,
            key: config.key,
            uid: config.uid,
            version: GossipVersion(1),
            nickname: config.nickname.clone(),
            overlay: None,
            free: 0,
            features: config.features,
            links: Vec::new(),
            signature: None,
        };
        let mut own = Self {
            advertisement,
            signer: config.signer.clone(),
            local: None,
            features: config.features,
            info: LocalInfo { founders: config.founders, ..LocalInfo::default() },
            is_outdated: false,
            is_mesh_large: false,
            new_links: NewLinks::Spare,
            published: None,
            due: None,
        };
        own.sign();
        own
    }

    fn sign(&mut self) {
        let value = self.signer.sign(&advertisement_text(&self.advertisement, self.local)).into();
        self.advertisement.signature = Some(AdvertisementSignature { local: self.local, value });
    }

    pub(crate) const fn advertisement(&self) -> &Advertisement {
        &self.advertisement
    }

    pub(crate) fn signer(&self) -> &dyn Signer {
        self.signer.as_ref()
    }

    /// Returns the present features, which may not be published yet.
    pub(crate) const fn features(&self) -> Features {
        self.features
    }

    pub(crate) const fn set_features(&mut self, features: Features) {
        self.features = features;
        self.is_outdated = true;
    }

    pub(crate) fn set_info(&mut self, info: LocalInfo) {
        self.is_outdated |= info != self.info;
        self.info = info;
    }

    pub(crate) const fn set_mesh_large(&mut self, is_large: bool) {
        self.is_mesh_large = is_large;
    }

    /// Takes a larger UID at once, which replaces a conflicting advertisement.
    pub(crate) fn raise_uid(&mut self, uid: PeerUid) {
        self.advertisement.uid = uid;
        self.sign();
    }

    /// Notes the address from which this peer has dialled a new link, before any NAT. That alone makes no new
    /// version: the address is published with the next change, which normally is this link. An IPv4 address
    /// is not replaced by an IPv6 one: the advertisement has room for one, and behind NAT, other peers have
    /// no other way to learn the IPv4 address. `None` means that the address is unknown, and clears it.
    pub(crate) const fn on_dialled_from(&mut self, local: Option<SocketAddr>) {
        let would_lose_ipv4 =
            matches!((self.local, local), (Some(SocketAddr::V4(_)), Some(SocketAddr::V6(_))));
        if !would_lose_ipv4 {
            self.local = local;
        }
    }

    pub(crate) const fn local(&self) -> Option<SocketAddr> {
        self.local
    }

    pub(crate) const fn on_links_changed(&mut self) {
        self.is_outdated = true;
    }

    /// Publishes the new links sooner, because the mesh may need one of them to reach a peer.
    pub(crate) const fn mark_new_links_needed(&mut self) {
        self.new_links = NewLinks::Needed;
        self.is_outdated = true;
    }

    /// Returns whether a link with this peer is unpublished, and would wait as long as a spare one.
    pub(crate) fn delays_link_to(&self, peer: PeerName) -> bool {
        self.new_links == NewLinks::Spare && self.advertisement.links.iter().all(|link| link.peer != peer)
    }

    /// Returns whether to call [`Self::update`].
    pub(crate) fn needs_update(&self, now: Instant) -> bool {
        self.is_outdated || self.due.is_some_and(|at| at <= now)
    }

    /// Returns when the change is due that the last [`Self::update`] has held back, if any.
    pub(crate) const fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Makes a new version if something has changed and the interval has passed. Returns whether it did.
    /// `links` must be sorted by peer.
    pub(crate) fn update(&mut self, mut links: Vec<AdvertisedLink>, now: Instant) -> bool {
        // Other peers reject an advertisement with more links.
        links.truncate(MAX_ADVERTISED_LINKS);
        self.due = None;
        self.is_outdated = false;

        let Some(difference) = self.difference(&links) else { return false };
        let interval = self.interval(difference, links.len());
        if let Some(published) = self.published
            && now < published + interval
        {
            self.due = Some(published + interval);
            return false;
        }

        self.publish(links, now);
        true
    }

    fn publish(&mut self, links: Vec<AdvertisedLink>, now: Instant) {
        self.advertisement.overlay = self.info.overlay;
        self.advertisement.free = self.info.free;
        self.advertisement.features = self.features;
        self.advertisement.links = links;
        self.advertisement.version.0 += 1;
        self.sign();

        self.published = Some(now);
        self.new_links = NewLinks::Spare;
    }

    /// Compares the published version with one that has these links. `None` if nothing has changed.
    fn difference(&self, links: &[AdvertisedLink]) -> Option<Difference> {
        let old = &self.advertisement;
        let info = &self.info;
        let has_other_essentials = info.overlay != old.overlay
            || (info.free == 0) != (old.free == 0)
            || self.features != old.features;
        if has_other_essentials {
            return Some(Difference::Essentials);
        }
        if links == old.links {
            return if info.free == old.free { None } else { Some(Difference::FreeCount) };
        }

        // The first links are urgent, because no other peer can reach this one before they are published.
        let only_adds =
            !old.links.is_empty() && old.links.iter().all(|link| links.binary_search(link).is_ok());
        Some(if only_adds { Difference::AddedLinks } else { Difference::Links })
    }

    /// Returns how long after the last version one with this difference and so many links may follow.
    fn interval(&self, difference: Difference, links: usize) -> Duration {
        match difference {
            Difference::FreeCount => FREE_COUNT_INTERVAL,
            Difference::AddedLinks if self.is_mesh_large => match self.new_links {
                NewLinks::Needed => NEW_LINKS_INTERVAL,
                NewLinks::Spare => SPARE_LINKS_INTERVAL,
            },
            Difference::Essentials | Difference::Links | Difference::AddedLinks => {
                MIN_INTERVAL + INTERVAL_PER_LINK * u32::try_from(links).unwrap_or(u32::MAX)
            }
        }
    }
}

#[cfg(test)]
mod tests;
