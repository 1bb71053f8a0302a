//! Handles the messages that neighbours send about a directory.
//!
//! A *listing* has the entries of one peer, its *owner*. *News* announce the versions of listings, and a
//! *summary* is a hash of all versions. The [parent module](super) describes the protocol.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use weave_proto::PeerName;
use weave_proto::peer::directory::{Changes, ListedPeer, Listing};
use weave_proto::peer::{DirectoryMessage, MAX_PEERS, VersionStamp};
use weave_topology::LinkId;

use super::{DirectoryState, EMPTY_SUMMARY, Mesh, Wanted};
use crate::control_plane::replicated::{ListingError, Replicated};

/// The most announced listings that are awaited: those of a whole mesh, and as many that a neighbour invents.
const MAX_WANTED: usize = 2 * MAX_PEERS;

impl<C: Replicated> DirectoryState<C> {
    /// Handles the message of a neighbour. Returns an error if it has a listing that is rejected.
    pub(in crate::control_plane) fn handle_message(
        &mut self,
        mesh: &mut Mesh<'_>,
        link: LinkId,
        message: DirectoryMessage<C>,
        now: Instant,
    ) -> Result<(), ListingError> {
        match message {
            DirectoryMessage::Listing(listing) if self.is_listable(mesh, listing.owner) => {
                return self.on_listing(mesh, link, *listing, now);
            }
            // The owner is not known yet. Its listing is requested again when it is.
            DirectoryMessage::Listing(listing) => self.on_news(mesh, link, &[listing.stamp()]),
            DirectoryMessage::News(versions) => self.on_news(mesh, link, &versions),
            DirectoryMessage::Changes(changes) => self.on_changes(mesh, link, *changes, now),
            DirectoryMessage::Request(owners) => {
                self.on_request(mesh, link, owners.into_iter().map(|owner| (owner, None)).collect());
            }
            DirectoryMessage::ChangesRequest(bases) => {
                self.on_request(mesh, link, bases.into_iter().map(|base| (base.name, Some(base))).collect());
            }
            DirectoryMessage::Summary(hash) => self.on_summary(mesh, link, hash),
        }
        Ok(())
    }

    /// Sends the listings of peers. Each comes with the version that the neighbour has.
    fn on_request(
        &self,
        mesh: &mut Mesh<'_>,
        link: LinkId,
        owners: BTreeMap<PeerName, Option<VersionStamp>>,
    ) {
        for message in owners.into_iter().filter_map(|(owner, base)| self.listing_message(owner, base)) {
            mesh.send(link, message);
        }
    }

    fn on_changes(&mut self, mesh: &mut Mesh<'_>, link: LinkId, changes: Changes<C>, now: Instant) {
        let Changes { base, listing } = changes;
        let owner = listing.owner;
        let known =
            self.listings.get(&owner).filter(|known| owner != self.me && known.listing.stamp() == base);
        let Some(known) = known else { return self.on_news(mesh, link, &[listing.stamp()]) };

        let empty = listing.with_entries(C::default());
        let whole = Listing { entries: known.listing.entries.with_difference(listing.entries), ..empty };
        if self.on_listing(mesh, link, whole, now).is_err() {
            // A peer that was restored from a backup may have used a version twice. If the whole listing is rejected too,
            // that is reported.
            mesh.send::<C>(link, DirectoryMessage::Request(vec![owner]));
        }
    }

    /// Starts an exchange of versions if a neighbour's summary differs from this peer's.
    fn on_summary(&mut self, mesh: &mut Mesh<'_>, link: LinkId, hash: u64) {
        if hash == self.summary() {
            return;
        }
        if self.versions().next().is_some() {
            self.comparisons.on_difference();
            self.send_versions(mesh, link);
        } else {
            // This peer has no versions to reply with, and starts no comparison itself. Its empty summary
            // makes the neighbour send all versions.
            mesh.send::<C>(link, DirectoryMessage::Summary(EMPTY_SUMMARY));
        }
    }

    /// Notes the announced versions that this peer lacks, and requests those whose owners it knows. Replaces
    /// an announced listing that an earlier run of this peer has made.
    fn on_news(&mut self, mesh: &mut Mesh<'_>, link: LinkId, versions: &[VersionStamp]) {
        let mut requests = Vec::new();
        for &version in versions {
            if version.name == self.me {
                // A neighbour has a listing of this peer. If this run has made none, the renewal below
                // replaces it.
                self.has_earlier_listing = true;
                continue;
            }
            let is_new = match self.wanted.get(&version.name) {
                Some(wanted) => version > wanted.version,
                None => self.wanted.len() < MAX_WANTED,
            };
            if is_new && self.lacks(version) {
                self.wanted.insert(version.name, Wanted { version, announced_on: link });
                if self.is_listable(mesh, version.name) {
                    requests.push(version.name);
                }
            }
        }

        self.request(mesh, link, requests);
        self.renew_own_listing(mesh);
    }

    /// Stores a listing if it is newer than the known one, and queues news of it for the other neighbours.
    fn on_listing(
        &mut self,
        mesh: &mut Mesh<'_>,
        link: LinkId,
        listing: Listing<C>,
        now: Instant,
    ) -> Result<(), ListingError> {
        let owner = listing.owner;
        let version = listing.stamp();
        if !self.lacks(version) {
            return Ok(());
        }
        self.check(mesh, &listing)?;

        if self.wanted.get(&owner).is_some_and(|wanted| wanted.version <= version) {
            self.wanted.remove(&owner);
        }
        let unreachable_since = self.unreachable_since(mesh, owner, now);
        self.store_and_report(
            mesh,
            owner,
            Some(ListedPeer { listing: Arc::new(listing), unreachable_since }),
        );

        // Skip the owner's neighbours, which get the listing from the owner. Do not skip those of the sender:
        // it may have left some of them out.
        let sender = mesh.topology.peer_of(link);
        for other in mesh.topology.uninformed_links(&[owner]) {
            if mesh.topology.peer_of(other) != sender {
                self.news.push(other, version);
            }
        }
        Ok(())
    }
}
