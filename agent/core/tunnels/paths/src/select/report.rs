//! Explains how a peer is reached and why, for `weave status` and for the log line about a path change.

use std::time::{Duration, Instant};

use weave_proto::local::status::{EncryptionCause, LossStatus, Obstacle, RejectedMethod};
use weave_proto::{Names, PeerName};

use super::Overlay;
use super::peer::{PathId, PeerState, SelectedPath, SelectionBasis, SelectionContext};
use crate::{Method, NoPath, Path, PathChange};

/// How a peer is reached, as `weave status` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathReport {
    /// The selected path, or the expected one while packets wait for the first reply. `None` if the peer's
    /// pods cannot be reached.
    pub path: Option<Path>,
    /// Why this path is selected, or why there is none.
    pub reason: String,
    /// Whether packets are encrypted.
    pub encrypted: bool,
    /// The largest pod packet that fits the path. `None` if only the devices limit it.
    pub mtu: Option<u32>,
    /// Whether the path has shrunk, and the search for its MTU has not ended.
    pub is_measuring_mtu: bool,
    /// Better direct methods that both nodes support, but whose probes get no reply.
    pub blocked: Vec<Method>,
    /// The smoothed round-trip time of probes.
    pub round_trip: Option<Duration>,
    /// How long the selected path has not replied, if it is down and stays selected because no other one replies.
    pub silence: Option<Duration>,
    /// The recent packet loss. `None` if the path has had too little traffic.
    pub loss: Option<LossStatus>,
    /// Why packets must be encrypted. `None` if they need not be.
    pub encryption_cause: Option<EncryptionCause>,
    /// The other paths, best first.
    pub rejected: Vec<RejectedMethod>,
}

impl Overlay {
    /// Sets the [`Names`] of this installation, whose port numbers appear in the advice to the operator.
    pub const fn set_names(&mut self, names: &'static Names) {
        self.names = names;
    }

    /// Returns how a peer is reached. `None` if the peer is unknown.
    pub fn report(&self, peer: PeerName, now: Instant) -> Option<PathReport> {
        let state = self.peers.get(&peer)?;
        let context = self.context(state);
        let routed = self.route_to(peer, state).and_then(|_| state.selected_path(&context));
        let (selected, reason) = match routed {
            Ok(selected) => (Some(selected), selection_reason(state, selected, &context, now)),
            Err(no_path) => (None, no_path.explain(self.names)),
        };
        let selected_id = selected.map(|selected| selected.id);

        let expected_relay = self.expected_relay(state);
        let selected_state = selected.and_then(|selected| state.paths.get(&selected.id));
        let silent_path = selected_state.filter(|path| path.health.is_down() && !state.awaits_path());
        let loss = state.loss.as_ref().filter(|loss| Some(loss.id) == selected_id);
        Some(PathReport {
            path: selected.map(|selected| expected_relay.unwrap_or(selected.path)),
            reason,
            encrypted: selected.is_some_and(|selected| selected.path.is_encrypted()),
            mtu: selected.and_then(|selected| selected.mtu),
            is_measuring_mtu: selected_state.is_some_and(|path| path.pmtu.is_provisional()),
            blocked: blocked_methods(state, selected_id, &context),
            round_trip: selected_state.and_then(|path| path.health.round_trip),
            silence: silent_path.map(|path| now.saturating_duration_since(path.health.last_reply_or_start())),
            loss: loss.and_then(|loss| loss.meter.status(now)),
            encryption_cause: context.encryption_cause,
            rejected: rejected_paths(state, selected_id, &context, now),
        })
    }

    /// Returns the path through a relay that is expected to work, while packets wait for the first reply.
    /// With a single NAT, the direct path is expected instead.
    fn expected_relay(&self, state: &PeerState) -> Option<Path> {
        if !state.awaits_path() || state.info.obstacle == Some(Obstacle::Nat) {
            return None;
        }
        self.path_along_links(state)
    }
}

impl PeerState {
    /// Returns the selected path, or why there is none.
    pub(super) fn selected_path(&self, context: &SelectionContext<'_>) -> Result<SelectedPath, NoPath> {
        self.selected.ok_or_else(|| self.no_path_reason(context))
    }

    fn no_path_reason(&self, context: &SelectionContext<'_>) -> NoPath {
        if self.info.underlay.is_none() && self.info.relays.is_empty() && !self.info.has_tcp_link() {
            return NoPath::NoDirectLink;
        }
        if !self.paths.is_empty() {
            return NoPath::NoReply;
        }
        if self.path_ids().any(|id| self.is_permitted(id, context)) {
            return NoPath::NotReady;
        }
        match (context.encryption_cause, self.info.underlay) {
            (None, _) => NoPath::NoCommonMethod,
            (Some(EncryptionCause::PublicAddress), Some(address)) => NoPath::NoTunnelToPublicAddress(address),
            (Some(EncryptionCause::Peer), _) => NoPath::NoTunnelFromPublicAddress,
            (Some(_), _) => NoPath::NoEncryptedMethod,
        }
    }
}

/// Returns the permitted direct methods that are better than the selected path, but are down.
fn blocked_methods(
    state: &PeerState,
    selected: Option<PathId>,
    context: &SelectionContext<'_>,
) -> Vec<Method> {
    let mut blocked = Vec::new();
    for method in Method::ALL {
        let id = PathId::Direct(method);
        let is_preferred = selected.is_some_and(|selected| id.is_better_than(selected));
        let is_down = state.paths.get(&id).is_some_and(|path| path.health.is_down());
        if is_preferred && is_down && state.is_permitted(id, context) {
            blocked.push(method);
        }
    }
    blocked
}

/// Returns all paths except the selected one, best first, each with the reason against it.
fn rejected_paths(
    state: &PeerState,
    selected: Option<PathId>,
    context: &SelectionContext<'_>,
    now: Instant,
) -> Vec<RejectedMethod> {
    let mut rejected = Vec::new();
    for id in state.path_ids().filter(|&id| Some(id) != selected) {
        let health = state.paths.get(&id).map(|path| &path.health);
        let has_no_reply = health.is_some_and(|health| health.was_probed() && !health.is_alive());
        rejected.push(RejectedMethod {
            name: path_name(id),
            reason: rejection_reason(state, id, context, now),
            is_silent: has_no_reply && state.usable(id, context).is_ok(),
        });
    }
    rejected
}

/// Describes the change if a peer's packets no longer take the path `from`.
pub(super) fn path_change(
    peer: PeerName,
    from: Path,
    state: &PeerState,
    context: &SelectionContext<'_>,
    now: Instant,
) -> Option<PathChange> {
    let to = state.selected.map(|selected| selected.path);
    if to == Some(from) {
        return None;
    }
    let reason = match state.selected {
        Some(selected) => selection_reason(state, selected, context, now),
        None => state.no_path_reason(context).explain(context.names),
    };
    Some(PathChange { peer, from, to, reason, suppressed: 0 })
}

fn path_name(id: PathId) -> String {
    match id {
        PathId::Direct(method) => method.to_string(),
        PathId::Relay(hop) => format!("relay {hop}"),
    }
}

/// Explains why a path is selected.
fn selection_reason(
    state: &PeerState,
    selected: SelectedPath,
    context: &SelectionContext<'_>,
    now: Instant,
) -> String {
    if state.awaits_path() {
        let reason = if state.info.is_distant && state.info.relays.is_empty() {
            "no session, and no neighbour reaches the peer"
        } else if state.traffic.has_own(now) {
            "packets wait for a path that replies"
        } else {
            "idle, the first packet opens a session"
        };
        return reason.to_owned();
    }
    let health = state.paths.get(&selected.id).map(|path| &path.health);
    if let Some(health) = health.filter(|health| health.is_down()) {
        let silence = now.saturating_duration_since(health.last_reply_or_start()).as_secs();
        return format!("no reply for {silence} s, used because no other path replies");
    }
    if selected.basis == SelectionBasis::Restored {
        return "selected before the agent restarted, not confirmed yet".to_owned();
    }

    let PathId::Direct(method) = selected.id else { return "no direct path replies".to_owned() };
    let lacks_session = selected.is_assumed_sleeve() && health.is_none();
    match (method, context.encryption_cause) {
        (Method::FastDp, _) => "direct, encryption not required".to_owned(),
        (Method::Sleeve, None) => why_not(Method::FastDp, state, context, now),
        (Method::Sleeve, Some(cause)) if lacks_session => {
            format!("{}, the first packet opens a session", requirement(cause))
        }
        (Method::Sleeve, Some(cause)) => requirement(cause).to_owned(),
        (Method::Quic, _) if state.info.has_tcp_link() => "over TCP".to_owned(),
        (Method::Quic, _) => why_not(Method::Sleeve, state, context, now),
    }
}

const fn requirement(cause: EncryptionCause) -> &'static str {
    match cause {
        EncryptionCause::Setting | EncryptionCause::Other => "encryption required",
        EncryptionCause::PublicAddress => "encryption required: the peer has a public address",
        EncryptionCause::Peer => "encryption required: the peer sees this node at a public address",
        EncryptionCause::Precaution => "encryption required: the path may cross the internet",
    }
}

/// Names a better method, and explains why it is not selected.
fn why_not(better: Method, state: &PeerState, context: &SelectionContext<'_>, now: Instant) -> String {
    format!("{better}: {}", rejection_reason(state, PathId::Direct(better), context, now))
}

/// Explains why a path is not selected.
fn rejection_reason(state: &PeerState, id: PathId, context: &SelectionContext<'_>, now: Instant) -> String {
    if let Err(unusable) = state.usable(id, context) {
        return unusable.explain(context.names);
    }
    let Some(path) = state.paths.get(&id).filter(|path| path.health.was_probed()) else {
        return "not probed without traffic".to_owned();
    };
    if !path.health.is_alive() && id == PathId::FASTDP && state.is_remote() {
        return "no reply, tried only with traffic".to_owned();
    }
    if !path.health.is_alive() {
        let silence = now.saturating_duration_since(path.health.last_reply_or_start()).as_secs();
        return match path.health.last_reply {
            Some(_) => format!("no reply for {silence} s"),
            None => format!("no reply yet, probed for {silence} s"),
        };
    }
    if state.is_too_narrow(id, context) {
        return "carries less than the 1280 bytes that IPv6 needs".to_owned();
    }
    let is_better = state.selected.is_none_or(|selected| id.is_better_than(selected.id));
    let remaining = state.hold_remaining(id);
    if !is_better || remaining.is_zero() {
        return "alive, not needed".to_owned();
    }
    let seconds = remaining.as_millis().div_ceil(1000);
    let failures = state.failures_of(id);
    format!("alive; selected in {seconds} s if it stays alive ({failures} recent failures)")
}
