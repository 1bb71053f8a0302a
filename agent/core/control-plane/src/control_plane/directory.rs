//! Replicates a directory: one signed listing per peer. [`Directories`](super::directories::Directories) has all of them.
//!
//! * **Publish.** A peer sends its new listing to all neighbours.
//! * **Announce.** Each of those sends only the listing's version to its other neighbours, as *news*. A peer
//!   that lacks this version requests the listing from the first neighbour that announces it.
//! * **Compare.** A new link gets all versions. At intervals, one neighbour gets a *summary*: a hash of all
//!   versions. If its own hash differs, it replies with its versions.
//!
//! The listings of containers are long, so a peer sends only their changes if the receiver has a recent version.
//!
//! The *owner* of a listing is the peer that signed it. A listing stays as long as the topology knows its
//! owner, because pods run on while their agent is down. An empty directory starts no exchange.

mod receive;
mod schedule;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::codec::listing_text;
use weave_proto::peer::directory::{Changes, Directory, ListedPeer, Listing};
use weave_proto::peer::{DirectoryMessage, GossipVersion, Signer, VersionStamp};
use weave_topology::{LinkId, Topology};

use self::schedule::{Comparison, Comparisons, NewsQueue, OwnListingTimer};
use super::replicated::{ListingError, Replicated};
use crate::Output;

/// The summary of a directory without listings.
const EMPTY_SUMMARY: u64 = 0;
/// The most entries of all other peers: two per pod of the largest Kubernetes cluster.
const MAX_ENTRIES: usize = 300_000;
/// How many earlier listings of each peer are kept, to send the changes since. They share most of their memory.
const MAX_EARLIER: usize = 4;

/// The parts of the control plane that a directory uses.
pub(super) struct Mesh<'a> {
    topology: &'a Topology,
    outputs: &'a mut VecDeque<Output>,
}

impl<'a> Mesh<'a> {
    pub(super) const fn new(topology: &'a Topology, outputs: &'a mut VecDeque<Output>) -> Self {
        Self { topology, outputs }
    }

    fn links(&self) -> Vec<LinkId> {
        self.topology.links().map(|(_, link)| link).collect()
    }

    /// Sends a message, unless the link has ended. Queued news and requests can outlast their link.
    fn send<C: Replicated>(&mut self, link: LinkId, message: DirectoryMessage<C>) {
        if self.topology.peer_of(link).is_some() {
            self.outputs.push_back(Output::Send { link, message: C::message(message) });
        }
    }
}

/// The listings, and what to exchange with the neighbours.
#[derive(Debug)]
pub(super) struct DirectoryState<C> {
    me: PeerName,
    signer: Arc<dyn Signer>,
    /// The newest listing of each peer, with that of this one.
    listings: Directory<C>,
    /// The listings before those, the oldest first. Empty in a directory without differences.
    earlier: BTreeMap<PeerName, Vec<Arc<Listing<C>>>>,
    /// The number of entries of other peers.
    others_entries: usize,
    /// What this peer lists. `None` until the agent knows it.
    own_entries: Option<C>,
    /// Whether other peers have a listing of an earlier run. Then an empty one must replace it.
    has_earlier_listing: bool,
    own_timer: OwnListingTimer,
    news: NewsQueue,
    comparisons: Comparisons,
    /// The links that have not got all versions yet.
    new_links: BTreeSet<LinkId>,
    /// The versions that neighbours have announced. Each is requested once its owner is known.
    wanted: BTreeMap<PeerName, Wanted>,
}

#[derive(Debug)]
struct Wanted {
    version: VersionStamp,
    announced_on: LinkId,
}

impl<C: Replicated> DirectoryState<C> {
    pub(super) fn new(me: PeerName, signer: Arc<dyn Signer>, now: Instant) -> Self {
        Self {
            me,
            signer,
            listings: Directory::new(),
            earlier: BTreeMap::new(),
            others_entries: 0,
            own_entries: None,
            has_earlier_listing: false,
            own_timer: OwnListingTimer::new(now),
            news: NewsQueue::new(now),
            comparisons: Comparisons::new(now),
            new_links: BTreeSet::new(),
            wanted: BTreeMap::new(),
        }
    }

    pub(super) fn add_link(&mut self, link: LinkId) {
        self.new_links.insert(link);
    }

    /// Forgets a closed link. If requests on it are open, the next summary is sent at once.
    pub(super) fn drop_link(&mut self, link: LinkId, now: Instant) {
        self.new_links.remove(&link);
        if self.wanted.values().any(|wanted| wanted.announced_on == link) {
            self.comparisons.make_due(now);
        }
    }

    /// Returns when to call [`Self::sync`].
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let summary = if self.is_used() { Some(self.comparisons.due()) } else { None };
        let timers = [summary, self.news.due(), self.own_timer.due()];
        timers.into_iter().flatten().min()
    }

    /// Returns when the own listing will be sent. `None` if it has not changed.
    pub(super) fn own_due(&self) -> Option<Instant> {
        self.own_timer.due()
    }

    /// Lets [`Self::sync`] send a changed own listing at once.
    pub(super) fn make_own_due(&mut self, now: Instant) {
        if self.own_due().is_some() {
            self.own_timer.on_sent(now);
            self.own_timer.on_new_listing();
        }
    }

    fn is_used(&self) -> bool {
        !self.wanted.is_empty() || self.versions().next().is_some()
    }

    /// Returns the versions of reachable peers. Neighbours may not know the others.
    fn versions(&self) -> impl Iterator<Item = VersionStamp> {
        self.listings
            .values()
            .filter(|peer| peer.unreachable_since.is_none())
            .map(|peer| peer.listing.stamp())
    }

    fn summary(&self) -> u64 {
        self.versions().map(|version| version.hash()).fold(EMPTY_SUMMARY, u64::wrapping_add)
    }

    fn lacks(&self, version: VersionStamp) -> bool {
        self.listings.get(&version.name).is_none_or(|peer| version > peer.listing.stamp())
    }

    /// Returns the peers that a neighbour has announced, and of which no listing has arrived yet.
    pub(super) fn awaited_owners(&self) -> BTreeSet<PeerName> {
        self.wanted.keys().copied().filter(|owner| !self.listings.contains_key(owner)).collect()
    }

    pub(super) const fn listings(&self) -> &Directory<C> {
        &self.listings
    }

    /// Returns what this peer lists. `None` until [`Self::set_own`].
    pub(super) const fn own(&self) -> Option<&C> {
        self.own_entries.as_ref()
    }

    /// Sets what this peer lists. It must be valid.
    pub(super) fn set_own(&mut self, mesh: &mut Mesh<'_>, entries: C) {
        let has_changed = self.own_entries.as_ref() != Some(&entries);
        self.own_entries = Some(entries);
        if C::REPORTS_OWN {
            self.renew_own_listing(mesh);
        } else if has_changed {
            self.own_timer.on_new_listing();
        }
    }

    /// Makes a new own listing if the entries or this peer's UID have changed.
    fn renew_own_listing(&mut self, mesh: &mut Mesh<'_>) {
        let uid = mesh.topology.own_advertisement().uid;
        let Some(entries) = &self.own_entries else { return };
        let last = self.listings.get(&self.me).map(|peer| &peer.listing);
        let is_current = match last {
            Some(last) => last.uid == uid && last.entries == *entries,
            None => *entries == C::default() && !self.has_earlier_listing,
        };
        if is_current {
            return;
        }

        let version = GossipVersion(last.map_or(1, |last| last.version.0 + 1));
        let signature =
            self.signer.sign(&listing_text(VersionStamp { name: self.me, uid, version }, entries));
        let listing = Arc::new(Listing { owner: self.me, uid, version, entries: entries.clone(), signature });
        self.own_timer.on_new_listing();
        self.store_and_report(mesh, self.me, Some(ListedPeer { listing, unreachable_since: None }));
    }

    /// Sends what is due: all versions on new links, the own listing, news, and a summary.
    pub(super) fn sync(&mut self, mesh: &mut Mesh<'_>, now: Instant) {
        self.send_versions_on_new_links(mesh);

        if self.comparisons.due() <= now {
            // This peer's UID may have changed since its last listing.
            self.renew_own_listing(mesh);
            self.send_summary(mesh);
            self.comparisons.restart_timer(now);
        }

        if self.own_timer.due().is_some_and(|due| due <= now) {
            self.renew_own_listing(mesh);
            self.own_timer.on_sent(now + C::PUBLISH_INTERVAL);
            let previous = self.earlier.get(&self.me).and_then(|earlier| earlier.last());
            if let Some(message) = self.listing_message(self.me, previous.map(|listing| listing.stamp())) {
                let topology = mesh.topology;
                for (peer, link) in topology.links() {
                    if topology.known_peer(peer).is_none_or(|peer| peer.features.has(C::FEATURES)) {
                        mesh.send(link, message.clone());
                    }
                }
            }
        }

        for (link, versions) in self.news.take_due(mesh.topology, now) {
            mesh.send::<C>(link, DirectoryMessage::News(versions.into_values().collect()));
        }
    }

    /// Sends all versions on the new links that are in use by now.
    fn send_versions_on_new_links(&mut self, mesh: &mut Mesh<'_>) {
        // This runs after each event, and listing the links allocates.
        if self.new_links.is_empty() {
            return;
        }
        for link in mesh.links() {
            let is_new = self.new_links.remove(&link);
            if is_new {
                self.send_versions(mesh, link);
            }
        }
    }

    /// Sends a summary, each time on the next link. Clears `wanted`, because the reply announces missing
    /// listings again.
    fn send_summary(&mut self, mesh: &mut Mesh<'_>) {
        if !self.is_used() {
            return;
        }
        if !self.wanted.is_empty() {
            self.comparisons.on_difference();
        }
        self.wanted.clear();

        let summary = self.summary();
        let Some(Comparison { link, with_versions }) = self.comparisons.begin(summary, mesh.topology) else {
            return;
        };
        mesh.send::<C>(link, DirectoryMessage::Summary(summary));
        if with_versions {
            self.send_versions(mesh, link);
        }
    }

    /// Returns an error if the owner has not signed a listing, or if the directory has no room for it.
    fn check(&self, mesh: &Mesh<'_>, listing: &Listing<C>) -> Result<(), ListingError> {
        let text = listing_text(listing.stamp(), &listing.entries);
        if !self.signer.verify(listing.owner, &text, &listing.signature) {
            return Err(ListingError::WrongSignature(C::KIND));
        }
        if mesh.topology.is_rival(listing.owner, listing.signature.key) {
            return Err(ListingError::RivalKey(C::KIND));
        }

        let replaced = self.listings.get(&listing.owner).map_or(0, |known| known.listing.entries.count());
        if self.others_entries - replaced + listing.entries.count() > MAX_ENTRIES {
            return Err(ListingError::TooMany(C::KIND));
        }
        Ok(())
    }

    /// Adds a listing that an earlier run has saved. Skips it if it is damaged, or if its owner is no longer
    /// known.
    pub(super) fn restore(&mut self, mesh: &mut Mesh<'_>, listing: Listing<C>, now: Instant) {
        let owner = listing.owner;
        if !self.is_listable(mesh, owner) {
            return;
        }
        if !listing.entries.is_valid() {
            tracing::debug!(%owner, "skipping a saved listing with invalid entries");
            return;
        }
        if let Err(error) = self.check(mesh, &listing) {
            tracing::debug!(%owner, %error, "skipping a saved listing");
            return;
        }
        let unreachable_since = self.unreachable_since(mesh, owner, now);
        self.store_and_report(
            mesh,
            owner,
            Some(ListedPeer { listing: Arc::new(listing), unreachable_since }),
        );
    }

    /// Updates the directory for a peer that may have become known, reachable, unreachable or forgotten.
    pub(super) fn update_peer(&mut self, mesh: &mut Mesh<'_>, peer: PeerName, now: Instant) {
        let is_listable = self.is_listable(mesh, peer);
        if is_listable && let Some(wanted) = self.wanted.get(&peer) {
            self.request(mesh, wanted.announced_on, vec![peer]);
        }
        if peer == self.me {
            return;
        }

        let Some(listed) = self.listings.get(&peer) else { return };
        let unreachable_since = self.unreachable_since(mesh, peer, now);
        if !is_listable {
            self.store_and_report(mesh, peer, None);
        } else if unreachable_since != listed.unreachable_since {
            let listing = Arc::clone(&listed.listing);
            self.store_and_report(mesh, peer, Some(ListedPeer { listing, unreachable_since }));
        }
    }

    fn unreachable_since(&self, mesh: &Mesh<'_>, peer: PeerName, now: Instant) -> Option<Instant> {
        if mesh.topology.is_reachable(peer) {
            return None;
        }
        let known = self.listings.get(&peer).and_then(|listed| listed.unreachable_since);
        Some(known.unwrap_or(now))
    }

    /// Returns whether the name belongs to another peer that is known.
    fn is_listable(&self, mesh: &Mesh<'_>, peer: PeerName) -> bool {
        peer != self.me && mesh.topology.known_peer(peer).is_some()
    }

    /// Replaces the listing of a peer, or removes it for `None`, and outputs the change.
    fn store_and_report(&mut self, mesh: &mut Mesh<'_>, peer: PeerName, listed: Option<ListedPeer<C>>) {
        if let Some(old) = self.listings.remove(&peer) {
            if peer != self.me {
                self.others_entries -= old.listing.entries.count();
            }
            match &listed {
                Some(new) if new.listing.stamp() != old.listing.stamp() => self.keep_earlier(old.listing),
                Some(_) => {}
                None => drop(self.earlier.remove(&peer)),
            }
        }
        if let Some(new) = &listed {
            if peer != self.me {
                self.others_entries += new.listing.entries.count();
            }
            self.listings.insert(peer, new.clone());
        }
        if peer != self.me || C::REPORTS_OWN {
            mesh.outputs.extend(C::output(peer, listed));
        }
    }

    fn send_versions(&self, mesh: &mut Mesh<'_>, link: LinkId) {
        let versions: Vec<_> = self.versions().collect();
        if !versions.is_empty() {
            mesh.send::<C>(link, DirectoryMessage::News(versions));
        }
    }

    fn keep_earlier(&mut self, listing: Arc<Listing<C>>) {
        if C::HAS_DIFFERENCES {
            let earlier = self.earlier.entry(listing.owner).or_default();
            earlier.push(listing);
            earlier.drain(..earlier.len().saturating_sub(MAX_EARLIER));
        }
    }

    /// Returns the message with a peer's listing, for a receiver that has the version `base`.
    fn listing_message(&self, owner: PeerName, base: Option<VersionStamp>) -> Option<DirectoryMessage<C>> {
        let listing = &self.listings.get(&owner)?.listing;
        let mut earlier = self.earlier.get(&owner).into_iter().flatten();
        Some(match earlier.find(|earlier| Some(earlier.stamp()) == base) {
            Some(base) => {
                let listing = listing.with_entries(listing.entries.difference_from(&base.entries));
                DirectoryMessage::Changes(Box::new(Changes { base: base.stamp(), listing }))
            }
            None => DirectoryMessage::Listing(Box::new(Listing::clone(listing))),
        })
    }

    /// Requests the listings of these peers, or their changes.
    fn request(&self, mesh: &mut Mesh<'_>, link: LinkId, mut owners: Vec<PeerName>) {
        let mut known = Vec::new();
        owners.retain(|owner| {
            let listed = self.listings.get(owner).filter(|_| C::HAS_DIFFERENCES);
            known.extend(listed.map(|listed| listed.listing.stamp()));
            listed.is_none()
        });
        if !owners.is_empty() {
            mesh.send::<C>(link, DirectoryMessage::Request(owners));
        }
        if !known.is_empty() {
            mesh.send::<C>(link, DirectoryMessage::ChangesRequest(known));
        }
    }
}
