//! Reads a store that an agent may be using.

use std::path::{Path, PathBuf};

use redb::Database;

use super::rows::RowReader;
use super::{StoreError, file, migrations};

/// A copy in memory of a store's file. It needs no lock, and cannot be written.
pub(super) struct Snapshot {
    database: Database,
    path: PathBuf,
}

impl Snapshot {
    /// Copies the file at `path`. Fails if it is missing, damaged or of another format.
    pub(super) fn read(path: &Path) -> Result<Self, StoreError> {
        let database = file::read_in_use(path)?;
        migrations::check_schema(&database, path)?;
        Ok(Self { database, path: path.to_owned() })
    }

    pub(super) fn rows(&self) -> RowReader<'_> {
        RowReader { database: &self.database, path: &self.path }
    }
}
