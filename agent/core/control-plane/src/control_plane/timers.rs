//! Joins the timers of all modules.

use std::time::Instant;

use super::ControlPlane;
use super::mesh_size::MeshSize;

impl ControlPlane {
    /// Handles the timers that have expired. The next [`Self::poll_output`] publishes and stores what is due.
    pub fn handle_timeout(&mut self, now: Instant) {
        // Probes are sent many times per second, and do not concern the other modules.
        self.overlay_for_event(now).handle_timeout(now);
        let is_other_timer_due = self.next_control_timeout().is_some_and(|(at, _)| at <= now);
        if !is_other_timer_due {
            return;
        }

        if self.own_addresses.next_request().is_some_and(|at| at <= now) {
            self.request_own_address(now);
            self.unpublished.note_other();
        }
        self.topology.handle_timeout(now);
        self.ipam.handle_timeout(now);
        self.queries.handle_timeout(now);
        self.check_unconfirmed_peers(now);
        // This also serves the timers of the gossip, the directories, the roster checks and the gate.
        self.run_until_idle(now);
    }

    /// Returns the time of the next [`Self::handle_timeout`], and its purpose.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let probes = self.overlay.poll_timeout().map(|at| (at, "probe the paths to a peer"));
        let peers = self
            .unpublished
            .due(MeshSize::of(&self.topology))
            .map(|at| (at, "publish changes of other peers"));
        let store = self.unstored.deadline().map(|at| (at, "store changes of other peers"));
        let timers = [probes, peers, store, self.next_control_timeout()];
        timers.into_iter().flatten().min_by_key(|&(at, _)| at)
    }

    /// Returns the next timer of the control plane: all except those for probing, publishing and storing.
    fn next_control_timeout(&self) -> Option<(Instant, &'static str)> {
        let expose = self.own_addresses.next_request().map(|at| (at, "request the node's own address"));
        let gossip = self.next_ipam_send().map(|at| (at, "send the allocator's state"));
        let queries = self.queries.poll_timeout().map(|at| (at, "repeat or expire a query"));
        let roster =
            self.roster_checks.next_check().map(|at| (at, "ask whether the cluster has saved new addresses"));

        let timers = [
            self.topology.poll_timeout(),
            self.ipam.poll_timeout(),
            expose,
            gossip,
            queries,
            self.directories.poll_timeout(),
            roster,
            self.gate.poll_timeout().map(|at| (at, "exchange member lists, or decide about a new node")),
            self.lockout.next_check().map(|at| (at, "look for peers with a withdrawn secret")),
        ];
        timers.into_iter().flatten().min_by_key(|&(at, _)| at)
    }
}
