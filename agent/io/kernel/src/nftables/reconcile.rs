//! Keeps an nftables table in its desired state.
//!
//! A table's *skeleton* is all of it except the elements of its sets. If the skeleton differs, the table is replaced.
//! Otherwise only elements change. That keeps the table's counters, and the packets that wait in queues of netfilter,
//! which the kernel drops whenever a base chain is deleted.
//!
//! Two owners of tables only compare with this module, and write their own transactions. Each has two tables that must
//! change together:
//!
//! - `weave` adds elements before the devices and routes that need them exist, and removes elements afterwards.
//! - `weave_policy` derives each change from the last policies, because its sets can have an address per pod of a cluster.

use std::borrow::Borrow;
use std::collections::BTreeSet;

use weave_nftables::{Batch, Element, FilledTable, Object, SetId, Table, TableFamily, difference, kind};

use super::{elements, list};
use crate::{KernelError, Netlink};

/// How the kernel's table differs from the desired one.
#[derive(Debug)]
pub enum Drift {
    /// The kernel has the desired table.
    None,
    /// The skeleton is right. The transaction corrects the elements.
    Elements(Batch),
    /// The table is missing, or must be replaced.
    Skeleton,
}

/// Makes the kernel have this table. Returns whether that took a change.
pub fn reconcile(netfilter: &Netlink, table: &FilledTable) -> Result<bool, KernelError> {
    correct(netfilter, table, drift(netfilter, table)?)
}

/// Compares the kernel's table with the desired one.
pub fn drift(netfilter: &Netlink, table: &FilledTable) -> Result<Drift, KernelError> {
    drift_by_set(netfilter, &table.skeleton, &table.elements)
}

/// Like [`drift`], for a table that is so large that `sets` produces the elements of one set at a time.
pub fn drift_by_set(
    netfilter: &Netlink,
    skeleton: &Table,
    sets: impl IntoIterator<Item = (impl AsRef<str>, impl Borrow<BTreeSet<Element>>)>,
) -> Result<Drift, KernelError> {
    let &Table { table_family, name, .. } = skeleton;
    if difference(&skeleton.objects(), &read_skeleton(netfilter, table_family, name)?).is_some() {
        return Ok(Drift::Skeleton);
    }

    let mut batch = Batch::new();
    for (set, wanted) in sets {
        let id = SetId { table_family, table: name, set: set.as_ref() };
        let found = elements(netfilter, id)?;
        batch.remove_elements(id, found.difference(wanted.borrow()));
        batch.add_elements(id, wanted.borrow().difference(&found));
    }
    Ok(if batch.is_empty() { Drift::None } else { Drift::Elements(batch) })
}

/// Ends the `drift` of a table in one transaction. Returns whether that took a change.
pub fn correct(netfilter: &Netlink, table: &FilledTable, drift: Drift) -> Result<bool, KernelError> {
    let batch = match drift {
        Drift::None => return Ok(false),
        Drift::Elements(batch) => batch,
        Drift::Skeleton => {
            let mut batch = Batch::new();
            batch.replace_table(&table.skeleton, |set| table.elements.get(set).into_iter().flatten());
            batch
        }
    };
    commit(netfilter, batch, "write", table.skeleton.name)?;
    Ok(true)
}

/// Deletes a table if it exists.
pub fn remove_table(netfilter: &Netlink, table_family: TableFamily, name: &str) -> Result<(), KernelError> {
    // Without this check, each call would cause a notification for all programs that watch nftables.
    if !has_table(netfilter, table_family, name)? {
        return Ok(());
    }
    let mut batch = Batch::new();
    batch.delete_table_if_exists(table_family, name);
    commit(netfilter, batch, "remove", name)
}

/// Returns whether the kernel has a table, with any content.
pub fn has_table(netfilter: &Netlink, table_family: TableFamily, name: &str) -> Result<bool, KernelError> {
    Ok(!list(netfilter, kind::TABLE, table_family, &[name])?.is_empty())
}

/// Lists a table with its counters, sets, chains and rules. The result is empty if it does not exist.
pub fn read_skeleton(
    netfilter: &Netlink,
    table_family: TableFamily,
    name: &str,
) -> Result<Vec<Object>, KernelError> {
    let mut objects = Vec::new();
    for kind in [kind::TABLE, kind::COUNTER, kind::SET, kind::CHAIN, kind::RULE] {
        objects.extend(list(netfilter, kind, table_family, &[name])?);
    }
    Ok(objects)
}

fn commit(netfilter: &Netlink, batch: Batch, verb: &str, table: &str) -> Result<(), KernelError> {
    netfilter
        .transaction(&batch.finish())
        .map_err(|error| KernelError::Step { step: format!("{verb} the nftables table {table}"), error })
}
