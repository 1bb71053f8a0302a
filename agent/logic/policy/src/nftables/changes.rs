//! The transactions that create and change the tables `weave_policy`. Each is a list of netlink messages.
//!
//! *Fixed* sets and chains have constant names. *Compiled* ones come from the policies, and their names are
//! hashes. With IPv6, each set of addresses has a *twin* for that family.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::sync::Arc;

use weave_nftables::{BaseHook, Batch, Chain, Element, Field, Hook, IpFamily, Rule, TableFamily};
use weave_proto::{Ipv6Range, Names};

use super::compiled::{kernel_chain, kernel_sets};
use super::{
    PRIORITY, TABLE, all_elements, domains, elements, families, fixed_elements, ipv6_prefix, multicast,
    new_table, set_id, set_name, table, table_families,
};
use crate::{Elements, Ipv6Ranges, Ruleset};

/// Returns the transaction that creates the tables, and deletes existing ones.
pub fn replacement(ruleset: &Ruleset) -> Vec<Vec<u8>> {
    let mut batch = Batch::new();
    // An earlier ruleset may have had multicast.
    batch.clear_table(TableFamily::Bridge, TABLE);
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
    let drop_rule = |address: Field| {
        let (field, prefix) = ipv6_prefix(address, range);
        Rule::new().ipv6().equals(field, prefix).differs(Field::INPUT_NAME, "lo\0").drop()
    };
    let chain = |name: &'static str, hook| Chain {
        name: name.into(),
        hook: Some(BaseHook::filter(hook, PRIORITY)),
        rules: vec![drop_rule(Field::IPV6_SOURCE), drop_rule(Field::IPV6_DESTINATION)],
    };
    let chains = vec![chain("closed_forward", Hook::Forward), chain("closed_input", Hook::Input)];
    let mut batch = Batch::new();
    batch.extend_table(&new_table(TableFamily::Inet, Vec::new(), chains), no_elements);
    batch.finish()
}

/// Returns the transaction that changes the tables from one ruleset to another. `None` if they must be
/// replaced.
pub fn difference(old: &Ruleset, new: &Ruleset) -> Option<Vec<Vec<u8>>> {
    // The kernel cannot change the type of a set's key.
    let changes_type = |(name, set): (&String, &Elements)| {
        old.sets.get(name).is_some_and(|old_set| discriminant(old_set) != discriminant(set))
    };
    let keeps_fixed_chains = old.ipv6 == new.ipv6 && old.multicast_range == new.multicast_range;
    if !keeps_fixed_chains || new.sets.iter().any(changes_type) {
        return None;
    }

    let mut batch = Batch::new();
    if new.watches_dns() && !old.watches_dns() {
        // A replacement would delete base chains. The kernel then drops all queued packets, such as a new
        // container's first.
        let added = new_table(TableFamily::Inet, domains::fixed_sets(new), domains::fixed_chains(new).into());
        batch.extend_table(&added, no_elements);
        domains::add_first_heartbeat(&mut batch);
        for (set, elements) in families(new).iter().map(|&family| domains::lookups(new, family)) {
            batch.add_elements(set_id(TableFamily::Inet, &set), &elements);
        }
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
        // A replacement would delete the counters of denied connections.
        let chains = domains::fixed_chains(old);
        batch.delete_chains(TableFamily::Inet, TABLE, &chains.each_ref().map(|chain| &*chain.name));
        for set in domains::fixed_sets(old) {
            batch.delete_set(set_id(TableFamily::Inet, &set.name));
        }
    }
    Some(batch.finish())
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
        let sets = new.sets.iter().filter(|(name, _)| !old.sets.contains_key(*name));
        let sets = sets.flat_map(|(name, set)| kernel_sets(name, set, families(new)));
        let chains = new.chains.iter().filter(|(name, _)| !old.chains.contains_key(*name));
        let chains = chains.map(|(name, chain)| kernel_chain(name, chain, new, table_family));
        batch.extend_table(&new_table(table_family, sets.collect(), chains.collect()), no_elements);
    }

    fn update_compiled_sets(&self, batch: &mut Batch) {
        let &Self { old, new, .. } = self;
        let no_ranges = Arc::new(Ipv6Ranges::new());
        for (name, set) in &new.sets {
            let (removed, added) = removed_and_added(old.sets.get(name), set);
            if let Some(range) = new.ipv6 {
                let old_ipv6 = old.ipv6_sets.get(name).unwrap_or(&no_ranges);
                let new_ipv6 = new.ipv6_sets.get(name).unwrap_or(&no_ranges);
                let removed_ipv6 = elements::of_twin(set, range, &removed, old_ipv6.difference(new_ipv6));
                let added_ipv6 = elements::of_twin(set, range, &added, new_ipv6.difference(old_ipv6));
                self.update_set(batch, &set_name(name, IpFamily::V6), removed_ipv6, added_ipv6);
            }
            self.update_set(batch, name, removed, added);
        }
    }

    fn update_set(&self, batch: &mut Batch, set: &str, removed: Vec<Element>, added: Vec<Element>) {
        let id = set_id(self.table_family, set);
        batch.remove_elements(id, &multicast::for_table(self.table_family, self.new, removed));
        batch.add_elements(id, &multicast::for_table(self.table_family, self.new, added));
    }

    fn update_fixed_sets(&self, batch: &mut Batch) {
        let &Self { table_family, old, new } = self;
        // Both lists begin with the same sets in the same order, because both rulesets have the same
        // families.
        let pairs = fixed_elements(old, table_family).into_iter().zip(fixed_elements(new, table_family));
        for ((name, old_elements), (_, new_elements)) in pairs {
            let before = BTreeSet::from_iter(old_elements);
            let after = BTreeSet::from_iter(new_elements);
            batch.remove_elements(set_id(table_family, &name), before.difference(&after));
            batch.add_elements(set_id(table_family, &name), after.difference(&before));
        }
    }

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
        let chains = old.chains.keys().filter(|name| !new.chains.contains_key(*name));
        batch.delete_chains(table_family, TABLE, &chains.map(String::as_str).collect::<Vec<_>>());
        let sets = old.sets.iter().filter(|(name, _)| !new.sets.contains_key(*name));
        for set in sets.flat_map(|(name, set)| kernel_sets(name, set, families(old))) {
            batch.delete_set(set_id(table_family, &set.name));
        }
    }
}

fn no_elements(_set: &str) -> std::iter::Empty<&'static Element> {
    std::iter::empty()
}

/// Returns the elements that a compiled set has lost, and those that it has gained. `old` is `None` for a new
/// set.
fn removed_and_added(old: Option<&Elements>, new: &Elements) -> (Vec<Element>, Vec<Element>) {
    use Elements::{Addresses, Blocks, PodPorts, Ports};
    match (old, new) {
        (Some(Addresses(old)), Addresses(new)) => {
            compare(old, new, |address| Some(elements::address(address)))
        }
        (Some(Ports(old)), Ports(new)) => compare(old, new, elements::ports),
        (Some(PodPorts(old)), PodPorts(new)) => compare(old, new, elements::pod_port),
        (Some(Blocks(old)), Blocks(new)) => compare(old, new, |range| Some(elements::block(range))),
        _ => (Vec::new(), elements::of_compiled_set(new)),
    }
}

fn compare<T: Ord>(
    old: &Arc<BTreeSet<T>>,
    new: &Arc<BTreeSet<T>>,
    encode: impl Fn(&T) -> Option<Element>,
) -> (Vec<Element>, Vec<Element>) {
    // Rulesets share their unchanged sets, which may have an address for every pod of the cluster.
    if Arc::ptr_eq(old, new) {
        return (Vec::new(), Vec::new());
    }
    (old.difference(new).filter_map(&encode).collect(), new.difference(old).filter_map(&encode).collect())
}
