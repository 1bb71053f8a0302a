//! Decides about the connections of unlisted keys.
//!
//! Such a key is an *applicant*. Its connection waits, because a list that admits it may be under way: from a
//! neighbour, from the applicant itself, or from the admin node after the applicant's request.
//!
//! A member may lack the newest list, even while it reaches the admin node. So only the admin node decides
//! that an invitation or a former key is unknown.

use std::time::{Duration, Instant};

use weave_proto::PeerKey;
use weave_proto::peer::members::{Denial, MemberAction, MemberRequest};
use weave_proto::peer::{AdmissionMessage, Refusal, RefusalCode};

use super::{Connection, ConnectionId, Gate, GateOutput};
use crate::requests::{check_request, denial_for};

/// How long an applicant waits that shows neither a valid request nor a new list. It covers a few slow round
/// trips.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an applicant waits for the admin node, which may just have started.
const DECISION_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a list may take to arrive. It exceeds the other timeouts, so that a node that waits for admission
/// gets the reason.
const LIST_TIMEOUT: Duration = Duration::from_secs(25);
/// The interval at which a request is sent to the admin node. It is lost while routes change.
pub(super) const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// The most connections that wait. Beyond it, the oldest without a valid request are closed first.
const MAX_APPLICANTS: usize = 128;

/// The result of the last check of an applicant's request, here or on the admin node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Unchecked,
    Valid,
    Denied(Denial),
}

/// The place of an applicant in the queue. Those that sort first are closed first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    has_valid_request: bool,
    since: Instant,
    id: ConnectionId,
}

/// The state of a connection that waits for admission.
#[derive(Debug)]
pub(super) struct Applicant {
    since: Instant,
    request: Option<MemberRequest>,
    next_check: Instant,
    verdict: Verdict,
    is_denied_by_admin: bool,
}

impl Applicant {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            since: now,
            request: None,
            next_check: now,
            verdict: Verdict::Unchecked,
            is_denied_by_admin: false,
        }
    }

    /// Returns the denial, unless a newer list could reverse it.
    fn final_denial(&self) -> Option<Denial> {
        match self.verdict {
            Verdict::Unchecked
            | Verdict::Valid
            | Verdict::Denied(Denial::InvitationUnknown | Denial::NotMember) => None,
            Verdict::Denied(denial) => Some(denial),
        }
    }
}

impl Gate {
    pub(super) fn on_application(&mut self, id: ConnectionId, request: MemberRequest) {
        if let Some(Connection { key, applicant: Some(applicant), .. }) = self.connections.get_mut(&id)
            && request.key() == *key
            && request.action != MemberAction::Leave
        {
            applicant.request.get_or_insert(request);
        }
    }

    pub(super) fn on_denied(&mut self, key: &PeerKey, denial: Denial) {
        let connections = self.connections.values_mut().filter(|connection| connection.key == *key);
        for applicant in connections.filter_map(|connection| connection.applicant.as_mut()) {
            applicant.verdict = Verdict::Denied(denial);
            applicant.is_denied_by_admin = true;
        }
    }

    /// Ends the wait of the applicants that are admitted now, forwards requests, and refuses those whose time
    /// is over.
    pub(super) fn review_applicants(&mut self, now: Instant) {
        let mut waiting = Vec::new();
        for (&id, connection) in &mut self.connections {
            let Some(applicant) = &connection.applicant else { continue };
            if self.lists.admits(connection.name, &connection.key) {
                connection.applicant = None;
                self.needs_update = true;
            } else {
                let has_valid_request = applicant.verdict == Verdict::Valid;
                waiting.push(QueuePosition { has_valid_request, since: applicant.since, id });
            }
        }

        waiting.sort_unstable();
        let surplus = waiting.len().saturating_sub(MAX_APPLICANTS);
        for QueuePosition { id, .. } in waiting.drain(..surplus) {
            self.refuse(id, pending("too many nodes wait for admission"));
        }

        for QueuePosition { id, .. } in waiting {
            self.forward_request(id, now);
            match self.planned_refusal(id) {
                Some((at, refusal)) if at <= now => self.refuse(id, refusal),
                Some((at, _)) => self.update_at(at),
                None => {}
            }
        }
    }

    /// Checks an applicant's request if that is due, and sends it to the admin node if that may grant it.
    fn forward_request(&mut self, id: ConnectionId, now: Instant) {
        let Some(Connection { applicant: Some(applicant), .. }) = self.connections.get_mut(&id) else {
            return;
        };
        let Some(request) = &applicant.request else { return };
        let Some(list) = self.lists.current() else { return };
        if now < applicant.next_check {
            let at = applicant.next_check;
            self.update_at(at);
            return;
        }
        if applicant.final_denial().is_some() {
            return;
        }

        applicant.verdict = match check_request(list, request, &*self.me.signer) {
            Ok(_) => Verdict::Valid,
            Err(denial) => Verdict::Denied(denial),
        };
        applicant.next_check = now + REQUEST_INTERVAL;
        let is_undecided = applicant.final_denial().is_none() && !applicant.is_denied_by_admin;
        let may_be_granted = applicant.verdict == Verdict::Valid || is_undecided;

        let admin_node = list.admin_node.value;
        let message = AdmissionMessage::Request(request.clone());
        self.update_at(now + REQUEST_INTERVAL);
        if may_be_granted {
            self.route(admin_node, message);
        }
    }

    /// Returns when and why an applicant is refused if nothing changes.
    fn planned_refusal(&self, id: ConnectionId) -> Option<(Instant, Refusal)> {
        let connection = self.connections.get(&id)?;
        let applicant = connection.applicant.as_ref()?;
        let has_current_list = self.is_admitted() && !connection.transfer.awaits_list();
        let list = if has_current_list { self.lists.current() } else { None };

        let (timeout, refusal) = match (list, applicant.verdict) {
            (None, _) => (LIST_TIMEOUT, pending("the peer has not yet received the member list")),
            (Some(list), Verdict::Unchecked) => (IDLE_TIMEOUT, denial_for(list, connection.name).into()),
            (_, Verdict::Denied(denial)) if applicant.final_denial().is_some() => {
                (Duration::ZERO, denial.into())
            }
            (_, Verdict::Denied(denial)) if applicant.is_denied_by_admin => (IDLE_TIMEOUT, denial.into()),
            (_, Verdict::Valid | Verdict::Denied(_)) => (
                DECISION_TIMEOUT,
                pending("the admin node has not answered; check that its agent runs and is connected"),
            ),
        };
        Some((applicant.since + timeout, refusal))
    }

    fn refuse(&mut self, id: ConnectionId, refusal: Refusal) {
        self.connections.remove(&id);
        self.outputs.push_back(GateOutput::Refuse(id, refusal));
    }
}

fn pending(text: &str) -> Refusal {
    Refusal { code: RefusalCode::AdmissionPending, text: text.to_owned() }
}
