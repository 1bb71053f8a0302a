//! Lists a directory that has one file per attachment.

use std::io;
use std::path::{Path, PathBuf};

/// Returns the files of a directory, sorted by name. Leaves out those whose names start with a dot: they are
/// still being written, or were set aside as invalid.
pub(crate) fn complete_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        if !entry.file_name().as_encoded_bytes().starts_with(b".") {
            paths.push(entry.path());
        }
    }
    paths.sort();
    Ok(paths)
}
