//! Finds the answers to pods' own questions in the packets between these pods and their resolvers. It does no
//! I/O.
//!
//! An answer by UDP counts only if it repeats the addresses, the port, the ID and the question of an earlier
//! packet of the pod. An answer by TCP counts if it is part of a connection that is known from its beginning.
//!
//! Pods can send anything to a resolver. So a packet or a message that cannot be parsed is no error: it just
//! yields no answer.

mod stream;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use etherparse::{NetSlice, SlicedPacket, TcpSlice, TransportSlice};
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{Name, RData};
use weave_policy::{DnsAnswer, DomainName};

use self::stream::Stream;

/// The most questions of one pod that wait for their answers. The oldest one makes room.
const MAX_QUESTIONS: usize = 1024;
/// The most TCP connections of one pod. The one that was silent for the longest time makes room.
const MAX_STREAMS: usize = 64;
/// The most CNAME records that are followed. It also ends a loop.
const MAX_ALIASES: usize = 16;

/// The lookups in progress, by the pod's address.
#[derive(Debug, Default)]
pub(super) struct Lookups(BTreeMap<IpAddr, PodLookups>);

/// Both lists have their newest item last.
#[derive(Debug, Default)]
struct PodLookups {
    questions: VecDeque<Question>,
    streams: VecDeque<(Flow, Stream)>,
}

/// Tells the sockets of one pod apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Flow {
    resolver: IpAddr,
    pod_port: u16,
}

#[derive(Debug, PartialEq)]
struct Question {
    flow: Flow,
    id: u16,
    query: Query,
}

impl Lookups {
    /// Notes the question in an IP packet from a pod to a resolver.
    pub(super) fn handle_from_pod(&mut self, packet: &[u8]) {
        let Some(IpPacket { source: pod, destination: resolver, transport: TransportSlice::Udp(udp) }) =
            IpPacket::parse(packet)
        else {
            return;
        };
        let Ok(message) = Message::from_vec(udp.payload()) else { return };
        if let Some(question) = Question::new(Flow { resolver, pod_port: udp.source_port() }, &message) {
            push_bounded(&mut self.0.entry(pod).or_default().questions, question, MAX_QUESTIONS);
        }
    }

    /// Returns the answers that an IP packet from a resolver to a pod completes.
    pub(super) fn handle_to_pod(&mut self, packet: &[u8]) -> Vec<DnsAnswer> {
        let Some(IpPacket { source: resolver, destination: pod, transport }) = IpPacket::parse(packet) else {
            return Vec::new();
        };
        let lookups = self.0.entry(pod).or_default();
        let messages = match &transport {
            TransportSlice::Udp(udp) => {
                let flow = Flow { resolver, pod_port: udp.destination_port() };
                Vec::from_iter(lookups.receive_datagram(flow, udp.payload()))
            }
            TransportSlice::Tcp(tcp) => {
                let flow = Flow { resolver, pod_port: tcp.destination_port() };
                lookups.receive_segment(flow, tcp)
            }
            TransportSlice::Icmpv4(_) | TransportSlice::Icmpv6(_) | TransportSlice::Igmp(_) => Vec::new(),
        };
        messages.iter().filter_map(|message| answer(pod, message)).collect()
    }

    pub(super) fn retain_pods(&mut self, is_kept: impl Fn(IpAddr) -> bool) {
        self.0.retain(|pod, _| is_kept(*pod));
    }
}

impl PodLookups {
    /// Returns the message if the pod waits for it. The pod then no longer does.
    fn receive_datagram(&mut self, flow: Flow, payload: &[u8]) -> Option<Message> {
        let message = Message::from_vec(payload).ok()?;
        let repeated = Question::new(flow, &message)?;
        let position = self.questions.iter().rposition(|question| *question == repeated)?;
        self.questions.remove(position);
        Some(message)
    }

    /// Returns the messages that a TCP segment completes.
    fn receive_segment(&mut self, flow: Flow, tcp: &TcpSlice<'_>) -> Vec<Message> {
        let position = self.streams.iter().rposition(|(known, _)| *known == flow);
        let known = position.and_then(|position| self.streams.remove(position));
        // A SYN has a sequence number of its own, before the data.
        let sequence = tcp.sequence_number().wrapping_add(tcp.syn().into());
        let mut stream = match known {
            _ if tcp.syn() => Stream::new(sequence),
            Some((_, stream)) => stream,
            None => return Vec::new(),
        };

        let messages = stream.receive(sequence, tcp.payload());
        let has_ended = tcp.rst() || (tcp.fin() && !stream.lacks_bytes_before(sequence));
        if !has_ended {
            push_bounded(&mut self.streams, (flow, stream), MAX_STREAMS);
        }
        messages.iter().filter_map(|bytes| Message::from_vec(bytes).ok()).collect()
    }
}

impl Question {
    /// Returns the question that a message asks or repeats. `None` unless it has exactly one.
    fn new(flow: Flow, message: &Message) -> Option<Self> {
        let [query] = &message.queries[..] else { return None };
        Some(Self { flow, id: message.metadata.id, query: query.clone() })
    }
}

fn push_bounded<T>(list: &mut VecDeque<T>, item: T, max_len: usize) {
    if list.len() >= max_len {
        list.pop_front();
    }
    list.push_back(item);
}

/// The addresses and the content of an IP packet.
struct IpPacket<'a> {
    source: IpAddr,
    destination: IpAddr,
    transport: TransportSlice<'a>,
}

impl<'a> IpPacket<'a> {
    fn parse(packet: &'a [u8]) -> Option<Self> {
        let SlicedPacket { net, transport, .. } = SlicedPacket::from_ip(packet).ok()?;
        let (source, destination) = match net? {
            NetSlice::Ipv4(ip) => (ip.header().source_addr().into(), ip.header().destination_addr().into()),
            NetSlice::Ipv6(ip) => (ip.header().source_addr().into(), ip.header().destination_addr().into()),
            NetSlice::Arp(_) => return None,
        };
        Some(Self { source, destination, transport: transport? })
    }
}

/// Returns the addresses that a message gives for the name in its question. DNS records of other names do not
/// count.
fn answer(pod: IpAddr, message: &Message) -> Option<DnsAnswer> {
    let header = &message.metadata;
    let is_success = header.message_type == MessageType::Response
        && header.op_code == OpCode::Query
        && header.response_code == ResponseCode::NoError;
    if !is_success {
        return None;
    }
    let [query] = &message.queries[..] else { return None };

    let mut owner = &query.name;
    let mut aliases = Vec::new();
    let mut has_unusual_alias = false;
    let mut alias_ttl = 0;
    for _ in 0..MAX_ALIASES {
        let Some((alias, ttl)) = alias_of(owner, message) else { break };
        match DomainName::from_labels(alias.iter()) {
            Some(name) => aliases.push(name),
            None => has_unusual_alias = true,
        }
        owner = alias;
        // One TTL stands for all aliases. With the longest, none expires while the pod may have it cached.
        alias_ttl = ttl.max(alias_ttl);
    }

    let of_owner = message.answers.iter().filter(|record| record.name == *owner);
    let addresses = of_owner.filter_map(|record| Some((record.data.ip_addr()?, record.ttl))).collect();
    let name = DomainName::from_labels(query.name.iter())?;
    Some(DnsAnswer { pod, name, aliases, has_unusual_alias, alias_ttl, addresses })
}

/// Returns the name to which the message's CNAME record for `name` leads, and its TTL.
fn alias_of<'a>(name: &Name, message: &'a Message) -> Option<(&'a Name, u32)> {
    for record in &message.answers {
        if record.name == *name
            && let RData::CNAME(alias) = &record.data
        {
            return Some((&alias.0, record.ttl));
        }
    }
    None
}
