//! Performs the DELs that the shim, the CNI plugin `weave-net`, saved as files while the agent was down.
//!
//! This happens before the first request, before each ADD, and whenever a file appears. Each file is read
//! again under the lock of its attachment, so that the DEL runs only once. It is removed after the DEL has
//! succeeded. After an error it stays for the next time.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::inotify;
use tokio::io::unix::AsyncFd;
use weave_proto::local::cni::{AttachmentKey, CniError, ErrorCode, PENDING_DELS, PendingDel};

use super::del::{DetachRequest, Keep};
use super::directory::complete_files;
use super::{AddressAllocator, Cni, PortManager};

/// Bytes per read of inotify events. One event has at most 272.
const EVENT_BUFFER_SIZE: usize = 4096;
/// Errors that mean that there is no pending DEL. With the last two, the shim cannot have written one either.
const MISSING: [ErrorKind; 3] = [ErrorKind::NotFound, ErrorKind::NotADirectory, ErrorKind::InvalidFilename];

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Performs all pending DELs. Logs errors.
    pub(super) async fn run_pending_dels(&self) {
        let dir = self.pending_dels_dir();
        let keys = pending_keys(&dir).unwrap_or_else(|error| {
            tracing::warn!(path = %dir.display(), %error, "cannot list the pending DELs");
            Vec::new()
        });
        for key in keys {
            let _lock = self.locks.lock(&key).await;
            if let Err(error) = self.run_pending_del(&key).await {
                tracing::warn!(container = %key, %error, "cannot perform a DEL from the time when the agent was down");
            }
        }
    }

    /// Performs the attachment's pending DEL, if there is one. The caller holds the attachment's lock.
    pub(super) async fn run_pending_del(&self, key: &AttachmentKey) -> Result<(), CniError> {
        let path = self.pending_dels_dir().join(PendingDel::file_name(key));
        // An ADD must not go on after an error: the unread DEL could later remove what the ADD has made.
        let pending = read_or_set_aside(&path).map_err(|error| {
            CniError::new(ErrorCode::Io, format!("cannot read the pending DEL {}: {error}", path.display()))
        })?;
        let Some(pending) = pending.filter(|pending| pending.del.key == *key) else { return Ok(()) };

        if pending.ipam_only {
            self.release_locked(key).await?;
        } else {
            let host_interface = pending.host_interface.as_deref();
            let keep = Keep::NewerThan(pending.del.begun);
            self.detach_locked(DetachRequest { key, keep, host_interface }, None).await?;
        }
        tracing::info!(container = %key, "performed a DEL from the time when the agent was down");

        // The removal must be on the disk. If the file came back after a crash, it could free an address that
        // the container got since.
        let failure = format!("cannot remove the pending DEL {}", path.display());
        let removed = self.blocking(move || weave_files::remove(&path)).await;
        removed.map_err(|error| CniError::new(ErrorCode::Io, format!("{failure}: {error}")))
    }

    fn pending_dels_dir(&self) -> PathBuf {
        self.paths.data_dir.join(PENDING_DELS)
    }
}

/// Performs pending DELs as they appear. Returns only after an error.
///
/// # Errors
/// Returns an error if the directory cannot be created or watched.
pub async fn watch<A: AddressAllocator, P: PortManager>(cni: Arc<Cni<A, P>>) -> std::io::Result<()> {
    let dir = cni.pending_dels_dir();
    std::fs::create_dir_all(&dir)?;
    let watcher = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)?;
    inotify::add_watch(&watcher, &dir, inotify::WatchFlags::MOVED_TO)?;
    #[expect(deprecated, reason = "unsound only for types whose descriptor may change; an OwnedFd's cannot")]
    let watcher = AsyncFd::new(watcher)?;

    // For files that appeared before the watch.
    cni.run_pending_dels().await;
    let mut events = vec![0; EVENT_BUFFER_SIZE];
    loop {
        let mut ready = watcher.readable().await?;
        // The events are read only to remove them from the queue.
        match ready.try_io(|fd| rustix::io::read(fd.get_ref(), events.as_mut_slice()).map_err(Into::into)) {
            Ok(Ok(_len)) => cni.run_pending_dels().await,
            Ok(Err(error)) if error.kind() == ErrorKind::Interrupted => {}
            Ok(Err(error)) => return Err(error),
            Err(_would_block) => {}
        }
    }
}

/// Returns the attachments with a pending DEL.
fn pending_keys(dir: &Path) -> std::io::Result<Vec<AttachmentKey>> {
    let paths = match complete_files(dir) {
        Ok(paths) => paths,
        Err(error) if MISSING.contains(&error.kind()) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };

    let mut keys = Vec::new();
    for path in paths {
        match read_or_set_aside(&path) {
            Ok(Some(pending)) => keys.push(pending.del.key),
            Ok(None) => {}
            Err(error) => tracing::warn!(path = %path.display(), %error, "cannot read a pending DEL"),
        }
    }
    Ok(keys)
}

/// Reads a pending DEL. `None` if the file is missing or invalid. Renames an invalid file, so that it is
/// reported only once.
fn read_or_set_aside(path: &Path) -> std::io::Result<Option<PendingDel>> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if MISSING.contains(&error.kind()) => return Ok(None),
        Err(error) => return Err(error),
    };
    match serde_json::from_slice(&bytes) {
        Ok(pending) => Ok(Some(pending)),
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "ignoring an invalid pending DEL");
            set_aside(path);
            Ok(None)
        }
    }
}

/// Gives an invalid file a name that [`pending_keys`] skips.
fn set_aside(path: &Path) {
    let Some(name) = path.file_name() else { return };
    let hidden = path.with_file_name(format!(".invalid-{}", name.display()));
    if let Err(error) = std::fs::rename(path, hidden) {
        tracing::warn!(path = %path.display(), %error, "cannot set an invalid pending DEL aside");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_file_is_an_error_and_a_missing_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read_or_set_aside(&dir.path().join("missing")).unwrap().is_none());
        assert!(read_or_set_aside(dir.path()).is_err());
    }
}
