//! Reads files and directories that a node need not have. A missing one is no error.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Returns the text of a file without white space at its end. Bytes that are not UTF-8 are replaced.
pub(crate) fn read(path: &Path) -> io::Result<Option<String>> {
    let bytes = if_exists(path, fs::read(path))?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).trim_end().to_owned()))
}

/// Reads a file that contains one decimal number, as many kernel settings do.
pub(crate) fn read_number(path: &Path) -> io::Result<Option<i64>> {
    let Some(text) = read(path)? else { return Ok(None) };
    match i64::from_str(&text) {
        Ok(number) => Ok(Some(number)),
        Err(error) => Err(with_path(path, &io::Error::new(ErrorKind::InvalidData, error))),
    }
}

/// Returns the paths of a directory's entries, in no particular order.
pub(crate) fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(entries) = if_exists(directory, fs::read_dir(directory))? else { return Ok(Vec::new()) };
    let mut paths = Vec::new();
    for entry in entries {
        paths.push(entry.map_err(|error| with_path(directory, &error))?.path());
    }
    Ok(paths)
}

/// Returns `None` if an access to `path` has failed because it does not exist. Adds the path to other errors.
pub(crate) fn if_exists<T>(path: &Path, access: io::Result<T>) -> io::Result<Option<T>> {
    match access {
        Ok(value) => Ok(Some(value)),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(with_path(path, &error)),
    }
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_file_is_no_error_but_an_unreadable_one_is() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("setting");
        assert_eq!(read(&path).unwrap(), None);
        assert!(entries(&path).unwrap().is_empty());

        fs::create_dir(&path).unwrap();
        let error = read(&path).unwrap_err().to_string();
        assert!(error.contains("setting"), "{error}");
    }
}
