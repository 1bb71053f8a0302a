//! This peer's advertisement: when a new version is published, and what happens if another agent uses the same identity.
//!
//! Advertisements are ordered by their *UID*, which grows with each start of the agent, and then by their version.
//!
//! **Rate.** Each version is sent to all neighbours. If a full mesh of n peers starts at once, each peer gets n links within
//! a second. Without a limit, the peers would send n versions of n advertisements over n² links. So the first change is published
//! at once, and the next after a delay that grows with the number of links. A new number of free addresses waits longer.
//! In a large mesh, each version costs every peer a message and a signature. So new links wait for [`NEW_LINKS_INTERVAL`] there,
//! or for [`SPARE_LINKS_INTERVAL`].
//!
//! **Conflicts.** An advertisement with this peer's key that is newer than this peer's own has one of three sources:
//!
//! * *An earlier start of this agent,* if its store was restored from a backup. This peer takes a larger UID, which replaces
//!   that advertisement everywhere.
//! * *An invention of another peer.* Impossibly large numbers are ignored ([`peers::outranks`]). The neighbours prefer the
//!   advertisement that this peer sends them itself.
//! * *Another running agent with the same identity.* It answers each new UID with a larger one. After [`MAX_CONFLICTS`]
//!   within [`CONFLICT_WINDOW`], this peer stops and reports a duplicate identity. The *clone*, which is the agent that
//!   came later, has only new links and stops first: [`MAX_CLONE_CONFLICTS`]. Usually a neighbour of the original refuses the
//!   clone even sooner: [`OwnAdvertisement::note_duplicate`].

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_proto::PeerUid;
use weave_proto::codec::advertisement_text;
use weave_proto::peer::topology::MAX_ADVERTISED_LINKS;
use weave_proto::peer::{
    AdvertisedLink, Advertisement, AdvertisementSignature, Features, GossipVersion, Signer,
};

use crate::{Config, LocalInfo, peers};

/// The minimum interval between two versions, without links.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// The additional interval per link. With 200 links, this makes one version of about 8 KiB per second, to 200 neighbours.
const INTERVAL_PER_LINK: Duration = Duration::from_millis(5);
/// The minimum interval between two versions in a large mesh, if the second only adds links to those of the first.
const NEW_LINKS_INTERVAL: Duration = Duration::from_secs(2);
/// Replaces [`NEW_LINKS_INTERVAL`] if the new links lead only to peers that are reachable through others.
const SPARE_LINKS_INTERVAL: Duration = Duration::from_secs(15);
/// The minimum interval between two versions that differ only in the number of free addresses. Peers that need space compare
/// numbers that differ by thousands, so an old number is good enough.
const FREE_COUNT_INTERVAL: Duration = Duration::from_secs(5);
/// The number of conflicting advertisements that this peer answers. One answer replaces an old advertisement. More may be
/// needed if the old advertisement also arrives over longer paths.
const MAX_CONFLICTS: usize = 8;
/// Replaces [`MAX_CONFLICTS`] if all links are new, or a duplicate identity is reported. A clone must give up before the original.
const MAX_CLONE_CONFLICTS: usize = 4;
/// The time in which [`MAX_CONFLICTS`] are counted, and after which a reported duplicate identity expires.
const CONFLICT_WINDOW: Duration = Duration::from_secs(60);

/// What to do about a conflicting advertisement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConflictAction {
    /// Publish the own advertisement, which has a larger UID now.
    Publish,
    /// Report another running agent.
    GiveUp,
    Ignore,
}

#[derive(Debug)]
pub(crate) struct OwnAdvertisement {
    advertisement: Advertisement,
    pub(crate) signer: Arc<dyn Signer>,
    /// The address before any NAT, for the next version.
    pub(crate) local: Option<SocketAddr>,
    /// The features for the next version.
    pub(crate) features: Features,
    pub(crate) is_mesh_large: bool,
    /// Whether the advertisement lacks a link with a peer that may be unreachable without it.
    pub(crate) has_new_peer: bool,
    published: Option<Instant>,
    due: Option<Instant>,
    /// When this peer has answered conflicting advertisements, the oldest first.
    conflicts: VecDeque<Instant>,
    /// The text about another agent with this peer's identity, and when it expires.
    duplicate: Option<(String, Instant)>,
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
            is_mesh_large: false,
            has_new_peer: false,
            published: None,
            due: None,
            conflicts: VecDeque::new(),
            duplicate: None,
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

    /// Returns when the next version is due. `None` if nothing has changed.
    pub(crate) const fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Makes a new version if something has changed and the interval has passed. Returns whether it did.
    pub(crate) fn update(&mut self, info: &LocalInfo, mut links: Vec<AdvertisedLink>, now: Instant) -> bool {
        links.truncate(MAX_ADVERTISED_LINKS);
        self.due = None;
        let Some(interval) = self.interval(info, &links) else { return false };
        if let Some(published) = self.published
            && now < published + interval
        {
            self.due = Some(published + interval);
            return false;
        }
        self.advertisement.overlay = info.overlay;
        self.advertisement.free = info.free;
        self.advertisement.features = self.features;
        self.advertisement.links = links;
        self.advertisement.version.0 += 1;
        self.sign();
        self.published = Some(now);
        self.has_new_peer = false;
        true
    }

    /// Returns how long after the last version one with this content may follow. `None` if nothing has changed.
    fn interval(&self, info: &LocalInfo, links: &[AdvertisedLink]) -> Option<Duration> {
        let old = &self.advertisement;
        let shortest = MIN_INTERVAL + INTERVAL_PER_LINK * u32::try_from(links.len()).unwrap_or(u32::MAX);
        // Other peers need the node's address for their routes, and must soon know whether this peer can donate at all.
        if info.overlay != old.overlay || (info.free == 0) != (old.free == 0) || self.features != old.features
        {
            Some(shortest)
        } else if links != old.links {
            let only_adds =
                !old.links.is_empty() && old.links.iter().all(|it| links.binary_search(it).is_ok());
            let longer = if self.has_new_peer { NEW_LINKS_INTERVAL } else { SPARE_LINKS_INTERVAL };
            Some(if self.is_mesh_large && only_adds { longer } else { shortest })
        } else {
            (info.free != old.free).then_some(FREE_COUNT_INTERVAL)
        }
    }

    /// Handles an advertisement with this peer's key that another peer has sent. If it is newer than the own advertisement,
    /// the own advertisement gets a larger UID. `is_settled` is false if all links are new.
    pub(crate) fn on_conflicting_advertisement(
        &mut self,
        advertisement: &Advertisement,
        is_settled: bool,
        now: Instant,
    ) -> ConflictAction {
        if !peers::outranks(advertisement, &self.advertisement) {
            return ConflictAction::Ignore;
        }
        while self.conflicts.front().is_some_and(|&first| now >= first + CONFLICT_WINDOW) {
            self.conflicts.pop_front();
        }
        let may_be_clone = !is_settled || self.duplicate_holder(now).is_some();
        let limit = if may_be_clone { MAX_CLONE_CONFLICTS } else { MAX_CONFLICTS };
        if self.conflicts.len() >= limit {
            return ConflictAction::GiveUp;
        }
        self.conflicts.push_back(now);
        self.advertisement.uid = PeerUid(advertisement.uid.0.saturating_add(1));
        self.sign();
        ConflictAction::Publish
    }

    /// Notes that another agent has this peer's identity. Returns whether this was unknown.
    ///
    /// A refused agent connects again within [`CONFLICT_WINDOW`], so this is repeated while both run.
    pub(crate) fn note_duplicate(&mut self, text: String, now: Instant) -> bool {
        let is_new = self.duplicate_holder(now).is_none();
        self.duplicate = Some((text, now + CONFLICT_WINDOW));
        is_new
    }

    /// Returns a text for the operator if another agent has this peer's identity.
    pub(crate) fn duplicate_holder(&self, now: Instant) -> Option<&str> {
        let (text, until) = self.duplicate.as_ref()?;
        (now < *until).then_some(text)
    }

    pub(crate) fn duplicate_expires_at(&self) -> Option<Instant> {
        self.duplicate.as_ref().map(|(_, until)| *until)
    }

    /// Forgets the other agent if it has not been reported for [`CONFLICT_WINDOW`]. Returns whether it did.
    pub(crate) fn expire_duplicate(&mut self, now: Instant) -> bool {
        self.duplicate.take_if(|(_, until)| *until <= now).is_some()
    }
}

#[cfg(test)]
mod tests;
