//! The queries that this agent has asked of others.
//!
//! The agent repeats the last message of each query until the next one arrives. So lost messages do no harm,
//! and the other agent knows that the answer is still wanted. A long answer is fetched part by part.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::peer::QueryStep;

use super::{Outbox, QueryKey, QueryOutput, Question};
use crate::api::{QueryId, QueryResult};

/// Delay before the asking agent repeats a message. It is longer than a usual round trip.
pub(super) const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A part of an answer.
#[derive(Debug)]
pub(super) struct Part {
    /// The position of its first byte in the answer.
    pub(super) position: usize,
    /// The length of the whole answer in bytes.
    pub(super) total: usize,
    pub(super) bytes: Vec<u8>,
}

#[derive(Debug)]
struct AskedQuery {
    peer: PeerName,
    /// The message that is repeated.
    last_step: QueryStep,
    repeat_at: Instant,
    deadline: Instant,
    /// The parts of the answer that have arrived.
    answer: Vec<u8>,
    max_answer: usize,
    /// What to report at the deadline.
    problem: Failure,
}

impl AskedQuery {
    /// Appends the next part to the answer. Returns an error if the answer would exceed its announced length
    /// or `max_answer`, or if the part is empty although the answer is not.
    fn append(&mut self, part: &Part) -> Result<(), Failure> {
        let is_too_long = part.total > self.max_answer || self.answer.len() + part.bytes.len() > part.total;
        let makes_no_progress = part.bytes.is_empty() && part.total > 0;
        if is_too_long || makes_no_progress {
            let message = format!(
                "its agent sent an invalid answer, or more than {} bytes: see its log and version",
                self.max_answer
            );
            return Err(Failure::new(FailureCode::Internal, message));
        }
        self.answer.extend_from_slice(&part.bytes);
        Ok(())
    }

    fn take_answer(&mut self) -> QueryResult {
        String::from_utf8(std::mem::take(&mut self.answer))
            .map_err(|_| Failure::new(FailureCode::Internal, "its agent sent an answer that is no text"))
    }
}

/// The queries that have no result yet.
#[derive(Debug, Default)]
pub(super) struct AskedQueries(BTreeMap<QueryId, AskedQuery>);

impl AskedQueries {
    pub(super) fn ask(&mut self, question: Question, outbox: &mut Outbox, now: Instant) {
        let Question { id, peer, text, timeout, max_answer } = question;
        let step = QueryStep::Ask(text);
        let problem = format!("its agent did not answer within {} s: see its log", timeout.as_secs());
        let query = AskedQuery {
            peer,
            last_step: step.clone(),
            repeat_at: now + REPEAT_INTERVAL,
            deadline: now + timeout,
            answer: Vec::new(),
            max_answer,
            problem: Failure::new(FailureCode::TimedOut, problem),
        };
        self.0.insert(id, query);
        outbox.send(QueryKey { peer, id }, step);
    }

    /// Ends a query without a result, and informs the other agent.
    pub(super) fn cancel(&mut self, id: QueryId, outbox: &mut Outbox) {
        if let Some(query) = self.0.remove(&id) {
            outbox.send(QueryKey { peer: query.peer, id }, QueryStep::End);
        }
    }

    /// Ends a query because no message can be sent to its peer.
    pub(super) fn on_unreachable(&mut self, key: QueryKey, failure: Failure, outbox: &mut Outbox) {
        if self.get_mut(key).is_some() {
            self.0.remove(&key.id);
            outbox.push(QueryOutput::Answered { id: key.id, result: Err(failure) });
        }
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.0.values().map(|query| query.repeat_at.min(query.deadline)).min()
    }

    /// Ends the queries whose deadline has passed, and repeats the messages that are due.
    pub(super) fn handle_timeout(&mut self, outbox: &mut Outbox, now: Instant) {
        for (id, query) in self.0.extract_if(.., |_, query| query.deadline <= now) {
            outbox.send(QueryKey { peer: query.peer, id }, QueryStep::End);
            outbox.push(QueryOutput::Answered { id, result: Err(query.problem) });
        }

        for (&id, query) in &mut self.0 {
            if query.repeat_at <= now {
                query.repeat_at = now + REPEAT_INTERVAL;
                outbox.send(QueryKey { peer: query.peer, id }, query.last_step.clone());
            }
        }
    }

    /// Notes that the other agent works on the query, so that its text need not be repeated.
    pub(super) fn on_accepted(&mut self, key: QueryKey) {
        // A late message must not restart the transfer.
        if let Some(query) = self.get_mut(key)
            && query.answer.is_empty()
        {
            query.last_step = QueryStep::Fetch(0);
        }
    }

    /// Adds the next part of an answer. Requests the one after it, or outputs the answer if it is complete.
    pub(super) fn on_part(&mut self, key: QueryKey, part: &Part, outbox: &mut Outbox, now: Instant) {
        let Some(query) = self.get_mut(key) else { return };
        // A repeated request brings a part twice.
        if part.position != query.answer.len() {
            return;
        }

        if let Err(failure) = query.append(part) {
            self.finish(key.id, Err(failure), outbox);
        } else if query.answer.len() < part.total {
            // The length fits: it is below `total`, which has arrived as a `u32`.
            query.last_step = QueryStep::Fetch(u32::try_from(query.answer.len()).unwrap_or(u32::MAX));
            query.repeat_at = now + REPEAT_INTERVAL;
            outbox.send(key, query.last_step.clone());
        } else {
            let result = query.take_answer();
            self.finish(key.id, result, outbox);
        }
    }

    /// Handles a failure that the other agent reports. If it is only busy, the query is repeated until its
    /// deadline.
    pub(super) fn on_failed(&mut self, key: QueryKey, failure: Failure, outbox: &mut Outbox) {
        let Some(query) = self.get_mut(key) else { return };
        if failure.code == FailureCode::Busy {
            query.problem = failure;
        } else {
            self.finish(key.id, Err(failure), outbox);
        }
    }

    /// Returns a query if it was asked of the key's peer. No other peer may answer it.
    fn get_mut(&mut self, key: QueryKey) -> Option<&mut AskedQuery> {
        self.0.get_mut(&key.id).filter(|query| query.peer == key.peer)
    }

    /// Outputs the result. The other agent gets the same `End` as for a cancelled query, and drops its
    /// answer.
    fn finish(&mut self, id: QueryId, result: QueryResult, outbox: &mut Outbox) {
        self.cancel(id, outbox);
        outbox.push(QueryOutput::Answered { id, result });
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
