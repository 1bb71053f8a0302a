use weave_proto::peer::query::{MAX_ANSWER, MAX_PART};

use super::answering::{
    MAX_IN_ALL, MAX_LIFETIME, MAX_PER_PEER, MAX_SENDS, MIN_SLOT_TIME, SILENCE_TIMEOUT, SLOT_TIME_PER_PART,
};
use super::asking::REPEAT_INTERVAL;
use super::*;

const ASKER: u8 = 1;
const PEER: u8 = 2;

#[test]
fn large_answer_arrives_in_parts_although_messages_are_lost() {
    let mut mesh = Mesh::new();
    let answer = "ä".repeat(MAX_PART + 10);
    mesh.loses_every_third = true;
    let id = mesh.ask("why?", 60);

    let (from, received) = mesh.run_until_received();
    assert_eq!((from, received), (name(ASKER), "why?".to_owned()));
    mesh.run_for(Duration::from_secs(8));
    assert!(mesh.results.is_empty(), "the peer works as long as the asking agent waits");
    mesh.peer.answer(from, id, Ok(answer.clone()), mesh.now);
    mesh.run_for(Duration::from_secs(20));

    assert_eq!(mesh.results, [(id, Ok(answer))]);
    assert!(mesh.ended.is_empty() && mesh.peer.received.is_empty(), "the answer is freed");
}

#[test]
fn queries_beyond_the_limits_wait_until_others_have_ended() {
    let mut mesh = Mesh::new();
    for _ in 0..=MAX_PER_PEER {
        mesh.ask("again", 10);
    }
    mesh.run_for(Duration::ZERO);
    assert_eq!(mesh.received.len(), MAX_PER_PEER);

    // A query counts for a while, however quickly it is answered.
    for (from, id, _) in std::mem::take(&mut mesh.received) {
        mesh.peer.answer(from, id, Ok("{}".to_owned()), mesh.now);
    }
    mesh.run_for(MIN_SLOT_TIME / 2);
    assert_eq!((mesh.results.len(), mesh.received.len()), (MAX_PER_PEER, 0));
    mesh.run_for(Duration::from_secs(2));
    assert_eq!(mesh.received.len(), 1);

    let others = u8::try_from(MAX_IN_ALL / MAX_PER_PEER + 1).unwrap();
    for other in 10..10 + others {
        for id in 0..MAX_PER_PEER as u64 {
            let message = QueryMessage { id, step: QueryStep::Ask(String::new()) };
            mesh.peer.handle_message(name(other), message, mesh.now);
        }
    }
    assert_eq!(mesh.peer.received.len(), MAX_IN_ALL);
}

#[test]
fn busy_peer_is_reported_at_the_deadline() {
    let mut mesh = Mesh::new();
    for _ in 0..=MAX_PER_PEER {
        mesh.ask("slow", 3);
    }
    mesh.run_for(Duration::from_secs(3));

    let codes: Vec<_> = mesh.results.iter().map(|(_, result)| result.as_ref().unwrap_err().code).collect();
    assert_eq!(codes.len(), MAX_PER_PEER + 1);
    assert_eq!(codes.iter().filter(|&&code| code == FailureCode::Busy).count(), 1);
    assert_eq!(mesh.ended.len(), MAX_PER_PEER, "the peer stops the work");
}

#[test]
fn work_ends_soon_after_the_asking_agent_has_disappeared() {
    let mut mesh = Mesh::new();
    let id = mesh.ask("why?", 60);
    mesh.run_until_received();
    mesh.asker = Queries::default();
    mesh.run_for(SILENCE_TIMEOUT);
    assert_eq!(mesh.ended, [id]);
}

#[test]
fn restart_of_the_answering_agent_is_reported() {
    let mut mesh = Mesh::new();
    mesh.ask("why?", 60);
    mesh.run_for(Duration::from_secs(2));
    mesh.peer = Queries::default();
    mesh.run_for(Duration::from_secs(2));
    let failure = mesh.results[0].1.as_ref().unwrap_err();
    assert!(failure.message.contains("has restarted"), "{failure}");
}

#[test]
fn repeated_requests_get_each_part_a_few_times_and_count_for_the_peer() {
    let mut mesh = Mesh::new();
    let id = QueryId(7);
    mesh.send_to_peer(id, QueryStep::Ask("status".to_owned()));
    mesh.peer.answer(name(ASKER), id, Ok("x".repeat(MAX_PART + 10)), mesh.now);
    let part = u32::try_from(MAX_PART).unwrap();
    for at in [0, 1, part + 1, part, 0, 2 * part] {
        (0..100).for_each(|_| mesh.send_to_peer(id, QueryStep::Fetch(at)));
    }
    let mut positions = Vec::new();
    while let Some(output) = mesh.peer.poll_output() {
        if let QueryOutput::Send {
            message: QueryMessage { step: QueryStep::Part { from, .. }, .. }, ..
        } = output
        {
            positions.push(from);
        }
    }
    let sends = usize::try_from(MAX_SENDS).unwrap();
    assert_eq!(positions, [vec![0; sends], vec![part; sends]].concat());

    mesh.send_to_peer(id, QueryStep::End);
    mesh.run_for(MIN_SLOT_TIME + SLOT_TIME_PER_PART * (2 * MAX_SENDS - 1));
    assert_eq!(mesh.peer.received.len(), 1, "the query still counts");
    mesh.run_for(SLOT_TIME_PER_PART);
    assert!(mesh.peer.received.is_empty());
}

#[test]
fn work_ends_after_the_longest_time_although_the_peer_still_asks() {
    let mut mesh = Mesh::new();
    let id = mesh.ask("why?", 2 * MAX_LIFETIME.as_secs());
    mesh.run_for(MAX_LIFETIME - REPEAT_INTERVAL);
    assert!(mesh.ended.is_empty());
    mesh.run_for(REPEAT_INTERVAL);
    assert_eq!(mesh.ended, [id]);
}

#[test]
fn answer_beyond_the_accepted_length_is_refused() {
    for (len, is_accepted) in [(100, true), (101, false)] {
        let mut mesh = Mesh::new();
        mesh.max_answer = 100;
        let id = mesh.ask("why?", 60);
        let (from, _) = mesh.run_until_received();
        mesh.peer.answer(from, id, Ok("x".repeat(len)), mesh.now);
        mesh.run_for(Duration::ZERO);
        assert_eq!(mesh.results[0].1.is_ok(), is_accepted, "{:?}", mesh.results);
    }
    // These parts have more bytes than they announce, or none.
    for bytes in [b"four".to_vec(), Vec::new()] {
        let mut mesh = Mesh::new();
        let id = mesh.ask("why?", 60);
        let step = QueryStep::Part { from: 0, total: 3, bytes };
        mesh.asker.handle_message(name(PEER), QueryMessage { id: id.0, step }, mesh.now);
        assert!(mesh.asker.asked.is_empty());
    }
}

#[test]
fn answer_of_another_peer_is_ignored() {
    let mut mesh = Mesh::new();
    let id = mesh.ask("why?", 60);
    let part = QueryStep::Part { from: 0, total: 2, bytes: b"no".to_vec() };
    for step in [part, QueryStep::Failed(String::new())] {
        mesh.asker.handle_message(name(9), QueryMessage { id: id.0, step }, mesh.now);
    }
    let (from, _) = mesh.run_until_received();
    mesh.peer.answer(from, id, Ok("yes".to_owned()), mesh.now);
    mesh.run_for(Duration::ZERO);
    assert_eq!(mesh.results, [(id, Ok("yes".to_owned()))]);
}

/// Two agents and the network between them.
struct Mesh {
    asker: Queries,
    peer: Queries,
    now: Instant,
    loses_every_third: bool,
    max_answer: usize,
    asked: u64,
    sent: u64,
    received: Vec<(PeerName, QueryId, String)>,
    ended: Vec<QueryId>,
    results: Vec<(QueryId, QueryResult)>,
}

impl Mesh {
    #[expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]
    fn new() -> Self {
        Self {
            asker: Queries::default(),
            peer: Queries::default(),
            now: Instant::now(),
            loses_every_third: false,
            max_answer: MAX_ANSWER,
            asked: 0,
            sent: 0,
            received: Vec::new(),
            ended: Vec::new(),
            results: Vec::new(),
        }
    }

    /// Starts a query with a limit in seconds.
    fn ask(&mut self, text: &str, timeout: u64) -> QueryId {
        self.asked += 1;
        let (id, timeout) = (QueryId(self.asked), Duration::from_secs(timeout));
        let (peer, text, max_answer) = (name(PEER), text.to_owned(), self.max_answer);
        self.asker.ask(Question { id, peer, text, timeout, max_answer }, self.now);
        id
    }

    /// Sends a message to the answering agent only.
    fn send_to_peer(&mut self, id: QueryId, step: QueryStep) {
        self.peer.handle_message(name(ASKER), QueryMessage { id: id.0, step }, self.now);
    }

    fn run_until_received(&mut self) -> (PeerName, String) {
        while self.received.is_empty() {
            self.run_for(REPEAT_INTERVAL);
        }
        let (from, _, text) = self.received.remove(0);
        (from, text)
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.deliver();
            let next = [self.asker.poll_timeout(), self.peer.poll_timeout()].into_iter().flatten().min();
            let Some(next) = next.filter(|&next| next <= end) else { break };
            self.now = self.now.max(next);
            self.asker.handle_timeout(self.now);
            self.peer.handle_timeout(self.now);
        }
        self.now = end;
    }

    fn deliver(&mut self) {
        loop {
            let (output, is_asker) = match self.asker.poll_output() {
                Some(output) => (output, true),
                None => match self.peer.poll_output() {
                    Some(output) => (output, false),
                    None => return,
                },
            };
            match output {
                QueryOutput::Send { message, .. } => {
                    self.sent += 1;
                    if self.loses_every_third && self.sent.is_multiple_of(3) {
                        continue;
                    }
                    let (to, from) = if is_asker { (&mut self.peer, ASKER) } else { (&mut self.asker, PEER) };
                    to.handle_message(name(from), message, self.now);
                }
                QueryOutput::Received { from, id, text } => self.received.push((from, id, text)),
                QueryOutput::Ended { id, .. } => self.ended.push(id),
                QueryOutput::Answered { id, result } => self.results.push((id, result)),
            }
        }
    }
}

fn name(last: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, last])
}
