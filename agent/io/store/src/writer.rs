//! Writes changes to the store's file, and keeps them for another attempt if that fails.
//!
//! The writer also keeps the store's *schema* up to date: see [`migrations`].

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use redb::Database;
use weave_proto::peer::ipam::IpamPhase;
use weave_router::StoreOp;

use super::table::{self, Changes, Table};
use super::{StoreError, file, members, migrations, rows};

/// Minimum time between a failed write and the next attempt. Each attempt opens the file again, which takes
/// milliseconds.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The open file, and the changes that are not in it.
pub(super) struct Writer {
    /// `None` after a failed write. A copy in memory if the file could not be written at the start.
    database: Option<Database>,
    unsaved: Changes,
    /// `None` if the last write has succeeded.
    pub(super) failure: Option<WriteFailure>,
    /// Whether the mesh is locked, which decides the schema.
    is_locked: bool,
}

/// A failed write. Until the next attempt, each commit returns its error.
pub(super) struct WriteFailure {
    pub(super) time: Instant,
    error: Arc<WriteError>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum WriteError {
    #[error(transparent)]
    ReadOnly(std::io::Error),
    #[error(transparent)]
    Open(#[from] redb::DatabaseError),
    #[error(transparent)]
    Transaction(#[from] redb::Error),
}

impl WriteFailure {
    fn new(error: WriteError) -> Self {
        Self { time: Instant::now(), error: Arc::new(error) }
    }
}

impl Writer {
    pub(super) const fn new(database: Database) -> Self {
        Self { database: Some(database), unsaved: Changes::new(), failure: None, is_locked: false }
    }

    /// Returns a writer for a file that `error` keeps from being written. It reads from `copy` until the next
    /// attempt.
    pub(super) fn read_only(copy: Database, error: std::io::Error) -> Self {
        Self { failure: Some(WriteFailure::new(WriteError::ReadOnly(error))), ..Self::new(copy) }
    }

    /// Returns the database to read from. `None` after a failed write.
    pub(super) const fn database(&self) -> Option<&Database> {
        self.database.as_ref()
    }

    /// Sets whether the stored mesh is locked.
    pub(super) const fn set_locked(&mut self, is_locked: bool) {
        self.is_locked = is_locked;
    }

    /// Keeps `changes` until a write succeeds.
    pub(super) fn queue(&mut self, changes: Changes) {
        self.unsaved.extend(changes);
    }

    pub(super) fn has_unsaved(&self) -> bool {
        !self.unsaved.is_empty()
    }

    /// Returns true if the unsaved changes only describe other peers. No answer depends on those, so they can
    /// wait for the next commit.
    pub(super) fn can_unsaved_wait(&self) -> bool {
        self.unsaved.keys().all(|(table, _)| matches!(table, Table::Peers | Table::Paths))
    }

    /// Writes `ops` together with the unsaved changes. If that fails, only the earlier changes are kept.
    pub(super) fn write_or_discard(&mut self, ops: Vec<StoreOp>, path: &Path) -> Result<(), StoreError> {
        let was_locked = self.is_locked;
        let earlier = self.unsaved.clone();
        let result = self.queue_and_write(ops, path);
        if result.is_err() {
            self.unsaved = earlier;
            self.is_locked = was_locked;
        }
        result
    }

    fn queue_and_write(&mut self, ops: Vec<StoreOp>, path: &Path) -> Result<(), StoreError> {
        let mut changes = Changes::new();
        for op in ops {
            self.add_changes(&mut changes, op)?;
        }
        self.queue(changes);
        self.write(path).map_err(|reason| StoreError::commit(path, reason))
    }

    /// Adds the rows that `op` changes, and the schema that they need. If `op` locks or unlocks the mesh, the
    /// writer remembers that for the schema of later changes.
    pub(super) fn add_changes(&mut self, changes: &mut Changes, op: StoreOp) -> Result<(), StoreError> {
        if let StoreOp::Members(lists) = &op {
            self.is_locked = members::is_locked(lists);
        }
        if let Some(schema) = self.schema_after(&op) {
            changes.extend(migrations::schema_row(schema));
        }
        rows::add_changes(changes, op)
    }

    /// Returns the schema that the store needs after a change. `None` if the present one is enough.
    fn schema_after(&self, op: &StoreOp) -> Option<u32> {
        if matches!(op, StoreOp::Members(_)) {
            return Some(if self.is_locked {
                migrations::LOCKED_SCHEMA
            } else {
                migrations::UNLOCKED_SCHEMA
            });
        }
        // The schema of a locked mesh allows checkpoints already.
        if stores_checkpoint(op) && !self.is_locked {
            return Some(migrations::UNLOCKED_SCHEMA);
        }
        None
    }

    /// Writes all unsaved changes. Within [`RETRY_INTERVAL`] of a failure, only returns that error again.
    pub(super) fn write(&mut self, path: &Path) -> Result<(), Arc<WriteError>> {
        if let Some(failure) = &self.failure {
            if failure.time.elapsed() < RETRY_INTERVAL {
                return Err(Arc::clone(&failure.error));
            }
            // The database may be the copy in memory. The changes must go to the file.
            self.database = None;
        }

        match self.try_write(path) {
            Ok(()) => {
                self.failure = None;
                Ok(())
            }
            Err(error) => {
                let failure = self.failure.insert(WriteFailure::new(error));
                Err(Arc::clone(&failure.error))
            }
        }
    }

    /// Opens the file if it is closed, and writes. After an error it stays closed.
    fn try_write(&mut self, path: &Path) -> Result<(), WriteError> {
        let database = match self.database.take() {
            Some(database) => database,
            None => file::builder().open(path)?,
        };
        rows::keep_previous_policies(&database, &mut self.unsaved)?;
        table::write(&database, &self.unsaved)?;
        self.unsaved.clear();
        self.database = Some(database);
        Ok(())
    }
}

/// Returns whether `op` stores a ring with a checkpoint, which the first schema does not have.
fn stores_checkpoint(op: &StoreOp) -> bool {
    let StoreOp::Ipam(weave_ipam::StoreOp::PutState(state)) = op else { return false };
    matches!(state.phase, IpamPhase::Checkpointed(_))
}
