//! Passes queries between agents, and limits what other agents can ask of this one.
//!
//! A *query* is a request in JSON that travels through the mesh, for example for `weave check`.
//! [`weave_proto::peer::query`] describes the messages. The agent does the work behind a query:
//!
//! ```text
//!   asking agent                         answering agent
//!   Router::ask          ── Ask ──────>  Output::Query, then the agent works
//!   Output::QueryAnswered <── Part … ──  Router::answer
//! ```
//!
//! * **The asking agent repeats its last message** until the next one arrives. So lost messages do no harm,
//!   and the other agent knows that the answer is still wanted.
//! * **The answering agent has few slots for queries,** [`MAX_PER_PEER`] per peer and [`MAX_IN_ALL`] in all.
//!   A query keeps its slot for at least [`MIN_SLOT_TIME`], and longer if its answer is long. So the slots
//!   also limit queries and bytes per second. While no slot is free, the other agents ask again.
//! * **It sends the parts of an answer in order,** and each part at most [`MAX_SENDS`] times.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode};
use weave_proto::peer::query::{MAX_ANSWER, MAX_PART};
use weave_proto::peer::{Message, QueryMessage, QueryStep, QueryUnicast};

use super::Router;
use crate::api::{Output, QueryId, QueryResult};

/// Delay before the asking agent repeats a message. It is longer than any round trip.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// How long the answering agent works without a message of the asking one. Several repetitions may be lost.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The most queries that one peer may have here at a time.
const MAX_PER_PEER: usize = 8;

/// The most queries that all peers may have here at a time. During `weave check`, twenty begin per
/// second. This also limits the memory for answers.
const MAX_IN_ALL: usize = 64;

/// The minimum time for which a query keeps its slot.
const MIN_SLOT_TIME: Duration = Duration::from_secs(1);

/// The additional time for which a query keeps its slot, per part that was sent. So a peer with
/// [`MAX_PER_PEER`] queries gets 2 MiB per second.
const SLOT_TIME_PER_PART: Duration = Duration::from_millis(250);

/// How often one part of an answer is sent. The asking agent requests it again if it was lost.
const MAX_SENDS: u32 = 5;

/// The longest time for which an agent works on a query and keeps the answer. The longest check takes less: a
/// query has room for 3,000 peers, of which 20 are tested per second.
const MAX_LIFETIME: Duration = Duration::from_secs(180);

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

/// What the router must do.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum QueryOutput {
    Send { to: PeerName, message: QueryMessage },
    Received { from: PeerName, id: QueryId, text: String },
    Ended { from: PeerName, id: QueryId },
    Answered { id: QueryId, result: QueryResult },
}

/// A query of this agent.
#[derive(Debug)]
struct Asked {
    peer: PeerName,
    /// The message that is repeated.
    last_step: QueryStep,
    repeat_at: Instant,
    deadline: Instant,
    answer: Vec<u8>,
    max_answer: usize,
    /// What to report at the deadline.
    problem: Failure,
}

/// A part of an answer to this agent.
#[derive(Debug)]
struct Part {
    /// The length of the whole answer in bytes.
    total: usize,
    bytes: Vec<u8>,
}

/// A query of another agent.
#[derive(Debug)]
struct Received {
    begun: Instant,
    expires_at: Instant,
    /// Until then, the query keeps its slot, even if it has ended.
    slot_until: Instant,
    state: ReceivedState,
}

#[derive(Debug)]
enum ReceivedState {
    Working,
    Answered(OutgoingAnswer),
    Failed(Failure),
    /// The asking agent needs nothing more. The query keeps its slot until it expires.
    Ended,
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
    fn send_part(&mut self, at: usize) -> Option<Vec<u8>> {
        if at == self.position + MAX_PART && at < self.answer.len() {
            (self.position, self.sends) = (at, 0);
        }
        if at != self.position || self.sends == MAX_SENDS {
            return None;
        }
        self.sends += 1;
        let rest = self.answer.get(at..)?;
        Some(rest.get(..MAX_PART).unwrap_or(rest).to_vec())
    }
}

/// All queries from and to this agent.
#[derive(Debug, Default)]
pub(crate) struct Queries {
    asked: BTreeMap<QueryId, Asked>,
    received: BTreeMap<(PeerName, QueryId), Received>,
    outputs: VecDeque<QueryOutput>,
}

impl Queries {
    pub(crate) fn poll_output(&mut self) -> Option<QueryOutput> {
        self.outputs.pop_front()
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let asked = self.asked.values().map(|asked| asked.repeat_at.min(asked.deadline));
        asked.chain(self.received.values().map(|received| received.expires_at)).min()
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        let overdue = self.asked.iter().filter(|(_, asked)| asked.deadline <= now);
        for (id, problem) in overdue.map(|(&id, asked)| (id, asked.problem.clone())).collect::<Vec<_>>() {
            self.finish(id, Err(problem));
        }
        for (&id, asked) in self.asked.iter_mut().filter(|(_, asked)| asked.repeat_at <= now) {
            asked.repeat_at = now + REPEAT_INTERVAL;
            let message = QueryMessage { id: id.0, step: asked.last_step.clone() };
            self.outputs.push_back(QueryOutput::Send { to: asked.peer, message });
        }
        let expired = self.received.iter().filter(|(_, received)| received.expires_at <= now);
        for (from, id) in expired.map(|(&key, _)| key).collect::<Vec<_>>() {
            self.on_end(from, id, now);
        }
        self.received.retain(|_, received| received.expires_at > now);
    }

    pub(crate) fn ask(&mut self, question: Question, now: Instant) {
        let Question { id, peer, text, timeout, max_answer } = question;
        let last = QueryStep::Ask(text);
        let problem = format!("its agent did not answer within {} s: see its log", timeout.as_secs());
        let asked = Asked {
            peer,
            last_step: last.clone(),
            repeat_at: now + REPEAT_INTERVAL,
            deadline: now + timeout,
            answer: Vec::new(),
            max_answer,
            problem: Failure::new(FailureCode::TimedOut, problem),
        };
        self.asked.insert(id, asked);
        self.send(peer, id, last);
    }

    /// Ends a query whose caller has gone.
    pub(crate) fn cancel(&mut self, id: QueryId) {
        if let Some(asked) = self.asked.remove(&id) {
            self.send(asked.peer, id, QueryStep::End);
        }
    }

    /// Ends a query because no message can be sent to the peer.
    pub(crate) fn fail(&mut self, peer: PeerName, id: QueryId, failure: Failure) {
        if self.asked_of(peer, id).is_some() {
            self.asked.remove(&id);
            self.outputs.push_back(QueryOutput::Answered { id, result: Err(failure) });
        }
    }

    pub(crate) fn handle_message(&mut self, from: PeerName, message: QueryMessage, now: Instant) {
        let id = QueryId(message.id);
        match message.step {
            QueryStep::Ask(text) => self.on_ask(from, id, text, now),
            QueryStep::Fetch(at) => self.on_fetch(from, id, at, now),
            QueryStep::End => self.on_end(from, id, now),
            QueryStep::Accepted => {
                // A late message must not restart the transfer.
                if let Some(asked) = self.asked_of(from, id).filter(|asked| asked.answer.is_empty()) {
                    asked.last_step = QueryStep::Fetch(0);
                }
            }
            QueryStep::Part { from: at, total, bytes } => {
                if self.asked_of(from, id).is_some_and(|asked| to_len(at) == asked.answer.len()) {
                    self.on_part(from, id, Part { total: to_len(total), bytes }, now);
                }
            }
            QueryStep::Failed(text) => {
                let failure = QueryStep::parse_failure(&text);
                match self.asked_of(from, id) {
                    // The query is repeated until the deadline.
                    Some(asked) if failure.code == FailureCode::Busy => asked.problem = failure,
                    Some(_) => self.finish(id, Err(failure)),
                    None => {}
                }
            }
        }
    }

    /// Sets the result of a received query.
    pub(crate) fn answer(&mut self, from: PeerName, id: QueryId, result: QueryResult, now: Instant) {
        let Some(received) = self.received.get_mut(&(from, id)) else { return };
        if !matches!(received.state, ReceivedState::Working) {
            return;
        }
        received.state = match result {
            Ok(text) if text.len() <= MAX_ANSWER => {
                ReceivedState::Answered(OutgoingAnswer { answer: text.into_bytes(), position: 0, sends: 0 })
            }
            Ok(text) => {
                let message =
                    format!("the answer has {} bytes: at most {MAX_ANSWER} are allowed", text.len());
                ReceivedState::Failed(Failure::new(FailureCode::Internal, message))
            }
            Err(failure) => ReceivedState::Failed(failure),
        };
        self.on_fetch(from, id, 0, now);
    }

    fn send(&mut self, to: PeerName, id: QueryId, step: QueryStep) {
        self.outputs.push_back(QueryOutput::Send { to, message: QueryMessage { id: id.0, step } });
    }

    fn asked_of(&mut self, peer: PeerName, id: QueryId) -> Option<&mut Asked> {
        self.asked.get_mut(&id).filter(|asked| asked.peer == peer)
    }

    /// Ends a query of this agent.
    fn finish(&mut self, id: QueryId, result: QueryResult) {
        self.cancel(id);
        self.outputs.push_back(QueryOutput::Answered { id, result });
    }

    /// Adds the next part of an answer. Requests the one after it, or returns the answer if it is complete.
    fn on_part(&mut self, from: PeerName, id: QueryId, part: Part, now: Instant) {
        let Some(asked) = self.asked_of(from, id) else { return };
        let Part { total, bytes } = part;
        let received = asked.answer.len() + bytes.len();
        let is_empty = bytes.is_empty() && total > 0;
        if total > asked.max_answer || received > total || is_empty {
            let message = format!(
                "its agent sent an invalid answer, or more than {} bytes: see its log and version",
                asked.max_answer
            );
            return self.finish(id, Err(Failure::new(FailureCode::Internal, message)));
        }
        asked.answer.extend(bytes);
        if received < total {
            let next = QueryStep::Fetch(u32::try_from(asked.answer.len()).unwrap_or(u32::MAX));
            (asked.last_step, asked.repeat_at) = (next.clone(), now + REPEAT_INTERVAL);
            self.send(from, id, next);
        } else {
            let text = String::from_utf8(std::mem::take(&mut asked.answer));
            let invalid = |_| Failure::new(FailureCode::Internal, "its agent sent an answer that is no text");
            self.finish(id, text.map_err(invalid));
        }
    }

    fn on_ask(&mut self, from: PeerName, id: QueryId, text: String, now: Instant) {
        if self.received.contains_key(&(from, id)) {
            return self.on_fetch(from, id, 0, now);
        }
        let of_peer = self.received.keys().filter(|(peer, _)| *peer == from).count();
        if of_peer >= MAX_PER_PEER || self.received.len() >= MAX_IN_ALL {
            let busy = "its agent has too many queries: try again in a few seconds";
            return self.send(from, id, QueryStep::failed(&Failure::new(FailureCode::Busy, busy)));
        }
        let received = Received {
            begun: now,
            expires_at: now + SILENCE_TIMEOUT,
            slot_until: now + MIN_SLOT_TIME,
            state: ReceivedState::Working,
        };
        self.received.insert((from, id), received);
        self.outputs.push_back(QueryOutput::Received { from, id, text });
    }

    /// Sends a part of the answer if it is ready, and otherwise what is known.
    fn on_fetch(&mut self, from: PeerName, id: QueryId, at: u32, now: Instant) {
        let Some(received) = self.received.get_mut(&(from, id)) else {
            let lost =
                "its agent no longer works on the query, for example because it has restarted: try again";
            return self.send(from, id, QueryStep::failed(&Failure::new(FailureCode::Internal, lost)));
        };
        let step = match &mut received.state {
            ReceivedState::Working => QueryStep::Accepted,
            ReceivedState::Answered(parts) => {
                let Some(bytes) = parts.send_part(to_len(at)) else { return };
                received.slot_until += SLOT_TIME_PER_PART;
                let total = u32::try_from(parts.answer.len()).unwrap_or(u32::MAX);
                QueryStep::Part { from: at, total, bytes }
            }
            ReceivedState::Failed(failure) => QueryStep::failed(failure),
            ReceivedState::Ended => return,
        };
        received.expires_at = (now + SILENCE_TIMEOUT).min(received.begun + MAX_LIFETIME);
        self.send(from, id, step);
    }

    /// Ends a query of another agent. It stays listed while it keeps its slot.
    fn on_end(&mut self, from: PeerName, id: QueryId, now: Instant) {
        let Some(received) = self.received.get_mut(&(from, id)) else { return };
        if matches!(received.state, ReceivedState::Working) {
            self.outputs.push_back(QueryOutput::Ended { from, id });
        }
        received.state = ReceivedState::Ended;
        received.expires_at = now.max(received.slot_until);
    }
}

impl Router {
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
            return self.queries.handle_message(to, message, now);
        }
        let id = QueryId(message.id);
        let message =
            QueryUnicast { src: self.me, dst: to, hops_left: QueryUnicast::MAX_HOPS, body: message };
        if let Err(error) = self.topology.send_unicast(message, Message::Query) {
            self.queries.fail(to, id, Failure::new(FailureCode::Unreachable, error.to_string()));
        }
    }
}

fn to_len(number: u32) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests;
