//! Runs the simulation: events, timers, and outputs performed one at a time.

use std::net::SocketAddr;
use std::time::Instant;

use rand::Rng;
use weave_control_plane::{ControlPlane, Output};
use weave_proto::PeerUid;
use weave_proto::codec::{Encoder, Framer, Kind, pods_text};
use weave_proto::peer::{
    AnnouncementSignature, Message, PodAddress, PodAnnouncement, SUPPORTED_VERSIONS, Signer as _,
};
use weave_simnet::{Due, Named};
use weave_topology::{DialId, Direction, LinkId, LinkUp, Reason};

use super::sites::{DIAL_BYTES, PUNCH_BYTES, public_addr};
use super::{Event, Fault, Link, NodeIndex, World, hostile};

impl World {
    /// Runs until this time.
    pub fn run_until(&mut self, end: Instant) {
        while let Some(due) = self.network.advance(end) {
            match due {
                Due::Event(event) => self.handle_event(event),
                Due::Timer(at) => self.drive(at, ControlPlane::handle_timeout),
            }
        }
    }

    /// Passes an event and the machine's time to a control plane if it runs, and performs its outputs.
    pub(super) fn drive(&mut self, at: NodeIndex, handle: impl FnOnce(&mut ControlPlane, Instant)) {
        let now = self.clock(at);
        if let Some(agent) = &mut self.machines[at].agent {
            handle(&mut agent.control_plane, now);
            self.perform(at);
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Dialled { from, incarnation, dial, to, is_tcp } => {
                if self.machines[from].disk.starts == incarnation {
                    self.connect(from, dial, to, is_tcp);
                }
            }
            Event::ProbeReply { at, incarnation, reply } => self.on_probe_reply(at, incarnation, reply),
            Event::Message { link, to, message } => self.receive(link, to, *message),
            Event::PortTested { link, at, state } => {
                self.drive(at, |control_plane, now| control_plane.handle_port_test(link, state, now));
            }
            Event::Dead { link, at, reason } => {
                if self.machines[at].agent.as_mut().and_then(|agent| agent.links.remove(&link)).is_some() {
                    self.drive(at, |control_plane, now| control_plane.handle_link_down(link, reason, now));
                }
            }
        }
    }

    /// Connects two peers, or reports the failure to the first one.
    fn connect(&mut self, from: NodeIndex, dial: DialId, to: SocketAddr, is_tcp: bool) {
        let is_ipv6 = to.is_ipv6();
        let other = self.nodes().find(|&node| public_addr(node, is_ipv6) == to);
        let other = other.filter(|&other| {
            if is_ipv6 { self.can_dial_ipv6(from, other) } else { self.can_dial(from, other, is_tcp) }
        });
        let reached = other.filter(|&other| self.can_reach(from, other) && self.hello_of(other).is_some());
        let (Some(other), Some(_)) = (reached, self.hello_of(from)) else {
            self.drive(from, |control_plane, now| {
                control_plane.handle_dial_failed(dial, Reason::from("no answer"), now)
            });
            return;
        };
        if !self.links_between(from, other).is_empty() {
            self.count(Fault::DuplicateLink);
        }
        self.counter += 2;
        let (link, ids) = (self.counter, [LinkId(self.counter - 1), LinkId(self.counter)]);
        let nonces: [u64; 2] = [self.network.rng.random(), self.network.rng.random()];
        let codecs = [codec(), codec()];
        self.links.insert(
            link,
            Link { ends: [(from, ids[0]), (other, ids[1])], is_ipv6, streams: Default::default(), codecs },
        );
        let ends = [(from, other, Some(dial), Direction::Outbound), (other, from, None, Direction::Inbound)];
        for (end, (me, peer, dial, direction)) in ends.into_iter().enumerate() {
            let Some(mut hello) = self.hello_of(peer) else { continue };
            hello.nonce = nonces[1 - end];
            let now = self.clock(me);
            let up = LinkUp {
                link: ids[end],
                dial,
                direction,
                addr: public_addr(peer, is_ipv6),
                local: Some(self.local_addr(me, is_ipv6)),
                is_tcp,
                key: self.machines[peer].key,
                nonce: nonces[end],
                hello,
            };
            if let Some(agent) = &mut self.machines[me].agent {
                agent.links.insert(ids[end], link);
                agent.control_plane.handle_link_up(up, now);
            }
        }
        self.perform(from);
        self.perform(other);
    }

    fn hello_of(&self, node: NodeIndex) -> Option<weave_proto::peer::Hello> {
        self.machines[node].agent.as_ref()?.hello.clone()
    }

    fn receive(&mut self, link: u64, to: NodeIndex, message: Message) {
        let end = self.links.get(&link).and_then(|link| link.ends.into_iter().find(|&(node, _)| node == to));
        let Some((_, id)) = end else { return self.count(Fault::MessageOnBrokenLink) };
        self.drive(to, |control_plane, now| control_plane.handle_message(id, message, now));
    }

    /// Performs the outputs of a peer in order. The peer may crash between any two.
    pub(super) fn perform(&mut self, at: NodeIndex) {
        self.unchecked.insert(at);
        loop {
            let Some(agent) = &mut self.machines[at].agent else { return };
            if agent.crash_after == Some(0) {
                if agent.control_plane.poll_output().is_some() {
                    self.count(Fault::CrashBetweenOutputs);
                }
                return self.crash(at);
            }
            let Some(output) = agent.control_plane.poll_output() else {
                let deadline =
                    agent.control_plane.poll_timeout().map(|(due, _)| due - self.machines[at].clock_ahead);
                crate::invariants::revoked_peers_are_refused(self, at);
                return self.network.set_timer(at, deadline);
            };
            if let Some(left) = &mut agent.crash_after {
                *left -= 1;
            }
            if let Some(output) = self.hold_back(at, output) {
                if !self.machines[at].is_disk_full {
                    crate::invariants::output_is_stored(self, at, &output);
                }
                self.perform_one(at, output);
            }
        }
    }

    pub(super) fn perform_one(&mut self, at: NodeIndex, output: Output) {
        let now = self.clock(at);
        let Some(agent) = &mut self.machines[at].agent else { return };
        match output {
            Output::Persist(ops) => {
                self.cost.commits += 1;
                self.machines[at].disk.commit(ops);
            }
            Output::Hello(hello) => agent.hello = Some(hello),
            Output::Send { link, message } => self.send(at, link, &message),
            Output::Dial { dial, addr } => self.dial(at, dial, addr, false),
            Output::DialTcp { dial, target } => {
                target.literal(0).into_iter().for_each(|addr| self.dial(at, dial, addr, true))
            }
            Output::Punch(punch) => self.send_udp(at, punch.to, PUNCH_BYTES),
            Output::Watch(link, watch) => self.watch(at, link, watch),
            Output::Close { link, refusal } => {
                let Some(id) = agent.links.remove(&link) else { return };
                let reason = Reason::from(&refusal);
                let detected_after = self.network.delay();
                self.kill_link(id, &reason, detected_after);
            }
            Output::Reply { request, result } => {
                if let Some(key) = agent.waiting.remove(&request) {
                    self.answers.push_back((at, key, result));
                }
            }
            Output::Probe(probe) => self.probe(at, probe),
            Output::UnlinkedPeers(unlinked) => agent.unlinked = unlinked,
            Output::Handshake { from, message } => agent.messages.push((from, message)),
            Output::PodAddresses(pods) => agent.pods.extend(pods),
            Output::Listed(peer, Some(listed)) => drop(agent.directory.insert(peer, listed)),
            Output::Listed(peer, None) => drop(agent.directory.remove(&peer)),
            Output::Members(view) => self.machines[at].note_revocations(&view),
            Output::Query { from, id, text } => {
                agent.control_plane.answer(from, id, Ok(format!("node{at} answers {text}")), now);
            }
            Output::QueryAnswered { result, .. } => agent.query_results.push(result),
            Output::Publish(snapshot) => {
                (agent.snapshot, agent.reported) = (Some(*snapshot), None);
                self.machines[at].snapshots += 1;
            }
            Output::Lost(lost) => self.machines[at].lost += lost.len(),
            Output::Rejoin => {
                self.count(Fault::ReturnOfRemovedPeer);
                self.crash(at);
                self.start(at);
            }
            Output::QueryEnded { .. }
            | Output::LabelsChanged
            | Output::ExitListed(..)
            | Output::CloseSessions(_)
            | Output::Resolve(_)
            | Output::LinkHandshake { .. }
            | Output::Notify(_) => {}
        }
    }

    fn dial(&mut self, from: NodeIndex, dial: DialId, to: SocketAddr, is_tcp: bool) {
        let incarnation = self.machines[from].disk.starts;
        self.cost.dials += 1;
        self.send_udp(from, to, DIAL_BYTES);
        let delay = self.network.delay();
        self.network.schedule(delay, Event::Dialled { from, incarnation, dial, to, is_tcp });
    }

    /// Sends any message from one peer to a neighbour, as a malicious agent could.
    pub fn inject(&mut self, from: NodeIndex, to: NodeIndex, message: &Message) {
        let Some(agent) = self.machines[from].agent.as_ref() else { return };
        let leads_there = |id| self.links.get(id).is_some_and(|link| link.ends.iter().any(|end| end.0 == to));
        let link = agent.links.iter().find(|(_, id)| leads_there(*id)).map(|(&link, _)| link);
        if let Some(link) = link {
            self.send(from, link, message);
        }
    }

    /// Returns an announcement of any pods for one receiver, with the signature of `src`.
    pub fn announcement(&self, src: NodeIndex, to: NodeIndex, pods: Vec<PodAddress>) -> PodAnnouncement {
        let src = self.name_of(src);
        let number = weave_proto::peer::AnnouncementNumber { uid: PeerUid(u64::MAX), count: 1 };
        let signature =
            AnnouncementSignature { number, value: Named(src).sign(&pods_text(&pods, number)).into() };
        PodAnnouncement { src, dst: vec![self.name_of(to)], hops_left: 9, pods, signature }
    }

    fn send(&mut self, at: NodeIndex, link: LinkId, message: &Message) {
        self.test_link(at, link);
        let agent = self.machines[at].agent.as_ref();
        let Some(&id) = agent.and_then(|agent| agent.links.get(&link)) else { return };
        let Some(Link { ends, streams, .. }) = self.links.get_mut(&id) else { return };
        let end = usize::from(ends[0].1 != link);
        let (to, delay) = (ends[1 - end].0, self.network.delay_in(&mut streams[end]));
        let variants = if self.hostile == Some(at) { hostile::variants(message) } else { Vec::new() };
        let is_gossip_or_forwarded = matches!(
            Kind::of(message),
            Kind::Topology
                | Kind::News
                | Kind::Ipam
                | Kind::Donations
                | Kind::Directed
                | Kind::Routed
                | Kind::Query
                | Kind::PodAddresses
        );
        let faults = [Fault::LostMessage, Fault::DoubledMessage, Fault::OvertakenMessage];
        for message in [message].into_iter().chain(&variants) {
            for message in self.encode_and_decode(id, end, message) {
                let arrival = Event::Message { link: id, to, message: Box::new(message) };
                if is_gossip_or_forwarded {
                    self.send_unreliably(delay, arrival, faults);
                } else {
                    self.network.schedule(delay, arrival);
                }
            }
        }
    }

    /// Returns the messages that the receiver decodes if this end of a link sends one, and counts their bytes.
    fn encode_and_decode(&mut self, link: u64, end: usize, message: &Message) -> Vec<Message> {
        let Some(Link { ends, codecs, .. }) = self.links.get_mut(&link) else { return Vec::new() };
        let (encoder, framer) = &mut codecs[end];
        let bytes = encoder.encode(message).unwrap_or_else(|error| panic!("{error}"));
        self.machines[ends[1 - end].0].received += bytes.len() as u64;
        let sent = self.cost.sent.entry(Kind::of(message).name()).or_default();
        *sent = (sent.0 + 1, sent.1 + bytes.len() as u64);
        framer.feed(&bytes);
        let decoded =
            std::iter::from_fn(|| framer.poll().unwrap_or_else(|error| panic!("{error}"))).collect();
        for (node, _) in *ends {
            self.count_exchange(node, bytes.len() as u64);
        }
        decoded
    }
}

/// Returns the two halves of the codec for one direction of a link.
fn codec() -> (Encoder, Framer) {
    let mut framer = Framer::new();
    framer.set_version(SUPPORTED_VERSIONS.1);
    (Encoder::new(SUPPORTED_VERSIONS.1), framer)
}
