//! The sets and chains that count connections for the flow log, and the decoding of their counters.
//!
//! A table jumps to [`CHAIN`] with the first packet of each connection. The chain raises the counter of the packet's *key*:
//! source, destination, protocol and destination port. It never decides on a packet.
//!
//! So that a scan cannot fill the set, each *share* may add only a few keys per second. A packet from the overlay belongs to the
//! share of its source. Any other belongs to the share of its destination, because outside hosts can have any number of addresses.
//! Connections without room for their key are the *excess* of their share, which has one counter. The excess of a
//! destination has one per port, because a public server has more clients than keys.
//!
//! The agents' test packets are not counted. Their own node knows them by their sender, and other nodes by [`TEST_TTL`].

use std::net::IpAddr;
use std::time::Duration;

use crate::expression::{Field, IpFamily, Layer, Rule, Verdict, address_from};
use crate::message::{attribute, attributes};
use crate::set::{Count, KeyField, Set};
use crate::table::Chain;
use crate::uapi::{
    IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP, NF_CT_STATE_UNTRACKED_BIT, NFTA_DATA_VALUE, NFTA_EXPR_DATA,
    NFTA_SET_ELEM_EXPIRATION, NFTA_SET_ELEM_EXPR, NFTA_SET_ELEM_KEY, NFTA_SET_ELEM_LIST_ELEMENTS,
};

/// The chain that counts a packet, and returns.
pub const CHAIN: &str = "count_flow";
const PORTLESS_CHAIN: &str = "count_portless";
const EXCESS_CHAIN: &str = "count_excess";
const PORT_EXCESS_CHAIN: &str = "count_port_excess";

/// The TTL or hop limit of test packets. Other packets begin with 64, 128 or 255, and do not get near it.
pub const TEST_TTL: u8 = 200;
/// The sender of the test packets that stand for those of a pod. The guard accepts it from no pod.
pub const TEST_MAC: [u8; 6] = *b"\x06probe";

/// How long a counter stays after its last connection. The agent may be stopped for this time without missing one.
pub const LIFETIME: Duration = Duration::from_secs(120);
/// Limits the keys of one family. The agent reads all of them every few seconds.
const MAX_KEYS: u32 = 8192;
/// From this many keys on, the agent empties the set. Otherwise one share could collect all keys over time.
pub const CROWDED_KEYS: u32 = MAX_KEYS / 8 * 7;
/// Limits the elements of each other set.
pub const MAX_SHARES: u32 = 2048;
/// How many keys a share may add at once, and per second after that. So a scan occupies at most a sixteenth of the set.
/// Keys that stay in use do not expire, so a share can collect more of those, until the set has [`CROWDED_KEYS`].
const KEY_BURST: u32 = 256;
const KEYS_PER_SECOND: u32 = 2;

/// The names of all devices of the overlay begin with this.
const OVERLAY_PREFIX: &str = "weave";
const TUNNEL_PREFIX: &str = "weave-";
const PROTOCOLS_WITH_PORTS: [u8; 3] = [IPPROTO_TCP, IPPROTO_UDP, IPPROTO_SCTP];
const SOURCE_PORT: Field = Field::payload(Layer::Transport, 0, 2);
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

const SOURCE_RATES: &str = "flow_source_rates";
const DESTINATION_RATES: &str = "flow_destination_rates";
const ATTEMPTS: &str = "flow_attempts";

/// Which packets a table sends to [`CHAIN`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packets {
    /// Only the first packet of each connection.
    First,
    /// Packets that are then dropped. The kernel does not track them, so the chain must recognise the repetitions of an attempt.
    Dropped,
}

/// The sets with counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CounterSet {
    /// One counter per key.
    Keys,
    /// The excess of each source.
    SourceExcess,
    /// The excess of each destination.
    DestinationExcess,
    /// The excess of each port of a destination. If this set is full, the one before counts.
    PortExcess,
    /// The untracked packets of each pod, which is the counter's source. They are no connections.
    Untracked,
    /// The UDP replies that came after the kernel had forgotten their request, by the key of that request.
    LateReplies,
}

/// The value of a counter. An excess has only one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlowCounter {
    /// The address that opens the connections.
    pub source: Option<IpAddr>,
    /// The address that accepts them.
    pub destination: Option<IpAddr>,
    /// The IP protocol number.
    pub protocol: Option<u8>,
    /// The destination port, or 0.
    pub port: u16,
    /// Number of connections since the counter was created.
    pub connections: u64,
    /// The time since the last of them.
    pub idle: Duration,
}

impl CounterSet {
    /// All sets of connections. The keys come first, so that a reader knows them when it finds an excess.
    pub const ALL: [Self; 4] = [Self::Keys, Self::SourceExcess, Self::PortExcess, Self::DestinationExcess];

    /// Returns the set's name in the kernel.
    pub fn name(self, family: IpFamily) -> String {
        let name = match self {
            Self::Keys => "flow_keys",
            Self::SourceExcess => "flow_source_excess",
            Self::DestinationExcess => "flow_destination_excess",
            Self::PortExcess => "flow_port_excess",
            Self::Untracked => "flow_untracked",
            Self::LateReplies => "flow_late_replies",
        };
        set_name(name, family)
    }

    /// Calls `found` with each counter in a reply to a request for the set's elements.
    pub fn decode_all(self, reply: &[u8], mut found: impl FnMut(FlowCounter)) {
        attributes(reply, |kind, list| {
            if kind == NFTA_SET_ELEM_LIST_ELEMENTS {
                attributes(list, |_, element| self.decode(element).into_iter().for_each(&mut found));
            }
        });
    }

    fn decode(self, element: &[u8]) -> Option<FlowCounter> {
        let key = attribute(attribute(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?;
        let count = Count::decode(attribute(attribute(element, NFTA_SET_ELEM_EXPR)?, NFTA_EXPR_DATA)?);
        let left_ms = u64::from_be_bytes(attribute(element, NFTA_SET_ELEM_EXPIRATION)?.try_into().ok()?);
        let mut counter = FlowCounter {
            source: None,
            destination: None,
            protocol: None,
            port: 0,
            connections: count.packets,
            idle: LIFETIME.saturating_sub(Duration::from_millis(left_ms)),
        };
        match self {
            Self::SourceExcess | Self::Untracked => counter.source = Some(address_from(key)?),
            Self::DestinationExcess => counter.destination = Some(address_from(key)?),
            Self::Keys | Self::LateReplies | Self::PortExcess => {
                // Protocol and port are each padded to four bytes.
                let (addresses, &[protocol, _, _, _, high, low, _, _]) = key.split_last_chunk()?;
                let source_len = if self == Self::PortExcess { 0 } else { addresses.len() / 2 };
                let (source, destination) = addresses.split_at(source_len);
                counter.source = address_from(source);
                counter.destination = Some(address_from(destination)?);
                counter.protocol = Some(protocol);
                counter.port = u16::from_be_bytes([high, low]);
            }
        }
        Some(counter)
    }
}

/// Returns the name of a set for the addresses of one family.
pub fn set_name(name: &str, family: IpFamily) -> String {
    match family {
        IpFamily::V4 => name.to_owned(),
        IpFamily::V6 => format!("{name}_ipv6"),
    }
}

/// Returns the sets that [`chains`] need.
pub fn sets(families: &[IpFamily], packets: Packets) -> Vec<Set> {
    use KeyField::{Port, Protocol};
    let set = |name, key, size| Set { size: Some(size), lifetime: Some(LIFETIME), ..Set::new(name, key) };
    let mut sets = Vec::new();
    for &family in families {
        let address = KeyField::address(family);
        sets.push(set(CounterSet::Keys.name(family), vec![address, address, Protocol, Port], MAX_KEYS));
        let by_share = [
            set_name(SOURCE_RATES, family),
            set_name(DESTINATION_RATES, family),
            CounterSet::SourceExcess.name(family),
            CounterSet::DestinationExcess.name(family),
        ];
        sets.extend(by_share.map(|name| set(name, vec![address], MAX_SHARES)));
        sets.push(set(CounterSet::PortExcess.name(family), vec![address, Protocol, Port], MAX_SHARES));
        if packets == Packets::Dropped {
            sets.push(set(set_name(ATTEMPTS, family), vec![address, Port, address, Port], MAX_SHARES));
            sets.push(set(CounterSet::Untracked.name(family), vec![address], MAX_SHARES));
        } else {
            sets.push(set(
                CounterSet::LateReplies.name(family),
                vec![address, address, Protocol, Port],
                MAX_SHARES,
            ));
        }
    }
    sets
}

/// Returns [`CHAIN`] and the chains to which it leads.
pub fn chains(families: &[IpFamily], packets: Packets) -> Vec<Chain> {
    let is_portless = PROTOCOLS_WITH_PORTS
        .iter()
        .fold(Rule::new(), |rule, &number| rule.differs(Field::PROTOCOL, [number]));
    let mut with_ports = skip_test_packets(families, packets);
    with_ports.extend([
        is_portless.goto(PORTLESS_CHAIN),
        // The kernel also takes a stray segment for a new connection, and may then confuse client and server.
        Rule::new().tcp().differs(Field::TCP_FLAGS.masked([SYN | ACK]), [SYN]).verdict(Verdict::Return),
    ]);
    if packets == Packets::Dropped {
        for &family in families {
            let attempts = set_name(ATTEMPTS, family);
            let attempt = [family.source(), SOURCE_PORT, family.destination(), Field::DESTINATION_PORT];
            with_ports.push(Rule::new().ip(family).within(attempt, &attempts).verdict(Verdict::Return));
        }
    }
    with_ports.extend(count_key(families, &Field::DESTINATION_PORT, packets, PORT_EXCESS_CHAIN));
    // nft 1.0.6 cannot load a lookup with the constant 0, but can load one with a field that is masked to 0.
    let portless = count_key(families, &Field::DESTINATION_PORT.masked([0, 0]), Packets::First, EXCESS_CHAIN);
    let mut port_excess = Vec::new();
    let mut excess = Vec::new();
    for &family in families {
        let port = [family.destination(), Field::PROTOCOL, Field::DESTINATION_PORT];
        let count = from_elsewhere(family).add_to_set(port, &CounterSet::PortExcess.name(family));
        port_excess.push(count.verdict(Verdict::Return));
        excess.extend([
            from_overlay(family).add_to_set([family.source()], &CounterSet::SourceExcess.name(family)),
            from_elsewhere(family)
                .add_to_set([family.destination()], &CounterSet::DestinationExcess.name(family)),
        ]);
    }
    port_excess.push(Rule::new().goto(EXCESS_CHAIN));

    vec![
        Chain { name: CHAIN.into(), hook: None, rules: with_ports },
        Chain { name: PORTLESS_CHAIN.into(), hook: None, rules: portless },
        Chain { name: PORT_EXCESS_CHAIN.into(), hook: None, rules: port_excess },
        Chain { name: EXCESS_CHAIN.into(), hook: None, rules: excess },
    ]
}

fn skip_test_packets(families: &[IpFamily], packets: Packets) -> Vec<Rule> {
    let sender = Field::payload(Layer::Link, 6, 6);
    let mut tests = vec![Rule::new().equals(sender, TEST_MAC).equals(Field::INPUT_NAME, OVERLAY_PREFIX)];
    for &family in families {
        let has_ttl = near_test_ttl(family, 0xf0);
        tests.push(has_ttl.clone().equals(Field::INPUT_NAME, TUNNEL_PREFIX));
        if packets == Packets::First {
            tests.push(has_ttl.equals(Field::INPUT_INDEX, [0; 4]));
        }
    }
    tests.into_iter().map(|rule| rule.verdict(Verdict::Return)).collect()
}

/// Matches the packets that another node may take for test packets, even after some hops.
pub fn resembles_test_packet(family: IpFamily) -> Rule {
    near_test_ttl(family, 0xe0)
}

fn near_test_ttl(family: IpFamily, mask: u8) -> Rule {
    let offset = if family == IpFamily::V4 { 8 } else { 7 };
    Rule::new().ip(family).equals(Field::payload(Layer::Network, offset, 1).masked([mask]), [TEST_TTL & mask])
}

/// Matches the packets that a rule has exempted from connection tracking.
pub fn untracked() -> Rule {
    Rule::new().differs(Field::CONNECTION_STATE.masked(NF_CT_STATE_UNTRACKED_BIT.to_ne_bytes()), [0; 4])
}

/// Matches the segment by which a server accepts a TCP connection.
pub fn accepts_connection() -> Rule {
    Rule::new().tcp().equals(Field::TCP_FLAGS.masked([SYN | ACK]), [SYN | ACK])
}

/// Returns the rules that count a packet for its key, or else for the excess of its share.
fn count_key(families: &[IpFamily], port: &Field, packets: Packets, excess_chain: &str) -> Vec<Rule> {
    let mut rules = Vec::new();
    for &family in families {
        let keys = CounterSet::Keys.name(family);
        let key = || [family.source(), family.destination(), Field::PROTOCOL, port.clone()];
        for (rule, share, rates) in [
            (from_overlay(family), family.source(), SOURCE_RATES),
            (from_elsewhere(family), family.destination(), DESTINATION_RATES),
        ] {
            let is_new = rule.outside(key(), &keys);
            let is_too_fast = is_new.rate_above(share, &set_name(rates, family), KEYS_PER_SECOND, KEY_BURST);
            rules.push(is_too_fast.goto(excess_chain));
        }
        if packets == Packets::Dropped {
            // This comes after the limits, so that a scan does not fill the set of attempts either.
            let attempt = [family.source(), SOURCE_PORT, family.destination(), Field::DESTINATION_PORT];
            rules.push(Rule::new().ip(family).add_to_set(attempt, &set_name(ATTEMPTS, family)));
        }
        rules.push(Rule::new().ip(family).add_to_set(key(), &keys).verdict(Verdict::Return));
    }
    // If the set is full, the rules above end before their verdict.
    rules.push(Rule::new().goto(excess_chain));
    rules
}

fn from_overlay(family: IpFamily) -> Rule {
    Rule::new().equals(Field::INPUT_NAME, OVERLAY_PREFIX).ip(family)
}

fn from_elsewhere(family: IpFamily) -> Rule {
    Rule::new().differs(Field::INPUT_NAME, OVERLAY_PREFIX).ip(family)
}
