//! The parts of `inet weave_policy` for policies with domain names. They exist only while such a policy
//! applies to a local pod.
//!
//! Two chains pass the DNS packets between these pods and the trusted resolvers to the agent, by a *queue* of
//! netfilter. The kernel holds each packet until the agent has read it. For an answer, the agent first adds
//! [`Opening`]s to the sets of the rules.
//!
//! DNS must work without the agent. The kernel skips a queue that has no reader, but not one whose reader is
//! paused or stuck. So the agent sends a *heartbeat* to itself, and the chains use the queue only while
//! heartbeats arrive. A heartbeat is a packet, because each transaction makes other programs read their rules
//! again.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use weave_nftables::uapi::NF_CT_STATE_INVALID_BIT;
use weave_nftables::{
    Batch, Chain, Element, Field, IpFamily, KeyField, Rule, Set, Table, TableFamily, octets, packet_path,
};
use weave_proto::Ipv6Range;

use super::{DNS_QUEUE, families, set_id, set_name};
use crate::{Opening, Ruleset};

/// The port of DNS servers.
pub const DNS_PORT: u16 = weave_proto::ports::DNS_PORT;
/// Where the agent sends its heartbeats. The chain [`heartbeats`] drops them before they get there.
pub const HEARTBEAT_ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(127, 67, 83, 1), DNS_PORT);
/// How long the queue is used after a heartbeat. A client whose packet was held repeats its question after
/// five seconds.
pub const HEARTBEAT_LIFETIME: Duration = Duration::from_secs(3);

/// The set that has [`DNS_PORT`] while heartbeats arrive.
const WATCHED_PORTS: &str = "watched_ports";
/// The set with each pair of a pod and a trusted resolver.
const LOOKUPS: &str = "lookups";
/// The set that measures the rate of each pod's DNS packets.
const DNS_RATES: &str = "dns_rates";
/// The most DNS packets of one pod that the agent reads per second, so that one pod cannot fill the queue of
/// all.
const MAX_DNS_RATE: u32 = 10_000;
/// The size of the sets that rules fill. An expired element keeps its place for a while, so even one port
/// needs several.
const DYNAMIC_SET_SIZE: u32 = 4096;

/// The direction from the client to the server.
const IP_CT_DIR_ORIGINAL: u8 = 0;

/// Returns the transaction that fails if the kernel cannot queue packets, and changes nothing otherwise.
pub fn queue_probe() -> Vec<Vec<u8>> {
    let chain = Chain { name: "probe".into(), hook: None, rules: vec![Rule::new().queue(DNS_QUEUE)] };
    let table = Table {
        table_family: TableFamily::Inet,
        name: "weave_queue_probe",
        counters: Vec::new(),
        sets: Vec::new(),
        chains: vec![chain],
    };
    let mut batch = Batch::new();
    batch.extend_table(&table, |_| []);
    batch.delete_table(table.table_family, table.name);
    batch.finish()
}

/// Returns the transaction that adds openings to a table with this IPv6 range. `None` if there is nothing to
/// add. Without a range, openings for IPv6 addresses are skipped.
pub fn add_openings(openings: &BTreeSet<Opening>, ipv6: Option<Ipv6Range>) -> Option<Vec<Vec<u8>>> {
    let mut batch = Batch::new();
    for (set, element) in openings.iter().filter_map(|opening| opening_element(opening, ipv6)) {
        batch.add_elements(set_id(TableFamily::Inet, &set), [&element]);
    }
    if batch.is_empty() { None } else { Some(batch.finish()) }
}

/// Returns the kernel's set and element for an opening. `None` for an IPv6 address if pods have no IPv6.
pub(super) fn opening_element(opening: &Opening, ipv6: Option<Ipv6Range>) -> Option<(String, Element)> {
    let element = pair(opening.pod, opening.address, ipv6)?;
    Some((set_name(&opening.set, IpFamily::of(opening.address)), element))
}

/// Returns the element with a pod's address and another one, both in the family of the other.
fn pair(pod: Ipv4Addr, other: IpAddr, ipv6: Option<Ipv6Range>) -> Option<Element> {
    let pod_address: IpAddr = if other.is_ipv4() { pod.into() } else { ipv6?.address(pod)?.into() };
    Some(Element::new([octets(pod_address), octets(other)].concat()))
}

/// Returns the sets of the chains in this file.
pub(super) fn fixed_sets(ruleset: &Ruleset) -> Vec<Set> {
    let dynamic = |set| Set { size: Some(DYNAMIC_SET_SIZE), lifetime: Some(HEARTBEAT_LIFETIME), ..set };
    let mut sets = vec![dynamic(Set::new(WATCHED_PORTS, vec![KeyField::Port]))];
    for &family in families(ruleset) {
        let address = KeyField::address(family);
        sets.push(Set::new(set_name(LOOKUPS, family), vec![address, address]));
        sets.push(dynamic(Set::new(set_name(DNS_RATES, family), vec![address])));
    }
    sets
}

/// Adds a heartbeat to the transaction that creates [`fixed_sets`]. Without it, answers would bypass the
/// agent until the next one arrives, and their addresses would stay closed.
pub(super) fn add_first_heartbeat(batch: &mut Batch) {
    let port = Element::new(DNS_PORT.to_be_bytes().to_vec());
    batch.add_elements(set_id(TableFamily::Inet, WATCHED_PORTS), [&port]);
}

/// Returns the name and the elements of [`LOOKUPS`] for one family.
pub(super) fn lookups(ruleset: &Ruleset, family: IpFamily) -> (String, Vec<Element>) {
    let mut elements = Vec::new();
    for &resolver in ruleset.resolvers.iter().filter(|resolver| IpFamily::of(**resolver) == family) {
        elements.extend(ruleset.domain_sets.keys().filter_map(|&pod| pair(pod, resolver, ruleset.ipv6)));
    }
    (set_name(LOOKUPS, family), elements)
}

/// Returns the base chains. In each, "accept" only means that the agent does not read the packet.
pub(super) fn fixed_chains(ruleset: &Ruleset) -> [Chain; 3] {
    [questions(families(ruleset)), answers(families(ruleset)), heartbeats()]
}

/// Returns the chain that queues questions by UDP. The agent needs them to tell real answers from forged
/// ones. TCP is exempt, because there every answer belongs to a question of the connection's client.
fn questions(families: &[IpFamily]) -> Chain {
    packet_path::DNS_QUESTIONS.chain(queue_rules(
        DnsPacket::Question,
        families,
        vec![Rule::new().tcp().accept()],
    ))
}

/// Returns the chain that queues the replies on a pod's connections to a resolver. It also queues untracked
/// packets, because node-local DNS switches the tracking off.
fn answers(families: &[IpFamily]) -> Chain {
    let exceptions = vec![
        Rule::new().equals(Field::CONNECTION_DIRECTION, [IP_CT_DIR_ORIGINAL]).accept(),
        Rule::new()
            .differs(Field::CONNECTION_STATE.masked(NF_CT_STATE_INVALID_BIT.to_ne_bytes()), [0; 4])
            .accept(),
    ];
    packet_path::DNS_ANSWERS.chain(queue_rules(DnsPacket::Answer, families, exceptions))
}

/// Returns the chain that renews the element of [`WATCHED_PORTS`]. It is the heartbeat's destination port.
fn heartbeats() -> Chain {
    let is_heartbeat = Rule::new().ipv4().equals(Field::IPV4_DESTINATION, HEARTBEAT_ADDRESS.ip().octets());
    packet_path::DNS_HEARTBEATS
        .chain(vec![is_heartbeat.add_to_set([Field::DESTINATION_PORT], WATCHED_PORTS).drop()])
}

/// Returns the rules that queue DNS packets while heartbeats arrive, up to each pod's rate.
///
/// Other packets leave as early as possible: most at the first rule, and the DNS of other pods after one
/// lookup.
fn queue_rules(packet: DnsPacket, families: &[IpFamily], exceptions: Vec<Rule>) -> Vec<Rule> {
    let port = packet.resolver_port();
    let mut rules = vec![Rule::new().differs(port.clone(), DNS_PORT.to_be_bytes()).accept()];
    for &family in families {
        let ends = [packet.pod_address(family), packet.resolver_address(family)];
        rules.push(Rule::new().ip(family).outside(ends, &set_name(LOOKUPS, family)).accept());
    }
    rules.push(Rule::new().outside([port], WATCHED_PORTS).accept());
    rules.extend(exceptions);

    for &family in families {
        let pod = packet.pod_address(family);
        let rates = set_name(DNS_RATES, family);
        rules.push(Rule::new().ip(family).rate_above(pod, &rates, MAX_DNS_RATE, MAX_DNS_RATE).accept());
        // The chain also sees the node's own packets of a family that pods lack. No rule above matches them.
        rules.push(Rule::new().ip(family).queue(DNS_QUEUE));
    }
    rules
}

/// The direction of a packet between a pod and a resolver.
#[derive(Clone, Copy)]
enum DnsPacket {
    Answer,
    Question,
}

impl DnsPacket {
    fn pod_address(self, family: IpFamily) -> Field {
        match self {
            Self::Answer => family.destination(),
            Self::Question => family.source(),
        }
    }

    fn resolver_address(self, family: IpFamily) -> Field {
        match self {
            Self::Answer => family.source(),
            Self::Question => family.destination(),
        }
    }

    const fn resolver_port(self) -> Field {
        match self {
            Self::Answer => Field::SOURCE_PORT,
            Self::Question => Field::DESTINATION_PORT,
        }
    }
}
