//! Publishes the driver's state to the engine, to the peers and to the control plane.
//!
//! Handlers only mark the state as changed. So the changes of several events are published together.

use super::{Driver, DriverEvent};

impl Driver {
    /// Requests [`Self::publish_changes`] before the next wait.
    pub(super) const fn mark_dirty(&mut self) {
        self.is_dirty = true;
    }

    /// Sends the engine and the control plane what has changed.
    pub(super) fn publish_changes(&mut self) {
        self.update_engine_peers();
        self.update_sessions(|sessions, env, now| sessions.handle_underlay(env, now));
        self.report_session_peers();
        self.report_vxlan();
    }

    pub(super) fn emit(&self, event: DriverEvent) {
        // Fails only if the agent is stopping.
        let _ = self.events.send(event);
    }
}
