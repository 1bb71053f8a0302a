//! Tells a folder that the operator has emptied from a new one whose files are still to come, such as a mount
//! point. Only the first removes policies.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::SystemTime;

pub(super) struct Filling {
    /// The last folder at the path in which this run has seen a file.
    last_filled: Option<FolderId>,
    awaits_files: bool,
}

impl Filling {
    pub(super) fn new(path: &Path) -> Self {
        let mut filling = Self { last_filled: None, awaits_files: false };
        filling.update(path);
        filling
    }

    pub(super) fn update(&mut self, path: &Path) {
        let id = FolderId::read(path);
        if is_empty(path) {
            self.awaits_files = id != self.last_filled;
        } else {
            self.awaits_files = false;
            self.last_filled = id;
        }
    }

    /// Returns whether the folder is empty, and is another one than the last that had files.
    pub(super) const fn awaits_files(&self) -> bool {
        self.awaits_files
    }
}

/// Identifies a folder.
#[derive(PartialEq, Eq)]
struct FolderId {
    device: u64,
    inode: u64,
    /// A new folder can get the inode of a deleted one.
    created: Option<SystemTime>,
}

impl FolderId {
    /// Returns `None` if the folder is missing or unreadable. Its content has that error.
    fn read(path: &Path) -> Option<Self> {
        let metadata = path.metadata().ok()?;
        Some(Self { device: metadata.dev(), inode: metadata.ino(), created: metadata.created().ok() })
    }
}

/// Returns whether a folder has none of the operator's files. A new volume has `lost+found`, and a clone
/// begins with `.git`.
fn is_empty(folder: &Path) -> bool {
    // An unreadable folder keeps its policies for that reason, and has its own warning.
    let Ok(entries) = folder.read_dir() else { return false };
    let mut names = entries.flatten().map(|entry| entry.file_name());
    names.all(|name| name.as_encoded_bytes().starts_with(b".") || name == "lost+found")
}
