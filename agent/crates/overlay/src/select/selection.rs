//! Selects the path that carries a peer's packets.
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
//! * **Only replies move packets,** except to `fastdp`, which needs no agent at the other end. It is assumed to work at
//!   first, and used if no path replies: the kernel of a peer whose agent is down still forwards packets.
//!   If encryption is required, `sleeve` to a distant peer is assumed to work, too.
//! * **A stopped agent is not a failed path.** If an agent stops, all its paths stop replying almost together. So a path
//!   is replaced only if another one replies to probes that were sent [`FAILOVER_PROBE_DELAY`] after the last reply on
//!   the selected path, and does so for [`FAILOVER_CONFIRM_TIME`].
//! * **A restart of this agent changes nothing.** The path from before the restart is replaced by the same rules.
//! * **Better paths must be stable.** A better path is selected after its hold time, which doubles with each failure.
//! * **IPv6 needs 1280 bytes.** If `fastdp` carries less, `sleeve` replaces it, because it can split packets.
//! * **Encryption is not a preference.** If encryption is required, `fastdp` is given up at once, even without a
//!   replacement.

use std::time::{Duration, Instant};

use weave_proto::ipv6::IPV6_MIN_MTU;
use weave_proto::peer::Features;

use super::peer::{PathId, PathState, PeerState, SelectedPath, SelectionBasis, SelectionContext};
use super::schedule::{
    DOWN_AFTER, FAILOVER_CONFIRM_TIME, FAILOVER_LOST_PROBES, FAILOVER_PROBE_DELAY, MAX_HOLD, MIN_HOLD,
    SESSION_IDLE_TIMEOUT,
};
use crate::reason::Unusable;
use crate::{Method, Path};

impl PeerState {
    /// Selects a path again. Returns whether the path or its MTU has changed.
    pub(crate) fn select_path(&mut self, context: &SelectionContext<'_>, now: Instant) -> bool {
        let before = self.selected;
        for (id, state) in &mut self.paths {
            state.health.update_state(now);
            if state.health.alive_since().is_some_and(|since| now >= since + MAX_HOLD) {
                self.failures.remove(id);
            }
        }
        if self.selected.is_some_and(|selected| self.must_give_up(selected, context)) {
            self.selected = None;
        }
        self.update_agent_proofs();
        match self.selected {
            None => self.select_first(context),
            Some(selected) => {
                if let Some(better) = self.find_upgrade(selected.id, context) {
                    self.select_alive(better);
                } else if let Some(fallback) = self.find_fallback(selected, context, now) {
                    *self.failures.entry(selected.id).or_default() += 1;
                    self.select_alive(fallback);
                } else if self.has_lost_agent(selected) {
                    self.select_fastdp(SelectionBasis::LastResort, context);
                }
            }
        }
        self.refresh_selected();
        let path_and_mtu = |selected: SelectedPath| (selected.path, selected.mtu);
        self.selected.map(path_and_mtu) != before.map(path_and_mtu)
    }

    /// Returns whether a path must not be used any more, even if there is no other.
    fn must_give_up(&self, selected: SelectedPath, context: &SelectionContext<'_>) -> bool {
        let id = selected.id;
        (context.encryption_required && !id.is_encrypted())
            || (!context.encryption_required && selected.is_assumed_sleeve())
            || matches!(
                self.permitted(id, context),
                Err(Unusable::UnsupportedHere | Unusable::UnsupportedByPeer)
            )
    }

    /// Selects the best path that is alive, or else the best method if nothing shows that it fails.
    fn select_first(&mut self, context: &SelectionContext<'_>) {
        let alive = self.alive_paths().next();
        if let Some(id) = alive {
            self.select_alive(id);
        } else if self.has_session_on_demand(context) {
            let (id, path) = (PathId::SLEEVE, Path::direct(Method::Sleeve));
            self.selected = Some(SelectedPath { id, path, basis: SelectionBasis::Assumed, mtu: None });
        } else {
            self.select_fastdp(SelectionBasis::Assumed, context);
        }
    }

    /// Returns whether the peer has a session only while it has traffic.
    fn has_session_on_demand(&self, context: &SelectionContext<'_>) -> bool {
        self.info.is_distant && context.encryption_required && self.permitted(PathId::SLEEVE, context).is_ok()
    }

    /// Updates whether the peer needs a session, and forgets the paths of an idle one. Returns whether `is_on_demand` has changed.
    pub(super) fn update_demand(&mut self, context: &SelectionContext<'_>, now: Instant) -> bool {
        let is_on_demand = self.has_session_on_demand(context);
        let until = self.last_traffic().map(|last| last + SESSION_IDLE_TIMEOUT);
        self.session_until = until.filter(|until| is_on_demand && now < *until);
        if is_on_demand && self.session_until.is_none() && !self.needs_link(true, now) {
            self.paths.clear();
            self.selected.iter_mut().for_each(|selected| selected.basis = SelectionBasis::Assumed);
        }
        // Packets also wait for the session of a new link.
        let is_on_demand = is_on_demand || self.selected.is_some_and(SelectedPath::is_assumed_sleeve);
        std::mem::replace(&mut self.is_on_demand, is_on_demand) != is_on_demand
    }

    /// Selects `fastdp` without a reply, if it is permitted and this node has the device.
    fn select_fastdp(&mut self, basis: SelectionBasis, context: &SelectionContext<'_>) {
        if self.permitted(PathId::FASTDP, context).is_ok() && !self.is_transport_down(PathId::FASTDP) {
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
        let rank = |id: PathId| (self.is_too_narrow(id, context), id);
        // Relays are equally good: none replaces another that works.
        self.alive_paths()
            .find(|&id| id.is_direct() && rank(id) < rank(selected) && self.hold_remaining(id).is_none())
    }

    /// Returns whether both peers have IPv6 for pods, and the path loses packets that each IPv6 link must carry.
    pub(super) fn is_too_narrow(&self, id: PathId, context: &SelectionContext<'_>) -> bool {
        id == PathId::FASTDP
            && context.own_features.has(Features::IPV6)
            && self.info.features.has(Features::IPV6)
            && self.paths.get(&id).is_some_and(|state| state.pmtu.loses(IPV6_MIN_MTU))
    }

    /// Returns how long a path must still reply until it is selected. `None` if it can be selected now.
    pub(crate) fn hold_remaining(&self, id: PathId) -> Option<Duration> {
        self.reply_time_left(id, (MIN_HOLD * 2_u32.saturating_pow(self.failures_of(id))).min(MAX_HOLD))
    }

    /// Returns how long a path must still reply until it has done so for `hold`. Silence does not count, because a stopping
    /// agent still replies for a moment.
    fn reply_time_left(&self, id: PathId, hold: Duration) -> Option<Duration> {
        let health = &self.paths.get(&id)?.health;
        let left = (health.alive_since()? + hold).saturating_duration_since(health.last_answered_probe()?);
        (!left.is_zero()).then_some(left)
    }

    /// Returns how often a path has failed recently while it was selected.
    pub(crate) fn failures_of(&self, id: PathId) -> u32 {
        self.failures.get(&id).copied().unwrap_or(0)
    }

    /// Updates which paths prove that the peer's agent runs, although the selected path does not reply.
    fn update_agent_proofs(&mut self) {
        let state = self.selected.and_then(|selected| self.paths.get(&selected.id));
        let proven_after = state.map(|state| state.health.last_reply_or_start() + FAILOVER_PROBE_DELAY);
        let mut before = std::mem::take(&mut self.agent_proven_since);
        for (&id, state) in self.paths.iter().filter(|(_, state)| state.health.is_alive()) {
            // The agent ran when the probe arrived, so count from when the probe was sent.
            let proof = state.health.last_answered_probe();
            if let Some(proof) = proof.filter(|proof| proven_after.is_some_and(|after| *proof >= after)) {
                self.agent_proven_since.insert(id, before.remove(&id).unwrap_or(proof));
            }
        }
    }

    /// Returns the replacement for a selected path that is down: the best path that proves that the peer's agent runs.
    fn find_fallback(
        &self,
        selected: SelectedPath,
        context: &SelectionContext<'_>,
        now: Instant,
    ) -> Option<PathId> {
        let mut others = self.alive_paths().filter(|id| *id != selected.id);
        if selected.basis == SelectionBasis::LastResort {
            return others.find(|id| self.reply_time_left(*id, MIN_HOLD).is_none());
        }
        let Some(failed) = self.paths.get(&selected.id) else {
            // The path cannot be probed. The kernel may still forward by fastdp, unless it is known to fail.
            let is_down = selected.id.is_encrypted()
                || self.is_transport_down(selected.id)
                || self.permitted(selected.id, context).is_err();
            return others.next().filter(|_| is_down);
        };
        if !failed.health.is_down() {
            return None;
        }
        if selected.id.is_encrypted() {
            return others.find(|id| self.agent_proven_since.contains_key(id));
        }
        let confirm_time =
            if self.has_traffic(now) { FAILOVER_CONFIRM_TIME } else { 2 * FAILOVER_CONFIRM_TIME };
        others.find(|id| {
            let alive = self.paths.get(id).and_then(|state| state.health.alive_since());
            let proven = self.agent_proven_since.get(id).copied();
            // A restarted agent needs time to reply on all paths.
            alive.zip(proven).is_some_and(|(alive, proven)| {
                now >= alive + DOWN_AFTER
                    && now >= proven + confirm_time
                    && failed.health.overdue_since(alive.max(proven), now) >= FAILOVER_LOST_PROBES
            })
        })
    }

    fn select_alive(&mut self, id: PathId) {
        let Some(state) = self.paths.get(&id) else { return };
        let mtu = Some(state.pmtu.current());
        self.selected = Some(SelectedPath { id, path: state.path, basis: SelectionBasis::Alive, mtu });
    }

    /// Copies the state of the selected path.
    fn refresh_selected(&mut self) {
        let Some(selected) = &mut self.selected else { return };
        let Some(state) = self.paths.get(&selected.id) else { return };
        selected.path = state.path;
        selected.mtu = Some(state.pmtu.current());
        if state.health.is_alive() {
            selected.basis = SelectionBasis::Alive;
        }
    }

    /// Returns whether the best permitted method is not selected, cannot be probed, or gets no reply.
    pub(super) fn needs_link(&self, encryption_required: bool, now: Instant) -> bool {
        let fails = |path: &PathState| {
            let late = path.health.late_probes(self.max_reply_wait(now), now);
            path.health.is_down() || (path.health.is_alive() && late >= FAILOVER_LOST_PROBES)
        };
        let (best, is_unavailable) = if encryption_required {
            // A peer without traffic needs no session.
            (PathId::SLEEVE, self.traffic_duration(now) >= DOWN_AFTER)
        } else {
            (PathId::FASTDP, self.is_transport_down(PathId::FASTDP))
        };
        self.selected.is_none_or(|selected| selected.id != best)
            || self.paths.get(&best).map_or(is_unavailable, |path| fails(path))
    }

    /// Updates whether a QUIC connection is needed: if it is in use, or no better path is sound. Otherwise it would only
    /// cost a handshake and keep-alives. `receives_packets` says whether packets may be sent to the peer at all.
    /// Returns whether the request has changed.
    pub(crate) fn update_quic_request(
        &mut self,
        receives_packets: bool,
        context: &SelectionContext<'_>,
        now: Instant,
    ) -> bool {
        let quic = PathId::Direct(Method::Quic);
        // Relayed packets cannot use fastdp, because they are encrypted.
        let better: Vec<PathId> = [PathId::FASTDP, PathId::SLEEVE]
            .into_iter()
            .filter(|&id| self.permitted(id, context).is_ok())
            .filter(|id| id.is_encrypted() || !self.traffic.is_relaying)
            .collect();
        let health = |id: &PathId| self.paths.get(id).map(|state| &state.health);
        // Late replies of an idle peer in a large mesh show a busy node, which a handshake would make busier.
        let is_patient = self.info.is_sparse && !self.is_needed(now);
        let is_down = |id: &PathId| health(id).is_some_and(|health| health.is_down());
        let is_sound = |id: &PathId| {
            if is_patient {
                // Before its turn, only `sleeve` shows whether UDP passes.
                let probed = if self.awaits_turn_since.is_some() { &PathId::SLEEVE } else { id };
                return !self.is_transport_down(*id) && !is_down(probed);
            }
            health(id).is_some_and(|health| {
                health.is_alive() && health.late_probes(self.max_reply_wait(now), now) < FAILOVER_LOST_PROBES
            })
        };
        let is_in_use = self.selected.is_some_and(|selected| selected.id == quic);
        let is_needed = is_in_use || (receives_packets && !better.iter().any(is_sound));
        // A path that has replied before has failed. One that has never replied may still become ready.
        let has_replied = |id: &PathId| health(id).is_some_and(|health| health.last_reply().is_some());
        let request = (is_needed && self.permitted(quic, context).is_ok())
            .then(|| is_in_use || better.is_empty() || better.iter().any(has_replied));
        std::mem::replace(&mut self.quic_request, request) != request
    }
}
