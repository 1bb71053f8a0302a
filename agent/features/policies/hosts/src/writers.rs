//! Finds the files that a program has changed, and has not closed yet.
//!
//! Half of a manifest is often valid, and allows more than the whole. So its content does not show that a
//! file is complete.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;

/// Room for the events of one read. An event takes 16 bytes and a file name of at most 256.
const EVENT_BUFFER_LEN: usize = 4096;

/// A file as inotify names it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct WatchedFile {
    /// The watch descriptor of its folder.
    watch: i32,
    name: OsString,
}

/// Whether a file can be read as a whole.
#[derive(PartialEq, Eq)]
pub(super) enum FileState {
    BeingWritten,
    /// No unfinished write is known. That includes a file whose folder cannot be watched.
    Idle,
}

/// Watches folders with inotify.
#[derive(Default)]
pub(super) struct Writers {
    inotify: Option<OwnedFd>,
    /// The files whose last event is a change.
    unclosed: BTreeSet<WatchedFile>,
    /// Why inotify could not be opened, or which limit it has reached since the last [`Self::update`].
    pub(super) error: Option<io::Error>,
}

impl Writers {
    /// Opens inotify if necessary, and reads the events that have arrived. Must precede each pass over the
    /// files.
    pub(super) fn update(&mut self) {
        self.error = self.open().err();
        if let Err(error) = self.read_events() {
            tracing::debug!(%error, "cannot read the events of inotify");
        }
    }

    fn open(&mut self) -> io::Result<()> {
        if self.inotify.is_none() {
            self.inotify = Some(inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?);
        }
        Ok(())
    }

    fn read_events(&mut self) -> io::Result<()> {
        let Some(inotify) = &self.inotify else { return Ok(()) };
        let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_LEN];
        let mut events = inotify::Reader::new(inotify, &mut buffer);
        loop {
            let event = match events.next() {
                Ok(event) => event,
                Err(Errno::AGAIN) => return Ok(()),
                Err(Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            };
            if let Some(name) = event.file_name() {
                let file =
                    WatchedFile { watch: event.wd(), name: OsStr::from_bytes(name.to_bytes()).to_owned() };
                if event.events().contains(ReadFlags::MODIFY) {
                    self.unclosed.insert(file);
                } else {
                    self.unclosed.remove(&file);
                }
            } else if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                // A lost event must not block a file forever.
                self.unclosed.clear();
            }
        }
    }

    /// Watches a folder until it is deleted. Returns the number of its watch, which is the same at each call.
    /// `None` if the folder cannot be watched.
    pub(super) fn watch(&mut self, folder: &Path) -> Option<i32> {
        let events = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE | WatchFlags::MOVE | WatchFlags::DELETE;
        let watch = inotify::add_watch(self.inotify.as_ref()?, folder, events | WatchFlags::EXCL_UNLINK);
        match watch {
            Ok(watch) => Some(watch),
            Err(limit @ (Errno::NOSPC | Errno::NOMEM)) => {
                self.error = Some(limit.into());
                None
            }
            // Polling works without the watch, and the reader of manifests reports an unreadable folder.
            Err(error) => {
                tracing::debug!(folder = %folder.display(), %error, "cannot watch a folder of policies");
                None
            }
        }
    }

    /// Watches the folder of a file, or that of a link's target, and returns the file's state.
    pub(super) fn watch_file(&mut self, path: &Path, file: &Metadata) -> FileState {
        // A link that cannot be resolved cannot be opened either, which the reader of manifests reports.
        let target = if path.is_symlink() { path.canonicalize().ok() } else { None };
        let path = target.as_deref().unwrap_or(path);
        let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else { return FileState::Idle };
        let Some(watch) = self.watch(folder) else { return FileState::Idle };

        // Setting the time of a file causes the same event as a write, but no close follows. A write makes
        // both times equal.
        let was_written = (file.mtime(), file.mtime_nsec()) == (file.ctime(), file.ctime_nsec());
        let is_unclosed = self.unclosed.contains(&WatchedFile { watch, name: name.to_owned() });
        if was_written && is_unclosed { FileState::BeingWritten } else { FileState::Idle }
    }
}
