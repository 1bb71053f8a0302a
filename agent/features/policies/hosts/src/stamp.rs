//! Takes a *stamp* of the folder of policies, which changes with any manifest in it.
//!
//! Unlike inotify alone, polling also follows symbolic links and replaced folders, with which tools deploy
//! files.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use weave_manifests::{has_manifest_extension, is_hidden};

use super::writers::{FileState, Writers};

/// The most files and folders below the folder. Each costs up to three system calls per stamp.
const MAX_ENTRIES: usize = 2000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Stamp {
    /// A hash of all names, and of the sizes and times of manifests.
    hash: u64,
    pub(super) being_written: BTreeSet<PathBuf>,
}

/// Why the folder must not be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum StampError {
    #[error("{0}: it is neither a file nor a folder")]
    WrongFileType(PathBuf),
    #[error("{0}: it has more than {MAX_ENTRIES} files and folders")]
    TooManyEntries(PathBuf),
}

/// Returns the stamp of a folder, or why it must not be read. `folder` may also be a single file, which counts
/// as a manifest whatever its name is. Adds the folders that it visits to the watches of `writers`.
///
/// An I/O error is part of the stamp. So the folder is read when an error begins or ends, and the reader of
/// manifests reports it with its path.
pub(super) fn stamp(folder: &Path, writers: &mut Writers) -> Result<Stamp, StampError> {
    let mut hasher = DefaultHasher::new();
    let mut visited = BTreeSet::new();
    let mut being_written = BTreeSet::new();
    let mut waiting = vec![folder.to_owned()];
    writers.update();

    while let Some(path) = waiting.pop() {
        path.hash(&mut hasher);
        let is_top = path == folder;
        if !is_top && is_hidden(&path) {
            continue;
        }

        let metadata = match fs::metadata(&path) {
            Ok(metadata) => metadata,
            Err(error) => {
                error.kind().hash(&mut hasher);
                continue;
            }
        };
        (metadata.ino(), metadata.mode(), metadata.uid()).hash(&mut hasher);

        // Links can form a cycle.
        let is_new = visited.insert((metadata.dev(), metadata.ino()));
        if metadata.is_dir() && is_new {
            writers.watch(&path);
            match sorted_entries(&path) {
                Ok(entries) => waiting.extend(entries),
                Err(error) => error.kind().hash(&mut hasher),
            }
        } else if metadata.is_file() && (is_top || has_manifest_extension(&path)) {
            match writers.watch_file(&path, &metadata) {
                // Its size and time are left out, so that a long write does not hold back the other files.
                FileState::BeingWritten => {
                    being_written.insert(path);
                }
                FileState::Idle => {
                    (metadata.len(), metadata.ctime(), metadata.ctime_nsec()).hash(&mut hasher)
                }
            }
        } else if is_top {
            return Err(StampError::WrongFileType(folder.to_owned()));
        }

        if visited.len() + waiting.len() > MAX_ENTRIES {
            return Err(StampError::TooManyEntries(folder.to_owned()));
        }
    }
    Ok(Stamp { hash: hasher.finish(), being_written })
}

/// Returns the paths in a folder, sorted so that the same content has the same hash.
fn sorted_entries(folder: &Path) -> io::Result<BTreeSet<PathBuf>> {
    fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect()
}
