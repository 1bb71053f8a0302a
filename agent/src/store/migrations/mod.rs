//! Converts a store of an earlier schema to the current one.
//!
//! Each step has a file in this folder, named after the schema that it leads to (`to_2.rs`). It returns the changes of
//! rows. The store saves them and the new schema number in one transaction. Steps are never removed. There is none yet,
//! because [`SCHEMA`] is the first.
//!
//! Two formats have the number 1. The release 43ffc2c stores an unsigned `ring`, and later ones store signed `donations`.
//! Before the first split of the range, both have the same rows.

use std::path::Path;

use redb::Database;
use serde_json::Value;

use super::rows::STATE;
use super::table::{self, Changes, Table};
use super::{Store, StoreError};

/// The schema that this version reads and writes.
pub(super) const SCHEMA: u32 = 1;

const KEY: &str = "schema";

/// Returns the changes that lead from the schema before.
type Step = fn(&Store) -> Result<Changes, StoreError>;

/// The steps to schema 2 and later, in order.
const STEPS: [Step; SCHEMA as usize - 1] = [];

/// Returns the rows of a new store.
pub(super) fn first() -> Changes {
    Changes::from([number(SCHEMA)])
}

/// Returns the schema of the store at `path`. `copy` has its content.
///
/// # Errors
/// Returns an error if the store has no schema, or a format that this version cannot read.
pub(super) fn schema_of(copy: &Database, path: &Path) -> Result<u32, StoreError> {
    let row = |table, key: &str| -> Result<Value, StoreError> {
        let rows = table::read(copy, table).map_err(|error| StoreError::damaged(path, error))?;
        let value = rows.iter().find(|(found, _)| found == key).map(|(_, value)| value.as_slice());
        Ok(value.and_then(|value| serde_json::from_slice(value).ok()).unwrap_or_default())
    };
    let found: u32 = serde_json::from_value(row(Table::Meta, KEY)?)
        .ok()
        .filter(|found| *found > 0)
        .ok_or_else(|| StoreError::damaged(path, "it does not say which schema it has"))?;
    if found > SCHEMA {
        return Err(StoreError::TooNew { path: path.to_owned(), layer: "schema", found, supported: SCHEMA });
    }
    if found == 1 && row(Table::Ipam, STATE)?.pointer("/phase/Founded/ring").is_some() {
        return Err(StoreError::UnsignedRing { path: path.to_owned() });
    }
    Ok(found)
}

/// Migrates the store from the schema `found` to the current one.
///
/// # Errors
/// Returns an error if a step fails.
pub(super) fn run(store: &Store, found: u32) -> Result<(), StoreError> {
    for (step, schema) in STEPS.iter().zip(2..).skip(found as usize - 1) {
        let mut changes = step(store)?;
        changes.extend([number(schema)]);
        store.apply(changes)?;
        tracing::info!(schema, "store migrated");
    }
    Ok(())
}

pub(super) fn number(schema: u32) -> ((Table, String), Option<Vec<u8>>) {
    ((Table::Meta, KEY.to_owned()), Some(schema.to_string().into_bytes()))
}
