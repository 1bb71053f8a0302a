//! Reads and writes the files of attachments: one JSON document each, in a directory of their own.
//!
//! Listing them also updates the warning about unreadable files in the status.

use std::fs::DirBuilder;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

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

/// The directory with the files of attachments.
#[derive(Debug, Clone)]
pub struct AttachmentFiles {
    dir: PathBuf,
    notes: Notes,
}

impl AttachmentFiles {
    /// Locates the files below `data_dir`, without accessing the disk.
    pub fn new(data_dir: &Path) -> Self {
        Self { dir: data_dir.join(DIRECTORY), notes: Notes::default() }
    }

    /// Makes the status warn while the directory, or a file in it, cannot be read.
    pub(crate) fn reporting_to(self, notes: &Notes) -> Self {
        Self { notes: notes.clone(), ..self }
    }

    /// Writes an attachment. It is on the disk when the method returns, unless it is only a description: no
    /// container survives a power failure.
    pub fn put(&self, attachment: &Attachment) -> Result<(), FileError> {
        self.write(attachment).map_err(|error| FileError::Write { key: attachment.key.clone(), error })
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
    /// An unreadable file is logged and counts as missing. It must not block DEL, which can find the veth
    /// pair without it.
    pub(crate) fn get(&self, key: &AttachmentKey) -> Option<Attachment> {
        match read(&self.path(key)) {
            Ok(found) => found.filter(|attachment| attachment.key == *key),
            Err(error) => {
                tracing::warn!("{error}");
                None
            }
        }
    }

    /// Removes the file of an attachment, if there is one.
    pub(crate) fn remove(&self, key: &AttachmentKey) -> Result<(), FileError> {
        let removed = weave_files::remove(&self.path(key));
        removed.map_err(|error| FileError::Remove { key: key.clone(), error })
    }

    /// Like [`Self::try_list`], but returns no attachments after an error, which becomes a warning. This is
    /// for work that also concerns the pods in the store: they need no file, and must keep their network.
    pub fn list(&self) -> Vec<Attachment> {
        self.try_list().unwrap_or_default()
    }

    /// Returns all attachments that have a readable file. Sets or ends the warning about the others.
    ///
    /// # Errors
    /// Returns an error if the directory exists and cannot be read.
    pub(crate) fn try_list(&self) -> Result<Vec<Attachment>, FileError> {
        match self.read_directory() {
            Ok(Contents { attachments, unreadable }) => {
                self.notes.set(ProblemKind::UnreadAttachments, unread_warning(&unreadable));
                Ok(attachments)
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
                Ok(Some(attachment)) => contents.attachments.push(attachment),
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
    attachments: Vec<Attachment>,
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
        let notes = Notes::default();
        let files = AttachmentFiles::new(data_dir.path()).reporting_to(&notes);

        // Permissions do not stop root, but a file in the directory's place does.
        std::fs::create_dir_all(files.dir.parent().unwrap()).unwrap();
        std::fs::write(&files.dir, "").unwrap();
        assert!(files.list().is_empty());
        assert!(notes.has(ProblemKind::UnreadAttachments));
        assert!(matches!(files.try_list(), Err(FileError::List { .. })));

        std::fs::remove_file(&files.dir).unwrap();
        assert!(files.try_list().unwrap().is_empty(), "a missing directory is empty");
        assert!(!notes.has(ProblemKind::UnreadAttachments));
    }

    #[test]
    fn damaged_file_is_a_warning_until_it_is_removed() {
        let data_dir = tempfile::tempdir().unwrap();
        let notes = Notes::default();
        let files = AttachmentFiles::new(data_dir.path()).reporting_to(&notes);
        std::fs::create_dir_all(&files.dir).unwrap();
        let damaged = files.dir.join("container");

        std::fs::write(&damaged, "{").unwrap();
        assert!(files.try_list().unwrap().is_empty());
        assert!(notes.has(ProblemKind::UnreadAttachments));

        std::fs::remove_file(&damaged).unwrap();
        assert!(files.try_list().unwrap().is_empty());
        assert!(!notes.has(ProblemKind::UnreadAttachments));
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
