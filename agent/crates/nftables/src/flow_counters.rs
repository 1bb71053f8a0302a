//! The sets and chains that count connections for the flow log, and the decoding of their counters.
//!
//! A table jumps to [`CHAIN`] with the first packet of each connection. The chain raises the counter of the packet's *key*:
//! source, destination, protocol and destination port. It never decides on a packet.
//!
//! So that a scan cannot fill the set, each *share* may add only a few keys per second. A packet from the overlay belongs to the
//! share of its source. Any other belongs to the share of its destination, because outside hosts can have any number of addresses.
//! Connections without room for their key are the *excess* of their share, which has one counter.

use std::net::IpAddr;
use std::time::Duration;

use crate::expression::{DATA_VALUE, Field, IpFamily, Layer, Rule, Verdict, address_from};
use crate::message::attributes;
use crate::set::{Count, ELEMENT_LIST, KeyField, Set};
use crate::table::Chain;

/// The chain that counts a packet, and returns.
pub const CHAIN: &str = "count_flow";
const PORTLESS_CHAIN: &str = "count_portless";
const EXCESS_CHAIN: &str = "count_excess";

/// How long a counter stays after its last connection. The agent may be stopped for this time without missing one.
pub const LIFETIME: Duration = Duration::from_secs(120);
/// Limits the keys of one family. The agent reads all of them every few seconds.
const MAX_KEYS: u32 = 8192;
/// From this many keys on, the agent empties the set. Otherwise one share could collect all keys over time.
pub const CROWDED_KEYS: u32 = MAX_KEYS / 8 * 7;
/// Limits the elements of each other set.
const MAX_SHARES: u32 = 2048;
/// How many keys a share may add at once, and per second after that. So a scan occupies at most a sixteenth of the set.
/// Keys that stay in use do not expire, so a share can collect more of those, until the set has [`CROWDED_KEYS`].
const KEY_BURST: u32 = 256;
const KEYS_PER_SECOND: u32 = 2;

/// The names of all devices of the overlay begin with this.
const OVERLAY_PREFIX: &str = "weave";
/// The numbers of TCP, UDP and SCTP.
const PROTOCOLS_WITH_PORTS: [u8; 3] = [6, 17, 132];
const SOURCE_PORT: Field = Field::payload(Layer::Transport, 0, 2);
const TCP_FLAGS: Field = Field::payload(Layer::Transport, 13, 1);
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
}

/// The value of a counter. An excess has only one address, and no protocol.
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
    /// All sets. The keys come first, so that a reader knows them when it finds an excess.
    pub const ALL: [Self; 3] = [Self::Keys, Self::SourceExcess, Self::DestinationExcess];

    /// Returns the set's name in the kernel.
    pub fn name(self, family: IpFamily) -> String {
        let name = match self {
            Self::Keys => "flow_keys",
            Self::SourceExcess => "flow_source_excess",
            Self::DestinationExcess => "flow_destination_excess",
        };
        set_name(name, family)
    }

    /// Calls `found` with each counter in a reply to a request for the set's elements.
    pub fn decode_all(self, reply: &[u8], mut found: impl FnMut(FlowCounter)) {
        attributes(reply, |kind, list| {
            if kind == ELEMENT_LIST {
                attributes(list, |_, element| self.decode(element).into_iter().for_each(&mut found));
            }
        });
    }

    fn decode(self, element: &[u8]) -> Option<FlowCounter> {
        let key = attribute(attribute(element, 1)?, DATA_VALUE)?; // NFTA_SET_ELEM_KEY
        let count = Count::decode(attribute(attribute(element, 7)?, 2)?); // NFTA_SET_ELEM_EXPR, NFTA_EXPR_DATA
        let left_ms = u64::from_be_bytes(attribute(element, 5)?.try_into().ok()?); // NFTA_SET_ELEM_EXPIRATION
        let mut counter = FlowCounter {
            source: None,
            destination: None,
            protocol: None,
            port: 0,
            connections: count.packets,
            idle: LIFETIME.saturating_sub(Duration::from_millis(left_ms)),
        };
        match self {
            Self::SourceExcess => counter.source = Some(address_from(key)?),
            Self::DestinationExcess => counter.destination = Some(address_from(key)?),
            Self::Keys => {
                // Protocol and port are each padded to four bytes.
                let (addresses, &[protocol, _, _, _, high, low, _, _]) = key.split_last_chunk()?;
                let (source, destination) = addresses.split_at(addresses.len() / 2);
                counter.source = Some(address_from(source)?);
                counter.destination = Some(address_from(destination)?);
                (counter.protocol, counter.port) = (Some(protocol), u16::from_be_bytes([high, low]));
            }
        }
        Some(counter)
    }
}

fn attribute(list: &[u8], wanted: u16) -> Option<&[u8]> {
    let mut found = None;
    attributes(list, |kind, value| {
        if kind == wanted {
            found = Some(value);
        }
    });
    found
}

fn set_name(name: &str, family: IpFamily) -> String {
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
        if packets == Packets::Dropped {
            sets.push(set(set_name(ATTEMPTS, family), vec![address, Port, address, Port], MAX_SHARES));
        }
    }
    sets
}

/// Returns [`CHAIN`] and the chains to which it leads.
pub fn chains(families: &[IpFamily], packets: Packets) -> Vec<Chain> {
    let is_portless = PROTOCOLS_WITH_PORTS
        .iter()
        .fold(Rule::new(), |rule, &number| rule.differs(Field::PROTOCOL, [number]));
    let mut with_ports = vec![
        is_portless.goto(PORTLESS_CHAIN),
        // The kernel also takes a stray segment for a new connection, and may then confuse client and server.
        Rule::new().tcp().differs(TCP_FLAGS.masked([SYN | ACK]), [SYN]).verdict(Verdict::Return),
    ];
    if packets == Packets::Dropped {
        for &family in families {
            let attempts = set_name(ATTEMPTS, family);
            let attempt = [family.source(), SOURCE_PORT, family.destination(), Field::DESTINATION_PORT];
            with_ports.push(Rule::new().ip(family).within(attempt, &attempts).verdict(Verdict::Return));
        }
    }
    with_ports.extend(count_key(families, &Field::DESTINATION_PORT, packets));
    // nft 1.0.6 cannot load a lookup with the constant 0, but can load one with a field that is masked to 0.
    let portless = count_key(families, &Field::DESTINATION_PORT.masked([0, 0]), Packets::First);
    let mut excess = Vec::new();
    for &family in families {
        excess.extend([
            from_overlay(family).add_to_set([family.source()], &CounterSet::SourceExcess.name(family)),
            from_elsewhere(family)
                .add_to_set([family.destination()], &CounterSet::DestinationExcess.name(family)),
        ]);
    }
    [(CHAIN, with_ports), (PORTLESS_CHAIN, portless), (EXCESS_CHAIN, excess)]
        .map(|(name, rules)| Chain { name: name.into(), hook: None, rules })
        .into()
}

/// Returns the rules that count a packet for its key, or else for the excess of its share.
fn count_key(families: &[IpFamily], port: &Field, packets: Packets) -> Vec<Rule> {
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
            rules.push(is_too_fast.goto(EXCESS_CHAIN));
        }
        if packets == Packets::Dropped {
            // This comes after the limits, so that a scan does not fill the set of attempts either.
            let attempt = [family.source(), SOURCE_PORT, family.destination(), Field::DESTINATION_PORT];
            rules.push(Rule::new().ip(family).add_to_set(attempt, &set_name(ATTEMPTS, family)));
        }
        rules.push(Rule::new().ip(family).add_to_set(key(), &keys).verdict(Verdict::Return));
    }
    // If the set is full, the rules above end before their verdict.
    rules.push(Rule::new().goto(EXCESS_CHAIN));
    rules
}

fn from_overlay(family: IpFamily) -> Rule {
    Rule::new().equals(Field::INPUT_NAME, OVERLAY_PREFIX).ip(family)
}

fn from_elsewhere(family: IpFamily) -> Rule {
    Rule::new().differs(Field::INPUT_NAME, OVERLAY_PREFIX).ip(family)
}
