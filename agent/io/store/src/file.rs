//! Creates, locks, checks and opens the store's file.
//!
//! A new store is created under a temporary name and then renamed. So `weave.redb` is always complete, also
//! after a power failure. A lock on the directory prevents that two agents create a store at once.
//!
//! redb's pages have checksums, but redb checks them only after a crash, and then silently rolls a damaged
//! commit back. The store must never lose a successful commit without an error. So it first checks a copy of
//! the file in memory ([`check`]), which detects damage and leaves the file unchanged. After that check, redb
//! can only roll back a commit that a crash interrupted. The agent has sent no answer that depends on such a
//! commit.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use redb::backends::InMemoryBackend;
use redb::{Builder, Database, DatabaseError, StorageBackend, StorageError};

use super::{FILE_NAME, FormatLayer, Store, StoreError, migrations, table};

/// Maximum size of redb's cache. The agent reads the file only at the start, and a commit needs a few dozen
/// pages.
const CACHE_BYTES: usize = 1024 * 1024;
/// The file format that redb writes.
pub(super) const REDB_VERSION: u8 = 3;
/// Where the two commit slots in redb's header have the file format, in bytes.
pub(super) const REDB_VERSION_OFFSETS: [usize; 2] = [64, 192];
/// Where redb's header has its flags, and the flag by which it trusts the last commit without a check.
const REDB_FLAGS_OFFSET: u64 = 9;
const REDB_TWO_PHASE_COMMIT: u8 = 4;
/// The progress that redb's repair reports first after it has found the last commit intact.
const REDB_PROGRESS_IF_INTACT: f64 = 0.6;
/// Only root may read the identity.
const FILE_MODE: u32 = 0o600;
const DIR_MODE: u32 = 0o700;
/// Time to wait for another process to release the lock. The kernel frees a killed agent's memory within
/// milliseconds, or a second or two on a machine that is short of memory.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two attempts to get the lock.
const LOCK_INTERVAL: Duration = Duration::from_millis(20);
/// How often a file is read that an agent has open. A commit during the read can make the copy look damaged.
const MAX_READ_ATTEMPTS: usize = 3;

pub(super) fn builder() -> Builder {
    let mut builder = Builder::new();
    builder.set_cache_size(CACHE_BYTES);
    builder
}

/// Calls `open` until the store is no longer in use, for at most [`LOCK_TIMEOUT`]. A killed agent keeps its
/// lock until the kernel has freed its memory.
pub(super) fn open_with_retry(
    data_dir: &Path,
    open: impl Fn() -> Result<Store, StoreError>,
) -> Result<Store, StoreError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    let mut logged = false;
    loop {
        match open() {
            Err(StoreError::InUse { .. }) if Instant::now() < deadline => {
                if !logged {
                    tracing::info!(dir = %data_dir.display(), "waiting for another process to release the store");
                    logged = true;
                }
                std::thread::sleep(LOCK_INTERVAL);
            }
            result => return result,
        }
    }
}

/// Identifies the store's file, to detect that it was deleted or replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Presence {
    path: PathBuf,
    device: u64,
    inode: u64,
}

impl Presence {
    pub(super) fn new(path: &Path) -> Result<Self, StoreError> {
        let found = std::fs::metadata(path).map_err(|error| StoreError::unusable(path, error))?;
        Ok(Self { path: path.to_owned(), device: found.dev(), inode: found.ino() })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns [`StoreError::Gone`] if the file was deleted or replaced. Other errors of `stat` prove
    /// neither, so they pass. A commit reports a faulty disk itself.
    pub fn check(&self) -> Result<(), StoreError> {
        let gone = match std::fs::metadata(&self.path) {
            Ok(found) => found.dev() != self.device || found.ino() != self.inode,
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        if gone { Err(StoreError::Gone { path: self.path.clone() }) } else { Ok(()) }
    }
}

/// Locks the data directory for this process. Creates it if it does not exist.
pub(super) fn lock(data_dir: &Path) -> Result<File, StoreError> {
    let unusable = |error| StoreError::unusable(data_dir, error);
    DirBuilder::new().recursive(true).mode(DIR_MODE).create(data_dir).map_err(unusable)?;
    let lock = File::open(data_dir).map_err(unusable)?;
    match lock.try_lock() {
        Ok(()) => Ok(lock),
        Err(TryLockError::WouldBlock) => Err(StoreError::InUse { path: data_dir.join(FILE_NAME) }),
        Err(TryLockError::Error(error)) => Err(unusable(error)),
    }
}

/// Returns whether another process has the store open. Creates nothing.
///
/// It tries a shared lock for a moment, so two callers do not take each other for an agent. A directory that
/// cannot be locked counts as unused: opening the store then reports the reason.
pub fn is_in_use(data_dir: &Path) -> bool {
    File::open(data_dir).is_ok_and(|dir| matches!(dir.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Returns all files of stores in `data_dir`: the one in use, archived ones and incomplete ones.
///
/// # Errors
/// Returns an error if the directory exists and cannot be read.
pub fn files(data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(data_dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_store_name) {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

fn is_store_name(name: &str) -> bool {
    name.strip_prefix(FILE_NAME).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns a checked copy in memory of the file at `path`. Creates the file first if it does not exist.
pub(super) fn read_or_create(path: &Path) -> Result<Database, StoreError> {
    match std::fs::metadata(path) {
        Ok(_) => {}
        // Create the store only if nothing is at the path. A dangling symbolic link is an error for the
        // operator to correct.
        Err(error) if error.kind() == io::ErrorKind::NotFound && path.symlink_metadata().is_err() => {
            create(path)?;
        }
        Err(error) => return Err(StoreError::unusable(path, error)),
    }

    let copy = check(path)?;
    if copy.was_left_open {
        tracing::info!(store = %path.display(), "store was not closed properly; no saved change is lost");
    }
    Ok(copy.database)
}

/// Returns a checked copy in memory of a file that an agent may have open.
///
/// Retries if the file looks damaged, because a commit may have changed it during the read. Also retries a
/// failed read, because a restore archives a store that it cannot read.
pub(super) fn read_in_use(path: &Path) -> Result<Database, StoreError> {
    let mut attempt = 1;
    loop {
        match check(path) {
            Ok(copy) => return Ok(copy.database),
            Err(StoreError::Damaged { .. } | StoreError::Unusable { .. }) if attempt < MAX_READ_ATTEMPTS => {
                attempt += 1;
            }
            Err(error) => return Err(error),
        }
    }
}

/// The result of [`open`].
pub(super) enum Opened {
    Writable(Database),
    /// The file cannot be opened for writing, for this reason. Its disk may be full, faulty or read-only.
    Unwritable(io::Error),
}

/// Opens the file at `path` for writing.
pub(super) fn open(path: &Path) -> Result<Opened, StoreError> {
    match builder().open(path) {
        Ok(database) => Ok(Opened::Writable(database)),
        Err(DatabaseError::Storage(StorageError::Io(error))) => Ok(Opened::Unwritable(error)),
        Err(DatabaseError::DatabaseAlreadyOpen) => Err(StoreError::InUse { path: path.to_owned() }),
        Err(error) => Err(StoreError::damaged(path, error)),
    }
}

/// A copy in memory of a file whose checksums are right.
struct CheckedCopy {
    database: Database,
    /// Whether the file was not closed properly: its agent has crashed, or still runs.
    was_left_open: bool,
}

/// Opens a copy of the file in memory and checks all checksums. This takes about 10 ms for the few megabytes
/// of a node.
fn check(path: &Path) -> Result<CheckedCopy, StoreError> {
    let bytes = read(path)?;
    check_trusted_commit(path, &bytes)?;
    let backend = copy_to_memory(path, &bytes)?;

    // redb calls the repair callback if the file was not closed properly. In that case it verifies the
    // checksums itself.
    let is_repaired = Arc::new(AtomicBool::new(false));
    let on_repair = Arc::clone(&is_repaired);
    let mut database = builder()
        .set_repair_callback(move |_| on_repair.store(true, Ordering::Relaxed))
        .create_with_backend(backend)
        .map_err(|error| StoreError::damaged(path, error))?;
    let was_left_open = is_repaired.load(Ordering::Relaxed);

    if !was_left_open {
        let is_intact = database.check_integrity().map_err(|error| StoreError::damaged(path, error))?;
        if !is_intact {
            return Err(StoreError::damaged(path, "a checksum is wrong"));
        }
    }
    Ok(CheckedCopy { database, was_left_open })
}

/// Checks the last commit if redb would load it unchecked, and panic at a damaged page. Without that flag, redb begins a
/// repair, whose first step is the check.
fn check_trusted_commit(path: &Path, bytes: &[u8]) -> Result<(), StoreError> {
    let flags = bytes.get(REDB_FLAGS_OFFSET as usize).filter(|&flags| flags & REDB_TWO_PHASE_COMMIT != 0);
    let Some(flags) = flags else { return Ok(()) };
    let backend = copy_to_memory(path, bytes)?;
    backend
        .write(REDB_FLAGS_OFFSET, &[flags & !REDB_TWO_PHASE_COMMIT])
        .map_err(|error| StoreError::unusable(path, error))?;

    let mut builder = builder();
    builder.set_repair_callback(|session| {
        if session.progress() > 0.0 && session.progress() < REDB_PROGRESS_IF_INTACT {
            session.abort();
        }
    });
    match builder.create_with_backend(backend) {
        Ok(_) => Ok(()),
        Err(DatabaseError::RepairAborted) => Err(StoreError::damaged(path, "a checksum is wrong")),
        Err(error) => Err(StoreError::damaged(path, error)),
    }
}

/// Reads the file. Refuses the files that redb would misjudge.
fn read(path: &Path) -> Result<Vec<u8>, StoreError> {
    let bytes = std::fs::read(path).map_err(|error| StoreError::unusable(path, error))?;
    // redb would turn an empty file into a new store. But `create` never leaves an empty file, so the content
    // was lost.
    if bytes.is_empty() {
        return Err(StoreError::damaged(path, "it is empty"));
    }
    if let Some(version) = later_format(&bytes) {
        return Err(StoreError::TooNew {
            path: path.to_owned(),
            layer: FormatLayer::File,
            found: version.into(),
            supported: REDB_VERSION.into(),
        });
    }
    Ok(bytes)
}

fn copy_to_memory(path: &Path, bytes: &[u8]) -> Result<InMemoryBackend, StoreError> {
    let copy = InMemoryBackend::new();
    copy.set_len(bytes.len() as u64)
        .and_then(|()| copy.write(0, bytes))
        .map_err(|error| StoreError::unusable(path, error))?;
    Ok(copy)
}

/// Returns the file format if it is later than [`REDB_VERSION`]. redb itself reports such a file as damaged.
/// But damage would not raise the version in both commit slots alike.
fn later_format(bytes: &[u8]) -> Option<u8> {
    let version = *bytes.get(REDB_VERSION_OFFSETS[0])?;
    let second = *bytes.get(REDB_VERSION_OFFSETS[1])?;
    let is_later = bytes.starts_with(b"redb") && second == version && version > REDB_VERSION;
    if is_later { Some(version) } else { None }
}

/// Renames the store's file, and returns the new path. The name gets `suffix` without the colons of a peer
/// name, and a number if an earlier archive has it already.
pub(super) fn archive(data_dir: &Path, suffix: &str) -> Result<PathBuf, StoreError> {
    let path = data_dir.join(FILE_NAME);
    let name = format!("{FILE_NAME}.{}", suffix.replace(':', ""));
    let mut archived = data_dir.join(&name);
    let mut number = 1;
    while archived.symlink_metadata().is_ok() {
        number += 1;
        archived = data_dir.join(format!("{name}.{number}"));
    }
    weave_files::rename(&path, &archived).map_err(|error| StoreError::unusable(&archived, error))?;
    Ok(archived)
}

/// Creates an empty store under a temporary name, and renames it to `path` when it is complete.
fn create(path: &Path) -> Result<(), StoreError> {
    let new = path.with_file_name(format!("{FILE_NAME}.new"));
    let unusable = |error| StoreError::unusable(&new, error);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(true).mode(FILE_MODE);
    let file = options.open(&new).map_err(unusable)?;
    let database = builder().create_file(file).map_err(|error| StoreError::commit(&new, error))?;
    table::write(&database, &migrations::initial_rows()).map_err(|error| StoreError::commit(&new, error))?;
    drop(database);
    weave_files::rename(&new, path).map_err(unusable)
}
