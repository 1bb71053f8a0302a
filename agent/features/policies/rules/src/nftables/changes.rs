//! The transactions that create and change the tables `weave_policy`. Each is a list of netlink messages.
//!
//! *Fixed* sets and chains have constant names. *Compiled* ones come from the policies, and their names are
//! hashes. With IPv6, each set of addresses has a *twin* for that family.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::net::Ipv4Addr;
use std::sync::Arc;

use weave_nftables::{Batch, Chain, Element, Field, IpFamily, Rule, TableFamily, packet_path};
use weave_proto::{Ipv6Range, Names};

use super::chains::{base_chains, ipv6_prefix};
use super::compiled::{has_twin, kernel_chain, kernel_sets};
use super::elements::{SetEncoder, protocols};
use super::{
    TABLE, all_elements, domains, families, fixed_elements, multicast, new_table, set_id, set_name, table,
    table_families,
};
use crate::{Elements, Ipv6Ranges, Ruleset};

/// The name of the loopback device. Without the final zero, it would match as a prefix.
const LOOPBACK: &str = "lo\0";

/// Returns the transaction that creates the tables, and deletes existing ones.
pub fn replacement(ruleset: &Ruleset) -> Vec<Vec<u8>> {
    let mut batch = Batch::new();
    // An earlier ruleset may have had multicast.
    batch.delete_table_if_exists(TableFamily::Bridge, TABLE);
    for &table_family in table_families(ruleset) {
        batch.replace_table(&table(ruleset, table_family), no_elements);
        for (set, elements) in all_elements(ruleset, table_family) {
            batch.add_elements(set_id(table_family, &set), &elements);
        }
    }
    if ruleset.watches_dns() {
        domains::add_first_heartbeat(&mut batch);
    }
    batch.finish()
}

/// Returns the transaction that drops all multicast until the tables are replaced.
pub fn drop_all_multicast(names: &Names) -> Vec<Vec<u8>> {
    let mut batch = Batch::new();
    batch.replace_table(&multicast::dropping_table(names), no_elements);
    batch.finish()
}

/// Returns the transaction that makes an existing table drop all IPv6 packets of pods, until it is replaced.
pub fn drop_all_ipv6(range: Ipv6Range) -> Vec<Vec<u8>> {
    let chains = vec![
        ipv6_dropping_chain(&packet_path::UNCOVERED_IPV6_FORWARD, range),
        ipv6_dropping_chain(&packet_path::UNCOVERED_IPV6_INPUT, range),
    ];
    let mut batch = Batch::new();
    batch.extend_table(&new_table(TableFamily::Inet, Vec::new(), chains), no_elements);
    batch.finish()
}

/// Returns a base chain that drops packets from and to `range`, except those that the node sends to itself.
fn ipv6_dropping_chain(stage: &packet_path::Stage, range: Ipv6Range) -> Chain {
    let mut rules = Vec::new();
    for address in [Field::IPV6_SOURCE, Field::IPV6_DESTINATION] {
        let (field, prefix) = ipv6_prefix(address, range);
        rules.push(Rule::new().ipv6().equals(field, prefix).differs(Field::INPUT_NAME, LOOPBACK).drop());
    }
    stage.chain(rules)
}

/// Returns the transaction that changes the tables from one ruleset to another. `None` if they must be
/// replaced.
pub fn difference(old: &Ruleset, new: &Ruleset) -> Option<Vec<Vec<u8>>> {
    if needs_replacement(old, new) {
        return None;
    }

    let mut batch = Batch::new();
    if new.restricts_pods() != old.restricts_pods() {
        batch.replace_rules(&new_table(TableFamily::Inet, Vec::new(), base_chains(new)));
    }
    if new.watches_dns() && !old.watches_dns() {
        start_watching_dns(&mut batch, new);
    }
    for &table_family in table_families(new) {
        // The kernel requires that an object exists before another refers to it, and as long as one does.
        let change = TableChange { table_family, old, new };
        change.create_sets_and_chains(&mut batch);
        change.update_compiled_sets(&mut batch);
        change.update_fixed_sets(&mut batch);
        change.update_openings(&mut batch);
        change.delete_sets_and_chains(&mut batch);
    }
    if old.watches_dns() && !new.watches_dns() {
        stop_watching_dns(&mut batch, old);
    }
    Some(batch.finish())
}

/// Returns whether the IPv6 range or multicast change, the type of a set's key, or the protocols of its ports. The kernel
/// cannot change that type, and each protocol has its own rules.
fn needs_replacement(old: &Ruleset, new: &Ruleset) -> bool {
    if old.ipv6 != new.ipv6 || old.multicast_range != new.multicast_range {
        return true;
    }
    new.sets.iter().any(|(name, set)| {
        old.sets.get(name).is_some_and(|old_set| {
            discriminant(old_set) != discriminant(set) || protocols(old_set) != protocols(set)
        })
    })
}

/// Adds the chains and sets for domain names to the existing table. A replacement would delete base chains.
/// The kernel then drops all queued packets, such as a new container's first.
fn start_watching_dns(batch: &mut Batch, new: &Ruleset) {
    let added = new_table(TableFamily::Inet, domains::fixed_sets(new), domains::fixed_chains(new).into());
    batch.extend_table(&added, no_elements);
    domains::add_first_heartbeat(batch);
    for &family in families(new) {
        let (set, elements) = domains::lookups(new, family);
        batch.add_elements(set_id(TableFamily::Inet, &set), &elements);
    }
}

/// Deletes the chains and sets for domain names. A replacement would also delete the counters of denied
/// connections.
fn stop_watching_dns(batch: &mut Batch, old: &Ruleset) {
    let chains = domains::fixed_chains(old);
    batch.delete_chains(TableFamily::Inet, TABLE, &chains.each_ref().map(|chain| &*chain.name));
    for set in domains::fixed_sets(old) {
        batch.delete_set(set_id(TableFamily::Inet, &set.name));
    }
}

/// The steps that take one table from the old ruleset to the new one. No step changes a chain, because a
/// chain with other rules has another name.
struct TableChange<'a> {
    table_family: TableFamily,
    old: &'a Ruleset,
    new: &'a Ruleset,
}

impl TableChange<'_> {
    fn create_sets_and_chains(&self, batch: &mut Batch) {
        let &Self { table_family, old, new } = self;
        let mut sets = Vec::new();
        for (name, set) in only_in_first(&new.sets, &old.sets) {
            sets.extend(kernel_sets(name, set, families(new)));
        }
        let mut chains = Vec::new();
        for (name, chain) in only_in_first(&new.chains, &old.chains) {
            chains.push(kernel_chain(name, chain, new, table_family));
        }
        batch.extend_table(&new_table(table_family, sets, chains), no_elements);
    }

    fn update_compiled_sets(&self, batch: &mut Batch) {
        let &Self { table_family, old, new } = self;
        let encoder = SetEncoder { ruleset: new, table_family };
        let no_ranges = Arc::new(Ipv6Ranges::new());
        for (name, set) in &new.sets {
            let (removed, added) = match old.sets.get(name) {
                Some(old_set) => (Some(subtract(old_set, set)), subtract(set, old_set)),
                None => (None, set.clone()),
            };

            if has_twin(new, set) {
                let twin = set_name(name, IpFamily::V6);
                let id = set_id(table_family, &twin);
                let old_ipv6 = old.ipv6_sets.get(name).unwrap_or(&no_ranges);
                let new_ipv6 = new.ipv6_sets.get(name).unwrap_or(&no_ranges);
                if let Some(removed) = &removed {
                    batch.remove_elements(id, &encoder.encode_twin(removed, old_ipv6.difference(new_ipv6)));
                }
                batch.add_elements(id, &encoder.encode_twin(&added, new_ipv6.difference(old_ipv6)));
            }

            for (name, elements) in removed.iter().flat_map(|removed| encoder.encode(name, removed)) {
                batch.remove_elements(set_id(table_family, &name), &elements);
            }
            for (name, elements) in encoder.encode(name, &added) {
                batch.add_elements(set_id(table_family, &name), &elements);
            }
        }
    }

    fn update_fixed_sets(&self, batch: &mut Batch) {
        let &Self { table_family, old, new } = self;
        // The elements of the other pods are equal, and a node can have a thousand.
        let mut pods = differing_keys(&old.egress, &new.egress);
        pods.extend(differing_keys(&old.ingress, &new.ingress));
        pods.extend(differing_keys(&old.ports, &new.ports));
        let [old, new] = &[old, new].map(|ruleset| excerpt(ruleset, &pods));

        let mut new_sets = BTreeMap::from_iter(fixed_elements(new, table_family));
        for (name, old_elements) in fixed_elements(old, table_family) {
            // `start_watching_dns` and `stop_watching_dns` handle the sets that only one ruleset has.
            let Some(new_elements) = new_sets.remove(&name) else { continue };
            let before = BTreeSet::from_iter(old_elements);
            let after = BTreeSet::from_iter(new_elements);
            batch.remove_elements(set_id(table_family, &name), before.difference(&after));
            batch.add_elements(set_id(table_family, &name), after.difference(&before));
        }
    }

    /// Updates the sets for domain names with the [`crate::Opening`]s. They stay empty in the bridge's table.
    fn update_openings(&self, batch: &mut Batch) {
        let &Self { table_family, old, new } = self;
        if table_family != TableFamily::Inet || Arc::ptr_eq(&old.openings, &new.openings) {
            return;
        }
        let element = |opening| domains::opening_element(opening, new.ipv6);
        for (set, element) in old.openings.difference(&new.openings).filter_map(element) {
            batch.remove_elements(set_id(table_family, &set), [&element]);
        }
        for (set, element) in new.openings.difference(&old.openings).filter_map(element) {
            batch.add_elements(set_id(table_family, &set), [&element]);
        }
    }

    fn delete_sets_and_chains(&self, batch: &mut Batch) {
        let &Self { table_family, old, new } = self;
        let chains: Vec<&str> =
            only_in_first(&old.chains, &new.chains).map(|(name, _)| name.as_str()).collect();
        batch.delete_chains(table_family, TABLE, &chains);

        for (name, set) in only_in_first(&old.sets, &new.sets) {
            for kernel_set in kernel_sets(name, set, families(old)) {
                batch.delete_set(set_id(table_family, &kernel_set.name));
            }
        }
    }
}

/// Returns the addresses that only one map has, or whose values differ.
fn differing_keys(old: &BTreeMap<Ipv4Addr, String>, new: &BTreeMap<Ipv4Addr, String>) -> BTreeSet<Ipv4Addr> {
    let mut differing = BTreeSet::new();
    let mut old = old.iter().peekable();
    for entry in new {
        if old.next_if_eq(&entry).is_some() {
            continue;
        }
        while let Some((&address, _)) = old.next_if(|&other| other.0 <= entry.0 && other != entry) {
            differing.insert(address);
        }
        if old.next_if_eq(&entry).is_none() {
            differing.insert(*entry.0);
        }
    }
    differing.extend(old.map(|(&address, _)| address));
    differing
}

/// Returns the part of a ruleset from which the elements of the fixed sets follow, with only the chains and ports of `pods`.
fn excerpt(ruleset: &Ruleset, pods: &BTreeSet<Ipv4Addr>) -> Ruleset {
    let of_pods = |map: &BTreeMap<Ipv4Addr, String>| {
        pods.iter().filter_map(|pod| Some((*pod, map.get(pod)?.clone()))).collect()
    };
    Ruleset {
        egress: of_pods(&ruleset.egress),
        ingress: of_pods(&ruleset.ingress),
        ports: of_pods(&ruleset.ports),
        chains: BTreeMap::new(),
        sets: BTreeMap::new(),
        ipv6_sets: BTreeMap::new(),
        openings: Arc::default(),
        domain_sets: ruleset.domain_sets.clone(),
        resolvers: ruleset.resolvers.clone(),
        ..*ruleset
    }
}

/// Returns the entries of `first` whose names are not in `second`.
fn only_in_first<'a, T>(
    first: &'a BTreeMap<String, T>,
    second: &'a BTreeMap<String, T>,
) -> impl Iterator<Item = (&'a String, &'a T)> {
    first.iter().filter(move |(name, _)| !second.contains_key(*name))
}

/// Makes a batch create its sets empty. Their elements follow in later messages.
fn no_elements(_set: &str) -> std::iter::Empty<&'static Element> {
    std::iter::empty()
}

/// Returns the elements of a compiled set that its `other` version lacks.
fn subtract(set: &Elements, other: &Elements) -> Elements {
    use Elements::{Addresses, Blocks, Domains, PodPorts, Ports};
    match (set, other) {
        (Addresses(set), Addresses(other)) => Addresses(subtract_shared(set, other)),
        (Ports(set), Ports(other)) => Ports(subtract_shared(set, other)),
        (PodPorts(set), PodPorts(other)) => PodPorts(subtract_shared(set, other)),
        (Blocks(set), Blocks(other)) => Blocks(subtract_shared(set, other)),
        (Domains(set), Domains(other)) => Domains(subtract_shared(set, other)),
        // Sets of different types have no element in common.
        _ => set.clone(),
    }
}

fn subtract_shared<T: Ord + Clone>(set: &Arc<BTreeSet<T>>, other: &Arc<BTreeSet<T>>) -> Arc<BTreeSet<T>> {
    // Rulesets share their unchanged sets, which may have an address for every pod of the cluster.
    if Arc::ptr_eq(set, other) {
        return Arc::default();
    }
    Arc::new(set.difference(other).cloned().collect())
}
