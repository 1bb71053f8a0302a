//! Passes each message of a neighbour to the module that handles it.

use std::time::Instant;

use weave_members::ConnectionId;
use weave_proto::PeerName;
use weave_proto::peer::{Digest, DirectoryMessage, Message, Summary};
use weave_topology::LinkId;

use super::Router;
use super::directory::Mesh;

impl Router {
    /// Handles a message that has arrived on a link.
    pub fn handle_message(&mut self, link: LinkId, message: Message, now: Instant) {
        match (message, self.topology.peer_of(link)) {
            (Message::Members(message), _) => self.gate.handle_message(ConnectionId(link.0), message, now),
            (Message::Ipam(state), Some(from)) => self.on_ipam_state(from, *state, now),
            (Message::Donations(donations), Some(from)) => self.on_donations(from, &donations, now),
            (Message::Directory(message), Some(from)) => {
                let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
                let result = self.directories.names.handle_message(mesh, link, message, now);
                self.count_rejected(from, result);
            }
            (Message::Labels(message), Some(from)) => {
                let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
                if matches!(message, DirectoryMessage::Listing(_)) {
                    self.unpublished.note_listings();
                }
                let result = self.directories.labels.handle_message(mesh, link, message, now);
                self.count_rejected(from, result);
            }
            (Message::Settings(message), Some(from)) => {
                let mesh = &mut Mesh::new(&self.topology, &mut self.outputs);
                if matches!(message, DirectoryMessage::Listing(_)) {
                    self.unpublished.note_listings();
                }
                let result = self.directories.settings.handle_message(mesh, link, message, now);
                self.count_rejected(from, result);
            }
            // The link has ended, or is not accepted yet.
            (
                Message::Ipam(_)
                | Message::Donations(_)
                | Message::Directory(_)
                | Message::Labels(_)
                | Message::Settings(_),
                None,
            ) => {}
            (message, from) => self.on_topology_message(link, from, message, now),
        }
        self.run_until_idle(now);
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
        self.count_rejected(from.unwrap_or(self.me), result);
    }
}
