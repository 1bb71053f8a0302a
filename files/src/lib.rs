//! Replaces and removes files in one step that survives a crash.
//!
//! Other programs read some of the files while the agent or the CNI shim writes them: container runtimes, or
//! an agent that has just started. So a new file is created under a temporary name in the same directory, and
//! then renamed. A reader finds the old file or the new one, never a part.
//!
//! After a power failure the same holds: the content is on the disk before the rename, and the rename before
//! the function returns. The exception is [`replace_without_sync`].
//!
//! Syncing the directory is the last step. If only that fails, the function returns an error although readers
//! already see the change.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::Path;

use tempfile::{Builder, NamedTempFile};

/// How the name of a regular file begins while it is written. A crash can leave such a file behind.
pub const TEMPORARY_PREFIX: &str = ".weave-tmp";

/// Only the owner may use a socket, or a file that is still being written.
const PRIVATE_MODE: u32 = 0o600;

/// Writes a file, or replaces it. Its permissions are `mode`, regardless of the umask.
///
/// # Errors
/// Returns an error if the directory does not exist, or cannot be written to or synced.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    replace_with(path, mode, |file| file.write_all(content))
}

/// Like [`replace`], for content that is too large to keep in memory. `write` writes it to the new file.
///
/// # Errors
/// Returns an error if `write` fails, which leaves the old file unchanged. Otherwise as [`replace`].
pub fn replace_with(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let file = write_temporary(path, mode, write)?;
    file.as_file().sync_all()?;
    persist(file, path).map(drop)
}

/// Like [`replace`], for content that a reboot makes useless. It does not wait for the disk, so a power
/// failure can leave the file empty.
///
/// # Errors
/// Returns an error if the directory does not exist or cannot be written to. Then the old file is unchanged.
pub fn replace_without_sync(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    write_temporary(path, mode, |file| file.write_all(content))?.persist(path)?;
    Ok(())
}

fn write_temporary(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<NamedTempFile> {
    // `tempfile_in` would put the random name into its error. Each attempt would then look like a new
    // problem.
    let create =
        |temporary: &Path| File::options().write(true).create_new(true).mode(PRIVATE_MODE).open(temporary);
    let mut file = Builder::new().prefix(TEMPORARY_PREFIX).make_in(directory(path), create)?;
    write(file.as_file_mut())?;
    file.as_file().set_permissions(Permissions::from_mode(mode))?;
    Ok(file)
}

/// Creates a symbolic link to `target`, or replaces the file at `path` with it.
///
/// # Errors
/// Returns an error if the directory does not exist or cannot be written to.
pub fn replace_with_link(path: &Path, target: &Path) -> io::Result<()> {
    let create = |temporary: &Path| std::os::unix::fs::symlink(target, temporary);
    persist(Builder::new().make_in(directory(path), create)?, path)
}

/// Listens on a unix socket at `path`, and replaces the socket of an earlier process.
///
/// The socket is restricted to the user of this process before it appears at `path`. Until then it has a
/// random name, and the permissions that the umask allows.
///
/// # Errors
/// Returns an error if the directory does not exist or cannot be written to.
pub fn listen(path: &Path) -> io::Result<UnixListener> {
    let socket = Builder::new().make_in(directory(path), |temporary| UnixListener::bind(temporary))?;
    fs::set_permissions(socket.path(), Permissions::from_mode(PRIVATE_MODE))?;
    persist(socket, path)
}

/// Renames a file within its directory, or replaces another file with it.
///
/// # Errors
/// Returns an error if the file does not exist, or the directory cannot be written to.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_directory_of(to)
}

/// Removes a file. Returns without an error if it does not exist.
///
/// # Errors
/// Returns an error if the directory cannot be written to.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Ok(()) => sync_directory_of(path),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Renames a temporary file to `path` and waits for the disk. Returns its open file or socket.
fn persist<T>(temporary: NamedTempFile<T>, path: &Path) -> io::Result<T> {
    let object = temporary.persist(path)?;
    sync_directory_of(path)?;
    Ok(object)
}

fn sync_directory_of(path: &Path) -> io::Result<()> {
    File::open(directory(path))?.sync_all()
}

/// Returns the directory that contains `path`. The parent of a bare file name is empty, and cannot be opened.
fn directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn replaced_file_has_new_content_and_mode_and_nothing_else_remains() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace(&path, b"old", 0o600).unwrap();
        let reader = File::open(&path).unwrap();
        replace(&path, b"new", 0o755).unwrap();
        assert_eq!((fs::read(&path).unwrap(), mode(&path)), (b"new".to_vec(), 0o755));
        assert_eq!(io::read_to_string(reader).unwrap(), "old", "a reader keeps the old file");
        replace_with_link(&path, Path::new("other")).unwrap();
        assert_eq!(fs::read_link(&path).unwrap(), Path::new("other"));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn failed_replacement_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("directory");
        fs::create_dir_all(path.join("not-empty")).unwrap();
        replace(&path, b"new", 0o600).unwrap_err();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn new_socket_replaces_the_old_one_and_is_private() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let _old = listen(&path).unwrap();
        let new = listen(&path).unwrap();
        std::os::unix::net::UnixStream::connect(&path).unwrap();
        new.set_nonblocking(true).unwrap();
        new.accept().unwrap();
        assert_eq!(mode(&path), 0o600);
    }

    #[test]
    fn removing_a_missing_file_succeeds() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        replace(&path, b"", 0o600).unwrap();
        remove(&path).unwrap();
        remove(&path).unwrap();
        assert!(!path.exists());
    }
}
