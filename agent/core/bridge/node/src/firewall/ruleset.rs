//! The content of the tables `inet weave` and `bridge weave` as a value, and the changes from the observed
//! content to the desired one.
//!
//! The *skeleton* is all of a table except the elements of its sets. If it differs, both tables are replaced,
//! or just their rules if only the routes through other nodes cause that.
//! Otherwise only elements are added and removed. `net::plan` puts the additions before its steps for devices
//! and peers, and the removals last.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weave_nftables::{Batch, Element as RawElement, Object, Table, difference};

use super::elements::{Element, Set};
use super::render::SkeletonInputs;

/// The desired content of the tables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ruleset {
    pub inputs: SkeletonInputs,
    pub sets: BTreeMap<Set, BTreeSet<Element>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ObservedRuleset {
    /// The skeleton: the tables, and their chains, rules, counters and sets.
    pub objects: Vec<Object>,
    pub sets: BTreeMap<Set, BTreeSet<RawElement>>,
}

/// A change of the tables in one transaction.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Change {
    /// Replaces both tables and all elements. The reason is for the log.
    Replace { desired: Box<Ruleset>, reason: String },
    /// Adds and removes elements.
    Elements { add: BTreeSet<(Set, RawElement)>, remove: BTreeSet<(Set, RawElement)> },
}

/// Returns the change that replaces the tables or adds the missing elements. It must precede the steps for
/// ports and for routes to peers, because the firewall accepts their packets by these elements.
pub(crate) fn replacement_or_additions(desired: &Ruleset, observed: &ObservedRuleset) -> Option<Change> {
    match reason_to_replace(desired, observed) {
        Some(reason) => Some(Change::Replace { desired: Box::new(desired.clone()), reason }),
        None => element_additions(desired, observed),
    }
}

/// Returns the change that adds the missing elements, and replaces those of maps whose value differs. The
/// skeleton must be right: this skips its comparison, which takes much longer.
pub(crate) fn element_additions(desired: &Ruleset, observed: &ObservedRuleset) -> Option<Change> {
    let add = missing_elements(desired, observed);

    // The kernel refuses a second value for the key of a map.
    let mut remove = BTreeSet::new();
    for (set, new) in add.iter().filter(|(_, new)| is_map_entry(new)) {
        let Some(found) = observed.sets.get(set) else { continue };
        if let Some(old) = found.iter().find(|old| old.key == new.key) {
            remove.insert((*set, old.clone()));
        }
    }
    if add.is_empty() { None } else { Some(Change::Elements { add, remove }) }
}

/// Returns the change that must come after all other steps: the removal of elements.
pub(crate) fn removals_unless_replaced(desired: &Ruleset, observed: &ObservedRuleset) -> Option<Change> {
    let removal = element_removals(desired, observed)?;
    // New tables have no obsolete elements.
    if reason_to_replace(desired, observed).is_some() { None } else { Some(removal) }
}

/// Returns the elements to remove, for tables that differ at most in their elements.
pub(crate) fn element_removals(desired: &Ruleset, observed: &ObservedRuleset) -> Option<Change> {
    let remove = obsolete_elements(desired, observed);
    if remove.is_empty() { None } else { Some(Change::Elements { add: BTreeSet::new(), remove }) }
}

/// Returns why the tables must be replaced, for the log. `None` if the skeleton is right.
pub(super) fn reason_to_replace(desired: &Ruleset, observed: &ObservedRuleset) -> Option<String> {
    if observed.objects.is_empty() {
        return Some("they do not exist".to_owned());
    }
    difference(&desired.skeleton(), &observed.objects).map(|object| format!("changed: {object}"))
}

fn missing_elements(desired: &Ruleset, observed: &ObservedRuleset) -> BTreeSet<(Set, RawElement)> {
    let mut missing = BTreeSet::new();
    for &set in desired.sets.keys() {
        for element in desired.encoded(set) {
            let exists = observed.sets.get(&set).is_some_and(|found| found.contains(&element));
            if !exists {
                missing.insert((set, element));
            }
        }
    }
    missing
}

fn obsolete_elements(desired: &Ruleset, observed: &ObservedRuleset) -> BTreeSet<(Set, RawElement)> {
    let mut obsolete = BTreeSet::new();
    for &set in desired.sets.keys() {
        let Some(found) = observed.sets.get(&set) else { continue };
        let wanted: BTreeSet<_> = desired.encoded(set).collect();
        for old in found.difference(&wanted) {
            // `element_additions` replaces such an element. The kernel removes by key, so a later removal
            // would hit the new one.
            let has_new_value = is_map_entry(old) && wanted.iter().any(|new| new.key == old.key);
            if !has_new_value {
                obsolete.insert((set, old.clone()));
            }
        }
    }
    obsolete
}

const fn is_map_entry(element: &RawElement) -> bool {
    element.value.is_some() || element.verdict.is_some()
}

impl Ruleset {
    fn skeleton(&self) -> Vec<Object> {
        self.inputs.tables().iter().flat_map(Table::objects).collect()
    }

    /// Returns the elements of a set as the kernel stores them.
    pub(super) fn encoded(&self, set: Set) -> impl Iterator<Item = RawElement> {
        self.sets.get(&set).into_iter().flatten().map(Element::encode)
    }

    pub(crate) fn set_runtime_bridges(&mut self, names: &BTreeSet<String>) {
        self.sets.insert(Set::RuntimeBridges, names.iter().cloned().map(Element::RuntimeBridge).collect());
    }

    pub(crate) fn has_pods(&self) -> bool {
        self.sets.get(&Set::Ports).is_some_and(|ports| !ports.is_empty())
    }

    /// Returns the set elements that the agent would read from a kernel with these tables. `objects` stays
    /// empty.
    pub(crate) fn observed_elements(&self) -> ObservedRuleset {
        let mut sets = BTreeMap::new();
        for set in Set::ALL {
            sets.insert(set, self.encoded(set).collect());
        }
        ObservedRuleset { objects: Vec::new(), sets }
    }

    /// Returns what is observed if the kernel has these tables.
    #[cfg(test)]
    pub(crate) fn as_observed(&self) -> ObservedRuleset {
        ObservedRuleset { objects: self.skeleton(), ..self.observed_elements() }
    }

    /// Returns a transaction that keeps the tables, and so the flow log's counters, if the mesh has got its first
    /// route or lost its last one. `None` if the skeleton differs in anything else.
    pub(crate) fn transaction_for_routes(&self, observed: &ObservedRuleset) -> Option<Vec<Vec<u8>>> {
        let before = SkeletonInputs { has_routes: !self.inputs.has_routes, ..self.inputs.clone() };
        let skeleton = Vec::from_iter(before.tables().iter().flat_map(Table::objects));
        if difference(&skeleton, &observed.objects).is_some() {
            return None;
        }

        let mut batch = Batch::new();
        let [routed, _guard] = self.inputs.tables();
        batch.replace_rules(&routed);
        for (&set, found) in observed.sets.iter().filter(|(set, _)| self.sets.contains_key(set)) {
            let wanted = BTreeSet::from_iter(self.encoded(set));
            batch.remove_elements(set.id(), found.difference(&wanted));
            batch.add_elements(set.id(), wanted.difference(found));
        }
        Some(batch.finish())
    }

    /// Returns the messages of the transaction that replaces both tables and all elements.
    pub(crate) fn transaction(&self) -> Vec<Vec<u8>> {
        let mut elements: BTreeMap<&str, Vec<RawElement>> = BTreeMap::new();
        for set in Set::ALL {
            elements.insert(set.name(), self.encoded(set).collect());
        }

        let mut batch = Batch::new();
        for table in self.inputs.tables() {
            batch.replace_table(&table, |set| elements.get(set).into_iter().flatten());
        }
        batch.finish()
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Replace { reason, .. } => write!(f, "replace the nftables tables ({reason})"),
            Self::Elements { add, remove } => {
                write!(f, "change nftables set elements (add {}, remove {})", add.len(), remove.len())
            }
        }
    }
}

impl fmt::Debug for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
