//! Decides about the connections of unlisted keys.
//!
//! Such a key is an *applicant*. Its connection waits, because a list that admits it may be under way: from a
//! neighbour, from the applicant itself, or from the admin node after the applicant's request.
//!
//! A member may lack the newest list, even while it reaches the admin node. So only the admin node decides
//! that an invitation or a former key is unknown.

use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_proto::peer::members::{Denial, MemberAction, MemberList, MemberRequest};
use weave_proto::peer::{AdmissionMessage, Signer};
use weave_proto::{PeerKey, PeerName};

use super::{Connection, ConnectionId, Dismissal, Gate, GateOutput};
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

// Why a wait can end without a decision. The applicant shows the text to its operator.
const NO_LIST: Dismissal = Dismissal::Undecided("the peer has not yet received the member list");
const NO_DECISION: Dismissal =
    Dismissal::Undecided("the admin node has not answered; check that its agent runs and is connected");
const NO_ROOM: Dismissal = Dismissal::Undecided("too many nodes wait for admission");

/// The result of the last check of an applicant's request, here or on the admin node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Unchecked,
    Valid,
    /// The list lacks the invitation or the former key. A newer list could reverse this.
    Unknown(Denial),
    Denied(Denial),
}

impl From<Denial> for Verdict {
    fn from(denial: Denial) -> Self {
        if matches!(denial, Denial::InvitationUnknown | Denial::NotMember) {
            Self::Unknown(denial)
        } else {
            Self::Denied(denial)
        }
    }
}

/// How an applicant's wait ends if nothing changes.
struct Deadline {
    at: Instant,
    dismissal: Dismissal,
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
    /// When to check `request` again, if there is one.
    next_check: Instant,
    verdict: Verdict,
    /// The admin node has sent a denial. This stays true if a later check gives another verdict.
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

    /// Checks the request against a list, notes the verdict, and schedules the next check.
    fn update_verdict(&mut self, list: &MemberList, signer: &dyn Signer, now: Instant) {
        let Some(request) = &self.request else { return };
        self.verdict = match check_request(list, request, signer) {
            Ok(_) => Verdict::Valid,
            Err(denial) => denial.into(),
        };
        self.next_check = now + REQUEST_INTERVAL;
    }

    /// Returns the request if the admin node may still grant it.
    const fn grantable_request(&self) -> Option<&MemberRequest> {
        match self.verdict {
            Verdict::Valid => self.request.as_ref(),
            Verdict::Unknown(_) if !self.is_denied_by_admin => self.request.as_ref(),
            Verdict::Unchecked | Verdict::Unknown(_) | Verdict::Denied(_) => None,
        }
    }

    /// Returns when and how the wait of the peer `name` ends. `list` is `None` while this node may lack the
    /// current one.
    fn deadline(&self, name: PeerName, list: Option<&MemberList>) -> Deadline {
        let Some(list) = list else { return self.deadline_after(LIST_TIMEOUT, NO_LIST) };
        match self.verdict {
            Verdict::Unchecked => {
                self.deadline_after(IDLE_TIMEOUT, Dismissal::Denied(denial_for(list, name)))
            }
            Verdict::Denied(denial) => self.deadline_after(Duration::ZERO, Dismissal::Denied(denial)),
            Verdict::Unknown(denial) if self.is_denied_by_admin => {
                self.deadline_after(IDLE_TIMEOUT, Dismissal::Denied(denial))
            }
            Verdict::Valid | Verdict::Unknown(_) => self.deadline_after(DECISION_TIMEOUT, NO_DECISION),
        }
    }

    fn deadline_after(&self, timeout: Duration, dismissal: Dismissal) -> Deadline {
        Deadline { at: self.since + timeout, dismissal }
    }
}

impl Gate {
    /// Keeps an applicant's first request for the admission of its own key. Ignores all other requests.
    pub(super) fn on_application(&mut self, id: ConnectionId, request: MemberRequest) {
        if let Some(Connection { key, applicant: Some(applicant), .. }) = self.connections.get_mut(&id)
            && request.key() == *key
            && request.action != MemberAction::Leave
        {
            applicant.request.get_or_insert(request);
        }
    }

    /// Notes the admin node's denial on all waiting connections of `key`.
    pub(super) fn on_denied(&mut self, key: &PeerKey, denial: Denial) {
        let connections = self.connections.values_mut().filter(|connection| connection.key == *key);
        for applicant in connections.filter_map(|connection| connection.applicant.as_mut()) {
            applicant.verdict = denial.into();
            applicant.is_denied_by_admin = true;
        }
    }

    /// Ends the wait of the applicants that are admitted now, forwards requests, and refuses those whose time
    /// is over.
    pub(super) fn review_applicants(&mut self, now: Instant) {
        self.admit_listed_applicants();

        let mut waiting = self.queue_of_applicants();
        let surplus = waiting.len().saturating_sub(MAX_APPLICANTS);
        for QueuePosition { id, .. } in waiting.drain(..surplus) {
            self.refuse(id, NO_ROOM);
        }

        for QueuePosition { id, .. } in waiting {
            self.forward_request(id, now);
            match self.deadline_of(id) {
                Some(Deadline { at, dismissal }) if at <= now => self.refuse(id, dismissal),
                Some(Deadline { at, .. }) => self.updates.request_at(at),
                None => {}
            }
        }
    }

    fn admit_listed_applicants(&mut self) {
        for connection in self.connections.values_mut() {
            if connection.applicant.is_some() && self.lists.admits(connection.name, &connection.key) {
                connection.applicant = None;
                self.updates.request();
            }
        }
    }

    /// Returns all applicants, those to close first at the front.
    fn queue_of_applicants(&self) -> Vec<QueuePosition> {
        let mut queue = Vec::new();
        for (&id, connection) in &self.connections {
            let Some(applicant) = &connection.applicant else { continue };
            let has_valid_request = applicant.verdict == Verdict::Valid;
            queue.push(QueuePosition { has_valid_request, since: applicant.since, id });
        }
        queue.sort_unstable();
        queue
    }

    /// Checks an applicant's request if that is due, and sends it to the admin node if that may grant it.
    fn forward_request(&mut self, id: ConnectionId, now: Instant) {
        let Some(Connection { applicant: Some(applicant), .. }) = self.connections.get_mut(&id) else {
            return;
        };
        if applicant.request.is_none() {
            return;
        }
        let Some(list) = self.lists.current() else { return };
        if now < applicant.next_check {
            self.updates.request_at(applicant.next_check);
            return;
        }
        if let Verdict::Denied(_) = applicant.verdict {
            return;
        }

        applicant.update_verdict(list, &*self.me.signer, now);
        self.updates.request_at(applicant.next_check);
        if let Some(request) = applicant.grantable_request().cloned() {
            let admin_node = list.admin_node.value;
            self.route(admin_node, AdmissionMessage::Request(request));
        }
    }

    fn deadline_of(&self, id: ConnectionId) -> Option<Deadline> {
        let connection = self.connections.get(&id)?;
        let applicant = connection.applicant.as_ref()?;
        // This node's list may be outdated if it lacks this node, or while the applicant is sending another.
        let has_current_list = self.is_admitted() && !connection.transfer.awaits_list();
        let list = if has_current_list { self.lists.current().map(Arc::as_ref) } else { None };
        Some(applicant.deadline(connection.name, list))
    }

    fn refuse(&mut self, id: ConnectionId, dismissal: Dismissal) {
        self.connections.remove(&id);
        self.outputs.push_back(GateOutput::Refuse(id, dismissal));
    }
}
