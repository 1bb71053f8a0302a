//! Keeps the files that are next to the store in the data directory. They remain when the agent restarts as a
//! new peer.
//!
//! Each file is an entry of one table, and [`DataFile`] treats all alike. A missing file is no error. A write
//! replaces the file in one step, and only its owner can read it. An error names the content and the path.
//! Failed writes and unreadable files also become warnings in the status, as the file's entry specifies.
//! The module that uses a file decides what is in it, and when to write it.

mod cleanup;
mod kinds;

use std::fs::{self, DirBuilder, File};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use weave_reporting::notes::{Notes, ProblemKind};

pub use self::cleanup::{own_entries, remove_temporary_files};
pub use self::kinds::*;

/// Only the agent's user may read the files, because some hold secrets.
const FILE_MODE: u32 = 0o600;
const FOLDER_MODE: u32 = 0o700;
/// How long the status names an unreadable file that needs nothing from the operator.
const DAMAGE_WARNING_LIFETIME: Duration = Duration::from_secs(3600);

impl FileKind {
    /// Returns this file in a data directory. Its warnings are only logged, unless the caller adds
    /// [`DataFile::reporting_to`].
    pub fn at(&'static self, data_dir: &Path) -> DataFile {
        DataFile { kind: self, path: data_dir.join(self.name), notes: Notes::default() }
    }
}

/// A file in the data directory.
#[derive(Debug, Clone)]
pub struct DataFile {
    kind: &'static FileKind,
    path: PathBuf,
    notes: Notes,
}

impl DataFile {
    /// Makes the status show this file's warnings.
    #[must_use]
    pub fn reporting_to(self, notes: &Notes) -> Self {
        Self { notes: notes.clone(), ..self }
    }

    /// Returns the path, including the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns whether the file exists, even if it is damaged.
    pub fn exists(&self) -> bool {
        self.path.exists()
    }

    /// Returns the parsed content, or `None` if there is no file. Changes nothing.
    ///
    /// # Errors
    /// Returns an error if the file is unreadable, is damaged, or has the format of another version.
    pub fn read<T>(&self, parse: impl FnOnce(BufReader<File>) -> io::Result<T>) -> io::Result<Option<T>> {
        match self.open().and_then(parse) {
            Ok(content) => Ok(Some(content)),
            Err(error) if is_missing(&error) => Ok(None),
            Err(error) => Err(self.describe("read", &error)),
        }
    }

    /// Opens the file, and checks and skips its header.
    fn open(&self) -> io::Result<BufReader<File>> {
        let mut reader = BufReader::new(File::open(&self.path)?);
        let mut header = Vec::new();
        reader.by_ref().take(self.kind.header.len() as u64).read_to_end(&mut header)?;
        if header != self.kind.header.as_bytes() {
            return Err(io::Error::other("it is damaged, or has the format of another version"));
        }
        Ok(reader)
    }

    /// Like [`Self::read`], for a file without which the agent can run. Passes an error to
    /// [`Self::handle_damage`].
    pub fn load<T>(&self, parse: impl FnOnce(BufReader<File>) -> io::Result<T>) -> Option<T> {
        match self.read(parse) {
            Ok(content) => content,
            Err(error) => {
                self.handle_damage(&error);
                None
            }
        }
    }

    /// Shows an error of [`Self::read`] in the status. Renames the file if its content has no other source.
    pub fn handle_damage(&self, error: &io::Error) {
        let kept = match self.damaged_path() {
            Some(new) => match weave_files::rename(&self.path, &new) {
                Ok(()) => format!(" (the file is kept as {})", new.display()),
                Err(error) => format!(" (renaming the file failed: {error})"),
            },
            None => String::new(),
        };
        self.notes.append(self.kind.unread, format!("{error}{kept}; {}", self.kind.loss));
    }

    /// Replaces the file with what `encode` writes, and returns its length in bytes. Sets or ends the warning
    /// of a failed write.
    ///
    /// # Errors
    /// Returns an error if `encode` fails or the disk cannot be written. The old file is unchanged then.
    pub fn write_with(
        &self,
        encode: impl FnOnce(&mut BufWriter<&mut File>) -> io::Result<()>,
    ) -> io::Result<u64> {
        let written = self.replace(encode).map_err(|error| self.describe("save", &error));
        self.update_write_warning(written.as_ref().err());
        written
    }

    /// Replaces the file with the header and with what `encode` writes. Returns its length in bytes.
    fn replace(&self, encode: impl FnOnce(&mut BufWriter<&mut File>) -> io::Result<()>) -> io::Result<u64> {
        self.create_folder()?;
        let mut length = 0;
        weave_files::replace_with(&self.path, FILE_MODE, |file| {
            let mut writer = BufWriter::new(file);
            writer.write_all(self.kind.header.as_bytes())?;
            encode(&mut writer)?;
            length = writer.into_inner()?.stream_position()?;
            Ok(())
        })?;
        Ok(length)
    }

    /// Like [`Self::write_with`], for content that is in memory.
    pub fn write(&self, content: impl AsRef<[u8]>) -> io::Result<()> {
        self.write_with(|writer| writer.write_all(content.as_ref())).map(drop)
    }

    /// Like [`Self::write_with`], for JSON. The text is never in memory as a whole.
    pub fn write_json(&self, content: &impl Serialize) -> io::Result<u64> {
        self.write_with(|writer| Ok(serde_json::to_writer(writer, content)?))
    }

    /// Like [`Self::write_json`], but encodes the text in memory, and lets another thread wait for the disk.
    pub async fn write_json_async(&self, content: &(impl Serialize + Sync)) -> io::Result<u64> {
        let file = self.clone();
        // An error of encoding is raised inside `write_with`, which reports it like any failed write.
        let text = serde_json::to_vec(content);
        tokio::task::spawn_blocking(move || file.write_with(|writer| writer.write_all(&text?))).await?
    }

    /// Adds to a file that has no header, and does not wait for the disk. After an error, a part may have
    /// been added.
    pub fn append(&self, content: &[u8]) -> io::Result<()> {
        let file = File::options().create(true).append(true).mode(FILE_MODE).open(&self.path);
        let written = file.and_then(|mut file| file.write_all(content));
        let written = written.map_err(|error| self.describe("save", &error));
        self.update_write_warning(written.as_ref().err());
        written
    }

    /// Removes the file if it exists, and its folder if it has its own.
    pub fn remove(&self) -> io::Result<()> {
        let removed = match self.own_folder() {
            Some(folder) if folder.exists() => fs::remove_dir_all(folder),
            None if self.exists() => weave_files::remove(&self.path),
            // A read-only disk refuses to remove even a missing file.
            Some(_) | None => Ok(()),
        };
        removed.map_err(|error| self.describe("remove", &error))
    }

    /// Returns the file's subdirectory of the data directory, if it has one. No other file uses it.
    fn own_folder(&self) -> Option<&Path> {
        if self.kind.name.contains('/') { self.path.parent() } else { None }
    }

    fn create_folder(&self) -> io::Result<()> {
        if let Some(folder) = self.own_folder()
            && !folder.is_dir()
        {
            DirBuilder::new().mode(FOLDER_MODE).create(folder)?;
        }
        Ok(())
    }

    fn damaged_path(&self) -> Option<PathBuf> {
        self.kind.damaged_name.map(|name| self.path.with_file_name(name))
    }

    /// Shows the error of the last write in the status, or ends that warning after a success.
    fn update_write_warning(&self, error: Option<&io::Error>) {
        let Some(problem) = self.kind.unsaved else { return };
        let warning = error
            .map(|error| format!("{error}; free or repair the disk, or a restart loses the latest changes"));
        self.notes.set(problem, warning);
    }

    fn describe(&self, action: &str, error: &io::Error) -> io::Error {
        let content = self.kind.content;
        let path = self.path.display();
        io::Error::new(error.kind(), format!("cannot {action} {content} in {path}: {error}"))
    }
}

/// Parses JSON, for [`DataFile::read`] and [`DataFile::load`].
pub fn json<T: DeserializeOwned>(reader: BufReader<File>) -> io::Result<T> {
    Ok(serde_json::from_reader(reader)?)
}

/// Waits, and then ends the warnings of the files that were unreadable at the start. That of lost DNS names
/// stays.
pub async fn expire_damage_warnings(notes: Notes) {
    tokio::time::sleep(DAMAGE_WARNING_LIFETIME).await;
    notes.set(ProblemKind::DamagedFiles, None);
    notes.set(ProblemKind::UnreadFlowLog, None);
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

#[cfg(test)]
mod tests;
