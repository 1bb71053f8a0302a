//! Recognises a test packet and its reply in the trace events of nftables, and concludes what became of them.
//!
//! The same patterns give the rules that mark both packets. The parent module explains the chains.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use weave_nftables::packet_path::{self, Stage, TRACE_TABLE};
use weave_nftables::{Field, Layer, Rule, Table, TableFamily, TraceEvent, address_from, octets};
use weave_proto::peer::trace::{FirewallReport, FirewallRule, PacketContent, PacketOutcome};

use crate::trace::packet::TestPacket;

/// The chains that mark packets.
const MARKING_CHAINS: [Stage; 4] = [
    packet_path::TRACE_ARRIVING,
    packet_path::TRACE_OUTPUT,
    packet_path::TRACE_FORWARD,
    packet_path::TRACE_INPUT,
];
/// The chains that a packet reaches after all others.
const LAST_CHAINS: [Stage; 2] = [packet_path::TRACE_LEFT, packet_path::TRACE_DELIVERED];

/// The most packets per second that each rule marks. A member's query could match a busy connection, and
/// cause a flood of reports.
const MAX_TRACED_RATE: u64 = 10;

/// The position of four bytes that identify a test packet: the total length and the identification of IPv4,
/// or the end of the flow label and the payload length of IPv6.
const IDENTITY_OFFSET: u8 = 2;
const IDENTITY_LEN: usize = 4;
/// Positions behind the IP header.
const DESTINATION_PORT_OFFSET: u8 = 2;
const TCP_SEQUENCE_OFFSET: u8 = 4;
const ECHO_IDENTIFIER_OFFSET: u8 = 4;

/// Positions in an IP header without options. The destination is its last field.
#[derive(Clone, Copy)]
struct IpLayout {
    table_family: TableFamily,
    protocol: u8,
    destination: u8,
    end: u8,
}

const IPV4: IpLayout = IpLayout { table_family: TableFamily::Ipv4, protocol: 9, destination: 16, end: 20 };
const IPV6: IpLayout = IpLayout { table_family: TableFamily::Ipv6, protocol: 6, destination: 24, end: 40 };

/// Bytes that a packet has at an offset from the start of its IP header.
struct FieldValue {
    offset: u8,
    bytes: Vec<u8>,
}

impl FieldValue {
    fn copy_from(packet: &[u8], offset: u8, length: usize) -> Self {
        Self { offset, bytes: packet.iter().skip(offset.into()).take(length).copied().collect() }
    }

    fn is_in(&self, headers: &[u8]) -> bool {
        headers.get(usize::from(self.offset)..).is_some_and(|rest| rest.starts_with(&self.bytes))
    }
}

/// The fields by which a packet is recognised.
struct Pattern(Vec<FieldValue>);

impl Pattern {
    fn marking_rule(&self) -> Rule {
        let mut rule = Rule::new();
        for FieldValue { offset, bytes } in &self.0 {
            // The longest field is an IPv6 address, so the cast is lossless.
            let length = bytes.len() as u32;
            rule = rule.equals(Field::payload(Layer::Network, (*offset).into(), length), bytes);
        }
        rule.trace(MAX_TRACED_RATE)
    }

    fn matches(&self, headers: &[u8]) -> bool {
        self.0.iter().all(|field| field.is_in(headers))
    }
}

/// Turns the kernel's reports into a [`FirewallReport`]. Ignores packets that other programs trace.
pub(super) struct Observer {
    packet: Pattern,
    reply: Pattern,
    has_ports: bool,
    ip: IpLayout,
    /// The newest headers of the test packets and replies, by the kernel's number for the packet.
    headers: BTreeMap<u32, Vec<u8>>,
    report: FirewallReport,
}

impl Observer {
    pub(super) fn new(source: SocketAddr, content: PacketContent) -> Self {
        let ip = if source.is_ipv4() { IPV4 } else { IPV6 };
        // The packet is recognised by fields that address translation does not change. They do not depend on
        // the destination, so any will do here.
        let sent = TestPacket { source, to: source.ip(), content }.encode();
        let mut packet = vec![
            FieldValue::copy_from(&sent, IDENTITY_OFFSET, IDENTITY_LEN),
            FieldValue::copy_from(&sent, ip.protocol, size_of::<u8>()),
        ];
        if matches!(content, PacketContent::Tcp(_)) {
            packet.push(FieldValue::copy_from(&sent, ip.end + TCP_SEQUENCE_OFFSET, size_of::<u32>()));
        }

        // The reply is recognised by its destination: the packet's source address, and its source port or
        // ping identifier.
        let has_ports = content != PacketContent::Ping;
        let port_position = ip.end + if has_ports { DESTINATION_PORT_OFFSET } else { ECHO_IDENTIFIER_OFFSET };
        let reply = vec![
            FieldValue { offset: ip.destination, bytes: octets(source.ip()) },
            FieldValue::copy_from(&sent, ip.protocol, size_of::<u8>()),
            FieldValue { offset: port_position, bytes: source.port().to_be_bytes().to_vec() },
        ];

        Self {
            packet: Pattern(packet),
            reply: Pattern(reply),
            has_ports,
            ip,
            headers: BTreeMap::new(),
            report: FirewallReport::default(),
        }
    }

    /// Returns the table that marks the packet and its reply, and that sees them last.
    pub(super) fn table(&self) -> Table {
        let rules = vec![self.packet.marking_rule(), self.reply.marking_rule()];
        let mut chains = Vec::from(MARKING_CHAINS.map(|stage| stage.chain(rules.clone())));
        chains.extend(LAST_CHAINS.map(|stage| stage.chain(Vec::new())));

        let table_family = self.ip.table_family;
        Table { table_family, name: TRACE_TABLE, counters: Vec::new(), sets: Vec::new(), chains }
    }

    pub(super) fn handle_event(&mut self, event: TraceEvent) {
        let TraceEvent { id, table_family, table, chain, rule, is_dropped, headers } = event;
        self.update_headers(id, headers);
        let Some(headers) = self.headers.get(&id) else { return };

        let outcome = if is_dropped {
            PacketOutcome::Dropped(FirewallRule { family: table_family.into(), table, chain, handle: rule })
        } else if table == TRACE_TABLE && LAST_CHAINS.iter().any(|last| last.name == chain) {
            PacketOutcome::Passed
        } else {
            // The packet counts as lost until a later event shows more.
            PacketOutcome::Lost
        };

        // Each packet causes many events. The report keeps the most conclusive outcome, which is the
        // greatest: `Unseen` < `Lost` < `Passed` < `Dropped`.
        let is_reply = !self.packet.matches(headers);
        if is_reply {
            if outcome > self.report.reply {
                self.report.reply = outcome;
            }
        } else if outcome >= self.report.packet {
            // An equal outcome counts too, because a later event has the destination after address
            // translation.
            self.report.destination = self.destination(headers);
            self.report.packet = outcome;
        }
    }

    pub(super) fn into_report(self) -> FirewallReport {
        self.report
    }

    /// Remembers the headers of a test packet or a reply. An event without headers changes nothing.
    fn update_headers(&mut self, id: u32, headers: Vec<u8>) {
        if self.packet.matches(&headers) || self.reply.matches(&headers) {
            self.headers.insert(id, headers);
        } else if !headers.is_empty() {
            // The kernel has given the number to another packet.
            self.headers.remove(&id);
        }
    }

    /// Returns the destination in a packet's headers, with port 0 for a ping. `None` if they are too short.
    fn destination(&self, headers: &[u8]) -> Option<SocketAddr> {
        let address = address_from(headers.get(self.ip.destination.into()..self.ip.end.into())?)?;
        let port = u16::from_be_bytes(
            *headers.get((self.ip.end + DESTINATION_PORT_OFFSET).into()..)?.first_chunk()?,
        );
        Some(SocketAddr::new(address, if self.has_ports { port } else { 0 }))
    }
}
