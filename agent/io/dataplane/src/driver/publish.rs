//! Publishes the driver's state to the engine, to the peers and to the router.
//!
//! Handlers only mark the state as changed. So the changes of several events are published together.

use std::time::Instant;

use weave_proto::peer::{Message, VxlanSource};

use super::{Driver, DriverEvent};

impl Driver {
    /// Requests [`Self::publish_changes`] before the next wait.
    pub(super) const fn mark_dirty(&mut self) {
        self.is_dirty = true;
    }

    /// Sends the engine and the router what has changed.
    pub(super) fn publish_changes(&mut self) {
        self.update_engine_peers();
        self.report_vxlan_sources();
        self.report_session_peers();
        self.report_vxlan();
    }

    /// Sends peers the source address of this node's VXLAN packets, where it has changed.
    fn report_vxlan_sources(&mut self) {
        for (link, addr) in self.links.take_new_sources(|to| self.underlay.source(to)) {
            self.emit(DriverEvent::Link(link, Message::VxlanSource(VxlanSource { addr })));
        }
        self.mesh_handshakes.update_sources(|to| self.underlay.source(to), Instant::now());
    }

    pub(super) fn emit(&self, event: DriverEvent) {
        // Fails only if the agent is stopping.
        let _ = self.events.send(event);
    }
}
