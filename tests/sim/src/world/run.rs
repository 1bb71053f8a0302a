//! Runs the simulation: events, timers, and outputs performed one at a time.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::Rng;
use weave_proto::codec::{Framer, Kind, encode};
use weave_proto::peer::{Message, SUPPORTED_VERSIONS};
use weave_router::Output;
use weave_topology::{DialId, Direction, LinkId, LinkUp, Reason};

use super::{Event, Link, NodeIndex, World, addr, hostile};

/// The shortest and the longest delay between two peers.
const DELAY: (Duration, Duration) = (Duration::from_micros(100), Duration::from_millis(20));

impl World {
    /// Runs until this time.
    pub fn run_until(&mut self, end: Instant) {
        loop {
            let event = self.events.keys().next().map(|&(at, _)| at);
            let deadline = self.machines.iter().filter_map(|machine| machine.agent.as_ref()?.deadline).min();
            let Some(next) = [event, deadline].into_iter().flatten().min().filter(|&next| next <= end) else {
                self.now = end;
                return;
            };
            self.now = self.now.max(next);
            if event == Some(next) {
                if let Some((_, event)) = self.events.pop_first() {
                    self.handle_event(event);
                }
            } else {
                self.handle_timeouts();
            }
        }
    }

    fn handle_timeouts(&mut self) {
        let now = self.now;
        for at in self.nodes() {
            let Some(agent) = &mut self.machines[at].agent else { continue };
            if agent.deadline.is_some_and(|due| due <= now) {
                agent.router.handle_timeout(now);
                self.perform(at);
            }
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Dialled { from, incarnation, dial, to } => self.connect(from, incarnation, dial, to),
            Event::ProbeReply { at, incarnation, reply } => self.on_probe_reply(at, incarnation, reply),
            Event::Bytes { link, to, bytes } => self.receive(link, to, &bytes),
            Event::Dead { link, at, reason } => {
                let Some(id) = self.end_of(link, at) else { return };
                let now = self.now;
                let Some(agent) = &mut self.machines[at].agent else { return };
                if agent.links.remove(&id).is_some() {
                    agent.router.handle_link_down(id, reason, now);
                    self.perform(at);
                }
            }
        }
    }

    fn end_of(&self, link: u64, at: NodeIndex) -> Option<LinkId> {
        self.links.get(&link)?.ends.iter().find(|(node, _)| *node == at).map(|&(_, id)| id)
    }

    /// Connects two peers, or reports the failure to the first one.
    fn connect(&mut self, from: NodeIndex, incarnation: u64, dial: DialId, to: SocketAddr) {
        let now = self.now;
        if self.machines[from].disk.starts != incarnation {
            return;
        }
        let other = self.nodes().find(|&node| addr(node) == to);
        let reached = other.filter(|&other| self.can_reach(from, other) && self.hello_of(other).is_some());
        let (Some(other), Some(_)) = (reached, self.hello_of(from)) else {
            if let Some(agent) = &mut self.machines[from].agent {
                agent.router.handle_dial_failed(dial, Reason::from("no answer"), now);
                self.perform(from);
            }
            return;
        };
        self.counter += 2;
        let (link, ids) = (self.counter, [LinkId(self.counter - 1), LinkId(self.counter)]);
        let nonces: [u64; 2] = [self.rng.random(), self.rng.random()];
        self.links.insert(link, Link { ends: [(from, ids[0]), (other, ids[1])], alive: true });
        let ends = [(from, other, Some(dial), Direction::Outbound), (other, from, None, Direction::Inbound)];
        for (end, (me, peer, dial, direction)) in ends.into_iter().enumerate() {
            let Some(mut hello) = self.hello_of(peer) else { continue };
            hello.nonce = nonces[1 - end];
            let up = LinkUp {
                link: ids[end],
                dial,
                direction,
                addr: addr(peer),
                key: self.machines[peer].key,
                nonce: nonces[end],
                hello,
            };
            if let Some(agent) = &mut self.machines[me].agent {
                let mut framer = Framer::new();
                framer.set_version(SUPPORTED_VERSIONS.1);
                agent.links.insert(ids[end], (link, framer));
                agent.router.handle_link_up(up, now);
            }
        }
        self.perform(from);
        self.perform(other);
    }

    fn hello_of(&self, node: NodeIndex) -> Option<weave_proto::peer::Hello> {
        self.machines[node].agent.as_ref()?.hello.clone()
    }

    fn receive(&mut self, link: u64, to: NodeIndex, bytes: &[u8]) {
        let alive = self.links.get(&link).is_some_and(|link| link.alive);
        let Some(id) = self.end_of(link, to).filter(|_| alive) else { return };
        let now = self.now;
        let mut messages: Vec<Message> = Vec::new();
        if let Some((_, framer)) = self.machines[to].agent.as_mut().and_then(|agent| agent.links.get_mut(&id))
        {
            framer.feed(bytes);
            while let Some(message) =
                framer.poll().unwrap_or_else(|error| panic!("node{to} cannot decode: {error}"))
            {
                messages.push(message);
            }
        }
        for message in messages {
            let Some(agent) = &mut self.machines[to].agent else { return };
            agent.router.handle_message(id, message, now);
            self.perform(to);
        }
    }

    /// Performs the outputs of a peer in order. The peer may crash between any two.
    pub(super) fn perform(&mut self, at: NodeIndex) {
        loop {
            let Some(agent) = &mut self.machines[at].agent else { return };
            if agent.crash_after == Some(0) {
                self.crash(at);
                return;
            }
            let Some(output) = agent.router.poll_output() else {
                agent.deadline = agent.router.poll_timeout().map(|(at, _)| at);
                return;
            };
            if let Some(left) = &mut agent.crash_after {
                *left -= 1;
            }
            self.perform_one(at, output);
        }
    }

    fn perform_one(&mut self, at: NodeIndex, output: Output) {
        let Some(agent) = &mut self.machines[at].agent else { return };
        match output {
            Output::Persist(ops) => {
                self.cost.commits += 1;
                self.machines[at].disk.commit(ops);
            }
            Output::Hello(hello) => agent.hello = Some(hello),
            Output::Send { link, message } => self.send(at, link, &message),
            Output::Dial { dial, addr } => {
                let incarnation = self.machines[at].disk.starts;
                self.cost.dials += 1;
                let delay = self.delay();
                self.schedule(delay, Event::Dialled { from: at, incarnation, dial, to: addr });
            }
            Output::Close { link, refusal } => {
                let Some((id, _)) = agent.links.remove(&link) else { return };
                let reason = Reason::from(&refusal);
                let detected_after = self.delay();
                self.kill_link(id, &reason, detected_after);
            }
            Output::Reply { request, result } => {
                if let Some(key) = agent.waiting.remove(&request) {
                    self.answers.push_back((at, key, result));
                }
            }
            Output::Probe(probe) => self.probe(at, probe),
            Output::UnlinkedPeers(unlinked) => agent.unlinked = unlinked,
            Output::TunnelMessage { from, body } => agent.messages.push((from, body)),
            Output::PodAddresses(pods) => agent.pods.extend(pods),
            Output::Query { from, id, text } => {
                agent.router.answer(from, id, Ok(format!("node{at} answers {text}")), self.now);
            }
            Output::QueryAnswered { result, .. } => agent.query_results.push(result),
            Output::Publish(snapshot) => agent.snapshot = Some(*snapshot),
            Output::Lost(lost) => self.machines[at].lost += lost.len(),
            Output::Rejoin => {
                self.crash(at);
                self.start(at);
            }
            Output::QueryEnded { .. } | Output::Resolve(_) | Output::Offer { .. } | Output::Notify(_) => {}
        }
    }

    /// Sends any message from one peer to a neighbour, as a malicious agent could.
    pub fn inject(&mut self, from: NodeIndex, to: NodeIndex, message: &Message) {
        let Some(agent) = self.machines[from].agent.as_ref() else { return };
        let leads_there = |id: u64| self.links[&id].ends.iter().any(|&(node, _)| node == to);
        let link = agent.links.iter().find(|(_, (id, _))| leads_there(*id)).map(|(&link, _)| link);
        if let Some(link) = link {
            self.send(from, link, message);
        }
    }

    fn send(&mut self, at: NodeIndex, link: LinkId, message: &Message) {
        let agent = self.machines[at].agent.as_ref();
        let Some(id) = agent.and_then(|agent| agent.links.get(&link)).map(|(id, _)| *id) else { return };
        let Some(to) = self.links[&id].ends.iter().map(|&(node, _)| node).find(|&node| node != at) else {
            return;
        };
        let encoded = |message: &Message| {
            encode(message, SUPPORTED_VERSIONS.1)
                .unwrap_or_else(|error| panic!("node{at} cannot encode: {error}"))
        };
        let mut bytes = encoded(message);
        if self.hostile == Some(at) {
            bytes.extend(hostile::variants(message).iter().flat_map(encoded));
        }
        let sent = self.cost.sent.entry(Kind::of(message).name()).or_default();
        *sent = (sent.0 + 1, sent.1 + bytes.len() as u64);
        // A link is a stream, so messages arrive in order.
        let delay = self.stream_delay(id, at);
        self.schedule(delay, Event::Bytes { link: id, to, bytes });
    }

    pub(super) fn delay(&mut self) -> Duration {
        self.rng.random_range(DELAY.0..DELAY.1)
    }

    /// Returns a delay after which bytes arrive no earlier than those sent before on this link.
    fn stream_delay(&mut self, link: u64, from: NodeIndex) -> Duration {
        let arrives = self.now + self.delay();
        let last = self.in_flight.entry((link, from)).or_insert(arrives);
        *last = arrives.max(*last);
        *last - self.now
    }
}
