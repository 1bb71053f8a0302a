//! Reads and writes the files of attachments: one JSON document each, in a directory of their own.
//!
//! Only the agent writes them, so it reads them once, and keeps them in memory. While a file or the directory is
//! unreadable, the status warns, and each listing reads them again.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use weave_os::changes::{ChangeFeed, ChangedKeys};
use weave_os::sync::lock;
use weave_proto::local::cni::{AttachmentKey, CniError, ErrorCode, PendingDel};
use weave_reporting::notes::{Notes, ProblemKind};

use super::Attachment;
use crate::directory::complete_files;

/// The place of the files in the data directory. Released versions have written there, so the name must stay.
const DIRECTORY: &str = "cni/records";

// Only root may use the data directory.
const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// Limits the files that one warning names. A failing disk can make hundreds unreadable.
const MAX_NAMED_FILES: usize = 5;

/// Why the files of attachments cannot be used.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum FileError {
    #[error("cannot write the file of {key}: {error}")]
    Write { key: AttachmentKey, error: io::Error },
    #[error("cannot remove the file of {key}: {error}")]
    Remove { key: AttachmentKey, error: io::Error },
    #[error("cannot list the files of attachments in {}: {error}", dir.display())]
    List { dir: PathBuf, error: io::Error },
    #[error("cannot read the file of an attachment, {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
}

impl From<FileError> for CniError {
    fn from(error: FileError) -> Self {
        Self::new(ErrorCode::Io, error.to_string())
    }
}

/// The attachments by their keys.
pub(super) type Attachments = BTreeMap<AttachmentKey, Arc<Attachment>>;

/// The directory with the files of attachments. Its clones share what they have read and written.
#[derive(Debug, Clone)]
pub struct AttachmentFiles {
    dir: PathBuf,
    notes: Notes,
    memory: Arc<Mutex<Memory>>,
    changes: ChangeFeed<AttachmentKey>,
}

#[derive(Debug, Default)]
struct Memory {
    attachments: Attachments,
    /// Whether the directory was read at all.
    is_read: bool,
    /// Whether the last reading has had no error.
    is_complete: bool,
}

impl AttachmentFiles {
    /// Locates the files below `data_dir`, without accessing the disk.
    pub fn new(data_dir: &Path) -> Self {
        Self {
            dir: data_dir.join(DIRECTORY),
            notes: Notes::default(),
            memory: Arc::default(),
            changes: ChangeFeed::default(),
        }
    }

    /// Makes the status warn while the directory, or a file in it, cannot be read.
    #[must_use]
    pub fn reporting_to(self, notes: &Notes) -> Self {
        Self { notes: notes.clone(), ..self }
    }

    /// Returns a reader of the keys whose attachments change from now on.
    pub fn changes(&self) -> ChangedKeys<AttachmentKey> {
        self.changes.subscribe()
    }

    /// Writes an attachment. It is on the disk when the method returns, unless it is only a description: no
    /// container survives a power failure.
    pub fn put(&self, attachment: &Attachment) -> Result<(), FileError> {
        self.write(attachment).map_err(|error| FileError::Write { key: attachment.key.clone(), error })?;
        self.remember(attachment.clone());
        Ok(())
    }

    /// Ends the host ports of an attachment. Returns whether it had any.
    ///
    /// This succeeds on a full disk, which the operator may be freeing by removing the container. The file then keeps
    /// the ports until its removal, which follows and needs no space.
    pub(crate) fn remove_host_ports(&self, key: &AttachmentKey) -> Result<bool, FileError> {
        let Some(old) = self.get(key).filter(|old| old.host_ports.is_some()) else { return Ok(false) };
        let attachment = Attachment { host_ports: None, ..old };
        match self.write(&attachment) {
            Err(error) if !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                return Err(FileError::Write { key: key.clone(), error });
            }
            Ok(()) | Err(_) => self.remember(attachment),
        }
        Ok(true)
    }

    /// Keeps an attachment until the agent stops.
    pub(crate) fn remember(&self, attachment: Attachment) {
        let key = attachment.key.clone();
        self.memory().attachments.insert(key.clone(), Arc::new(attachment));
        self.changes.mark(&key);
    }

    fn write(&self, attachment: &Attachment) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(DIR_MODE).create(&self.dir)?;
        let mut document = serde_json::to_vec(attachment)?;
        document.push(b'\n');
        let path = self.path(&attachment.key);
        if attachment.is_only_description() {
            weave_files::replace_without_sync(&path, &document, FILE_MODE)
        } else {
            weave_files::replace(&path, &document, FILE_MODE)
        }
    }

    /// Returns an attachment, or `None` if it has no file.
    ///
    /// An unreadable file counts as missing. It must not block DEL, which can find the veth
    /// pair without it.
    pub(crate) fn get(&self, key: &AttachmentKey) -> Option<Attachment> {
        self.inspect(|all| all.get(key).map(|attachment| Attachment::clone(attachment)))
    }

    /// Calls `read` with the attachments that have a readable file. Copies none.
    pub(super) fn inspect<T>(&self, read: impl FnOnce(&Attachments) -> T) -> T {
        read(&self.memory().attachments)
    }

    /// Removes the file of an attachment, if there is one.
    pub(crate) fn remove(&self, key: &AttachmentKey) -> Result<(), FileError> {
        let removed = weave_files::remove(&self.path(key));
        removed.map_err(|error| FileError::Remove { key: key.clone(), error })?;
        let mut memory = self.memory();
        memory.attachments.remove(key);
        self.changes.mark(key);
        // This may have been the unreadable file. The status shows an error.
        drop(self.complete(&mut memory));
        Ok(())
    }

    /// Like [`Self::try_list`], but returns no attachments after an error, which becomes a warning. This is
    /// for work that also concerns the pods in the store: they need no file, and must keep their network.
    pub fn list(&self) -> Vec<Arc<Attachment>> {
        self.try_list().unwrap_or_default()
    }

    /// Returns all attachments that have a readable file. Sets or ends the warning about the others.
    ///
    /// # Errors
    /// Returns an error if the directory exists and cannot be read.
    pub(crate) fn try_list(&self) -> Result<Vec<Arc<Attachment>>, FileError> {
        let mut memory = lock(&self.memory);
        self.complete(&mut memory)?;
        Ok(memory.attachments.values().cloned().collect())
    }

    /// Returns the memory. The first call reads the files.
    fn memory(&self) -> MutexGuard<'_, Memory> {
        let mut memory = lock(&self.memory);
        if !memory.is_read {
            // The status shows an error.
            drop(self.complete(&mut memory));
        }
        memory
    }

    /// Reads the files, unless the memory has them all.
    fn complete(&self, memory: &mut Memory) -> Result<(), FileError> {
        if memory.is_complete {
            return Ok(());
        }
        memory.is_read = true;
        match self.read_directory() {
            Ok(Contents { attachments, unreadable }) => {
                self.notes.set(ProblemKind::UnreadAttachments, unread_warning(&unreadable));
                memory.is_complete = unreadable.is_empty();
                // Only the agent writes the files, so none is newer than the memory.
                for (key, attachment) in attachments {
                    memory.attachments.entry(key).or_insert_with_key(|key| {
                        self.changes.mark(key);
                        attachment
                    });
                }
                Ok(())
            }
            Err(error) => {
                let warning = format!(
                    "{error}; containers may lose their labels or their network until that is repaired"
                );
                self.notes.set(ProblemKind::UnreadAttachments, Some(warning));
                Err(error)
            }
        }
    }

    fn read_directory(&self) -> Result<Contents, FileError> {
        let paths = match complete_files(&self.dir) {
            Ok(paths) => paths,
            // The first write creates the directory.
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(FileError::List { dir: self.dir.clone(), error }),
        };

        let mut contents = Contents::default();
        for path in paths {
            match read(&path) {
                Ok(Some(attachment)) => {
                    _ = contents.attachments.insert(attachment.key.clone(), Arc::new(attachment))
                }
                Ok(None) => {}
                Err(error) => contents.unreadable.push(error),
            }
        }
        Ok(contents)
    }

    /// The files of attachments and of pending DELs are named alike, in different directories.
    fn path(&self, key: &AttachmentKey) -> PathBuf {
        self.dir.join(PendingDel::file_name(key))
    }
}

/// What the directory has.
#[derive(Default)]
struct Contents {
    attachments: Attachments,
    /// The error of each file that cannot be read.
    unreadable: Vec<FileError>,
}

/// Returns the warning about unreadable files. `None` if there are no `errors`.
fn unread_warning(errors: &[FileError]) -> Option<String> {
    let fix = "restart its container, or remove the file if the container is gone";
    match errors {
        [] => None,
        [error] => Some(format!("{error}; {fix}")),
        _ => {
            let named: Vec<_> = errors.iter().take(MAX_NAMED_FILES).map(ToString::to_string).collect();
            Some(format!("{}; for each of the {} unreadable files, {fix}", named.join("; "), errors.len()))
        }
    }
}

/// Reads an attachment. `None` if its file is missing or empty.
fn read(path: &Path) -> Result<Option<Attachment>, FileError> {
    match std::fs::read(path).and_then(|bytes| parse(&bytes)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map_err(|error| FileError::Read { path: path.to_owned(), error }),
    }
}

fn parse(bytes: &[u8]) -> io::Result<Option<Attachment>> {
    // A power failure can leave a description empty. Its file is removed with the container's address.
    if bytes.is_empty() {
        return Ok(None);
    }
    Ok(Some(serde_json::from_slice(bytes)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_directory_is_an_error_and_a_warning_until_repaired() {
        let data_dir = tempfile::tempdir().unwrap();
        let (notes, shown) = Notes::with_reader();
        let files = AttachmentFiles::new(data_dir.path()).reporting_to(&notes);

        // Permissions do not stop root, but a file in the directory's place does.
        std::fs::create_dir_all(files.dir.parent().unwrap()).unwrap();
        std::fs::write(&files.dir, "").unwrap();
        assert!(files.list().is_empty());
        assert!(shown.borrow().contains_key(&ProblemKind::UnreadAttachments));
        assert!(matches!(files.try_list(), Err(FileError::List { .. })));

        std::fs::remove_file(&files.dir).unwrap();
        assert!(files.try_list().unwrap().is_empty(), "a missing directory is empty");
        assert!(!shown.borrow().contains_key(&ProblemKind::UnreadAttachments));
    }

    #[test]
    fn damaged_file_is_a_warning_until_it_is_removed() {
        let data_dir = tempfile::tempdir().unwrap();
        let (notes, shown) = Notes::with_reader();
        let files = AttachmentFiles::new(data_dir.path()).reporting_to(&notes);
        std::fs::create_dir_all(&files.dir).unwrap();
        let damaged = files.dir.join("container");

        std::fs::write(&damaged, "{").unwrap();
        assert!(files.try_list().unwrap().is_empty());
        assert!(shown.borrow().contains_key(&ProblemKind::UnreadAttachments));

        std::fs::remove_file(&damaged).unwrap();
        assert!(files.try_list().unwrap().is_empty());
        assert!(!shown.borrow().contains_key(&ProblemKind::UnreadAttachments));
    }

    #[test]
    fn files_are_read_once_and_changes_are_marked() {
        let data_dir = tempfile::tempdir().unwrap();
        let attachment = |container: &str| {
            let key = AttachmentKey { container: container.to_owned(), interface: "eth0".to_owned() };
            let begun = weave_proto::local::cni::BootTime { boot: "b".to_owned(), nanoseconds: 1 };
            Attachment::new(key, begun, crate::attachments::AttachmentKind::DescriptionOnly)
        };
        let [old, new] = ["old", "new"].map(attachment);
        AttachmentFiles::new(data_dir.path()).put(&old).unwrap();

        let files = AttachmentFiles::new(data_dir.path());
        assert_eq!(files.list().len(), 1);
        let changes = files.changes();
        std::fs::write(files.path(&old.key), "{").unwrap();
        files.put(&new).unwrap();
        assert_eq!(files.list().len(), 2, "the damaged file is not read again");
        assert_eq!(changes.take(), [new.key.clone()].into());

        files.remove(&old.key).unwrap();
        assert!(files.get(&old.key).is_none());
        assert_eq!(changes.take(), [old.key].into());
        assert_eq!(AttachmentFiles::new(data_dir.path()).list()[0].key, new.key);
    }

    #[test]
    fn warning_names_the_first_files_and_counts_all() {
        let errors = ["/a", "/b", "/c", "/d", "/e", "/f"]
            .map(|path| FileError::Read { path: path.into(), error: ErrorKind::InvalidData.into() });
        let warning = unread_warning(&errors).unwrap();
        assert!(warning.contains("/a") && warning.contains("/e") && !warning.contains("/f"), "{warning}");
        assert!(warning.contains("the 6 unreadable files"), "{warning}");
    }

    #[test]
    fn truncated_file_is_an_error_unless_it_is_empty() {
        assert!(parse(b"").unwrap().is_none());
        assert_eq!(parse(br#"{"key":"#).unwrap_err().kind(), ErrorKind::UnexpectedEof);
    }
}
