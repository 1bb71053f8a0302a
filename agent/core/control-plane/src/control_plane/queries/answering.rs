//! The queries that other agents have asked of this one, and the limits on them.
//!
//! * **There are few slots for queries,** [`MAX_PER_PEER`] per peer and [`MAX_IN_ALL`] in all. A query keeps
//!   its slot for at least [`MIN_SLOT_TIME`], and longer if its answer is long. So the slots also limit
//!   queries and bytes per second. While no slot is free, the other agents ask again.
//! * **The parts of an answer are sent in order,** and each part at most [`MAX_SENDS`] times.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::peer::QueryStep;
use weave_proto::peer::query::{MAX_ANSWER, MAX_PART};

use super::{Outbox, QueryKey, QueryOutput, to_len};
use crate::api::QueryResult;

/// How long the answering agent works without a message of the asking one. Several repetitions may be lost.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The most queries that one peer may have here at a time.
pub(super) const MAX_PER_PEER: usize = 8;

/// The most queries that all peers may have here at a time. During `weave check`, twenty begin per
/// second. This also limits the memory for answers.
pub(super) const MAX_IN_ALL: usize = 64;

/// The minimum time for which a query keeps its slot.
pub(super) const MIN_SLOT_TIME: Duration = Duration::from_secs(1);

/// The additional time for which a query keeps its slot, per part that was sent. So a peer with
/// [`MAX_PER_PEER`] queries gets 2 MiB per second.
pub(super) const SLOT_TIME_PER_PART: Duration = Duration::from_millis(250);

/// How often one part of an answer is sent. The asking agent requests it again if it was lost.
pub(super) const MAX_SENDS: u32 = 5;

/// The longest time for which an agent works on a query and keeps the answer. The longest check takes less: a
/// query has room for 3,000 peers, of which 20 are tested per second.
pub(super) const MAX_LIFETIME: Duration = Duration::from_secs(180);

#[derive(Debug)]
struct ReceivedQuery {
    begun: Instant,
    expires_at: Instant,
    /// Until then, the query keeps its slot, even if it has ended.
    slot_until: Instant,
    state: QueryState,
}

impl ReceivedQuery {
    /// Stops the work on the query, and drops its answer. It expires when it no longer keeps its slot.
    fn end(&mut self, key: QueryKey, outbox: &mut Outbox, now: Instant) {
        if matches!(self.state, QueryState::Working) {
            outbox.push(QueryOutput::Ended { from: key.peer, id: key.id });
        }
        self.state = QueryState::Ended;
        self.expires_at = now.max(self.slot_until);
    }
}

#[derive(Debug)]
enum QueryState {
    Working,
    Answered(OutgoingAnswer),
    Failed(Failure),
    /// The asking agent needs nothing more.
    Ended,
}

impl From<QueryResult> for QueryState {
    fn from(result: QueryResult) -> Self {
        match result {
            Ok(text) if text.len() <= MAX_ANSWER => {
                Self::Answered(OutgoingAnswer { answer: text.into_bytes(), position: 0, sends: 0 })
            }
            Ok(text) => {
                let message =
                    format!("the answer has {} bytes: at most {MAX_ANSWER} are allowed", text.len());
                Self::Failed(Failure::new(FailureCode::Internal, message))
            }
            Err(failure) => Self::Failed(failure),
        }
    }
}

/// An answer that is sent in parts.
#[derive(Debug)]
struct OutgoingAnswer {
    answer: Vec<u8>,
    /// The position of the part that was requested last.
    position: usize,
    /// How often this part was sent.
    sends: u32,
}

impl OutgoingAnswer {
    /// Returns the part at byte `at`, and counts it as sent. `None` if it was sent too often, or is neither
    /// the part that was requested last nor the one after that.
    fn take_part(&mut self, at: usize) -> Option<Vec<u8>> {
        if at == self.position + MAX_PART && at < self.answer.len() {
            self.position = at;
            self.sends = 0;
        }
        if at != self.position || self.sends == MAX_SENDS {
            return None;
        }
        self.sends += 1;
        let rest = self.answer.get(at..)?;
        Some(rest[..rest.len().min(MAX_PART)].to_vec())
    }
}

/// The queries that have a slot.
#[derive(Debug, Default)]
pub(super) struct ReceivedQueries(BTreeMap<QueryKey, ReceivedQuery>);

impl ReceivedQueries {
    /// Begins the work on a new query if a slot is free. A repeated one counts as a request for its answer.
    pub(super) fn on_ask(&mut self, key: QueryKey, text: String, outbox: &mut Outbox, now: Instant) {
        if self.0.contains_key(&key) {
            self.on_fetch(key, 0, outbox, now);
            return;
        }

        let slots_of_peer = self.0.keys().filter(|other| other.peer == key.peer).count();
        if slots_of_peer >= MAX_PER_PEER || self.len() >= MAX_IN_ALL {
            let busy = "its agent has too many queries: try again in a few seconds";
            outbox.send(key, QueryStep::failed(&Failure::new(FailureCode::Busy, busy)));
            return;
        }

        let query = ReceivedQuery {
            begun: now,
            expires_at: now + SILENCE_TIMEOUT,
            slot_until: now + MIN_SLOT_TIME,
            state: QueryState::Working,
        };
        self.0.insert(key, query);
        outbox.push(QueryOutput::Received { from: key.peer, id: key.id, text });
    }

    /// Sends the part of the answer that begins at byte `at`. If there is no answer, sends the query's state.
    pub(super) fn on_fetch(&mut self, key: QueryKey, at: u32, outbox: &mut Outbox, now: Instant) {
        let Some(query) = self.0.get_mut(&key) else {
            let lost =
                "its agent no longer works on the query, for example because it has restarted: try again";
            outbox.send(key, QueryStep::failed(&Failure::new(FailureCode::Internal, lost)));
            return;
        };

        let step = match &mut query.state {
            QueryState::Working => QueryStep::Accepted,
            QueryState::Answered(outgoing) => {
                // A late or excessive request gets no reply, and does not keep the query alive.
                let Some(bytes) = outgoing.take_part(to_len(at)) else { return };
                query.slot_until += SLOT_TIME_PER_PART;
                // An answer has at most `MAX_ANSWER` bytes, so its length fits.
                let total = u32::try_from(outgoing.answer.len()).unwrap_or(u32::MAX);
                QueryStep::Part { from: at, total, bytes }
            }
            QueryState::Failed(failure) => QueryStep::failed(failure),
            QueryState::Ended => return,
        };
        query.expires_at = (now + SILENCE_TIMEOUT).min(query.begun + MAX_LIFETIME);
        outbox.send(key, step);
    }

    /// Handles the message that the asking agent needs nothing more.
    pub(super) fn on_end(&mut self, key: QueryKey, outbox: &mut Outbox, now: Instant) {
        if let Some(query) = self.0.get_mut(&key) {
            query.end(key, outbox, now);
        }
    }

    /// Sets the result of a query, and sends its first part. Does nothing if the query has ended meanwhile.
    pub(super) fn answer(&mut self, key: QueryKey, result: QueryResult, outbox: &mut Outbox, now: Instant) {
        if let Some(query) = self.0.get_mut(&key)
            && matches!(query.state, QueryState::Working)
        {
            query.state = QueryState::from(result);
            self.on_fetch(key, 0, outbox, now);
        }
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.0.values().map(|query| query.expires_at).min()
    }

    /// Ends the queries that have expired, and frees the slots that they no longer keep.
    pub(super) fn handle_timeout(&mut self, outbox: &mut Outbox, now: Instant) {
        for (&key, query) in &mut self.0 {
            if query.expires_at <= now {
                query.end(key, outbox, now);
            }
        }
        self.0.retain(|_, query| now < query.expires_at);
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
