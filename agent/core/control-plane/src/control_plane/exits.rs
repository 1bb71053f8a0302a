//! Shares how the exit nodes reach the destinations of their routes.

use std::time::Instant;

use weave_proto::peer::exits::ExitListing;

use super::ControlPlane;
use super::directory::Mesh;

impl ControlPlane {
    /// Sets what this node lists as an exit node. It must be valid.
    pub fn set_exit_listing(&mut self, listing: ExitListing, now: Instant) {
        self.directories.exits.set_own(&mut Mesh::new(&self.topology, &mut self.outputs), listing);
        self.run_until_idle(now);
    }
}
