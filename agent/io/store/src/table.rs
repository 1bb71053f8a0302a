//! The tables of the redb file, and how their rows are read and written.

use std::collections::BTreeMap;

use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};

/// A table. All tables have texts as keys and JSON documents as values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Table {
    Meta,
    Identity,
    Ipam,
    Allocations,
    Lost,
    Freed,
    Targets,
    Peers,
    Paths,
    Members,
}

impl Table {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Meta => "meta",
            Self::Identity => "identity",
            Self::Ipam => "ipam",
            Self::Allocations => "allocations",
            Self::Lost => "lost",
            Self::Freed => "freed",
            Self::Targets => "targets",
            Self::Peers => "peers",
            // Released stores have the table under this name.
            Self::Paths => "ways",
            Self::Members => "members",
        }
    }

    const fn definition(self) -> TableDefinition<'static, &'static str, &'static [u8]> {
        TableDefinition::new(self.name())
    }
}

/// New values by table and key. `None` deletes a row.
pub(super) type Changes = BTreeMap<(Table, String), Option<Vec<u8>>>;

/// Writes all changes in one transaction. They are on the disk when it returns.
pub(super) fn write(database: &Database, changes: &Changes) -> Result<(), redb::Error> {
    let mut transaction = database.begin_write()?;
    // One fdatasync per commit is enough: see docs/adr/0005-redb.md.
    transaction.set_durability(Durability::Immediate)?;
    transaction.set_two_phase_commit(false);

    // Opening a table takes time, so each is opened once.
    let mut by_table: BTreeMap<Table, Vec<_>> = BTreeMap::new();
    for ((table, key), value) in changes {
        by_table.entry(*table).or_default().push((key, value));
    }
    for (table, rows) in by_table {
        let mut table = transaction.open_table(table.definition())?;
        for (key, value) in rows {
            match value {
                Some(value) => table.insert(key.as_str(), value.as_slice())?,
                None => table.remove(key.as_str())?,
            };
        }
    }

    transaction.commit()?;
    Ok(())
}

/// Returns the rows of a table, in the order of keys.
pub(super) fn read(database: &Database, table: Table) -> Result<Vec<(String, Vec<u8>)>, redb::Error> {
    let transaction = database.begin_read()?;
    let table = match transaction.open_table(table.definition()) {
        // A table is created by its first write.
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
        table => table?,
    };
    let mut rows = Vec::new();
    for row in table.iter()? {
        let (key, value) = row?;
        rows.push((key.value().to_owned(), value.value().to_owned()));
    }
    Ok(rows)
}
