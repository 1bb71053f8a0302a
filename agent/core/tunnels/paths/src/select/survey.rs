//! The survey: a queue in which the idle peers of a large mesh wait for their first probe of `fastdp`.
//!
//! Each *turn* takes the peer that has waited longest from the queue. The caller then probes that peer.
//!
//! A peer that does not reply gets a link, which costs both nodes time. If the nodes were only busy, the link
//! delays more replies, and the mesh may not recover. So the survey waits until no more peers appear, and
//! each turn waits for the reply of the last one.

use std::collections::BTreeSet;
use std::time::Instant;

use weave_proto::PeerName;

use super::peer::{PathId, PeerState, SurveyState};
use super::schedule::{MAX_SURVEY_DELAY, SURVEY_DELAY, SURVEY_INTERVAL, SURVEY_TIMEOUT};

impl PeerState {
    pub(super) const fn awaits_survey(&self) -> bool {
        matches!(self.survey, SurveyState::WaitsSince(_))
    }

    /// Returns whether a path gets no probes, because that of the survey is enough. The encrypted paths to a
    /// peer with a link always get probes, because it may have to relay. A *distant* peer has no link.
    pub(super) fn is_left_to_survey(&self, id: PathId, now: Instant) -> bool {
        if self.awaits_survey() {
            return id == PathId::FASTDP || self.info.is_distant;
        }
        let Some(fastdp) = self.paths.get(&PathId::FASTDP) else { return false };
        let is_proven =
            fastdp.health.is_alive() && !fastdp.health.has_unanswered() && fastdp.pmtu.is_settled();
        self.info.is_distant && is_proven && self.is_idle_on_fastdp(now)
    }

    /// Returns whether a peer of a large mesh has no traffic, and nothing shows that `fastdp` to it fails.
    fn is_idle_on_fastdp(&self, now: Instant) -> bool {
        self.is_idle_in_large_mesh(now) && !self.is_failing(PathId::FASTDP, now)
    }

    /// Returns whether a peer of a large mesh has no traffic. [Remote](super::remote) peers do not count,
    /// because they have their own rules.
    pub(super) fn is_idle_in_large_mesh(&self, now: Instant) -> bool {
        self.info.is_sparse && !self.is_remote() && !self.traffic.has_any(now)
    }
}

#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The peers that wait for their turn, and since when.
    waiting: BTreeSet<(Instant, PeerName)>,
    last_turn: Option<Instant>,
    /// The peer of that turn, until it replies.
    asked: Option<PeerName>,
}

impl Survey {
    /// Queues the peer if its first probe can wait. Otherwise takes it out of the survey.
    pub(super) fn update(&mut self, peer: PeerName, state: &mut PeerState, now: Instant) {
        let is_unprobed = state.paths.get(&PathId::FASTDP).is_some_and(|path| !path.health.was_probed());
        if !is_unprobed || !state.is_idle_on_fastdp(now) {
            self.remove(peer, state.survey);
            state.survey = SurveyState::NotQueued;
        } else if state.survey == SurveyState::NotQueued {
            state.survey = SurveyState::WaitsSince(now);
            self.waiting.insert((now, peer));
        }
    }

    pub(super) fn remove(&mut self, peer: PeerName, state: SurveyState) {
        if let SurveyState::WaitsSince(since) = state {
            self.waiting.remove(&(since, peer));
        }
    }

    pub(super) fn on_reply(&mut self, peer: PeerName) {
        if self.asked == Some(peer) {
            self.asked = None;
        }
    }

    /// Returns the time of the next turn.
    pub(super) fn due(&self) -> Option<Instant> {
        let &(oldest, _) = self.waiting.first()?;
        let &(newest, _) = self.waiting.last()?;
        let start = (newest + SURVEY_DELAY).min(oldest + MAX_SURVEY_DELAY);
        let pause = if self.asked.is_some() { SURVEY_TIMEOUT } else { SURVEY_INTERVAL };
        Some(self.last_turn.map_or(start, |turn| start.max(turn + pause)))
    }

    /// Begins the next turn if it is due. Returns its peer, which leaves the queue.
    pub(super) fn take_turn(&mut self, now: Instant) -> Option<PeerName> {
        if now < self.due()? {
            return None;
        }
        self.last_turn = Some(now);
        self.asked = self.waiting.pop_first().map(|(_, peer)| peer);
        self.asked
    }
}
