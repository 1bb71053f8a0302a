//! Collects the peers and links that have changed, so that the control plane gets one report per event.

use std::collections::{BTreeSet, VecDeque};
use std::mem::take;

use weave_proto::PeerName;

use crate::Output;

/// The changes that the control plane has not been told of. Some wait for the next *snapshot*: the computation of
/// the routes, whose rate is limited ([`crate::mesh_snapshot`]).
#[derive(Debug, Default)]
pub(crate) struct ChangeReports {
    /// The peers to report at the end of this event.
    peers: BTreeSet<PeerName>,
    /// The peers to report when the routes have been computed again.
    waiting_for_snapshot: BTreeSet<PeerName>,
    have_links_changed: bool,
}

impl ChangeReports {
    /// Reports these peers at the end of the event.
    pub(crate) fn add_peers(&mut self, peers: impl IntoIterator<Item = PeerName>) {
        self.peers.extend(peers);
    }

    /// Reports a peer's new advertisement with the next snapshot. So a member that sends them all the time
    /// does not keep the control plane busy.
    pub(crate) fn add_advertisement(&mut self, peer: PeerName) {
        self.waiting_for_snapshot.insert(peer);
    }

    /// Reports a peer twice: now because its link has come or gone, and with the new routes, which say
    /// whether it is reachable.
    pub(crate) fn add_link_change(&mut self, peer: PeerName) {
        self.have_links_changed = true;
        self.peers.insert(peer);
        self.waiting_for_snapshot.insert(peer);
    }

    /// Removes the peers that have waited for a snapshot. The caller updates them from the snapshot, and then
    /// passes them to [`Self::add_peers`].
    pub(crate) fn take_waiting_for_snapshot(&mut self) -> BTreeSet<PeerName> {
        take(&mut self.waiting_for_snapshot)
    }

    /// Queues the reports of one event.
    pub(crate) fn flush(&mut self, outputs: &mut VecDeque<Output>) {
        if take(&mut self.have_links_changed) {
            outputs.push_back(Output::LinksChanged);
        }
        if !self.peers.is_empty() {
            outputs.push_back(Output::PeersChanged(take(&mut self.peers)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    #[test]
    fn link_is_reported_at_once_and_an_advertisement_later() {
        let (mut reports, mut outputs) = (ChangeReports::default(), VecDeque::new());
        reports.add_link_change(name(2));
        reports.add_advertisement(name(3));
        reports.flush(&mut outputs);
        reports.flush(&mut outputs);
        assert_eq!(outputs, [Output::LinksChanged, Output::PeersChanged([name(2)].into())]);
        assert_eq!(reports.take_waiting_for_snapshot(), [name(2), name(3)].into());
    }
}
