//! Writes changes to the store's file, and keeps them for another attempt if that fails.
//!
//! The writer also keeps the store's *schema* up to date: see [`migrations`].

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use redb::Database;
use weave_control_plane::StoreOp;
use weave_proto::peer::ipam::IpamPhase;

use super::table::{self, Changes, Table};
use super::{StoreError, file, members, migrations, rows};

/// Minimum time between a failed write and the next attempt. Each attempt opens the file again, which takes
/// milliseconds.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The open file, and the changes that are not in it.
pub(super) struct Writer {
    file: FileState,
    unsaved: Changes,
    /// Whether the mesh is locked, which decides the schema.
    is_locked: bool,
}

enum FileState {
    Open(Database),
    /// The file could not be written at the start. Reads use a copy in memory.
    ReadOnly {
        copy: Database,
        failure: WriteFailure,
    },
    /// After a failed write, redb refuses all others until the file is opened again.
    Closed(WriteFailure),
}

/// A failed write. Until the next attempt, each commit returns its error.
struct WriteFailure {
    time: Instant,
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
        Self { file: FileState::Open(database), unsaved: Changes::new(), is_locked: false }
    }

    /// Returns a writer for a file that `error` keeps from being written. It reads from `copy` until the next
    /// attempt.
    pub(super) fn read_only(copy: Database, error: std::io::Error) -> Self {
        let failure = WriteFailure::new(WriteError::ReadOnly(error));
        Self { file: FileState::ReadOnly { copy, failure }, unsaved: Changes::new(), is_locked: false }
    }

    /// Returns the database to read from. `None` after a failed write.
    pub(super) const fn database(&self) -> Option<&Database> {
        match &self.file {
            FileState::Open(database) | FileState::ReadOnly { copy: database, .. } => Some(database),
            FileState::Closed(_) => None,
        }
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
        self.queue_ops(ops)?;
        let result = self.write(path).map_err(|reason| StoreError::commit(path, reason));
        if result.is_err() {
            self.unsaved = earlier;
            self.is_locked = was_locked;
        }
        result
    }

    /// Queues the rows that `ops` change, and the schema that they need. After an error, nothing has changed.
    pub(super) fn queue_ops(&mut self, ops: impl IntoIterator<Item = StoreOp>) -> Result<(), StoreError> {
        let mut changes = Changes::new();
        let mut is_locked = self.is_locked;
        for op in ops {
            if let StoreOp::Members(lists) = &op {
                is_locked = members::is_locked(lists);
                let schema = if is_locked { migrations::LOCKED_SCHEMA } else { migrations::UNLOCKED_SCHEMA };
                changes.extend(migrations::schema_row(schema));
            }
            // The schema of a locked mesh allows checkpoints already.
            if stores_checkpoint(&op) && !is_locked {
                changes.extend(migrations::schema_row(migrations::UNLOCKED_SCHEMA));
            }
            rows::add_changes(&mut changes, op)?;
        }

        self.is_locked = is_locked;
        self.queue(changes);
        Ok(())
    }

    /// Writes all unsaved changes. Within [`RETRY_INTERVAL`] of a failure, only returns that error again.
    pub(super) fn write(&mut self, path: &Path) -> Result<(), Arc<WriteError>> {
        let written = match &self.file {
            FileState::Open(database) => save(database, &mut self.unsaved),
            FileState::ReadOnly { failure, .. } | FileState::Closed(failure) => {
                if failure.time.elapsed() < RETRY_INTERVAL {
                    return Err(Arc::clone(&failure.error));
                }
                self.reopen_and_save(path)
            }
        };

        let Err(error) = written else { return Ok(()) };
        let failure = WriteFailure::new(error);
        let error = Arc::clone(&failure.error);
        self.file = FileState::Closed(failure);
        Err(error)
    }

    fn reopen_and_save(&mut self, path: &Path) -> Result<(), WriteError> {
        let database = file::builder().open(path)?;
        save(&database, &mut self.unsaved)?;
        self.file = FileState::Open(database);
        Ok(())
    }
}

/// Writes `unsaved` in one transaction, and empties it if that succeeds.
fn save(database: &Database, unsaved: &mut Changes) -> Result<(), WriteError> {
    rows::keep_previous_policies(database, unsaved)?;
    table::write(database, unsaved)?;
    unsaved.clear();
    Ok(())
}

/// Returns whether `op` stores a ring with a checkpoint, which the first schema does not have.
fn stores_checkpoint(op: &StoreOp) -> bool {
    let StoreOp::Ipam(weave_ipam::StoreOp::PutState(state)) = op else { return false };
    matches!(state.phase, IpamPhase::Checkpointed(_))
}
