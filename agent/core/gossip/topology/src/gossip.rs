//! Selects the advertisements and digests to send on each link.
//!
//! A *link* is the control connection to a neighbour. A peer's *advertisement* says who it is, and to whom it
//! has links. Once all advertisements have spread, each peer knows the whole mesh.
//!
//! * **Publish.** A new version of this peer's advertisement is sent to all neighbours at once.
//! * **Announce.** When another peer's new advertisement arrives, this peer sends its neighbours only the
//!   version, as *news*. A peer requests the advertisement from the first neighbour that announces it, and so
//!   receives it once. Neighbours of the advertisement's author or sender get no news, because those two
//!   inform them. So a full mesh needs no news at all.
//! * **Compare.** On each new link, a peer sends a [`Digest`] of the versions that it has. The receiver sends
//!   its newer advertisements and requests the older ones. So one exchange makes both peers equal. At
//!   intervals, a *summary*, which is a hash of the digest, checks that they still are.

mod digests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use rand::Rng;
use rand::seq::IteratorRandom;
use weave_proto::PeerName;
use weave_proto::peer::{Advertisement, Digest, Message, VersionStamp};

pub(crate) use self::digests::{compare, digest, summary};
use crate::backoff::with_jitter;
use crate::peers::MAX_REPORTED;
use crate::{LinkId, Output};

/// The interval between two rounds of comparisons. Links are reliable, so advertisements are rarely lost.
const ROUND_INTERVAL: Duration = Duration::from_secs(10);

/// Once in this many rounds, one neighbour gets a whole digest. A summary adds up hashes that are almost
/// linear in the version, so the differences of two advertisements can cancel out. The hash cannot be
/// improved, because it is part of the wire format.
const ROUNDS_PER_DIGEST: u32 = 60;

/// The minimum interval between two announcements. While many peers join, one message announces many of them.
const NEWS_INTERVAL: Duration = Duration::from_millis(20);
/// The minimum interval in a large mesh. Its routes have few hops, so the delays add up to little.
const LARGE_NEWS_INTERVAL: Duration = Duration::from_millis(200);

/// How long an open request holds back others for the same advertisement. No timer repeats it: a later
/// announcement does, or else a comparison finds the gap.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns how many neighbours get a summary in each round. It grows with the logarithm of their number. So a
/// difference is found within a few rounds in a mesh of any size.
pub(crate) const fn fan_out(neighbours: usize) -> usize {
    if neighbours == 0 { 0 } else { 1 + neighbours.ilog2() as usize / 2 }
}

/// An advertisement that was requested because of an announcement.
#[derive(Debug)]
struct Request {
    version: VersionStamp,
    at: Instant,
    /// The links on which it was announced. It was requested on the first.
    announcers: Vec<LinkId>,
}

/// The advertisements and digests that wait to be sent.
#[derive(Debug)]
pub(crate) struct Gossip {
    /// The peers whose advertisements to send on each link.
    advertisements: BTreeMap<LinkId, BTreeSet<PeerName>>,
    /// The peers whose versions to announce on each link.
    news: BTreeMap<LinkId, BTreeSet<PeerName>>,
    /// The peers whose advertisements to request on each link.
    wanted: BTreeMap<LinkId, Vec<PeerName>>,
    /// The links on which to send a digest.
    digests: BTreeSet<LinkId>,
    /// The links on which to send a summary.
    summaries: BTreeSet<LinkId>,
    /// The requests that have no response yet.
    requests: BTreeMap<PeerName, Request>,
    is_mesh_large: bool,
    next_news: Instant,
    next_round: Instant,
    rounds: u32,
}

impl Gossip {
    pub(crate) fn new(rng: &mut impl Rng, now: Instant) -> Self {
        Self {
            advertisements: BTreeMap::new(),
            news: BTreeMap::new(),
            wanted: BTreeMap::new(),
            digests: BTreeSet::new(),
            summaries: BTreeSet::new(),
            requests: BTreeMap::new(),
            is_mesh_large: false,
            next_news: now,
            next_round: now + with_jitter(ROUND_INTERVAL, rng),
            rounds: 0,
        }
    }

    pub(crate) const fn set_mesh_large(&mut self, is_large: bool) {
        self.is_mesh_large = is_large;
    }

    /// Informs a neighbour of another peer's new advertisement.
    pub(crate) fn queue_news(&mut self, link: LinkId, about: PeerName) {
        self.news.entry(link).or_default().insert(about);
    }

    /// Handles the announcement of an advertisement that this peer lacks.
    pub(crate) fn on_news(&mut self, link: LinkId, version: VersionStamp, now: Instant) {
        if let Some(open) = self.requests.get_mut(&version.name)
            && open.version == version
            && now < open.at + REQUEST_TIMEOUT
        {
            if !open.announcers.contains(&link) {
                open.announcers.push(link);
            }
            return;
        }

        self.wanted.entry(link).or_default().push(version.name);
        // A neighbour may announce invented peers, so the table is bounded. A request that does not fit is
        // still sent, but is not repeated on another link.
        if self.requests.len() < MAX_REPORTED {
            self.requests.insert(version.name, Request { version, at: now, announcers: vec![link] });
        }
    }

    /// Ends the request for a peer's advertisement, whichever version has arrived. Returns the links whose
    /// neighbours have announced exactly this version.
    pub(crate) fn end_request(&mut self, version: VersionStamp) -> Vec<LinkId> {
        match self.requests.remove(&version.name) {
            Some(request) if request.version == version => request.announcers,
            Some(_) | None => Vec::new(),
        }
    }

    pub(crate) fn queue_advertisement(&mut self, link: LinkId, about: PeerName) {
        self.advertisements.entry(link).or_default().insert(about);
    }

    pub(crate) fn queue_digest(&mut self, link: LinkId) {
        self.digests.insert(link);
    }

    /// Drops all that is queued for a link that has ended, and moves its open requests to other neighbours.
    pub(crate) fn drop_link(&mut self, link: LinkId) {
        self.advertisements.remove(&link);
        self.news.remove(&link);
        self.wanted.remove(&link);
        self.digests.remove(&link);
        self.summaries.remove(&link);
        for name in self.requests.keys().copied().collect::<Vec<_>>() {
            self.ask_next_announcer(name, link);
        }
    }

    /// Notes that the advertisement of `name` will not arrive on `link`. If it was requested there, requests
    /// it from the next neighbour that has announced it.
    pub(crate) fn ask_next_announcer(&mut self, name: PeerName, link: LinkId) {
        let Some(Request { announcers, .. }) = self.requests.get_mut(&name) else { return };
        let was_asked = announcers.first() == Some(&link);
        announcers.retain(|other| *other != link);
        match announcers.first() {
            Some(&next) if was_asked => self.wanted.entry(next).or_default().push(name),
            Some(_) => {}
            None => {
                self.requests.remove(&name);
            }
        }
    }

    /// Returns when to call [`Self::flush`] for announcements that wait.
    pub(crate) fn news_due(&self) -> Option<Instant> {
        if self.news.is_empty() {
            return None;
        }
        Some(self.next_news)
    }

    /// Returns when to call [`Self::start_round`].
    pub(crate) const fn next_round(&self) -> Instant {
        self.next_round
    }

    /// Queues summaries for some of the links in use, and digests for all `pending` ones, whose other end has
    /// sent nothing yet. Once in [`ROUNDS_PER_DIGEST`] rounds, a link in use gets a digest too.
    pub(crate) fn start_round(
        &mut self,
        in_use: &[LinkId],
        pending: impl Iterator<Item = LinkId>,
        rng: &mut impl Rng,
        now: Instant,
    ) {
        self.next_round = now + with_jitter(ROUND_INTERVAL, rng);
        self.requests.retain(|_, request| now < request.at + REQUEST_TIMEOUT);

        self.summaries.extend(in_use.iter().copied().choose_multiple(rng, fan_out(in_use.len())));
        self.digests.extend(pending);

        // A round without links does not count. Otherwise the digest could always fall on such a round.
        if in_use.is_empty() {
            return;
        }
        self.rounds += 1;
        if self.rounds.is_multiple_of(ROUNDS_PER_DIGEST) {
            self.digests.extend(in_use.iter().choose(rng));
        }
    }

    /// Removes and returns the queued messages. News stays queued until [`Self::news_due`]. `find` returns
    /// the present advertisement of a peer.
    pub(crate) fn flush<'a>(
        &mut self,
        find: impl Fn(PeerName) -> Option<&'a Advertisement>,
        digest: impl Fn() -> Digest,
        now: Instant,
    ) -> Vec<Output> {
        let mut outputs = Vec::new();
        for (link, names) in std::mem::take(&mut self.advertisements) {
            let found: Vec<Advertisement> = names.into_iter().filter_map(&find).cloned().collect();
            if !found.is_empty() {
                outputs.push(Output::Send { link, message: Message::Topology(found) });
            }
        }
        for (link, names) in std::mem::take(&mut self.wanted) {
            outputs.push(Output::Send { link, message: Message::AdvertisementRequest(names) });
        }

        if self.news_due().is_some_and(|at| at <= now) {
            let interval = if self.is_mesh_large { LARGE_NEWS_INTERVAL } else { NEWS_INTERVAL };
            self.next_news = now + interval;
            for (link, names) in std::mem::take(&mut self.news) {
                let versions = names.into_iter().filter_map(&find).map(Advertisement::stamp).collect();
                outputs.push(Output::Send { link, message: Message::News(versions) });
            }
        }

        for link in std::mem::take(&mut self.digests) {
            outputs.push(Output::Send { link, message: Message::Digest(digest()) });
        }
        for link in std::mem::take(&mut self.summaries) {
            outputs.push(Output::Send { link, message: Message::Summary(summary(&digest())) });
        }
        outputs
    }
}

#[cfg(test)]
mod tests;
