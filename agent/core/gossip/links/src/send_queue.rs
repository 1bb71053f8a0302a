//! The messages that wait for one link. Their number is limited, and newer messages replace older ones.
//!
//! The event loop never waits for a peer. It adds messages here, and the link sends them as fast as the peer
//! reads. Most messages describe a complete state (see [`weave_proto::peer`]), so only the newest of each
//! kind must be sent.
//!
//! | message | kept | limit |
//! |---|---|---|
//! | `Members` | the newest of each variant | one of each |
//! | `Terms`, `VxlanSource`, `Handshake` | the newest of each | one of each |
//! | `Directed` | all, in order; a full queue drops the oldest | [`MAX_DIRECTED`] |
//! | `Routed` | all, in order; a full queue drops the oldest | [`MAX_ROUTED`] |
//! | `Ipam` | the newest | one |
//! | `Donations` | those since the last `Ipam`, in one message; a full list is dropped | [`MAX_DONATIONS`] |
//! | `PodAddresses` | all, in order; a full queue drops the oldest | [`MAX_ANNOUNCEMENTS`] |
//! | `Topology` | the newest advertisement of each peer | [`MAX_PEERS`] |
//! | `AdvertisementRequest` | each name once | [`MAX_PEERS`] |
//! | `News` | the last version of each peer | [`MAX_PEERS`] |
//! | `Digest`, `Summary` | the newest of each | one of each |
//! | `Directory`, `Containers`, `Labels`, `Settings` | the newest listing, changes and version of each peer, each request once, the newest summary | [`MAX_PEERS`] |
//! | `Query` | all, in order; a full queue drops the oldest | [`MAX_QUERY_BYTES`] |
//!
//! [`SendQueue::pop_next`] has the exact order of sending. Member lists come first, then requests that a pod
//! may wait for, the IPAM state, new pods, the topology, the directories, and queries of the operator.
//! `Directed` messages cannot block the others for long, because each is a reply or is repeated only after
//! seconds.
//!
//! A *link* is the control connection with one peer. A *donation* passes free addresses to another peer.
//! A *listing* is one peer's part of the directory. Donations, and the version numbers of advertisements and
//! listings, are *news*. A link can hold news back for a moment, so that one message carries more of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::{discriminant, take};

use weave_proto::peer::containers::ContainerListing;
use weave_proto::peer::directory::{Changes, DirectoryMessage, Entries, Listing};
use weave_proto::peer::exits::ExitListing;
use weave_proto::peer::ipam::{Donation, MAX_DONATIONS};
use weave_proto::peer::labels::NodeLabels;
use weave_proto::peer::settings::ListedSettings;
use weave_proto::peer::topology::MAX_ADVERTISEMENTS;
use weave_proto::peer::{
    Advertisement, Digest, EncryptionTerms, FrameUnicast, IpamState, IpamUnicast, MembersMessage,
    MeshHandshake, Message, PodAnnouncement, QueryStep, QueryUnicast, Summary, VersionStamp, VxlanSource,
};
use weave_proto::{PeerKey, PeerName};

/// Maximum number of waiting `Directed` messages. The allocator asks one peer at a time and repeats lost
/// requests, so only a peer that does not read reaches this limit.
pub(super) const MAX_DIRECTED: usize = 128;

/// Maximum number of waiting `Routed` messages. A handshake takes four, and starts again if one is lost.
pub(super) const MAX_ROUTED: usize = 128;

/// Maximum number of waiting `PodAddresses` messages. It is about as many as a peer accepts within a second.
pub(super) const MAX_ANNOUNCEMENTS: usize = 128;

/// Maximum memory for waiting `Query` messages, in bytes. One message takes up to 64 KiB. Lost messages are
/// repeated.
pub(super) const MAX_QUERY_BYTES: usize = 2 * 1024 * 1024;

/// Approximate number of links in the advertisements of one `Topology` message. With 28 bytes per link this
/// is a quarter of a megabyte. Urgent messages can be sent between two such messages.
const LINKS_PER_MESSAGE: usize = 8 * 1024;

/// Maximum number of peers whose advertisements wait for one link. It is more than a mesh has. If a slow
/// receiver misses advertisements, the exchange of digests finds them.
pub(super) const MAX_PEERS: usize = 2 * weave_proto::peer::MAX_PEERS;

/// Whether news may leave the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NewsPolicy {
    Send,
    HoldBack,
}

/// The messages that wait for one link.
#[derive(Debug, Default)]
pub struct SendQueue {
    members: VecDeque<MembersMessage>,
    terms: Option<EncryptionTerms>,
    vxlan_source: Option<VxlanSource>,
    /// A peer sends its next flight only after a reply, or when it has given up the last one.
    handshake: Option<MeshHandshake>,
    routed: VecDeque<FrameUnicast>,
    directed: VecDeque<IpamUnicast>,
    ipam: Option<Box<IpamState>>,
    donations: BTreeSet<Donation>,
    announcements: VecDeque<PodAnnouncement>,
    /// By name and key, so that both peers are reported if two keys have the same name.
    advertisements: BTreeMap<(PeerName, PeerKey), Advertisement>,
    versions: VersionQueue,
    digest: Option<Digest>,
    summary: Option<Summary>,
    directory: DirectoryQueue<Entries>,
    containers: DirectoryQueue<ContainerListing>,
    labels: DirectoryQueue<NodeLabels>,
    settings: DirectoryQueue<ListedSettings>,
    exits: DirectoryQueue<ExitListing>,
    queries: VecDeque<QueryUnicast>,
    /// Memory that `queries` take, in bytes.
    query_bytes: usize,
    dropped: u64,
}

impl SendQueue {
    /// Adds a message and drops those that it replaces. Ignores `Hello` and `Refusal`, which links send
    /// directly, and the kinds that are always inside `Routed`.
    pub fn push(&mut self, message: Message) {
        match message {
            Message::Directed(directed) => {
                self.dropped += push_limited(&mut self.directed, directed, MAX_DIRECTED);
            }
            Message::Routed(routed) => {
                self.dropped += push_limited(&mut self.routed, routed, MAX_ROUTED);
            }
            Message::PodAddresses(pods) => {
                self.dropped += push_limited(&mut self.announcements, pods, MAX_ANNOUNCEMENTS);
            }
            Message::Directory(message) => self.directory.push(message),
            Message::Containers(message) => self.containers.push(message),
            Message::Labels(message) => self.labels.push(message),
            Message::Settings(message) => self.settings.push(message),
            Message::Exits(message) => self.exits.push(message),
            Message::Members(message) => {
                self.members.retain(|queued| discriminant(queued) != discriminant(&message));
                self.members.push_back(message);
            }
            Message::Query(query) => self.push_query(query),
            Message::Terms(terms) => self.terms = Some(terms),
            Message::VxlanSource(source) => self.vxlan_source = Some(source),
            Message::Handshake(handshake) => self.handshake = Some(handshake),
            Message::Ipam(state) => {
                // The complete state includes all earlier donations.
                self.ipam = Some(state);
                self.donations.clear();
            }
            Message::Donations(donations) => self.push_donations(donations),
            Message::Topology(list) => {
                for advertisement in list {
                    self.push_advertisement(advertisement);
                }
            }
            Message::AdvertisementRequest(names) => self.versions.push_request(names),
            Message::News(stamps) => self.versions.push_news(stamps),
            Message::Summary(summary) => self.summary = Some(summary),
            Message::Digest(digest) => self.digest = Some(digest),
            Message::Hello(_)
            | Message::Refusal(_)
            | Message::Offer(_)
            | Message::Introduction(_)
            | Message::Reachability(_)
            | Message::Admission(_)
            | Message::RosterCheck(_) => {}
        }
    }

    /// Removes and returns the next message, which may be news.
    pub fn pop(&mut self) -> Option<Message> {
        self.pop_next(NewsPolicy::Send)
    }

    pub(super) fn has_news(&self) -> bool {
        !self.donations.is_empty()
            || !self.versions.news.is_empty()
            || !self.directory.versions.news.is_empty()
            || !self.containers.versions.news.is_empty()
            || !self.labels.versions.news.is_empty()
            || !self.settings.versions.news.is_empty()
            || !self.exits.versions.news.is_empty()
    }

    /// Removes and returns the most urgent message, skipping news that are held back.
    pub(super) fn pop_next(&mut self, policy: NewsPolicy) -> Option<Message> {
        let members = self.members.pop_front().map(Message::Members);
        members
            .or_else(|| self.terms.take().map(Message::Terms))
            .or_else(|| self.vxlan_source.take().map(Message::VxlanSource))
            .or_else(|| self.handshake.take().map(Message::Handshake))
            .or_else(|| self.directed.pop_front().map(Message::Directed))
            .or_else(|| self.routed.pop_front().map(Message::Routed))
            .or_else(|| self.ipam.take().map(Message::Ipam))
            .or_else(|| self.pop_donations(policy).map(Message::Donations))
            .or_else(|| self.announcements.pop_front().map(Message::PodAddresses))
            .or_else(|| self.pop_advertisements().map(Message::Topology))
            .or_else(|| self.versions.pop_request().map(Message::AdvertisementRequest))
            .or_else(|| self.versions.pop_news(policy).map(Message::News))
            .or_else(|| self.digest.take().map(Message::Digest))
            .or_else(|| self.summary.take().map(Message::Summary))
            .or_else(|| self.settings.pop(policy).map(Message::Settings))
            .or_else(|| self.exits.pop(policy).map(Message::Exits))
            .or_else(|| self.containers.pop(policy).map(Message::Containers))
            .or_else(|| self.labels.pop(policy).map(Message::Labels))
            .or_else(|| self.directory.pop(policy).map(Message::Directory))
            .or_else(|| self.pop_query().map(Message::Query))
    }

    /// Returns how many waiting messages were dropped to make room. Entries beyond [`MAX_PEERS`] are never
    /// queued, and do not count.
    pub(super) const fn dropped(&self) -> u64 {
        self.dropped
    }

    fn push_donations(&mut self, donations: Vec<Donation>) {
        // All must fit into one message. The complete IPAM state also has the dropped ones.
        if self.donations.len() + donations.len() > MAX_DONATIONS {
            self.donations.clear();
            self.dropped += 1;
        }
        self.donations.extend(donations);
    }

    fn pop_donations(&mut self, policy: NewsPolicy) -> Option<Vec<Donation>> {
        // Donations must precede announcements of new pods. Without the donation, the receiver may think that
        // another peer owns the pod's address, and ignore the pod.
        let is_due = policy == NewsPolicy::Send || !self.announcements.is_empty();
        if !is_due || self.donations.is_empty() {
            return None;
        }
        Some(take(&mut self.donations).into_iter().collect())
    }

    /// Adds a query, and drops the oldest until all fit.
    fn push_query(&mut self, query: QueryUnicast) {
        self.query_bytes += query_len(&query);
        self.queries.push_back(query);
        while self.query_bytes > MAX_QUERY_BYTES {
            let Some(_oldest) = self.pop_query() else { break };
            self.dropped += 1;
        }
    }

    fn pop_query(&mut self) -> Option<QueryUnicast> {
        let query = self.queries.pop_front()?;
        self.query_bytes -= query_len(&query);
        Some(query)
    }

    fn push_advertisement(&mut self, advertisement: Advertisement) {
        let key = (advertisement.name, advertisement.key);
        let is_accepted = match self.advertisements.get(&key) {
            Some(queued) => queued.stamp() <= advertisement.stamp(),
            None => self.advertisements.len() < MAX_PEERS,
        };
        if is_accepted {
            self.advertisements.insert(key, advertisement);
        }
    }

    /// Removes the first advertisements, as many as fit into one message, but at least one.
    fn pop_advertisements(&mut self) -> Option<Vec<Advertisement>> {
        let mut advertisements: Vec<Advertisement> = Vec::new();
        let mut links = 0;
        while let Some(next) = self.advertisements.first_entry() {
            links += next.get().links.len();
            let is_full = advertisements.len() == MAX_ADVERTISEMENTS || links > LINKS_PER_MESSAGE;
            if is_full && !advertisements.is_empty() {
                break;
            }
            advertisements.push(next.remove());
        }
        if advertisements.is_empty() { None } else { Some(advertisements) }
    }
}

/// The waiting requests and news, either about advertisements or about listings.
#[derive(Debug, Default)]
struct VersionQueue {
    requested: BTreeSet<PeerName>,
    news: BTreeMap<PeerName, VersionStamp>,
}

impl VersionQueue {
    /// Adds as many names as there is room for, so the set never exceeds [`MAX_PEERS`].
    fn push_request(&mut self, names: Vec<PeerName>) {
        for name in names {
            if self.requested.len() < MAX_PEERS {
                self.requested.insert(name);
            }
        }
    }

    /// Replaces the stamps of known peers, and adds those of others up to [`MAX_PEERS`].
    fn push_news(&mut self, stamps: Vec<VersionStamp>) {
        for stamp in stamps {
            insert_limited(&mut self.news, stamp.name, stamp);
        }
    }

    fn pop_request(&mut self) -> Option<Vec<PeerName>> {
        if self.requested.is_empty() {
            return None;
        }
        Some(take(&mut self.requested).into_iter().collect())
    }

    fn pop_news(&mut self, policy: NewsPolicy) -> Option<Vec<VersionStamp>> {
        if policy == NewsPolicy::HoldBack || self.news.is_empty() {
            return None;
        }
        Some(take(&mut self.news).into_values().collect())
    }
}

/// The waiting messages about a directory.
#[derive(Debug, Default)]
struct DirectoryQueue<C> {
    listings: BTreeMap<PeerName, Box<Listing<C>>>,
    /// If these replace unsent ones, the receiver lacks their base, and requests what it needs.
    changes: BTreeMap<PeerName, Box<Changes<C>>>,
    requested_changes: BTreeMap<PeerName, VersionStamp>,
    versions: VersionQueue,
    summary: Option<u64>,
}

impl<C> DirectoryQueue<C> {
    fn push(&mut self, message: DirectoryMessage<C>) {
        match message {
            DirectoryMessage::Listing(listing) => insert_limited(&mut self.listings, listing.owner, listing),
            DirectoryMessage::Changes(changes) => {
                insert_limited(&mut self.changes, changes.listing.owner, changes)
            }
            DirectoryMessage::ChangesRequest(stamps) => {
                for stamp in stamps {
                    insert_limited(&mut self.requested_changes, stamp.name, stamp);
                }
            }
            DirectoryMessage::Request(names) => self.versions.push_request(names),
            DirectoryMessage::News(stamps) => self.versions.push_news(stamps),
            DirectoryMessage::Summary(hash) => self.summary = Some(hash),
        }
    }

    fn pop(&mut self, policy: NewsPolicy) -> Option<DirectoryMessage<C>> {
        let request = self.versions.pop_request().map(DirectoryMessage::Request);
        request
            .or_else(|| {
                let stamps = Vec::from_iter(take(&mut self.requested_changes).into_values());
                (!stamps.is_empty()).then_some(DirectoryMessage::ChangesRequest(stamps))
            })
            .or_else(|| self.listings.pop_first().map(|(_, listing)| DirectoryMessage::Listing(listing)))
            .or_else(|| self.changes.pop_first().map(|(_, changes)| DirectoryMessage::Changes(changes)))
            .or_else(|| self.versions.pop_news(policy).map(DirectoryMessage::News))
            .or_else(|| self.summary.take().map(DirectoryMessage::Summary))
    }
}

/// Replaces the value of a peer, or adds it if the map has fewer than [`MAX_PEERS`].
fn insert_limited<T>(map: &mut BTreeMap<PeerName, T>, peer: PeerName, value: T) {
    if map.len() < MAX_PEERS || map.contains_key(&peer) {
        map.insert(peer, value);
    }
}

/// Returns the memory that a query takes, in bytes.
const fn query_len(query: &QueryUnicast) -> usize {
    let content = match &query.body.step {
        QueryStep::Ask(text) | QueryStep::Failed(text) => text.len(),
        QueryStep::Part { bytes, .. } => bytes.len(),
        QueryStep::Fetch(_) | QueryStep::End | QueryStep::Accepted => 0,
    };
    size_of::<QueryUnicast>() + content
}

/// Adds a message to the end of a queue. Returns how many it has dropped from the front, 0 or 1.
fn push_limited<T>(queue: &mut VecDeque<T>, message: T, max: usize) -> u64 {
    let dropped = if queue.len() == max { queue.pop_front() } else { None };
    queue.push_back(message);
    u64::from(dropped.is_some())
}

#[cfg(test)]
mod tests;
