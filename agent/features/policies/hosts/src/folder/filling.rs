//! Tells a folder that the operator has emptied from a new one whose policies are still to come, such as a mount
//! point or an unfinished checkout. Only the first removes policies.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::SystemTime;

/// Tracks whether the folder at a path has ever had policies.
#[derive(Default)]
pub(super) struct Filling {
    /// The last folder at the path in which this run has seen a policy.
    last_filled: Option<FolderId>,
    awaits_policies: bool,
}

impl Filling {
    /// Looks at the folder that is at `path` now. `has_policies` is the result of reading it.
    pub(super) fn update(&mut self, path: &Path, has_policies: bool) {
        match FolderId::read(path) {
            Ok(id) if has_policies => *self = Self { last_filled: Some(id), awaits_policies: false },
            Ok(id) => self.awaits_policies = Some(id) != self.last_filled,
            Err(error) => {
                // A missing or unreadable folder keeps its policies anyway, and its reader warns of it.
                tracing::debug!(folder = %path.display(), %error, "cannot identify the folder");
                self.awaits_policies = false;
                // A later folder at the path is a new one, even if it gets the same inode.
                if error.kind() == io::ErrorKind::NotFound {
                    self.last_filled = None;
                }
            }
        }
    }

    /// Returns whether the folder has no policy, and is another one than the last that had any.
    pub(super) const fn awaits_policies(&self) -> bool {
        self.awaits_policies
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
