//! Lets the kernel check tables of nftables without committing them, as `nft --check` does.

use std::io;

use weave_kernel::nftables::check_batch;
use weave_nftables::{BaseHook, Batch, Chain, Element, Field, Rule, Table, TableFamily};

/// The name of the chains, sets and counters in the requests. The kernel never commits them.
pub(super) const PROBE_NAME: &str = "probe";

pub(super) fn try_hook(table_family: TableFamily, hook: BaseHook) -> io::Result<()> {
    try_table(table_family, Some(hook), Rule::new().accept(), Vec::new())
}

pub(super) fn try_rule(table_family: TableFamily, rule: Rule) -> io::Result<()> {
    try_table(table_family, None, rule, Vec::new())
}

/// Probes a rule that reads a field of four bytes.
pub(super) fn try_field(field: Field) -> io::Result<()> {
    try_rule(TableFamily::Inet, Rule::new().equals(field, [0; 4]))
}

pub(super) fn try_with_counter(rule: Rule) -> io::Result<()> {
    try_table(TableFamily::Inet, None, rule, vec![PROBE_NAME])
}

/// Lets the kernel check a chain with one rule, in a table with these counters.
fn try_table(
    table_family: TableFamily,
    hook: Option<BaseHook>,
    rule: Rule,
    counters: Vec<&'static str>,
) -> io::Result<()> {
    let chains = vec![Chain { name: PROBE_NAME.into(), hook, rules: vec![rule] }];
    check_batch(batch_for(&Table { counters, chains, ..empty_table(table_family) }))
}

pub(super) const fn empty_table(table_family: TableFamily) -> Table {
    Table { table_family, name: "weave-doctor", counters: Vec::new(), sets: Vec::new(), chains: Vec::new() }
}

pub(super) fn batch_for(table: &Table) -> Batch {
    let mut batch = Batch::new();
    batch.extend_table(table, |_| std::iter::empty::<&Element>());
    batch
}
