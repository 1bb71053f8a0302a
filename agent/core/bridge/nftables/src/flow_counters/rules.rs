//! The chains that count a packet for its key, or else for the excess of its share. [`super`] explains these
//! terms.

use super::sets::{ATTEMPTS, CounterSet, DESTINATION_RATES, Packets, SOURCE_RATES, set_name};
use crate::expression::{Field, IpFamily, Layer, Rule, Verdict};
use crate::table::Chain;
use crate::uapi::{IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP, NF_CT_STATE_UNTRACKED_BIT};

/// The chain that counts a packet, and returns.
pub const CHAIN: &str = "count_flow";
const PORTLESS_CHAIN: &str = "count_portless";
const EXCESS_CHAIN: &str = "count_excess";
const PORT_EXCESS_CHAIN: &str = "count_port_excess";

/// The TTL or hop limit of test packets. Other packets begin with 64, 128 or 255, and do not get near it.
pub const TEST_TTL: u8 = 200;
/// The source MAC address of test packets that the agent sends on behalf of a pod. The anti-spoofing filter
/// keeps pods from using it.
pub const TEST_MAC: [u8; 6] = *b"\x06probe";

/// The bits of the TTL that are compared to skip a test packet. They match 192 to 207, which allows for eight
/// hops.
const TEST_TTL_MASK: u8 = 0xf0;
/// The bits that match 192 to 223. That includes the packets whose TTL reaches the range above only after
/// some hops.
const NEAR_TEST_TTL_MASK: u8 = 0xe0;

/// How many keys a share may add at once, and per second after that. So a scan occupies at most a sixteenth
/// of the set. Keys that stay in use do not expire, so a share can collect more of those, until the set has
/// [`super::CROWDED_KEYS`].
const KEY_BURST: u32 = 256;
const KEYS_PER_SECOND: u32 = 2;

/// The names of all devices of the overlay begin with this.
const OVERLAY_PREFIX: &str = "weave";
/// The names of the devices that lead to other nodes begin with this.
const TUNNEL_PREFIX: &str = "weave-";

const PROTOCOLS_WITH_PORTS: [u8; 3] = [IPPROTO_TCP, IPPROTO_UDP, IPPROTO_SCTP];

const SOURCE_MAC: Field = Field::payload(Layer::Link, 6, 6);
const IPV4_TTL: Field = Field::payload(Layer::Network, 8, 1);
const IPV6_HOP_LIMIT: Field = Field::payload(Layer::Network, 7, 1);
/// The input device of the node's own packets.
const NO_DEVICE: [u8; 4] = [0; 4];
/// The flags of TCP that open a connection (RFC 9293).
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// Whether a chain adds packets to the set [`ATTEMPTS`], by which their retransmissions are recognised.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempts {
    Record,
    Ignore,
}

/// Returns [`CHAIN`] and the chains to which it leads.
pub fn chains(families: &[IpFamily], packets: Packets) -> Vec<Chain> {
    // nft 1.0.6 cannot load a lookup with the constant 0, but can load one with a field that is masked to 0.
    let no_port = Field::DESTINATION_PORT.masked([0, 0]);
    // An attempt is identified by its ports. Without them, a retransmission looks like a new attempt.
    let portless = count_key(families, &no_port, Attempts::Ignore, EXCESS_CHAIN);
    vec![
        Chain { name: CHAIN.into(), hook: None, rules: count_connection(families, packets) },
        Chain { name: PORTLESS_CHAIN.into(), hook: None, rules: portless },
        Chain { name: PORT_EXCESS_CHAIN.into(), hook: None, rules: count_port_excess(families) },
        Chain { name: EXCESS_CHAIN.into(), hook: None, rules: count_excess(families) },
    ]
}

/// Matches the packets that another node may take for test packets, even after some hops.
pub fn resembles_test_packet(family: IpFamily) -> Rule {
    has_test_ttl(family, NEAR_TEST_TTL_MASK)
}

/// Matches the packets that [`resembles_test_packet`] does not. The rule must match their family.
pub fn unlike_test_packet(rule: Rule, family: IpFamily) -> Rule {
    rule.differs(ttl(family).masked([NEAR_TEST_TTL_MASK]), [TEST_TTL & NEAR_TEST_TTL_MASK])
}

/// Matches the packets that a rule has exempted from connection tracking.
pub fn untracked() -> Rule {
    let untracked_bit = Field::CONNECTION_STATE.masked(NF_CT_STATE_UNTRACKED_BIT.to_ne_bytes());
    Rule::new().differs(untracked_bit, [0; 4])
}

/// Matches the segment by which a server accepts a TCP connection.
pub fn accepts_connection() -> Rule {
    Rule::new().tcp().equals(Field::TCP_FLAGS.masked([SYN | ACK]), [SYN | ACK])
}

/// Returns the rules of [`CHAIN`]. They skip the packets that open no connection, and count the others.
fn count_connection(families: &[IpFamily], packets: Packets) -> Vec<Rule> {
    let mut rules = skip_test_packets(families, packets);

    let mut portless = Rule::new();
    for protocol in PROTOCOLS_WITH_PORTS {
        portless = portless.differs(Field::PROTOCOL, [protocol]);
    }
    rules.push(portless.goto(PORTLESS_CHAIN));

    // The kernel also takes a stray segment for a new connection, and may then confuse client and server.
    let stray_segment = Rule::new().tcp().differs(Field::TCP_FLAGS.masked([SYN | ACK]), [SYN]);
    rules.push(stray_segment.verdict(Verdict::Return));

    let attempts = match packets {
        // Connection tracking already keeps retransmissions from this chain.
        Packets::First => Attempts::Ignore,
        Packets::Dropped => Attempts::Record,
    };
    if attempts == Attempts::Record {
        for &family in families {
            let retransmission = Rule::new().ip(family).within(attempt(family), &set_name(ATTEMPTS, family));
            rules.push(retransmission.verdict(Verdict::Return));
        }
    }

    rules.extend(count_key(families, &Field::DESTINATION_PORT, attempts, PORT_EXCESS_CHAIN));
    rules
}

fn skip_test_packets(families: &[IpFamily], packets: Packets) -> Vec<Rule> {
    let from_test_port =
        Rule::new().equals(SOURCE_MAC, TEST_MAC).has_prefix(Field::INPUT_NAME, OVERLAY_PREFIX);
    let mut rules = vec![from_test_port.verdict(Verdict::Return)];
    for &family in families {
        let from_peer = has_test_ttl(family, TEST_TTL_MASK).has_prefix(Field::INPUT_NAME, TUNNEL_PREFIX);
        rules.push(from_peer.verdict(Verdict::Return));
        // Policies never drop the node's own packets, so `Packets::Dropped` has none of them.
        if packets == Packets::First {
            let from_node = has_test_ttl(family, TEST_TTL_MASK).equals(Field::INPUT_INDEX, NO_DEVICE);
            rules.push(from_node.verdict(Verdict::Return));
        }
    }
    rules
}

/// Returns the rules that count a packet for its key, or else continue in `excess_chain`.
fn count_key(families: &[IpFamily], port: &Field, attempts: Attempts, excess_chain: &str) -> Vec<Rule> {
    let mut rules = Vec::new();
    for &family in families {
        let keys = CounterSet::Keys.name(family);
        let key = [family.source(), family.destination(), Field::PROTOCOL, port.clone()];

        let new_from_overlay = from_overlay(family).outside(key.clone(), &keys);
        let source_rates = set_name(SOURCE_RATES, family);
        rules.push(too_many_keys(new_from_overlay, family.source(), &source_rates).goto(excess_chain));

        let new_from_elsewhere = from_elsewhere(family).outside(key.clone(), &keys);
        let destination_rates = set_name(DESTINATION_RATES, family);
        rules.push(
            too_many_keys(new_from_elsewhere, family.destination(), &destination_rates).goto(excess_chain),
        );

        if attempts == Attempts::Record {
            // This comes after the limits, so that a scan does not fill the set of attempts either.
            rules.push(Rule::new().ip(family).add_to_set(attempt(family), &set_name(ATTEMPTS, family)));
        }
        rules.push(Rule::new().ip(family).add_to_set(key, &keys).verdict(Verdict::Return));
    }

    // If the set is full, the rules above end before their verdict.
    rules.push(Rule::new().goto(excess_chain));
    rules
}

/// Returns the rules that count the excess of outside hosts by port. All other excess continues in the next
/// chain.
fn count_port_excess(families: &[IpFamily]) -> Vec<Rule> {
    let mut rules = Vec::new();
    for &family in families {
        let port = [family.destination(), Field::PROTOCOL, Field::DESTINATION_PORT];
        let count = from_elsewhere(family).add_to_set(port, &CounterSet::PortExcess.name(family));
        rules.push(count.verdict(Verdict::Return));
    }
    rules.push(Rule::new().goto(EXCESS_CHAIN));
    rules
}

/// Returns the rules that count the excess of each share.
fn count_excess(families: &[IpFamily]) -> Vec<Rule> {
    let mut rules = Vec::new();
    for &family in families {
        let by_source = CounterSet::SourceExcess.name(family);
        let by_destination = CounterSet::DestinationExcess.name(family);
        rules.push(from_overlay(family).add_to_set([family.source()], &by_source));
        rules.push(from_elsewhere(family).add_to_set([family.destination()], &by_destination));
    }
    rules
}

/// Matches packets whose `share` exceeds its rate of new keys, which the set `rates` measures.
fn too_many_keys(new_key: Rule, share: Field, rates: &str) -> Rule {
    new_key.rate_above(share, rates, KEYS_PER_SECOND, KEY_BURST)
}

/// Returns the fields that identify one attempt to connect.
fn attempt(family: IpFamily) -> [Field; 4] {
    [family.source(), Field::SOURCE_PORT, family.destination(), Field::DESTINATION_PORT]
}

/// Matches packets whose TTL equals [`TEST_TTL`] in the bits of `mask`.
fn has_test_ttl(family: IpFamily, mask: u8) -> Rule {
    Rule::new().ip(family).equals(ttl(family).masked([mask]), [TEST_TTL & mask])
}

const fn ttl(family: IpFamily) -> Field {
    match family {
        IpFamily::V4 => IPV4_TTL,
        IpFamily::V6 => IPV6_HOP_LIMIT,
    }
}

fn from_overlay(family: IpFamily) -> Rule {
    Rule::new().has_prefix(Field::INPUT_NAME, OVERLAY_PREFIX).ip(family)
}

fn from_elsewhere(family: IpFamily) -> Rule {
    Rule::new().lacks_prefix(Field::INPUT_NAME, OVERLAY_PREFIX).ip(family)
}
