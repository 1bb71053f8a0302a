//! Passes each message of a neighbour to the module that handles it.

use std::time::Instant;

use weave_members::ConnectionId;
use weave_proto::PeerName;
use weave_proto::peer::{Digest, DirectoryMessage, Message, Summary};
use weave_topology::LinkId;

use super::ControlPlane;
use super::directory::Mesh;

impl ControlPlane {
    /// Handles a message that has arrived on a link.
    pub fn handle_message(&mut self, link: LinkId, message: Message, now: Instant) {
        match (message, self.topology.peer_of(link)) {
            // A node applies for membership before its connection is accepted as a link.
            (Message::Members(message), _) => self.gate.handle_message(ConnectionId(link.0), message, now),
            (Message::Ipam(state), Some(from)) => self.on_ipam_state(from, *state, now),
            (Message::Donations(donations), Some(from)) => self.on_donations(from, &donations, now),
            (Message::Directory(message), Some(from)) => {
                let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
                let result = self.directories.names.handle_message(mesh, link, message, now);
                self.note_if_rejected(from, result);
            }
            (Message::Containers(message), Some(from)) => {
                let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
                let result = self.directories.containers.handle_message(mesh, link, message, now);
                self.note_if_rejected(from, result);
            }
            (Message::Labels(message), Some(from)) => {
                self.note_if_listing(&message);
                let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
                let result = self.directories.labels.handle_message(mesh, link, message, now);
                self.note_if_rejected(from, result);
            }
            (Message::Settings(message), Some(from)) => {
                self.note_if_listing(&message);
                let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
                let result = self.directories.settings.handle_message(mesh, link, message, now);
                self.note_if_rejected(from, result);
            }
            (Message::Exits(message), Some(from)) => {
                let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
                let result = self.directories.exits.handle_message(mesh, link, message, now);
                self.note_if_rejected(from, result);
            }
            // The link has ended, or is not accepted yet.
            (
                Message::Ipam(_)
                | Message::Donations(_)
                | Message::Directory(_)
                | Message::Containers(_)
                | Message::Labels(_)
                | Message::Settings(_)
                | Message::Exits(_),
                None,
            ) => {}
            (message, from) => self.on_topology_message(link, from, message, now),
        }
        self.run_until_idle(now);
    }

    /// Schedules a publication for a listing of labels or settings. These have a peer's TCP port and IPv6
    /// range, on which the kernel's rules depend.
    const fn note_if_listing<C>(&mut self, message: &DirectoryMessage<C>) {
        if matches!(message, DirectoryMessage::Listing(_)) {
            self.unpublished.note_listings();
        }
    }

    /// Passes a message to the topology. `from` is `None` unless the connection is a link.
    fn on_topology_message(&mut self, link: LinkId, from: Option<PeerName>, message: Message, now: Instant) {
        // Digests and summaries also have the hash of the allocator's state.
        if let Message::Digest(Digest { ipam, .. }) | Message::Summary(Summary { ipam, .. }) = message
            && let Some(from) = from
        {
            self.ipam.handle_digest(ipam, now);
            if ipam == self.ipam.digest() {
                self.ring_rivals.on_same_ring(from);
            }
        }

        let result = self.topology.handle_message(link, message, now);
        // The counters limit the reasons per sender. Connections without a peer share this peer's quota.
        self.note_if_rejected(from.unwrap_or(self.me), result);
    }
}
