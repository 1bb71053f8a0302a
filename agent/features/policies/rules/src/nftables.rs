//! Translates a [`Ruleset`] into the nftables table `inet weave_policy`.
//!
//! The table has *fixed* sets and chains, whose names are constants here, and the *compiled* ones of the
//! ruleset, whose names are hashes. `golden.nft` in the policy engine's module `table` has an example, as
//! `nft list` shows it. With multicast, a second table repeats the compiled ones for the frames of the bridge
//! (`multicast.rs`). This module has the fixed sets, and assembles both tables. `chains.rs` has the fixed
//! chains.
//!
//! ```text
//!   forward ─┬─ map egress, by source ───────▶ chain of the sender's policies ───┬─ return: accept
//!            └─ map ingress, by destination ─▶ chain of the receiver's policies ─┴─ goto deny_…: count and drop
//! ```
//! - An accept of one direction is never final, because the other end's policies must also allow the
//!   connection. So chains return instead of accepting.
//! - A node can always reach its pods. The chain in `output` judges only what IPVS passes on for others.
//! - While no policy applies to a pod of the node, the base chains have no rules for policies. Each of
//!   them would slow down all packets.
//! - Packets without connection tracking are judged one by one, in both directions.
//! - Policies with domain names add chains that show DNS packets to the agent (`domains.rs`).
//! - With IPv6, each set and map with addresses has a *twin* for IPv6 addresses ([`set_name`]), and each rule
//!   with addresses exists for both families.

use std::collections::BTreeMap;
use std::time::Duration;

use weave_nftables::flow_counters::{self, Packets};
use weave_nftables::uapi::{IPPROTO_SCTP, IPPROTO_TCP, IPPROTO_UDP};
use weave_nftables::{
    Chain, Element, Field, IpFamily, KeyField, Set, SetId, Table, TableFamily, packet_path,
};

use self::chains::inet_chains;
use self::compiled::{compiled_elements, kernel_chain, kernel_sets};
use crate::{Direction, Elements, Protocol, Ruleset};

mod chains;
mod changes;
mod compiled;
mod domains;
mod elements;
mod multicast;
mod multicast_blocks;
mod ports;

pub use changes::{difference, drop_all_ipv6, drop_all_multicast, replacement};
pub use domains::{DNS_PORT, HEARTBEAT_ADDRESS, HEARTBEAT_LIFETIME, add_openings, queue_probe};
pub use elements::range_element;
pub use weave_nftables::flow_counters::set_name;
pub use weave_nftables::packet_path::DNS_QUEUE;

/// The name of both tables.
pub const TABLE: &str = packet_path::POLICY_TABLE;

const PORT: Field = Field::DESTINATION_PORT;

/// The conntrack labels of open connections that a change of the policies has forbidden.
pub const FORBIDDEN: [u8; 16] = (1_u128 << packet_path::FORBIDDEN_LABEL).to_ne_bytes();
/// How long a denied connection stays listed after its last packet.
const DENIAL_LIFETIME: Duration = Duration::from_secs(300);
/// Most denied connections that are listed per direction. Further ones are dropped without being listed.
pub const MAX_DENIALS: u32 = 4096;

/// The maps from the address of a local pod to its chains.
const EGRESS: &str = "egress";
const INGRESS: &str = "ingress";
/// The set with each restricted pod's address as both source and destination, because nftables cannot compare two
/// fields.
const ITSELF: &str = "itself";
/// The map from each restricted pod to the verdict `accept`.
const ALLOWED: &str = "allowed";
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
        for &family in families(ruleset) {
            sets.push(Set::verdict_map(set_name(ALLOWED, family), vec![KeyField::address(family)]));
        }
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
        return sets;
    }
    for &family in families(ruleset) {
        sets.push((set_name(ALLOWED, family), elements::allowed(ruleset, family)));
        if ruleset.watches_dns() {
            sets.push(domains::lookups(ruleset, family));
        }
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
