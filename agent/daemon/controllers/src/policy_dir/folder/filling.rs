//! Tells a folder that the operator has emptied from a new one whose files are still to come, such as a mount
//! point. Only the first removes policies.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::SystemTime;

/// Tracks whether the folder at a path has ever had files.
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

    /// Looks at the folder that is at `path` now.
    pub(super) fn update(&mut self, path: &Path) {
        if let Err(error) = self.try_update(path) {
            // A missing or unreadable folder keeps its policies anyway, and its reader warns of it.
            tracing::debug!(folder = %path.display(), %error, "cannot check whether the folder is empty");
            self.awaits_files = false;
            // A later folder at the path is a new one, even if it gets the same inode.
            if error.kind() == io::ErrorKind::NotFound {
                self.last_filled = None;
            }
        }
    }

    fn try_update(&mut self, path: &Path) -> io::Result<()> {
        let id = Some(FolderId::read(path)?);
        if has_files(path)? {
            self.awaits_files = false;
            self.last_filled = id;
        } else {
            self.awaits_files = id != self.last_filled;
        }
        Ok(())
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
    /// A new folder can get the inode of a deleted one. `None` if the file system does not record the time.
    created: Option<SystemTime>,
}

impl FolderId {
    fn read(path: &Path) -> io::Result<Self> {
        let metadata = path.metadata()?;
        Ok(Self { device: metadata.dev(), inode: metadata.ino(), created: metadata.created().ok() })
    }
}

/// Returns whether a folder has any of the operator's files. A new volume has `lost+found`, and a clone
/// begins with `.git`.
fn has_files(folder: &Path) -> io::Result<bool> {
    for entry in folder.read_dir()? {
        let name = entry?.file_name();
        if !name.as_encoded_bytes().starts_with(b".") && name != "lost+found" {
            return Ok(true);
        }
    }
    Ok(false)
}
