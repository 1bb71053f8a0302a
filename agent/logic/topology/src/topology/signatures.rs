//! Checks the signatures of what neighbours pass on for other peers.

use weave_proto::PeerName;
use weave_proto::codec::{advertisement_text, pods_text};
use weave_proto::peer::{Advertisement, AnnouncementSignature, PodAddress, PodAnnouncement};

use super::Topology;

impl Topology {
    /// Returns whether `from` forwards another peer's advertisement of which a later, signed version is
    /// known. The received one has no effect, so its signature needs no check.
    pub(super) fn is_outdated_copy(&self, received: &Advertisement, from: PeerName) -> bool {
        let Some(known) = self.peers.advertisement(received.name) else { return false };
        let is_proven = known.signature.is_some() && known.key == received.key;
        received.name != from && is_proven && known.stamp() > received.stamp()
    }

    /// Returns whether the advertisement has a signature that its peer has not made.
    pub(super) fn is_forged(&self, received: &Advertisement) -> bool {
        let Some(signature) = received.signature else { return false };
        // A known advertisement was verified when it arrived first.
        if self.advertisement(received.name) == Some(received) {
            return false;
        }
        let text = advertisement_text(received, signature.local);
        !self.own.signer().verify(received.name, &text, &signature.value.with_key(received.key))
    }

    /// Returns the signature for the next announcement of this peer.
    pub(super) fn sign_pods(&mut self, pods: &[PodAddress]) -> AnnouncementSignature {
        let number = self.announcements.next_number(self.own.advertisement().uid);
        AnnouncementSignature { number, value: self.own.signer().sign(&pods_text(pods, number)).into() }
    }

    /// Returns whether an announcement has a signature that its peer has not made. Without the peer's
    /// advertisement, which has its key, this cannot be known.
    pub(super) fn is_forged_announcement(&self, announcement: &PodAnnouncement) -> bool {
        let PodAnnouncement { src, signature, pods, .. } = announcement;
        let Some(advertisement) = self.peers.advertisement(*src) else { return false };
        let text = pods_text(pods, signature.number);
        !self.own.signer().verify(*src, &text, &signature.value.with_key(advertisement.key))
    }
}
