//! Translates a [`Ruleset`] into the nftables table `inet weave_policy`.
//!
//! The table has *fixed* sets and chains, whose names are constants here, and the *compiled* ones of the
//! ruleset, whose names are hashes. `golden.nft` in the agent's module `policy::table` has an example, as
//! `nft list` shows it. With multicast, a second table repeats the compiled ones for the frames of the bridge
//! (`multicast.rs`).
//!
//! ```text
//!   forward ─┬─ map egress, by source ─────▶ chain of the sender's policies ───┐
//!   input ───┘                                                                 ├─ return: the next map decides
//!   forward ─── map ingress, by destination ─▶ chain of the receiver's policies ─┘
//!                                                            └─ goto deny_egress, deny_ingress: count and drop
//! ```
//! - An accept of one direction is never final, because the other end's policies must also allow the
//!   connection. So chains return instead of accepting.
//! - `input` sees packets of pods to their own node. No chain in `output` judges packets: a node can always
//!   reach its pods.
//! - While no policy applies to a pod of the node, `forward` and `input` have no rules for policies. Each of
//!   them would slow down all packets.
//! - Packets without connection tracking are judged one by one, in both directions.
//! - Policies with domain names add chains that show DNS packets to the agent (`domains.rs`).
//! - With IPv6, each set and map with addresses has a *twin* for IPv6 addresses ([`set_name`]), and each rule
//!   with addresses exists for both families.

use std::collections::BTreeMap;
use std::time::Duration;

use weave_nftables::flow_counters::{self, CounterSet, Packets};
use weave_nftables::uapi::{IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP};
use weave_nftables::{
    BaseHook, Chain, Element, Field, Hook, Icmpv6, IpFamily, KeyField, Rule, Set, SetId, Table, TableFamily,
    Verdict, octets,
};
use weave_proto::Ipv6Range;

use self::compiled::{compiled_elements, kernel_chain, kernel_sets};
use crate::{Direction, Elements, Protocol, Ruleset};

mod changes;
mod compiled;
mod domains;
mod elements;
mod multicast;
mod multicast_blocks;

pub use changes::{difference, drop_all_ipv6, drop_all_multicast, replacement};
pub use domains::{DNS_PORT, DNS_QUEUE, HEARTBEAT_ADDRESS, HEARTBEAT_LIFETIME, add_openings, queue_probe};
pub use elements::range_element;
pub use weave_nftables::flow_counters::set_name;

/// The name of both tables.
pub const TABLE: &str = "weave_policy";

const PORT: Field = Field::DESTINATION_PORT;

/// The conntrack label of open connections that a change of the policies has forbidden. It is the highest of
/// the 128 bits, because other programs use labels from bit 0 upwards.
pub const FORBIDDEN: [u8; 16] = (1_u128 << 127).to_ne_bytes();
/// The usual priority of filters. Both hooks are after the translation of destination addresses and before
/// that of source addresses, whatever the priority. Other filters can be earlier or later: a packet must pass
/// all of them.
const PRIORITY: i32 = 0;
/// The bits `NF_CT_STATE_BIT(IP_CT_ESTABLISHED)` and `NF_CT_STATE_BIT(IP_CT_RELATED)`.
const ESTABLISHED_OR_RELATED: u32 = (1 << 1) | (1 << 2);
/// The size of a device name in the kernel, with its padding.
const IFNAMSIZ: usize = 16;
/// The type of a packet that is addressed to this host.
const PACKET_HOST: u8 = 0;
/// How long a denied connection stays listed after its last packet.
const DENIAL_LIFETIME: Duration = Duration::from_secs(300);
/// Most denied connections that are listed per direction. Further ones are dropped without being listed.
pub const MAX_DENIALS: u32 = 4096;

/// The chain that drops IPv6 packets of pods whose address is outside the ruleset's range.
const UNCOVERED_IPV6: &str = "uncovered_ipv6";
const NOTE_UNTRACKED: &str = "note_untracked";
/// The maps from the address of a local pod to its chains.
const EGRESS: &str = "egress";
const INGRESS: &str = "ingress";
/// The set with each local pod's address as both source and destination, because nftables cannot compare two
/// fields.
const ITSELF: &str = "itself";
const PROTOCOLS_WITH_PORTS: &str = "protocols_with_ports";
/// The first and the last IPv6 address of pods. No rule uses it: it shows a restarted agent to which range
/// the rules apply.
pub const IPV6_RANGE: &str = "ipv6_range";
/// The protocols with ports, and their numbers.
const PROTOCOLS: [(Protocol, u8); 3] =
    [(Protocol::Tcp, IPPROTO_TCP), (Protocol::Udp, IPPROTO_UDP), (Protocol::Sctp, IPPROTO_SCTP)];

/// Returns the protocol with this number.
pub fn protocol(number: u8) -> Protocol {
    PROTOCOLS.iter().find(|(_, known)| *known == number).map_or(Protocol::Other, |(protocol, _)| *protocol)
}

/// Returns the name of the set that lists denied connections.
pub const fn denials_set(direction: Direction) -> &'static str {
    match direction {
        Direction::Egress => "denied_egress",
        Direction::Ingress => "denied_ingress",
    }
}

/// Returns the name of the chain that lists a packet in [`denials_set`] and drops it.
const fn deny_chain(direction: Direction) -> &'static str {
    match direction {
        Direction::Egress => "deny_egress",
        Direction::Ingress => "deny_ingress",
    }
}

/// Returns the families to which a ruleset applies.
pub const fn families(ruleset: &Ruleset) -> &'static [IpFamily] {
    IpFamily::enabled(ruleset.ipv6.is_some())
}

/// Returns the table family of each table that a ruleset needs.
pub const fn table_families(ruleset: &Ruleset) -> &'static [TableFamily] {
    if ruleset.multicast_range.is_some() {
        &[TableFamily::Inet, TableFamily::Bridge]
    } else {
        &[TableFamily::Inet]
    }
}

/// Identifies a set in one of the two tables.
pub const fn set_id(table_family: TableFamily, set: &str) -> SetId<'_> {
    SetId { table_family, table: TABLE, set }
}

/// Returns a table for a ruleset, without the elements of its sets.
pub fn table(ruleset: &Ruleset, table_family: TableFamily) -> Table {
    let mut sets = common_sets(families(ruleset));
    let mut chains = Vec::new();
    if table_family == TableFamily::Bridge {
        sets.extend(multicast::fixed_sets(families(ruleset)));
        chains.extend(multicast::fixed_chains(ruleset));
    } else {
        sets.extend(flow_counters::sets(families(ruleset), Packets::Dropped));
        chains.extend(inet_chains(ruleset));
        if ruleset.watches_dns() {
            sets.extend(domains::fixed_sets(ruleset));
            chains.extend(domains::fixed_chains(ruleset));
        }
    }

    sets.extend(ruleset.sets.iter().flat_map(|(name, set)| kernel_sets(name, set, families(ruleset))));
    chains
        .extend(ruleset.chains.iter().map(|(name, chain)| kernel_chain(name, chain, ruleset, table_family)));
    new_table(table_family, sets, chains)
}

/// Returns the names and elements of all sets whose elements come from the ruleset. It encodes one set at a
/// time, because each may have an address for every pod of the cluster.
pub fn all_elements(
    ruleset: &Ruleset,
    table_family: TableFamily,
) -> impl Iterator<Item = (String, Vec<Element>)> {
    let others = ruleset.sets.iter().filter(|(_, set)| !matches!(set, Elements::Domains(_)));
    let compiled = others.flat_map(move |(name, set)| compiled_elements(ruleset, table_family, name, set));
    fixed_elements(ruleset, table_family)
        .into_iter()
        .chain(compiled)
        .chain(domain_elements(ruleset, table_family))
}

/// Returns the elements of each set for domain names, and of its twin. They are the ruleset's
/// [`crate::Opening`]s: the addresses that pods have resolved for allowed names.
fn domain_elements(ruleset: &Ruleset, table_family: TableFamily) -> BTreeMap<String, Vec<Element>> {
    let mut sets = BTreeMap::new();
    for (name, _) in ruleset.sets.iter().filter(|(_, set)| matches!(set, Elements::Domains(_))) {
        sets.extend(families(ruleset).iter().map(|&family| (set_name(name, family), Vec::new())));
    }
    // Multicast has no openings.
    if table_family != TableFamily::Inet {
        return sets;
    }

    for opening in ruleset.openings.iter() {
        if let Some((set, element)) = domains::opening_element(opening, ruleset.ipv6)
            && let Some(elements) = sets.get_mut(&set)
        {
            elements.push(element);
        }
    }
    sets
}

/// Returns the names and elements of the fixed sets that the agent fills. Rules fill the others.
fn fixed_elements(ruleset: &Ruleset, table_family: TableFamily) -> Vec<(String, Vec<Element>)> {
    let mut sets = elements::of_fixed_sets(ruleset);
    if table_family == TableFamily::Bridge {
        sets.push((multicast::RECEIVERS.to_owned(), multicast::receivers(ruleset)));
    } else if ruleset.watches_dns() {
        sets.extend(families(ruleset).iter().map(|&family| domains::lookups(ruleset, family)));
    }
    sets
}

/// Puts sets and chains into a table. The rules are written for packets, and are adapted if the table sees
/// frames.
fn new_table(table_family: TableFamily, sets: Vec<Set>, mut chains: Vec<Chain>) -> Table {
    if table_family == TableFamily::Bridge {
        for rule in chains.iter_mut().flat_map(|chain| &mut chain.rules) {
            *rule = std::mem::take(rule).for_frames();
        }
    }
    Table { table_family, name: TABLE, counters: Vec::new(), sets, chains }
}

/// Returns the fixed sets that both tables have.
fn common_sets(families: &[IpFamily]) -> Vec<Set> {
    use KeyField::{Port, Protocol};
    let mut sets = Vec::new();
    for &family in families {
        let address = KeyField::address(family);
        let set = |name, key| Set::new(set_name(name, family), key);
        for map in [EGRESS, INGRESS] {
            sets.push(Set::verdict_map(set_name(map, family), vec![address]));
        }
        sets.push(set(ITSELF, vec![address, address]));
        // These two sets have no twin: every table has the first, and a table with IPv6 also has the second.
        match family {
            IpFamily::V4 => sets.push(Set::new(PROTOCOLS_WITH_PORTS, vec![Protocol])),
            IpFamily::V6 => sets.push(Set::new(IPV6_RANGE, vec![address, address])),
        }
        for direction in [Direction::Egress, Direction::Ingress] {
            let denials = set(denials_set(direction), vec![address, address, Protocol, Port]);
            sets.push(Set { size: Some(MAX_DENIALS), lifetime: Some(DENIAL_LIFETIME), ..denials });
        }
    }
    sets
}

/// Returns the fixed chains of the table `inet`, without those for domain names.
fn inet_chains(ruleset: &Ruleset) -> Vec<Chain> {
    let families = families(ruleset);
    let mut chains = vec![
        forward_chain(ruleset),
        input_chain(ruleset),
        count_and_deny(Direction::Egress, families),
        count_and_deny(Direction::Ingress, families),
        drop_uncovered_ipv6(ruleset),
        note_untracked(ruleset),
        // No packet comes here. The kernel reserves room for labels only while a rule sets them.
        Chain { name: "reserve_labels".into(), hook: None, rules: vec![Rule::new().set_labels(FORBIDDEN)] },
    ];
    chains.extend(flow_counters::chains(families, Packets::Dropped));
    chains
}

/// Returns the rules with which both base chains begin. Only the first packet of a connection gets past them.
fn rules_for_open_connections() -> Vec<Rule> {
    let state = Field::CONNECTION_STATE.masked(ESTABLISHED_OR_RELATED.to_ne_bytes());
    vec![
        Rule::new().differs(Field::CONNECTION_LABELS.masked(FORBIDDEN), [0; 16]).drop(),
        Rule::new().ipv6().verdict(Verdict::Jump(UNCOVERED_IPV6.to_owned())),
        Rule::new().differs(state, [0; 4]).accept(),
    ]
}

/// Returns the base chain that applies the policies of both ends to routed packets.
fn forward_chain(ruleset: &Ruleset) -> Chain {
    let hook = Some(BaseHook::filter(Hook::Forward, PRIORITY));
    let note_untracked = flow_counters::untracked().verdict(Verdict::Jump(NOTE_UNTRACKED.to_owned()));
    if !ruleset.restricts_pods() {
        return Chain { name: "forward".into(), hook, rules: vec![note_untracked] };
    }

    let mut rules = rules_for_open_connections();
    rules.push(note_untracked);
    for &family in families(ruleset) {
        rules.push(jump_to_sender(family));
        rules.push(Rule::new().ip(family).map(family.destination(), &set_name(INGRESS, family)));
    }
    Chain { name: "forward".into(), hook, rules }
}

/// Returns the base chain that applies the sender's policies to packets for the node itself.
fn input_chain(ruleset: &Ruleset) -> Chain {
    let hook = Some(BaseHook::filter(Hook::Input, PRIORITY));
    if !ruleset.restricts_pods() {
        return Chain { name: "input".into(), hook, rules: Vec::new() };
    }

    let mut rules = rules_for_open_connections();
    for &family in families(ruleset) {
        if family == IpFamily::V6 {
            // A pod may always find its gateway, as it may with ARP.
            rules.push(Rule::new().ipv6().icmpv6(Icmpv6::NeighbourSolicitation).accept());
        }
        rules.push(jump_to_sender(family));
    }
    Chain { name: "input".into(), hook, rules }
}

/// Returns the chain [`deny_chain`], which first counts the connection for the flow log.
fn count_and_deny(direction: Direction, families: &[IpFamily]) -> Chain {
    let mut chain = list_and_drop(direction, families);
    chain.rules.insert(0, Rule::new().verdict(Verdict::Jump(flow_counters::CHAIN.to_owned())));
    chain
}

/// Returns the chain that lists the pods with untracked packets, which the flow log misses. While policies
/// apply, `forward` accepts established connections first, so the check does not slow them down.
fn note_untracked(ruleset: &Ruleset) -> Chain {
    let padded_bridge = padded_name(ruleset.names.bridge);
    let from_pod =
        Rule::new().equals(Field::INPUT_NAME, padded_bridge).equals(Field::PACKET_TYPE, [PACKET_HOST]);
    let to_pod = Rule::new().has_prefix(Field::OUTPUT_NAME, ruleset.names.port_prefix);
    let mut rules = Vec::new();
    for &family in families(ruleset) {
        let set = CounterSet::Untracked.name(family);
        rules.push(from_pod.clone().ip(family).add_to_set([family.source()], &set));
        rules.push(to_pod.clone().ip(family).add_to_set([family.destination()], &set));
    }
    Chain { name: NOTE_UNTRACKED.into(), hook: None, rules }
}

/// Pads the name of a device with zeros. A comparison without them would match every name that begins with
/// it. A name that is too long for a device is cut. It then lacks the final zero, and matches no device.
fn padded_name(device: &str) -> Vec<u8> {
    let mut name = device.as_bytes().to_vec();
    name.resize(IFNAMSIZ, 0);
    name
}

/// Returns the rule that sends a packet to the chain of its sender's policies.
fn jump_to_sender(family: IpFamily) -> Rule {
    Rule::new().ip(family).map(family.source(), &set_name(EGRESS, family))
}

/// Returns the chain that drops IPv6 packets from and to the bridge, unless the pod's address is in the
/// ruleset's range.
///
/// The maps have only addresses in that range, so other addresses would escape all policies. The anti-spoofing
/// filter at the pod's port normally drops such packets first. But it is in another table, which keeps an
/// earlier IPv6 prefix if the kernel refuses a change. Only IPv6 packets jump to this chain.
fn drop_uncovered_ipv6(ruleset: &Ruleset) -> Chain {
    let mut rules = Vec::new();
    if ruleset.multicast_range.is_some() {
        // With br_netfilter, multicast (ff00::/8) comes here after the table for multicast has judged it.
        let (field, groups) = Field::IPV6_DESTINATION.leading(&[0xff], 8);
        rules.push(Rule::new().ipv6().equals(field, groups).verdict(Verdict::Return));
    }
    let padded_bridge = padded_name(ruleset.names.bridge);
    let pod_ends = [(Field::INPUT_NAME, Field::IPV6_SOURCE), (Field::OUTPUT_NAME, Field::IPV6_DESTINATION)];
    for (device, address) in pod_ends {
        let mut rule = Rule::new().equals(device, &padded_bridge);
        if let Some(range) = ruleset.ipv6 {
            let (field, prefix) = ipv6_prefix(address, range);
            rule = rule.ipv6().differs(field, prefix);
        }
        rules.push(rule.drop());
    }
    Chain { name: UNCOVERED_IPV6.into(), hook: None, rules }
}

/// Returns the leading bits of the field `address`, and the value that they have in the addresses of pods.
fn ipv6_prefix(address: Field, range: Ipv6Range) -> (Field, Vec<u8>) {
    address.leading(&octets(range.cidr().first()), range.cidr().prefix())
}

/// Returns the chain [`deny_chain`], which adds the connection to [`denials_set`] and drops the packet.
fn list_and_drop(direction: Direction, families: &[IpFamily]) -> Chain {
    let mut rules = Vec::new();
    for &family in families {
        let denials = set_name(denials_set(direction), family);
        let key = |port| [family.source(), family.destination(), Field::PROTOCOL, port];
        let has_ports = Rule::new().within([Field::PROTOCOL], PROTOCOLS_WITH_PORTS);
        rules.push(has_ports.ip(family).add_to_set(key(PORT), &denials).drop());
        rules.push(Rule::new().ip(family).add_to_set(key(Field::NO_PORT), &denials).drop());
    }
    // If the set is full, the rules above end before their verdict.
    rules.push(Rule::new().drop());
    Chain { name: deny_chain(direction).into(), hook: None, rules }
}
