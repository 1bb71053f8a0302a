//! Passes queries between agents, and limits what other agents can ask of this one.
//!
//! A *query* is a request in JSON that travels through the mesh, for example for `weave check`.
//! [`weave_proto::peer::query`] describes the messages. The agent does the work behind a query:
//!
//! ```text
//!   asking agent                         answering agent
//!   ControlPlane::ask          ── Ask ──────>  Output::Query, then the agent works
//!   Output::QueryAnswered <── Part … ──  ControlPlane::answer
//! ```
//!
//! Each agent has both roles: [`asking`] and [`answering`].

mod answering;
mod asking;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::peer::{Message, QueryMessage, QueryStep, QueryUnicast};

use self::answering::ReceivedQueries;
use self::asking::{AskedQueries, Part};
use super::ControlPlane;
use crate::api::{Output, QueryId, QueryResult};

/// A query to another peer, or to this one.
#[derive(Debug, Clone)]
pub struct Question {
    /// A new random number.
    pub id: QueryId,
    /// The peer that should answer.
    pub peer: PeerName,
    /// A [`Query`](weave_proto::peer::Query) in JSON.
    pub text: String,
    /// The longest time until the whole answer is here.
    pub timeout: Duration,
    /// The longest answer that is accepted, in bytes.
    pub max_answer: usize,
}

/// What the control plane must do.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum QueryOutput {
    Send { to: PeerName, message: QueryMessage },
    Received { from: PeerName, id: QueryId, text: String },
    Ended { from: PeerName, id: QueryId },
    Answered { id: QueryId, result: QueryResult },
}

/// Identifies a query: the peer at its other end, and the number that the asking agent has chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueryKey {
    peer: PeerName,
    id: QueryId,
}

/// The outputs of both roles, in the order in which they were made.
#[derive(Debug, Default)]
struct Outbox(VecDeque<QueryOutput>);

impl Outbox {
    fn push(&mut self, output: QueryOutput) {
        self.0.push_back(output);
    }

    fn pop(&mut self) -> Option<QueryOutput> {
        self.0.pop_front()
    }

    /// Sends a step of a query to its other end.
    fn send(&mut self, key: QueryKey, step: QueryStep) {
        self.push(QueryOutput::Send { to: key.peer, message: QueryMessage { id: key.id.0, step } });
    }
}

/// All queries from and to this agent.
#[derive(Debug, Default)]
pub(crate) struct Queries {
    asked: AskedQueries,
    received: ReceivedQueries,
    outbox: Outbox,
}

impl Queries {
    pub(crate) fn poll_output(&mut self) -> Option<QueryOutput> {
        self.outbox.pop()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        [self.asked.next_timeout(), self.received.next_timeout()].into_iter().flatten().min()
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.asked.handle_timeout(&mut self.outbox, now);
        self.received.handle_timeout(&mut self.outbox, now);
    }

    pub(crate) fn handle_message(&mut self, from: PeerName, message: QueryMessage, now: Instant) {
        let key = QueryKey { peer: from, id: QueryId(message.id) };
        let outbox = &mut self.outbox;
        match message.step {
            QueryStep::Ask(text) => self.received.on_ask(key, text, outbox, now),
            QueryStep::Fetch(at) => self.received.on_fetch(key, at, outbox, now),
            QueryStep::End => self.received.on_end(key, outbox, now),
            QueryStep::Accepted => self.asked.on_accepted(key),
            QueryStep::Part { from: position, total, bytes } => {
                let part = Part { position: to_len(position), total: to_len(total), bytes };
                self.asked.on_part(key, &part, outbox, now);
            }
            QueryStep::Failed(text) => self.asked.on_failed(key, QueryStep::parse_failure(&text), outbox),
        }
    }

    fn ask(&mut self, question: Question, now: Instant) {
        self.asked.ask(question, &mut self.outbox, now);
    }

    fn cancel(&mut self, id: QueryId) {
        self.asked.cancel(id, &mut self.outbox);
    }

    /// Sets the result of a received query.
    fn answer(&mut self, from: PeerName, id: QueryId, result: QueryResult, now: Instant) {
        self.received.answer(QueryKey { peer: from, id }, result, &mut self.outbox, now);
    }

    /// Handles a message that cannot be sent. That ends a query of this agent. An answer is only lost, and
    /// the other agent asks again.
    fn on_unreachable(&mut self, key: QueryKey, failure: Failure) {
        self.asked.on_unreachable(key, failure, &mut self.outbox);
    }
}

impl ControlPlane {
    /// Asks a peer, possibly this one. [`Output::QueryAnswered`] has the result.
    pub fn ask(&mut self, question: Question, now: Instant) {
        self.queries.ask(question, now);
        self.run_until_idle(now);
    }

    /// Cancels a query whose caller has gone.
    pub fn cancel_query(&mut self, id: QueryId, now: Instant) {
        self.queries.cancel(id);
        self.run_until_idle(now);
    }

    /// Sends the result of an [`Output::Query`].
    pub fn answer(&mut self, from: PeerName, id: QueryId, result: QueryResult, now: Instant) {
        self.queries.answer(from, id, result, now);
        self.run_until_idle(now);
    }

    pub(crate) fn on_query(&mut self, output: QueryOutput, now: Instant) {
        match output {
            QueryOutput::Send { to, message } => self.send_query(to, message, now),
            QueryOutput::Received { from, id, text } => {
                self.outputs.push_back(Output::Query { from, id, text })
            }
            QueryOutput::Ended { from, id } => self.outputs.push_back(Output::QueryEnded { from, id }),
            QueryOutput::Answered { id, result } => {
                self.outputs.push_back(Output::QueryAnswered { id, result });
            }
        }
    }

    fn send_query(&mut self, to: PeerName, message: QueryMessage, now: Instant) {
        if to == self.me {
            self.queries.handle_message(to, message, now);
            return;
        }

        let key = QueryKey { peer: to, id: QueryId(message.id) };
        let message =
            QueryUnicast { src: self.me, dst: to, hops_left: QueryUnicast::MAX_HOPS, body: message };
        if let Err(error) = self.topology.send_unicast(message, Message::Query) {
            self.queries.on_unreachable(key, Failure::new(FailureCode::Unreachable, error.to_string()));
        }
    }
}

/// Converts a length or position from a message. One that does not fit saturates, and so exceeds every limit.
fn to_len(number: u32) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests;
