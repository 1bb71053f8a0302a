//! Sends changes of the allocator's state to the neighbours.
//!
//! A link sends only the difference from its last state, but the receiver merges the whole. The first split among two dozen peers
//! changes the state a hundred times within seconds. So the first change is sent at once, and later ones together after an
//! interval that grows with the number of neighbours. A neighbour gets nothing that it already received, from this peer or from
//! the peer where the change came from.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::peer::{Features, Message};
use weave_topology::LinkId;

use super::Router;
use crate::Output;

/// Interval between two messages of a peer without neighbours.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// Each neighbour extends the interval by this.
const INTERVAL_PER_LINK: Duration = Duration::from_millis(5);
/// Each owner extends it by this. Differences are small, so nothing else keeps a sender slower than its receiver merges.
const INTERVAL_PER_OWNER: Duration = Duration::from_micros(50);

/// The changes to send, and the states that were sent.
#[derive(Debug, Default)]
pub(crate) struct IpamGossip {
    /// Whether this peer has changed the state.
    changed_here: bool,
    /// The peers that sent other changes. They also send them to their own neighbours.
    learned_from: BTreeSet<PeerName>,
    /// The neighbours that have sent a state which lacks a part of this one.
    behind: BTreeSet<PeerName>,
    /// When a change was last sent.
    last: Option<Instant>,
    /// The digest of the last state that was sent on each link.
    last_sent: BTreeMap<LinkId, u64>,
    /// The links with agents that read no checkpoints.
    outdated: BTreeSet<LinkId>,
}

impl IpamGossip {
    /// Records a change that this peer made or learned from another.
    pub(crate) fn mark_changed(&mut self, learned_from: Option<PeerName>) {
        match learned_from {
            Some(peer) => drop(self.learned_from.insert(peer)),
            None => self.changed_here = true,
        }
    }

    /// Records that a neighbour lacks a part of the state. If its link breaks first, the next one begins with a comparison.
    pub(crate) fn mark_behind(&mut self, peer: PeerName) {
        self.behind.insert(peer);
    }

    pub(crate) fn add_link(&mut self, link: LinkId, features: Features) {
        self.outdated.extend((!features.has(Features::CHECKPOINTS)).then_some(link));
    }

    /// Forgets what was sent on a closed link, because it may not have arrived.
    pub(crate) fn drop_link(&mut self, link: LinkId) {
        self.last_sent.remove(&link);
        self.outdated.remove(&link);
    }

    /// Returns whether the state with this digest was the last one sent on the link.
    fn was_sent(&self, link: LinkId, digest: u64) -> bool {
        self.last_sent.get(&link) == Some(&digest)
    }

    fn has_changes(&self) -> bool {
        self.changed_here || !self.learned_from.is_empty() || !self.behind.is_empty()
    }
}

impl Router {
    /// Returns when to send the changes. `None` if there are none, or if they can be sent at once.
    pub(crate) fn next_ipam_send(&self) -> Option<Instant> {
        let [links, owners] =
            [self.topology.neighbours(), self.ranges.len()].map(|it| u32::try_from(it).unwrap_or(u32::MAX));
        let interval = MIN_INTERVAL + INTERVAL_PER_LINK * links + INTERVAL_PER_OWNER * owners;
        self.ipam_gossip.last.map(|last| last + interval).filter(|_| self.ipam_gossip.has_changes())
    }

    /// Sends the changes if the interval has passed. Call this after all outputs of the modules are queued, because the
    /// state may contain something that must be stored first.
    pub(crate) fn send_ipam_changes(&mut self, now: Instant) {
        let next = self.next_ipam_send();
        if !self.ipam_gossip.has_changes() || next.is_some_and(|next| next > now) {
            return;
        }
        self.ipam_gossip.last = Some(now);
        let learned_from = std::mem::take(&mut self.ipam_gossip.learned_from);
        let mut links: BTreeSet<LinkId> = if std::mem::take(&mut self.ipam_gossip.changed_here) {
            self.topology.uninformed_links(&[]).into_iter().collect()
        } else {
            learned_from.iter().flat_map(|&peer| self.topology.uninformed_links(&[peer])).collect()
        };
        let behind = std::mem::take(&mut self.ipam_gossip.behind);
        links.extend(behind.into_iter().filter_map(|peer| Some(self.topology.link_to(peer)?.0)));
        let digest = self.ipam.digest();
        for link in links {
            if !self.ipam_gossip.was_sent(link, digest) {
                self.send_ipam_state(link);
            }
        }
    }

    /// Sends the allocator's state on a link, as far as the other agent can read it.
    pub(crate) fn send_ipam_state(&mut self, link: LinkId) {
        self.ipam_gossip.last_sent.insert(link, self.ipam.digest());
        let is_outdated = self.ipam_gossip.outdated.contains(&link);
        let state = if is_outdated { self.ipam.outdated_state() } else { Some(self.ipam.state()) };
        self.outputs
            .extend(state.map(|state| Output::Send { link, message: Message::Ipam(Box::new(state)) }));
    }
}
