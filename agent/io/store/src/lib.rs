//! Stores the state that must survive a restart, in one redb file. Each batch of changes is one transaction.
//!
//! ```text
//!   event loop --commit(ops)--> one transaction --fdatasync--> returns: answers that depend on the ops may be sent
//! ```
//!
//! No address may be given out twice. So [`Store::commit`] returns only when the changes are on the disk. A
//! batch is saved as a whole or not at all. A damaged file is an error. The store never drops unreadable
//! rows, and never replaces a damaged file by an empty one.
//!
//! | table | key | value (JSON) | holds |
//! |---|---|---|---|
//! | `meta` | `schema` | number | the layout, see [`migrations`] |
//! | `identity` | `self` | seed, uid, machine | this peer's key, and how often it has started |
//! | `identity` | `trust` | | fingerprints of the accepted secrets, and the peers that may have none of them |
//! | `ipam` | `state`, `generation`, `removed` | | the ring as this peer knows it, and whether the peer was removed |
//! | `ipam` | `outside` | host names by peer | the owners that are machines outside the cluster |
//! | `ipam` | `unsaved` | list of ranges | the addresses of such a machine that the cluster has not saved yet |
//! | `allocations` | container, NUL, interface | | allocated addresses with their ports |
//! | `lost` | as `allocations` | | addresses that now belong to another peer, but that containers still use |
//! | `freed` | the address | | addresses in quarantine |
//! | `targets` | `all` | list of texts | the addresses that the operator told this peer to connect to |
//! | `peers` | the name | | the last known addresses and features of other peers |
//! | `ways` | the name | | the last path to each of them |
//! | `members` | `lists`, `policies`, `previous-policies`, `request` | | of a locked mesh: the trusted admin key and its lists, the policies, and this peer's request to be admitted |
//!
//! Values are JSON, so that a new field needs no migration: it has a default, and older versions ignore it.
//! Speed does not matter, because the disk takes most of a commit's time.
//!
//! **One process.** [`Store::open`] locks the data directory (`flock`) until the store is dropped.
//!
//! **A deleted file** would still accept writes, but a restart would not find them. So each commit checks
//! that the open file is still the one in the directory, and fails if it is not.
//!
//! **A failed commit** (a full disk, or a file system that became read-only) leaves the file unchanged. The
//! store keeps the changes in memory and writes them with the next successful commit. Until then the agent
//! must not send answers that depend on them. After a failed write redb refuses all others, so the store
//! opens the file again first. If the file can be read but not written at the start, the store reads from a
//! copy in memory and goes on in the same way.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

pub mod backup;
mod error;
mod file;
mod inspect;
mod members;
mod migrations;
mod rows;
mod secret_string;
mod snapshot;
mod start;
mod table;
mod writer;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

pub use error::{FormatLayer, StoreError};
pub use file::{Presence, files, is_in_use};
pub use members::{SavedMembership, SavedRequest};
pub use rows::Loaded;
use rows::{RowReader, StoredRows};
pub use secret_string::SecretString;
use table::Changes;
pub use weave_control_plane::StoreOp;
use weave_os::sync::lock;
use weave_state_files::identity::Machine;
pub use writer::RETRY_INTERVAL;
use writer::Writer;

/// The name of the store's file in the data directory.
pub(crate) const FILE_NAME: &str = "weave.redb";

/// Stands for the peer name in the archive of a store that has no identity yet.
const NO_PEER_SUFFIX: &str = "nobody";

/// The open store, which holds the lock on its data directory.
pub struct Store {
    presence: Presence,
    writer: Mutex<Writer>,
    /// The lock on the data directory.
    lock: File,
}

impl Store {
    /// Opens the store in `data_dir`, or creates it. Reads all rows, and saves the number of this start. If
    /// the store was made on another machine, archives it and creates a new one with a new identity. If
    /// another process uses the store, waits for some seconds.
    ///
    /// # Errors
    /// Returns an error if the store is in use, damaged, unusable or of another format. The file is then
    /// unchanged. Also fails if a new identity cannot be generated or saved.
    pub fn open(data_dir: &Path, machine: &Machine) -> Result<(Self, Loaded), StoreError> {
        let store =
            file::open_with_retry(data_dir, || Self::open_or_create(data_dir, file::lock(data_dir)?))?;
        let found = store.load()?;
        if let Some(identity) = &found.identity
            && !identity.machine.may_be(machine)
        {
            let old = identity.name()?;
            let lock = store.close();
            file::archive(data_dir, &old.to_string())?;
            let store = Self::open_or_create(data_dir, lock)?;
            let loaded = start::save(&store, store.load()?, machine, Some(old))?;
            return Ok((store, loaded));
        }
        let loaded = start::save(&store, found, machine, None)?;
        Ok((store, loaded))
    }

    /// Makes this node start as a new peer next time: renames the store's file and returns its new path.
    ///
    /// If the mesh has removed the peer, returns `None` and keeps the file. The next start creates a new
    /// identity anyway, and needs the stored ring.
    pub fn archive(data_dir: &Path) -> Result<Option<PathBuf>, StoreError> {
        let store = Self::open_or_create(data_dir, file::lock(data_dir)?)?;
        let found = store.load()?;
        let name = found.identity.as_ref().map(rows::IdentityRow::name).transpose()?;
        if name.is_some_and(|name| found.ipam.heir_of(name).is_some()) {
            return Ok(None);
        }

        // Hold the lock until the file is renamed, so that no agent opens it in between.
        let _lock = store.close();
        let suffix = name.map_or_else(|| NO_PEER_SUFFIX.to_owned(), |name| name.to_string());
        file::archive(data_dir, &suffix).map(Some)
    }

    fn open_or_create(data_dir: &Path, lock: File) -> Result<Self, StoreError> {
        let path = data_dir.join(FILE_NAME);
        let copy = file::read_or_create(&path)?;
        // redb writes to each file that it opens, so a store of another format must be refused before that.
        migrations::check_schema(&copy, &path)?;
        let writer = match file::open(&path)? {
            file::Opened::Writable(database) => Writer::new(database),
            file::Opened::Unwritable(error) => Writer::read_only(copy, error),
        };
        Ok(Self { presence: Presence::new(&path)?, writer: Mutex::new(writer), lock })
    }

    /// Closes the file. Returns the lock on its directory.
    fn close(self) -> File {
        self.lock
    }

    /// Saves all of `ops` in one transaction, together with those that failed before. They are on the disk
    /// when it returns. Does nothing if there are none. Blocks while the disk writes, typically 0.1 to 10 ms.
    ///
    /// # Errors
    /// Returns [`StoreError::Commit`] if the changes could not be written. The next commit tries again.
    /// Changes that only describe other peers cause no error, because no answer depends on them.
    /// Returns [`StoreError::Gone`] if the file was deleted or replaced.
    pub fn commit(&self, ops: Vec<StoreOp>) -> Result<(), StoreError> {
        let ops = without_replaced_states(ops);
        let mut writer = self.writer();
        writer.queue_ops(ops)?;
        self.flush(&mut writer)
    }

    /// Like [`Self::commit`], but no later commit repeats `ops` after a failure.
    pub fn commit_or_discard(&self, ops: Vec<StoreOp>) -> Result<(), StoreError> {
        self.presence.check()?;
        self.writer().write_or_discard(ops, self.path())
    }

    /// Like [`Self::commit`], for this peer's request to join a locked mesh.
    pub fn save_request(&self, request: &SavedRequest) -> Result<(), StoreError> {
        let mut changes = Changes::new();
        rows::put_request(&mut changes, request)?;
        self.apply(changes)
    }

    /// Like [`Self::commit`], for encoded rows.
    fn apply(&self, changes: Changes) -> Result<(), StoreError> {
        let mut writer = self.writer();
        writer.queue(changes);
        self.flush(&mut writer)
    }

    /// Writes the queued changes, with the errors of [`Self::commit`].
    fn flush(&self, writer: &mut Writer) -> Result<(), StoreError> {
        if !writer.has_unsaved() {
            return Ok(());
        }

        self.presence.check()?;
        match writer.write(self.path()) {
            Ok(()) => Ok(()),
            Err(error) if writer.can_unsaved_wait() => {
                tracing::debug!(%error, "cannot save the state of other peers; the next commit retries");
                Ok(())
            }
            Err(reason) => Err(StoreError::commit(self.path(), reason)),
        }
    }

    fn writer(&self) -> MutexGuard<'_, Writer> {
        lock(&self.writer)
    }

    fn path(&self) -> &Path {
        self.presence.path()
    }

    /// Returns a check whether the file still exists.
    pub fn presence(&self) -> Presence {
        self.presence.clone()
    }

    fn load(&self) -> Result<StoredRows, StoreError> {
        let path = self.path();
        let writer = self.writer();
        let database =
            writer.database().ok_or_else(|| StoreError::damaged(path, "it could not be written"))?;
        RowReader { database, path }.load()
    }
}

/// Drops all states of the allocator but the last. That one replaces the earlier ones, and encoding is slow.
fn without_replaced_states(ops: Vec<StoreOp>) -> Vec<StoreOp> {
    let last_state = ops.iter().rposition(StoreOp::is_ipam_state);
    let mut needed = Vec::new();
    for (index, op) in ops.into_iter().enumerate() {
        if !op.is_ipam_state() || Some(index) == last_state {
            needed.push(op);
        }
    }
    needed
}

#[cfg(test)]
mod tests;
