//! Announces new pods to all peers of the mesh, and forwards the announcements of others.
//!
//! An announcement names its receivers. Each peer on the way divides them among its links, so every receiver
//! gets one copy and nobody needs to remember what it has forwarded:
//!
//! ```text
//!   a ──[b c d e]──> b ──[c]────> c
//!                    └──[d e]──> d ──[e]──> e
//! ```
//!
//! There is no acknowledgement and no repetition, because the Kubernetes API server reports the same
//! addresses later.

use std::collections::BTreeMap;
use std::time::Instant;

use weave_proto::peer::pods::{MAX_PODS, MAX_RECEIVERS};
use weave_proto::peer::{AnnouncementNumber, FrameUnicast, Message, PodAddress, PodAnnouncement};
use weave_proto::{PeerName, PeerUid, RateLimit, TokenBucket};

use super::Topology;
use super::signatures::Verification;
use crate::{LinkId, Output, RejectedGossip};

/// Limits the pods and messages from one neighbour. Otherwise, a member could make all others forward as much
/// as it can send. Kubernetes creates about a hundred pods per second in large clusters.
pub(super) const NEIGHBOUR_LIMIT: RateLimit = RateLimit { per_second: 256, burst: 256 };

/// Limits the pods and messages from all neighbours together.
pub(super) const TOTAL_LIMIT: RateLimit = RateLimit { per_second: 1024, burst: 1024 };

/// Numbers this peer's announcements, and limits those that neighbours send.
#[derive(Debug)]
pub(super) struct Announcements {
    sent: u64,
    total: TokenBucket,
    neighbours: BTreeMap<PeerName, TokenBucket>,
}

impl Announcements {
    pub(super) const fn new() -> Self {
        Self { sent: 0, total: TokenBucket::new(TOTAL_LIMIT), neighbours: BTreeMap::new() }
    }

    /// Returns the number for this peer's next announcement. `uid` is that of the present start.
    pub(super) const fn next_number(&mut self, uid: PeerUid) -> AnnouncementNumber {
        self.sent += 1;
        AnnouncementNumber { uid, count: self.sent }
    }

    /// Counts an announcement against both limits. If it exceeds one, counts nothing and returns an error.
    fn charge(
        &mut self,
        from: PeerName,
        announcement: &PodAnnouncement,
        now: Instant,
    ) -> Result<(), RejectedGossip> {
        // The message itself costs as much as a pod, so that empty ones are limited too.
        let cost = u32::try_from(1 + announcement.pods.len()).unwrap_or(u32::MAX);
        // A full bucket equals a new one. Dropping these removes the neighbours that have left.
        self.neighbours.retain(|_, bucket| !bucket.is_full(now));

        // The neighbour's bucket is a copy, which is stored only if the total limit allows the cost too.
        let mut bucket =
            self.neighbours.get(&from).copied().unwrap_or_else(|| TokenBucket::new(NEIGHBOUR_LIMIT));
        bucket.take(cost, now).map_err(|_wait| RejectedGossip::TooManyPods { from })?;
        self.total.take(cost, now).map_err(|_wait| RejectedGossip::TooManyPods { from })?;
        self.neighbours.insert(from, bucket);
        Ok(())
    }
}

impl Topology {
    /// Sends the addresses of this node's new pods to all reachable peers. Their names must be valid.
    pub fn announce_pods(&mut self, pods: &[PodAddress]) {
        let peers: Vec<PeerName> = self.snapshot.graph().reachable_peers().collect();
        for pods in pods.chunks(MAX_PODS) {
            let signature = self.sign_pods(pods);
            for dst in peers.chunks(MAX_RECEIVERS) {
                let src = self.me();
                let hops_left = FrameUnicast::MAX_HOPS;
                let dst = dst.to_vec();
                let pods = pods.to_vec();
                self.send_announcement(&PodAnnouncement { src, dst, hops_left, pods, signature });
            }
        }
    }

    /// Handles an announcement that a neighbour has sent or forwarded.
    pub(super) fn on_announcement(
        &mut self,
        from: PeerName,
        mut announcement: PodAnnouncement,
        now: Instant,
    ) -> Result<(), RejectedGossip> {
        let src = announcement.src;
        self.announcements.charge(from, &announcement, now)?;

        // A neighbour sends its announcements on its own link. While that link is new, a copy may still come
        // from another peer.
        if src == self.me() || (src != from && self.links.to(src).is_some()) {
            tracing::debug!(%from, %src, "dropping an announcement that came by a detour");
            return Ok(());
        }

        let me = self.me();
        if announcement.dst.contains(&me) {
            self.deliver_announcement(from, &announcement)?;
            announcement.dst.retain(|&peer| peer != me);
        }

        if let Some(hops_left) = announcement.hops_left.checked_sub(1) {
            self.send_announcement(&PodAnnouncement { hops_left, ..announcement });
        }
        Ok(())
    }

    /// Passes the pods of an announcement for this peer to the caller, if they are known to be from its
    /// source.
    fn deliver_announcement(
        &mut self,
        from: PeerName,
        announcement: &PodAnnouncement,
    ) -> Result<(), RejectedGossip> {
        let src = announcement.src;
        let is_signed_and_new = match self.verify_announcement(announcement) {
            Verification::Valid => self.peers.note_announcement(src, announcement.signature.number),
            Verification::UnknownKey => false,
            Verification::Forged => return Err(RejectedGossip::ForgedPods { from, about: src }),
        };

        // The link proves a neighbour's own announcement. A forwarded one may be invented or replayed.
        if src == from || is_signed_and_new {
            self.outputs.push_back(Output::PodAddresses { src, pods: announcement.pods.clone() });
        }
        Ok(())
    }

    /// Sends an announcement towards its receivers, once per link. Skips unreachable ones.
    fn send_announcement(&mut self, announcement: &PodAnnouncement) {
        let mut receivers: BTreeMap<LinkId, Vec<PeerName>> = BTreeMap::new();
        for &peer in &announcement.dst {
            if let Some(link) = self.link_towards(peer) {
                receivers.entry(link.id).or_default().push(peer);
            }
        }
        for (link, dst) in receivers {
            let message = Message::PodAddresses(PodAnnouncement { dst, ..announcement.clone() });
            self.outputs.push_back(Output::Send { link, message });
        }
    }
}
