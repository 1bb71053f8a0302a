//! Keeps the paths to remote peers quiet while they are idle.
//!
//! A peer is *remote* if an obstacle or the internet is between it and this node, and `fastdp` to it does not
//! work. Such lines are often metered. The first packet after a silence must still arrive:
//!
//! | idle peer | probes | its first packet takes |
//! |---|---|---|
//! | with a direct path | one end sends a keep-alive, before routers forget the path | that path |
//! | behind a relay | none, because each hop is a direct path with its own keep-alive | that relay |
//! | without a link, in a large mesh | none, and there is no session | the first path that replies. The packet waits for it |
//!
//! With traffic, a remote peer is probed like any other.

use std::time::Instant;

use weave_proto::local::status::Obstacle;

use super::peer::{PathId, PathState, PeerState, SelectedPath, SelectionBasis};
use super::schedule::{ProbeRate, SESSION_IDLE_TIMEOUT};

impl PeerState {
    pub(super) fn is_remote(&self) -> bool {
        (self.info.obstacle.is_some() || self.info.is_in_other_network) && !self.has_working_fastdp()
    }

    /// Returns whether `fastdp` is selected for a better reason than a guess. It passes a NAT that forwards
    /// all ports. Lost probes do not count, because the peer's kernel forwards packets while its agent is
    /// stopped.
    pub(super) fn has_working_fastdp(&self) -> bool {
        self.selected.is_some_and(|selected| {
            selected.id == PathId::FASTDP
                && matches!(selected.basis, SelectionBasis::Alive | SelectionBasis::Restored)
        })
    }

    /// Returns whether packets must wait until a path replies. `sleeve` is selected meanwhile, so that they
    /// reach the data plane.
    pub(super) fn awaits_path(&self) -> bool {
        self.is_remote() && self.selected.is_some_and(SelectedPath::is_assumed_sleeve)
    }

    /// Returns until when a remote peer needs a link, without which the NATs allow no direct path. `None` if
    /// it needs none.
    pub(super) fn link_needed_until(&self, now: Instant) -> Option<Instant> {
        // A link serves to open the NATs for UDP, which is of no use where UDP is blocked.
        if !self.is_remote() || self.info.obstacle == Some(Obstacle::NoUdp) {
            return None;
        }
        let until = self.traffic.last_sent()? + SESSION_IDLE_TIMEOUT;
        if now < until { Some(until) } else { None }
    }

    /// Returns how often a path to an idle remote peer is probed. `None` if it gets no probes.
    pub(super) fn idle_remote_rate(&self, id: PathId, path: &PathState, now: Instant) -> Option<ProbeRate> {
        let Some(working) = self.working_path(now) else { return self.search_rate(id, path, now) };
        if id == working {
            return working_path_rate(id, path);
        }
        // Only a better direct path is worth a probe.
        if working.is_better_than(id) || !id.is_direct() {
            return None;
        }
        if path.health.is_alive() { Some(ProbeRate::Preferred) } else { silent_path_rate(id, path, now) }
    }

    /// Returns the selected path, if it is alive and does not lose probes.
    fn working_path(&self, now: Instant) -> Option<PathId> {
        let id = self.selected?.id;
        let path = self.paths.get(&id)?;
        if path.health.is_alive() && !self.loses_probes(path, now) { Some(id) } else { None }
    }

    /// Returns the rate of a path while no working one is selected.
    fn search_rate(&self, id: PathId, path: &PathState, now: Instant) -> Option<ProbeRate> {
        // A change of the path needs replies on the new one, and lost probes on the selected one.
        let is_selected = self.selected.is_some_and(|selected| selected.id == id);
        if path.health.is_alive() || (is_selected && self.alive_paths().next().is_some()) {
            return Some(ProbeRate::SuspectIdle);
        }
        // Without a selected path there is no route, so no packet could start the search.
        if self.selected.is_none() && !path.health.is_new(now) {
            return Some(ProbeRate::StandbyIdle);
        }
        silent_path_rate(id, path, now)
    }
}

/// Returns the rate of the selected path, which replies.
fn working_path_rate(id: PathId, path: &PathState) -> Option<ProbeRate> {
    // The search for the MTU needs small probes, too, to tell a lost size from an outage.
    if !path.pmtu.is_settled() {
        return Some(ProbeRate::Preferred);
    }
    // A relayed path needs no keep-alive. It is probed only until its last probe has a reply.
    if id.is_direct() || path.health.has_unanswered() { Some(ProbeRate::KeepAlive) } else { None }
}

/// Returns the rate of a path that would be selected if it replied. `fastdp` is given up, because few NATs
/// let it pass.
fn silent_path_rate(id: PathId, path: &PathState, now: Instant) -> Option<ProbeRate> {
    if path.health.is_new(now) {
        return Some(ProbeRate::Active);
    }
    if id.is_encrypted() { Some(ProbeRate::Retry) } else { None }
}
