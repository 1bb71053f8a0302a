//! Selects the path that carries a peer's packets.
//!
//! A path is VXLAN in the kernel (`fastdp`), an encrypted tunnel over UDP (`sleeve`) or QUIC, or a relay through
//! another node.
//!
//! ```text
//!                      a better path has been alive for its hold time
//!                 ┌──────────────────────────────────────────────────────┐
//!                 v                                                      │
//!   no path ── a path replies, or fastdp is assumed to work ──> selected ┤
//!                 ^                                                      │
//!                 └─ the path is down, another proves that the agent runs┘
//! ```
//!
//! A path is *alive* from its first reply to a probe until it is *down*. A *distant* peer is one in a large
//! mesh that has no link with this node.
//!
//! * **A path is selected only after it has replied.** The exception is `fastdp`, which needs no agent at the
//!   other end. It is assumed to work at first, and used if no path replies: the kernel of a peer whose agent
//!   is down still forwards packets. If encryption is required, `sleeve` to a distant peer is assumed to
//!   work, too.
//! * **Across NAT or without UDP, an assumption counts for little.** The first path that replies replaces an
//!   assumed one.
//! * **A stopped agent is not a failed path.** If an agent stops, all its paths stop replying almost
//!   together. So a path is replaced only if another one replies to probes that were sent
//!   [`FAILOVER_PROBE_DELAY`] after the last reply on the selected path. To replace `fastdp`, it must do so
//!   for [`FAILOVER_CONFIRM_TIME`].
//! * **A restart of this agent changes nothing.** The path from before the restart is replaced by the same
//!   rules.
//! * **Better paths must be stable.** A better path is selected after it has been alive for its *hold time*,
//!   which doubles with each failure.
//! * **IPv6 needs 1280 bytes.** If `fastdp` carries less, `sleeve` replaces it, because it can split packets.
//! * **Encryption is not a preference.** If encryption is required, `fastdp` is given up at once, even
//!   without a replacement.

use std::time::{Duration, Instant};

use weave_proto::ipv6::IPV6_MIN_MTU;
use weave_proto::peer::Features;

use super::peer::{PathId, PathState, PeerState, SelectedPath, SelectionBasis, SelectionContext};
use super::schedule::{
    DOWN_AFTER, FAILOVER_CONFIRM_TIME, FAILOVER_LOST_PROBES, FAILOVER_PROBE_DELAY, MAX_HOLD, MIN_HOLD,
};
use crate::reason::Unusable;
use crate::{Method, Path};

impl PeerState {
    /// Applies the rules of this module, and stores the result in `self.selected`.
    pub(crate) fn select_path(&mut self, context: &SelectionContext<'_>, now: Instant) {
        self.update_health(now);
        if self.selected.is_some_and(|selected| self.must_give_up(selected, context)) {
            self.selected = None;
        }
        self.update_agent_proofs();
        match self.selected {
            None => self.select_first(context),
            Some(selected) => self.reconsider(selected, context, now),
        }
        self.refresh_selected();
    }

    /// Marks silent paths as down, and forgets the failures of those that have been alive for long.
    fn update_health(&mut self, now: Instant) {
        for (id, state) in &mut self.paths {
            state.health.update_state(now);
            if state.health.alive_since().is_some_and(|since| now >= since + MAX_HOLD) {
                self.failures.remove(id);
            }
        }
    }

    /// Replaces the selected path if a better one is stable, or if it is down.
    fn reconsider(&mut self, selected: SelectedPath, context: &SelectionContext<'_>, now: Instant) {
        if let Some(better) = self.find_upgrade(selected.id, context) {
            self.select_alive(better);
        } else if let Some(fallback) = self.find_fallback(selected, context, now) {
            // A path that only stood in until the first reply has not failed.
            if !self.awaits_path() {
                *self.failures.entry(selected.id).or_default() += 1;
            }
            self.select_alive(fallback);
        } else if self.has_lost_agent(selected) {
            self.select_fastdp(SelectionBasis::LastResort, context);
        }
    }

    /// Returns whether a path must not be used any more, even if there is no other.
    fn must_give_up(&self, selected: SelectedPath, context: &SelectionContext<'_>) -> bool {
        let id = selected.id;
        let lacks_encryption = context.requires_encryption() && !id.is_encrypted();
        // `sleeve` is assumed to work only because encryption is required, or the peer is remote.
        let is_assumed_in_vain =
            !context.requires_encryption() && !self.is_remote() && selected.is_assumed_sleeve();
        let is_unsupported = matches!(
            self.permitted(id, context),
            Err(Unusable::UnsupportedHere | Unusable::UnsupportedByPeer)
        );
        lacks_encryption || is_assumed_in_vain || is_unsupported
    }

    /// Selects the best path that is alive, or else the best method if nothing shows that it fails.
    fn select_first(&mut self, context: &SelectionContext<'_>) {
        let alive = self.alive_paths().next();
        if let Some(id) = alive {
            self.select_alive(id);
        } else if self.has_session_on_demand(context) {
            self.selected = Some(SelectedPath::ASSUMED_SLEEVE);
        } else {
            self.select_fastdp(SelectionBasis::Assumed, context);
        }
    }

    /// Selects `fastdp` without a reply, if it is permitted and this node has the device.
    fn select_fastdp(&mut self, basis: SelectionBasis, context: &SelectionContext<'_>) {
        if self.is_permitted(PathId::FASTDP, context) && !self.is_transport_down(PathId::FASTDP) {
            let path = Path::direct(Method::FastDp);
            self.selected = Some(SelectedPath { id: PathId::FASTDP, path, basis, mtu: None });
        }
    }

    /// Returns whether the selected path needs the peer's agent, and the agent replies on no path.
    fn has_lost_agent(&self, selected: SelectedPath) -> bool {
        let is_down = match self.paths.get(&selected.id) {
            Some(state) => state.health.is_down(),
            // After a restart of this agent, the path may still become ready.
            None => selected.basis == SelectionBasis::Alive && self.is_transport_down(selected.id),
        };
        selected.id.is_encrypted() && is_down && self.alive_paths().next().is_none()
    }

    /// Returns a better path than the selected one that has been alive for its hold time.
    fn find_upgrade(&self, selected: PathId, context: &SelectionContext<'_>) -> Option<PathId> {
        // A lower rank is better, so a path that is too narrow comes after all others.
        let rank = |id: PathId| (self.is_too_narrow(id, context), id);
        // Relays are equally good: none replaces another that works.
        self.alive_paths()
            .find(|&id| id.is_direct() && rank(id) < rank(selected) && self.hold_remaining(id).is_zero())
    }

    /// Returns whether both peers have IPv6 for pods, and the path loses packets that each IPv6 link must
    /// carry. Only `fastdp` can be too narrow, because the other methods split such packets.
    pub(super) fn is_too_narrow(&self, id: PathId, context: &SelectionContext<'_>) -> bool {
        id == PathId::FASTDP
            && context.own_features.has(Features::IPV6)
            && self.info.features.has(Features::IPV6)
            && self.paths.get(&id).is_some_and(|state| state.pmtu.loses(IPV6_MIN_MTU))
    }

    /// Returns how long a path must still reply until it is selected. Zero if it can be selected now.
    pub(crate) fn hold_remaining(&self, id: PathId) -> Duration {
        let hold = MIN_HOLD * 2_u32.saturating_pow(self.failures_of(id));
        self.reply_time_left(id, hold.min(MAX_HOLD))
    }

    /// Returns how long a path must still reply until it has done so for `hold`. Silence does not count,
    /// because a stopping agent still replies for a moment.
    fn reply_time_left(&self, id: PathId, hold: Duration) -> Duration {
        let Some(path) = self.paths.get(&id) else { return hold };
        match (path.health.alive_since(), path.health.last_answered_probe) {
            (Some(since), Some(answered)) => (since + hold).saturating_duration_since(answered),
            (None, _) | (_, None) => hold,
        }
    }

    /// Returns how often a path has failed recently while it was selected.
    pub(crate) fn failures_of(&self, id: PathId) -> u32 {
        self.failures.get(&id).copied().unwrap_or(0)
    }

    /// Updates which paths prove that the peer's agent runs, although the selected path does not reply.
    fn update_agent_proofs(&mut self) {
        let before = std::mem::take(&mut self.agent_proven_since);
        let Some(in_use) = self.selected.and_then(|selected| self.paths.get(&selected.id)) else { return };
        let earliest_proof = in_use.health.last_reply_or_start() + FAILOVER_PROBE_DELAY;
        for (&id, state) in self.paths.iter().filter(|(_, state)| state.health.is_alive()) {
            // The agent ran when the probe arrived, so count from when the probe was sent.
            if let Some(proof) = state.health.last_answered_probe
                && proof >= earliest_proof
            {
                self.agent_proven_since.insert(id, before.get(&id).copied().unwrap_or(proof));
            }
        }
    }

    /// Returns the replacement for a selected path that is down, or that was only a guess. A probed path that
    /// is down is replaced only by one which proves that the peer's agent runs.
    fn find_fallback(
        &self,
        selected: SelectedPath,
        context: &SelectionContext<'_>,
        now: Instant,
    ) -> Option<PathId> {
        let mut others = self.alive_paths().filter(|id| *id != selected.id);
        // `fastdp` was selected only because no path replied, so any path that replies steadily is better.
        if selected.basis == SelectionBasis::LastResort {
            return others.find(|id| self.reply_time_left(*id, MIN_HOLD).is_zero());
        }
        // Across NAT or without UDP, the first path that replies is better than an assumed one.
        if self.is_remote() && selected.basis == SelectionBasis::Assumed {
            let has_replied = self.alive_paths().any(|id| id == selected.id);
            return if has_replied { None } else { others.next() };
        }

        let Some(failed) = self.paths.get(&selected.id) else {
            return if self.is_unprobed_path_down(selected.id, context) { others.next() } else { None };
        };
        if !failed.health.is_down() {
            return None;
        }
        if selected.id.is_encrypted() {
            return others.find(|id| self.agent_proven_since.contains_key(id));
        }
        others.find(|&id| self.proves_fastdp_down(id, failed, now))
    }

    /// Returns whether a path that cannot be probed counts as down. The kernel may still forward by `fastdp`,
    /// unless that is known to fail.
    fn is_unprobed_path_down(&self, id: PathId, context: &SelectionContext<'_>) -> bool {
        id.is_encrypted() || self.is_transport_down(id) || !self.is_permitted(id, context)
    }

    /// Returns whether the path `other` has replied for so long that the silence of `fastdp` is no restart of
    /// the peer's agent. The kernel forwards by `fastdp` during a restart, and a restarted agent needs time
    /// to reply on all paths.
    fn proves_fastdp_down(&self, other: PathId, fastdp: &PathState, now: Instant) -> bool {
        let Some(alive_since) = self.paths.get(&other).and_then(|path| path.health.alive_since()) else {
            return false;
        };
        let Some(&proven_since) = self.agent_proven_since.get(&other) else { return false };
        // Without traffic, probes are rarer.
        let confirm_time =
            if self.traffic.has_own(now) { FAILOVER_CONFIRM_TIME } else { 2 * FAILOVER_CONFIRM_TIME };
        now >= alive_since + DOWN_AFTER
            && now >= proven_since + confirm_time
            && fastdp.health.overdue_since(alive_since.max(proven_since), now) >= FAILOVER_LOST_PROBES
    }

    fn select_alive(&mut self, id: PathId) {
        let Some(state) = self.paths.get(&id) else { return };
        let mtu = Some(state.pmtu.current());
        self.selected = Some(SelectedPath { id, path: state.path, basis: SelectionBasis::Alive, mtu });
    }

    /// Updates `self.selected` with the present first hop and MTU of its path, and notes if it has replied.
    fn refresh_selected(&mut self) {
        let Some(selected) = &mut self.selected else { return };
        let Some(state) = self.paths.get(&selected.id) else { return };
        selected.path = state.path;
        selected.mtu = Some(state.pmtu.current());
        if state.health.is_alive() {
            selected.basis = SelectionBasis::Alive;
        }
    }

    /// Returns whether `best`, the best permitted path, is not selected, cannot be probed, or gets no reply.
    pub(super) fn is_failing(&self, best: PathId, now: Instant) -> bool {
        if self.selected.is_none_or(|selected| selected.id != best) {
            return true;
        }
        match self.paths.get(&best) {
            Some(path) => path.health.is_down() || (path.health.is_alive() && self.loses_probes(path, now)),
            // A missing session is a fault only if packets have waited for it.
            None if best.is_encrypted() => self.traffic.own_duration(now) >= DOWN_AFTER,
            None => self.is_transport_down(best),
        }
    }

    pub(super) fn loses_probes(&self, path: &PathState, now: Instant) -> bool {
        path.health.late_probes(self.traffic.max_reply_wait(now), now) >= FAILOVER_LOST_PROBES
    }
}
