//! Finds out which advertisements this peer and a neighbour must exchange.
//!
//! A *stamp* identifies one version of an advertisement. *News* has the stamps of new advertisements, a
//! *digest* has all stamps, and a *summary* is their hash. The last two also have a hash of the address
//! allocator's state. [`crate::gossip`] says when each is sent.

use std::time::Instant;

use weave_proto::peer::{Digest, Message, Summary, VersionStamp};

use super::Topology;
use crate::peers::MAX_REPORTED;
use crate::{LinkId, Output, gossip};

impl Topology {
    /// Requests the announced advertisements that this peer lacks. Reads at most [`MAX_REPORTED`] stamps,
    /// because no more advertisements could be stored.
    pub(super) fn on_news(&mut self, link: LinkId, stamps: &[VersionStamp], now: Instant) {
        for &stamp in stamps.iter().take(MAX_REPORTED) {
            if self.advertisement(stamp.name).is_none_or(|known| known.stamp() < stamp) {
                self.gossip.on_news(link, stamp, now);
            }
        }
    }

    /// Compares a neighbour's summary with this peer's, and starts an exchange for each part that differs.
    pub(super) fn on_summary(&mut self, link: LinkId, theirs: Summary, now: Instant) {
        let ours = self.summary(now);
        if theirs != ours {
            self.comparisons.on_difference();
        }
        if theirs.advertisements != ours.advertisements {
            self.gossip.queue_digest(link);
        }
        if theirs.ipam != ours.ipam {
            self.outputs.push_back(Output::IpamDiffers { link });
        }
    }

    /// Requests the advertisements that are newer at the neighbour, up to [`MAX_REPORTED`], and queues those
    /// that are newer here.
    pub(super) fn on_digest(&mut self, link: LinkId, digest: &Digest, now: Instant) {
        let offered = self.peers.offered(now).chain([self.own.advertisement()]);
        let mut difference =
            gossip::compare(&digest.advertisements, offered, |name| self.advertisement(name));
        difference.wanted.truncate(MAX_REPORTED);
        if !difference.wanted.is_empty() {
            self.outputs
                .push_back(Output::Send { link, message: Message::AdvertisementRequest(difference.wanted) });
        }
        for name in difference.offered {
            self.gossip.queue_advertisement(link, name);
        }

        if digest.ipam != self.ipam_digest {
            self.outputs.push_back(Output::IpamDiffers { link });
        }
    }

    /// Returns the hashes of the offered advertisements and of the allocator's state.
    pub(super) fn summary(&self, now: Instant) -> Summary {
        let offered = self.peers.offered(now).chain([self.own.advertisement()]);
        gossip::summary(&gossip::digest(offered, self.ipam_digest))
    }
}
