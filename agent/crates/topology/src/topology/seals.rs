//! Checks the seals of what neighbours pass on for other peers.
//!
//! Agents of the release a583988 make no seals, and drop those of others. So something without a seal counts until the mesh has no
//! such agents for good. But in a large mesh, it does not replace the sealed record of a reachable peer, and is replaced by any sealed
//! one: newer agents are linked with each other there, so the sealed version arrives, too.

use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::codec::{pods_text, record_text};
use weave_proto::peer::{Features, PeerRecord, PodAddress, PodAnnouncement, PodSeal};

use super::Topology;
use crate::RejectedGossip;

impl Topology {
    /// Accepts only sealed records and announcements from now on, unless their own peer sends them. Fetches other records again,
    /// and returns whether there were any.
    pub fn require_seals(&mut self, now: Instant) -> bool {
        if std::mem::replace(&mut self.requires_seals, true) {
            return false;
        }
        let unsealed =
            self.peers.all().filter(|record| record.seal.is_none() && !self.links.has(record.name));
        let names: Vec<PeerName> = unsealed.map(|record| record.name).collect();
        if names.is_empty() {
            return false;
        }
        names.iter().for_each(|&name| self.peers.drop_record(name, now));
        self.deferred.changed.extend(names);
        self.links.in_use().for_each(|link| self.gossip.queue_digest(link.id));
        self.finish_update(now);
        true
    }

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

    /// Returns whether to ignore a record that `from` has sent, because it has no seal.
    pub(super) fn lacks_seal(&self, record: &PeerRecord, from: PeerName) -> bool {
        let name = record.name;
        let is_protected =
            || self.connector.sparse.is_large() && self.is_sealed(name) && self.is_reachable(name);
        record.seal.is_none() && name != from && (self.requires_seals || is_protected())
    }

    /// Returns whether any sealed record of a peer is better than the known one.
    pub(super) fn awaits_seal(&self, peer: PeerName) -> bool {
        self.connector.sparse.is_large()
            && self.peers.record(peer).is_some_and(|known| known.seal.is_none())
            && !self.links.has(peer)
    }

    fn is_sealed(&self, peer: PeerName) -> bool {
        self.peers.record(peer).is_some_and(|known| known.seal.is_some())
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
        let src = announcement.src;
        let Some(seal) = announcement.seal else {
            // An agent that drops seals links with all others, and so it is on most routes.
            let is_mixed = self.links.in_use().any(|link| !link.hello.features.has(Features::NEWS));
            return Ok(!self.requires_seals && (is_mixed || !self.is_sealed(src)));
        };
        let Some(record) = self.peers.record(src) else { return Ok(false) };
        let signature = seal.signature.with_key(record.key);
        if !self.own.signer.verify(src, &pods_text(&announcement.pods, seal.number), &signature) {
            return Err(RejectedGossip::ForgedPods { from, about: src });
        }
        Ok(self.peers.note_announcement(src, seal.number))
    }
}
