//! Signs this peer's announcements of new pods, and checks the signatures of other peers' announcements and
//! advertisements. Neighbours forward both, so the link does not prove their author.

use weave_proto::PeerName;
use weave_proto::codec::{advertisement_text, pods_text};
use weave_proto::peer::{Advertisement, AnnouncementSignature, PodAddress, PodAnnouncement};

use super::Topology;

/// The result of checking an announcement's signature.
#[derive(Debug, Clone, Copy)]
pub(super) enum Verification {
    Valid,
    Forged,
    /// The peer's advertisement, which has its key, has not arrived.
    UnknownKey,
}

impl Topology {
    /// Returns whether `from` forwards another peer's advertisement of which a later, signed version is
    /// known. The received one has no effect, so its signature needs no check.
    pub(super) fn is_outdated_copy(&self, received: &Advertisement, from: PeerName) -> bool {
        let Some(known) = self.peers.advertisement(received.name) else { return false };
        let is_proven = known.signature.is_some() && known.key == received.key;
        received.name != from && is_proven && known.stamp() > received.stamp()
    }

    /// Returns whether the advertisement has a signature that its peer has not made. An unsigned one
    /// passes this check, so the caller must accept that only from its own peer.
    pub(super) fn has_wrong_signature(&self, received: &Advertisement) -> bool {
        let Some(signature) = received.signature else { return false };
        // A known advertisement was verified when it arrived first.
        if self.advertisement(received.name) == Some(received) {
            return false;
        }
        let text = advertisement_text(received, signature.local);
        !self.own.signer().verify(received.name, &text, &signature.value.with_key(received.key))
    }

    /// Takes the next number for an announcement of this peer, and signs it together with the pods.
    pub(super) fn sign_pods(&mut self, pods: &[PodAddress]) -> AnnouncementSignature {
        let number = self.announcements.next_number(self.own.advertisement().uid);
        AnnouncementSignature { number, value: self.own.signer().sign(&pods_text(pods, number)).into() }
    }

    /// Checks an announcement against the key in its peer's advertisement.
    pub(super) fn verify_announcement(&self, announcement: &PodAnnouncement) -> Verification {
        let PodAnnouncement { src, signature, pods, .. } = announcement;
        let Some(advertisement) = self.peers.advertisement(*src) else { return Verification::UnknownKey };
        let text = pods_text(pods, signature.number);
        if self.own.signer().verify(*src, &text, &signature.value.with_key(advertisement.key)) {
            Verification::Valid
        } else {
            Verification::Forged
        }
    }
}
