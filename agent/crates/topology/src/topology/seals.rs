//! Checks the seals of what neighbours pass on for other peers.

use weave_proto::PeerName;
use weave_proto::codec::{pods_text, record_text};
use weave_proto::peer::{PeerRecord, PodAddress, PodAnnouncement, PodSeal};

use super::Topology;
use crate::RejectedGossip;

impl Topology {
    /// Returns whether `from` passes on a record whose peer has sealed a later one. It has no effect, so its seal needs no check.
    pub(super) fn is_replaced(&self, record: &PeerRecord, from: PeerName) -> bool {
        let known = self.peers.record(record.name).filter(|it| it.seal.is_some() && it.key == record.key);
        record.name != from && known.is_some_and(|it| (it.uid, it.version) > (record.uid, record.version))
    }

    /// Returns whether the record has a seal that its peer has not made.
    pub(super) fn is_forged(&self, record: &PeerRecord) -> bool {
        let is_known = self.peers.record(record.name) == Some(record) || record == self.own.record();
        let Some(seal) = record.seal.filter(|_| !is_known) else { return false };
        let signature = seal.signature.with_key(record.key);
        !self.own.signer.verify(record.name, &record_text(record, seal.local), &signature)
    }

    /// Returns the seal for the next announcement of this peer.
    pub(super) fn seal_pods(&mut self, pods: &[PodAddress]) -> PodSeal {
        self.announcements += 1;
        let number = (self.own.record().uid, self.announcements);
        PodSeal { number, signature: self.own.signer.sign(&pods_text(pods, number)).into() }
    }

    /// Returns whether an announcement counts that `from` has sent. Notes its number.
    pub(super) fn check_pod_seal(
        &mut self,
        announcement: &PodAnnouncement,
        from: PeerName,
    ) -> Result<bool, RejectedGossip> {
        let PodAnnouncement { src, seal, .. } = *announcement;
        let Some(record) = self.peers.record(src) else { return Ok(false) };
        let signature = seal.signature.with_key(record.key);
        if !self.own.signer.verify(src, &pods_text(&announcement.pods, seal.number), &signature) {
            return Err(RejectedGossip::ForgedPods { from, about: src });
        }
        Ok(self.peers.note_announcement(src, seal.number))
    }
}
