//! Handles the advertisements that neighbours send, and passes new ones on.
//!
//! A received advertisement is checked, stored if it is newer, and announced to the neighbours that may lack
//! it. Its *stamp* says which is newer: first the UID, which grows with each start of an agent, then the
//! version. *News* carries only stamps, so that a neighbour can request what it lacks (`gossip.rs`).
//!
//! An *announcer* is a neighbour that has sent news of an advertisement. This peer requests the advertisement
//! from the first announcer. If that one sends nothing usable, it asks the next.

use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::{Advertisement, Message, VersionStamp};

use super::Topology;
use super::keys::KeyConflict;
use crate::links::Link;
use crate::peers::{MergeOutcome, defect_of_links, is_invented};
use crate::routes::SortedNames;
use crate::{AdvertisementDefect, LinkId, Output, RejectedGossip};

impl Topology {
    /// Handles each advertisement, also after a rejected one. Returns only the last error, so that one
    /// message cannot cause a thousand warnings.
    pub(super) fn on_advertisements(
        &mut self,
        link: LinkId,
        from: PeerName,
        advertisements: Vec<Advertisement>,
        now: Instant,
    ) -> Result<(), RejectedGossip> {
        let mut result = Ok(());
        for received in advertisements {
            if let Err(error) = self.on_advertisement(link, from, received, now) {
                tracing::trace!(%error, "rejecting an advertisement");
                result = Err(error);
            }
        }
        result
    }

    /// Checks an advertisement, and passes it on by whether it is about this peer or another.
    fn on_advertisement(
        &mut self,
        link: LinkId,
        from: PeerName,
        received: Advertisement,
        now: Instant,
    ) -> Result<(), RejectedGossip> {
        let about = received.name;
        if self.is_outdated_copy(&received, from) {
            // A later version is known already. If this was the answer to a request, the wanted version is
            // still missing.
            self.gossip.ask_next_announcer(about, link);
            return Ok(());
        }
        if let Some(defect) = self.defect(&received) {
            return Err(RejectedGossip::Malformed { from, about, defect });
        }
        if received.signature.is_none() && about != from {
            // Nothing proves who has made this advertisement.
            self.gossip.ask_next_announcer(about, link);
            return Ok(());
        }
        if about != self.me() {
            return self.on_others_advertisement(link, from, received, now);
        }

        // If a second connection claims a neighbour's identity, this peer tests the neighbour by asking it
        // for this advertisement (`contenders.rs`). The answer shows that the first agent still runs, so the
        // second is a clone.
        self.refuse_contenders(link, now);
        self.on_own_advertisement(&received, now);
        Ok(())
    }

    /// Returns what is wrong with an advertisement. `None` if it is valid.
    fn defect(&self, received: &Advertisement) -> Option<AdvertisementDefect> {
        if let Some(defect) = defect_of_links(received) {
            Some(defect)
        } else if self.keys.name_of(&received.key) != received.name {
            Some(AdvertisementDefect::WrongName)
        } else if self.has_wrong_signature(received) {
            Some(AdvertisementDefect::WrongSignature)
        } else {
            None
        }
    }

    /// Handles an advertisement of another peer. Returns an error if `from` reports too many peers.
    fn on_others_advertisement(
        &mut self,
        link: LinkId,
        from: PeerName,
        received: Advertisement,
        now: Instant,
    ) -> Result<(), RejectedGossip> {
        let name = received.name;
        let key = received.key;
        if !self.members.admits(name, &key) {
            self.members.note_early_advertisement(name, link);
            return Ok(());
        }
        if let Some(bound) = self.other_key(name, key) {
            self.report_rival(KeyConflict { name, bound, rival: key }, received.nickname);
            return Ok(());
        }

        if let Some(direct) = self.link_to_impersonated(&received, from) {
            // Peers that store the invention would ignore the real advertisements as older. So it goes to
            // `name`, which then publishes its own with a still larger UID. All peers take that one as the
            // newest.
            self.outputs.push_back(Output::Send { link: direct, message: Message::Topology(vec![received]) });
            return Ok(());
        }
        self.merge_advertisement(link, from, received, now)
    }

    /// Returns the link with the advertisement's peer, if another neighbour has sent the advertisement and it
    /// is far ahead of what that peer has sent itself.
    fn link_to_impersonated(&self, received: &Advertisement, from: PeerName) -> Option<LinkId> {
        if received.name == from {
            return None;
        }
        let direct = self.links.to(received.name)?;
        let known = self.peers.advertisement(received.name)?;
        if is_invented(received, known) { Some(direct.id) } else { None }
    }

    /// Stores and announces another peer's checked advertisement if it is newer than the known one.
    fn merge_advertisement(
        &mut self,
        link: LinkId,
        from: PeerName,
        received: Advertisement,
        now: Instant,
    ) -> Result<(), RejectedGossip> {
        let name = received.name;
        let is_new_neighbour = name == from && self.peers.advertisement(name).is_none();
        let stamp = received.stamp();
        match self.peers.merge(received, from, now) {
            MergeOutcome::Newer => {}
            // `Collision` does not occur: `on_others_advertisement` reports and drops a second key for a
            // name.
            MergeOutcome::Same | MergeOutcome::Stale | MergeOutcome::Collision(_) => return Ok(()),
            MergeOutcome::Crowded => return Err(RejectedGossip::Crowded { from }),
        }

        // Other peers are reported with the next snapshot, but a new neighbour should not wait for it.
        if is_new_neighbour {
            self.reports.add_peers([name]);
        }
        self.reports.add_advertisement(name);
        if let Some(addr) = self.links.to(name).and_then(Link::udp_addr) {
            self.peers.saved.set_address(name, addr);
        }

        self.announce(stamp, link, from);
        self.snapshot.invalidate();
        Ok(())
    }

    /// Queues news of an advertisement that `from` has sent on `link`, for the neighbours that may lack it.
    fn announce(&mut self, stamp: VersionStamp, link: LinkId, from: PeerName) {
        let announcers = self.gossip.end_request(stamp);
        for other in self.uninformed_links(&[stamp.name, from]) {
            if other != link && !announcers.contains(&other) {
                self.gossip.queue_news(other, stamp.name);
            }
        }
    }

    /// Returns the links with neighbours that do not get a message from any of the `senders`. Each sender
    /// sends it to all its neighbours.
    pub fn uninformed_links(&self, senders: &[PeerName]) -> Vec<LinkId> {
        let mut links: Vec<&Link> =
            self.links.in_use().filter(|link| !senders.contains(&link.peer())).collect();
        for advertisement in senders.iter().filter_map(|&sender| self.peers.advertisement(sender)) {
            // Both lists are sorted by name, so they are compared in one pass.
            let mut informed = SortedNames::new(advertisement.links.iter().map(|link| link.peer));
            links.retain(|link| !informed.advance_to(link.peer()));
        }
        links.into_iter().map(|link| link.id).collect()
    }

    /// Queues this peer's advertisement on all links in use, and makes an update of the graph due.
    pub(super) fn publish_own_advertisement(&mut self) {
        for link in self.links.in_use() {
            self.gossip.queue_advertisement(link.id, self.hello.name);
        }
        self.snapshot.invalidate();
    }
}
