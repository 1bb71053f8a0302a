//! Decides whether a peer needs a session, a link and a QUIC connection, given the state of its paths.
//!
//! Each of them costs a handshake and keep-alives. So a large mesh has them only where packets depend on
//! them. A *distant* peer is one in such a mesh that has no link with this node. A
//! [remote](super::remote) one is across a NAT or the internet.

use std::time::Instant;

use weave_proto::PeerName;

use super::peer::{PathId, PeerState, QuicNeed, SelectedPath, SelectionBasis, SelectionContext};
use super::schedule::SESSION_IDLE_TIMEOUT;

impl PeerState {
    /// Returns whether the peer has a session only while it has traffic.
    pub(super) fn has_session_on_demand(&self, context: &SelectionContext<'_>) -> bool {
        self.info.is_distant
            && (context.requires_encryption() || self.is_remote())
            && self.is_permitted(PathId::SLEEVE, context)
    }

    /// Updates until when the peer needs a session, and whether its packets wait for one.
    pub(super) fn update_session_need(&mut self, context: &SelectionContext<'_>, now: Instant) {
        if self.has_session_on_demand(context) {
            self.session_until = self.active_until(now);
            self.queues_without_session = true;
        } else {
            self.session_until = None;
            // If the peer has just got a link, its packets wait for the session of that link.
            self.queues_without_session = self.selected.is_some_and(SelectedPath::is_assumed_sleeve);
        }
    }

    /// Returns when the peer's session becomes idle. `None` if it is idle already.
    fn active_until(&self, now: Instant) -> Option<Instant> {
        let idle_at = self.traffic.last_own()? + SESSION_IDLE_TIMEOUT;
        (now < idle_at).then_some(idle_at)
    }

    /// Prepares the paths of a peer with a session on demand for its next packets. An idle peer starts anew.
    /// A remote one without a path that replies gets `sleeve`, so that the packets wait for a session.
    pub(super) fn reset_on_demand_paths(&mut self, context: &SelectionContext<'_>, now: Instant) {
        if !self.has_session_on_demand(context) {
            return;
        }

        // A peer in the same network needs a link because its path fails, so that path must stay known.
        let needs_link_for_failure = !self.is_remote() && self.needs_link(context, now);
        let is_idle = self.active_until(now).is_none();
        if is_idle && !needs_link_for_failure {
            self.forget_paths();
        }
        if self.is_remote() && self.alive_paths().next().is_none() {
            self.selected = Some(SelectedPath::ASSUMED_SLEEVE);
        }
    }

    /// Forgets the paths of a peer whose session ends, because they cannot be probed any more. The next
    /// packets assume again that the selected one works.
    fn forget_paths(&mut self) {
        self.paths.clear();
        if let Some(selected) = &mut self.selected {
            selected.basis = SelectionBasis::Assumed;
        }
    }

    /// Returns whether the peer needs a link, even in a large mesh.
    pub(super) fn needs_link(&self, context: &SelectionContext<'_>, now: Instant) -> bool {
        if self.is_remote() && self.is_permitted(PathId::SLEEVE, context) {
            self.link_needed_until(now).is_some()
        } else {
            self.is_failing(context.best_path(), now)
        }
    }

    /// Returns whether a QUIC connection is needed: if it is in use, or no better path works well. Otherwise
    /// it would only cost a handshake and keep-alives.
    ///
    /// `name` is that of this peer.
    pub(super) fn current_quic_need(
        &self,
        name: PeerName,
        context: &SelectionContext<'_>,
        now: Instant,
    ) -> QuicNeed {
        if !self.is_permitted(PathId::QUIC, context) {
            return QuicNeed::None;
        }
        if self.selected.is_some_and(|selected| selected.id == PathId::QUIC) {
            return QuicNeed::Immediate;
        }

        // A QUIC connection needs a link, and serves the peer's own pods or those that it relays to.
        let serves_pods = !self.info.ranges.is_empty() || context.relays.is_candidate(name);
        if self.info.is_distant || !serves_pods {
            return QuicNeed::None;
        }
        let better = self.paths_better_than_quic(context);
        if better.iter().any(|&id| self.is_sound(id, now)) {
            return QuicNeed::None;
        }

        // A path that has replied before has failed. One that has never replied may still become ready.
        let has_failed = better.iter().any(|&id| self.has_ever_replied(id));
        if self.info.has_tcp_link() || better.is_empty() || has_failed {
            QuicNeed::Immediate
        } else {
            QuicNeed::Later
        }
    }

    fn paths_better_than_quic(&self, context: &SelectionContext<'_>) -> Vec<PathId> {
        let mut better = Vec::new();
        // Relayed packets cannot use fastdp, because they are encrypted.
        if !self.traffic.is_relaying && self.is_permitted(PathId::FASTDP, context) {
            better.push(PathId::FASTDP);
        }
        if self.is_permitted(PathId::SLEEVE, context) {
            better.push(PathId::SLEEVE);
        }
        better
    }

    fn has_ever_replied(&self, id: PathId) -> bool {
        self.paths.get(&id).is_some_and(|path| path.health.last_reply.is_some())
    }

    /// Returns whether a path works well enough to do without a QUIC connection.
    fn is_sound(&self, id: PathId, now: Instant) -> bool {
        // Late replies of an idle peer in a large mesh show a busy node, which a handshake would make busier.
        if self.is_idle_in_large_mesh(now) {
            // While the peer waits for its first probe of `fastdp`, only `sleeve` shows whether UDP passes.
            let probed = if self.awaits_survey() { PathId::SLEEVE } else { id };
            let is_down = self.paths.get(&probed).is_some_and(|path| path.health.is_down());
            return !is_down && !self.is_transport_down(id);
        }
        self.paths.get(&id).is_some_and(|path| path.health.is_alive() && !self.loses_probes(path, now))
    }
}
