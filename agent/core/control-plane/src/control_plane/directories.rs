//! Passes the events of the mesh to all [directories](super::directory), each of which replicates one
//! signed listing per peer.

use std::sync::Arc;
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::Signer;
use weave_proto::peer::containers::ContainerListing;
use weave_proto::peer::directory::Entries;
use weave_proto::peer::exits::ExitListing;
use weave_proto::peer::labels::NodeLabels;
use weave_proto::peer::settings::ListedSettings;
use weave_topology::LinkId;

use super::directory::{DirectoryState, Mesh};

/// The directories do not depend on each other, so callers read and write each one directly.
pub(super) struct Directories {
    pub(super) names: DirectoryState<Entries>,
    pub(super) containers: DirectoryState<ContainerListing>,
    pub(super) labels: DirectoryState<NodeLabels>,
    pub(super) settings: DirectoryState<ListedSettings>,
    pub(super) exits: DirectoryState<ExitListing>,
    /// Whether `names` and `labels` also have the [containers](super::containers) of this node.
    pub(super) fills_old_listings: bool,
}

impl Directories {
    pub(super) fn new(me: PeerName, signer: &Arc<dyn Signer>, now: Instant) -> Self {
        Self {
            names: DirectoryState::new(me, Arc::clone(signer), now),
            containers: DirectoryState::new(me, Arc::clone(signer), now),
            labels: DirectoryState::new(me, Arc::clone(signer), now),
            settings: DirectoryState::new(me, Arc::clone(signer), now),
            exits: DirectoryState::new(me, Arc::clone(signer), now),
            fills_old_listings: false,
        }
    }

    pub(super) fn add_link(&mut self, link: LinkId) {
        self.containers.add_link(link);
        self.names.add_link(link);
        self.labels.add_link(link);
        self.settings.add_link(link);
        self.exits.add_link(link);
    }

    pub(super) fn drop_link(&mut self, link: LinkId, now: Instant) {
        self.containers.drop_link(link, now);
        self.names.drop_link(link, now);
        self.labels.drop_link(link, now);
        self.settings.drop_link(link, now);
        self.exits.drop_link(link, now);
    }

    pub(super) fn update_peer(&mut self, mesh: &mut Mesh<'_>, peer: PeerName, now: Instant) {
        self.containers.update_peer(mesh, peer, now);
        self.names.update_peer(mesh, peer, now);
        self.labels.update_peer(mesh, peer, now);
        self.settings.update_peer(mesh, peer, now);
        self.exits.update_peer(mesh, peer, now);
    }

    pub(super) fn sync(&mut self, mesh: &mut Mesh<'_>, now: Instant) {
        // Peers use the newer of the two, and the old listing has no room for many labels. So it must not leave first.
        if self.labels.own_due().is_some_and(|due| due <= now) {
            self.containers.make_own_due(now);
        }
        self.containers.sync(mesh, now);
        self.names.sync(mesh, now);
        self.labels.sync(mesh, now);
        self.settings.sync(mesh, now);
        self.exits.sync(mesh, now);
    }

    /// Returns when to call [`Self::sync`], and the reason.
    pub(super) fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let timers = [
            (self.names.poll_timeout(), "send or compare names and groups"),
            (self.containers.poll_timeout(), "send or compare containers"),
            (self.labels.poll_timeout(), "send or compare labels"),
            (self.settings.poll_timeout(), "send or compare settings"),
            (self.exits.poll_timeout(), "send or compare the uplinks of exit nodes"),
        ];
        timers.into_iter().filter_map(|(at, reason)| Some((at?, reason))).min_by_key(|&(at, _)| at)
    }
}
