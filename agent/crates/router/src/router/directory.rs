//! Replicates the directory: one signed listing per peer, with its DNS names and multicast groups.
//!
//! * **Publish.** A peer sends its new listing to all neighbours.
//! * **Announce.** Each of those sends only the listing's version to its other neighbours, as *news*. A peer that lacks this
//!   version requests the listing from the first neighbour that announces it.
//! * **Compare.** A new link gets all versions. At intervals, one neighbour gets a *summary*: a hash of all versions. If its
//!   own hash differs, it replies with its versions.
//!
//! The *owner* of a listing is the peer that signed it. A listing stays as long as the topology knows its owner, because pods
//! run on while their agent is down. A mesh without names and groups sends none of these messages.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::codec::listing_text;
use weave_proto::peer::directory::{Directory, Entries, ListedPeer, Listing};
use weave_proto::peer::{DirectoryMessage, GossipVersion, MAX_PEERS, Message, Signer, VersionStamp};
use weave_topology::LinkId;

use super::Router;
use crate::Output;

/// The minimum interval between two listings that a peer sends. All containers that start in this time share the next one.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum interval between two announcements in a large mesh. So one message announces the listings of many nodes.
const LARGE_NEWS_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between two summaries. Links are reliable, so listings are rarely lost.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);
/// After every so many summaries, the neighbour also gets all versions, because different versions can have the same summary.
const SUMMARIES_PER_LIST: u32 = 60;
/// The most names and groups of all other peers: two per pod of the largest Kubernetes cluster.
const MAX_ENTRIES: usize = 300_000;
/// The most announced listings that are awaited: those of a whole mesh, and as many that a neighbour invents.
const MAX_WANTED: usize = 2 * MAX_PEERS;

/// The listings, and what to exchange with the neighbours.
#[derive(Debug)]
pub(crate) struct DirectoryState {
    signer: Arc<dyn Signer>,
    /// The newest listing of each peer, with that of this one.
    listings: Directory,
    /// The number of names and groups of other peers.
    others_entries: usize,
    /// What this peer lists. `None` until the agent knows it.
    own_entries: Option<Entries>,
    /// Whether other peers have a listing of an earlier run. Then an empty one must replace it.
    has_earlier_listing: bool,
    /// Whether the neighbours lack the newest own listing.
    is_own_unsent: bool,
    next_send: Instant,
    next_summary: Instant,
    /// The versions to announce on each link.
    news: BTreeMap<LinkId, BTreeMap<PeerName, VersionStamp>>,
    next_news: Instant,
    /// The link that got the last summary.
    last_compared: Option<LinkId>,
    sent_summaries: u32,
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

impl DirectoryState {
    pub(crate) fn new(signer: Arc<dyn Signer>, now: Instant) -> Self {
        Self {
            signer,
            listings: Directory::new(),
            others_entries: 0,
            own_entries: None,
            has_earlier_listing: false,
            is_own_unsent: false,
            next_send: now,
            next_summary: now + SUMMARY_INTERVAL,
            news: BTreeMap::new(),
            next_news: now,
            last_compared: None,
            sent_summaries: 0,
            new_links: BTreeSet::new(),
            wanted: BTreeMap::new(),
        }
    }

    pub(crate) fn add_link(&mut self, link: LinkId) {
        self.new_links.insert(link);
    }

    /// Forgets a closed link. If requests on it are open, the next summary is sent at once.
    pub(crate) fn drop_link(&mut self, link: LinkId, now: Instant) {
        self.new_links.remove(&link);
        if self.wanted.values().any(|wanted| wanted.announced_on == link) {
            self.next_summary = now;
        }
    }

    /// Returns when to call [`Router::sync_directory`].
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let summary = self.is_used().then_some(self.next_summary);
        let news = (!self.news.is_empty()).then_some(self.next_news);
        [summary, news, self.is_own_unsent.then_some(self.next_send)].into_iter().flatten().min()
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
        self.versions().map(|version| version.hash()).fold(0, u64::wrapping_add)
    }

    fn lacks(&self, version: VersionStamp) -> bool {
        self.listings.get(&version.name).is_none_or(|peer| version > peer.listing.stamp())
    }
}

impl Router {
    /// Sets the names and groups of this node. They must be [valid](Entries::is_valid).
    pub fn set_entries(&mut self, entries: Entries, now: Instant) {
        self.directory.own_entries = Some(entries);
        self.sign_listing();
        self.run_until_idle(now);
    }

    /// Makes a new own listing if the entries or this peer's UID have changed.
    fn sign_listing(&mut self) {
        let (state, uid) = (&mut self.directory, self.topology.own_advertisement().uid);
        let Some(entries) = &state.own_entries else { return };
        let last = state.listings.get(&self.me).map(|peer| &peer.listing);
        let is_current = match last {
            Some(last) => (last.uid, &last.entries) == (uid, entries),
            None => *entries == Entries::default() && !state.has_earlier_listing,
        };
        if is_current {
            return;
        }
        let version = GossipVersion(last.map_or(1, |last| last.version.0 + 1));
        let signature =
            state.signer.sign(&listing_text(VersionStamp { name: self.me, uid, version }, entries));
        let listing = Arc::new(Listing { owner: self.me, uid, version, entries: entries.clone(), signature });
        state.is_own_unsent = true;
        self.set_listed(self.me, Some(ListedPeer { listing, unreachable_since: None }));
    }

    /// Sends what is due: all versions on new links, the own listing, news, and a summary.
    pub(super) fn sync_directory(&mut self, now: Instant) {
        if !self.directory.new_links.is_empty() {
            for link in self.all_links() {
                if self.directory.new_links.remove(&link) {
                    self.send_versions(link);
                }
            }
        }
        if self.directory.next_summary <= now {
            self.sign_listing();
            self.send_summary();
            self.directory.next_summary = now + SUMMARY_INTERVAL;
        }
        if self.directory.is_own_unsent && self.directory.next_send <= now {
            self.directory.is_own_unsent = false;
            self.directory.next_send = now + PUBLISH_INTERVAL;
            self.all_links().into_iter().for_each(|link| self.send_listing(link, self.me));
        }
        if !self.directory.news.is_empty() && self.directory.next_news <= now {
            self.directory.next_news = if self.topology.is_large() { now + LARGE_NEWS_INTERVAL } else { now };
            for (link, versions) in std::mem::take(&mut self.directory.news) {
                self.send_directory(link, DirectoryMessage::News(versions.into_values().collect()));
            }
        }
    }

    /// Sends a summary, each time on the next link. Clears `wanted`, because the reply announces missing listings again.
    fn send_summary(&mut self) {
        if !self.directory.is_used() {
            return;
        }
        self.directory.wanted.clear();
        let links = BTreeSet::from_iter(self.all_links());
        let later = links.iter().find(|&&link| Some(link) > self.directory.last_compared);
        self.directory.last_compared = later.or_else(|| links.first()).copied();
        let Some(link) = self.directory.last_compared else { return };
        self.send_directory(link, DirectoryMessage::Summary(self.directory.summary()));
        self.directory.sent_summaries += 1;
        if self.directory.sent_summaries.is_multiple_of(SUMMARIES_PER_LIST) {
            self.send_versions(link);
        }
    }

    pub(super) fn on_directory(
        &mut self,
        link: LinkId,
        from: PeerName,
        message: DirectoryMessage,
        now: Instant,
    ) {
        match message {
            DirectoryMessage::Listing(listing) if self.is_known_other(listing.owner) => {
                let result = self.on_listing(from, *listing, now);
                self.count_rejected(from, result);
            }
            // The owner is not known yet. Its listing is requested again when it is.
            DirectoryMessage::Listing(listing) => self.on_news(link, &[listing.stamp()]),
            DirectoryMessage::News(versions) => self.on_news(link, &versions),
            DirectoryMessage::Request(owners) => {
                BTreeSet::from_iter(owners).into_iter().for_each(|owner| self.send_listing(link, owner));
            }
            DirectoryMessage::Summary(hash) if hash == self.directory.summary() => {}
            DirectoryMessage::Summary(_) if self.directory.versions().next().is_some() => {
                self.send_versions(link)
            }
            // This peer has no versions to reply with, and starts no comparison itself. Its empty summary makes the neighbour
            // send all versions.
            DirectoryMessage::Summary(_) => self.send_directory(link, DirectoryMessage::Summary(0)),
        }
    }

    /// Notes the announced versions that this peer lacks, and requests those whose owners it knows.
    fn on_news(&mut self, link: LinkId, versions: &[VersionStamp]) {
        let mut requests = Vec::new();
        for &version in versions {
            let state = &mut self.directory;
            if version.name == self.me {
                state.has_earlier_listing = true;
                continue;
            }
            let is_new = match state.wanted.get(&version.name) {
                Some(wanted) => version > wanted.version,
                None => state.wanted.len() < MAX_WANTED,
            };
            if is_new && state.lacks(version) {
                state.wanted.insert(version.name, Wanted { version, announced_on: link });
                if self.is_known_other(version.name) {
                    requests.push(version.name);
                }
            }
        }
        if !requests.is_empty() {
            self.send_directory(link, DirectoryMessage::Request(requests));
        }
        self.sign_listing();
    }

    fn on_listing(&mut self, from: PeerName, listing: Listing, now: Instant) -> Result<(), &'static str> {
        let (state, owner, version) = (&mut self.directory, listing.owner, listing.stamp());
        if !state.lacks(version) {
            return Ok(());
        }
        if !state.signer.verify(owner, &listing_text(version, &listing.entries), &listing.signature) {
            return Err("a listing of names and groups has a wrong signature");
        }
        if self.topology.is_rival(owner, listing.signature.key) {
            return Err("a listing of names and groups is signed with another key than its peer's");
        }
        let replaced = state.listings.get(&owner).map_or(0, |known| known.listing.entries.count());
        if state.others_entries - replaced + listing.entries.count() > MAX_ENTRIES {
            return Err("the mesh has too many names and multicast groups");
        }
        let unreachable_since = self.unreachable_since(owner, now);
        if self.directory.wanted.get(&owner).is_some_and(|wanted| wanted.version <= version) {
            self.directory.wanted.remove(&owner);
        }
        self.set_listed(owner, Some(ListedPeer { listing: Arc::new(listing), unreachable_since }));
        // Skip the owner's neighbours, which get the listing from the owner. Do not skip those of `from`: it may have left
        // some of them out.
        let sender = self.topology.link_to(from).map(|(link, _)| link);
        for link in self.topology.uninformed_links(&[owner]) {
            if Some(link) != sender {
                self.directory.news.entry(link).or_default().insert(owner, version);
            }
        }
        Ok(())
    }

    /// Updates the directory for a peer that may have become known, reachable, unreachable or forgotten.
    pub(super) fn update_listed_peer(&mut self, peer: PeerName, now: Instant) {
        let is_known = self.is_known_other(peer);
        if is_known && let Some(wanted) = self.directory.wanted.get(&peer) {
            self.send_directory(wanted.announced_on, DirectoryMessage::Request(vec![peer]));
        }
        let Some(listed) = self.directory.listings.get(&peer).filter(|_| peer != self.me) else { return };
        let unreachable_since = self.unreachable_since(peer, now);
        if !is_known {
            self.set_listed(peer, None);
        } else if unreachable_since != listed.unreachable_since {
            let listing = Arc::clone(&listed.listing);
            self.set_listed(peer, Some(ListedPeer { listing, unreachable_since }));
        }
    }

    fn unreachable_since(&self, peer: PeerName, now: Instant) -> Option<Instant> {
        let known = self.directory.listings.get(&peer).and_then(|listed| listed.unreachable_since);
        (!self.topology.is_reachable(peer)).then(|| known.unwrap_or(now))
    }

    fn is_known_other(&self, peer: PeerName) -> bool {
        peer != self.me && self.topology.known_peer(peer).is_some()
    }

    fn set_listed(&mut self, peer: PeerName, listed: Option<ListedPeer>) {
        let state = &mut self.directory;
        let count = |listed: Option<&ListedPeer>| listed.map_or(0, |it| it.listing.entries.count());
        let old = state.listings.remove(&peer);
        if peer != self.me {
            state.others_entries = state.others_entries + count(listed.as_ref()) - count(old.as_ref());
        }
        state.listings.extend(listed.clone().map(|listed| (peer, listed)));
        self.outputs.push_back(Output::Listed(peer, listed));
    }

    fn send_versions(&mut self, link: LinkId) {
        let versions: Vec<_> = self.directory.versions().collect();
        if !versions.is_empty() {
            self.send_directory(link, DirectoryMessage::News(versions));
        }
    }

    fn send_listing(&mut self, link: LinkId, owner: PeerName) {
        if let Some(listed) = self.directory.listings.get(&owner) {
            self.send_directory(link, DirectoryMessage::Listing(Box::new(Listing::clone(&listed.listing))));
        }
    }

    fn send_directory(&mut self, link: LinkId, message: DirectoryMessage) {
        self.send_on_link(link, Message::Directory(message));
    }
}
