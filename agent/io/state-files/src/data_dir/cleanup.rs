//! Finds what weave has left in a data directory, and removes temporary files.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use weave_proto::local::cni::PENDING_DELS;

use super::is_missing;
use super::kinds::ALL;

/// Returns the files and folders that weave may have created in a data directory, except those of the store.
///
/// # Errors
/// Returns an error if the directory exists and cannot be listed.
pub fn own_entries(data_dir: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let mut entries = BTreeSet::from_iter(files_with_prefix(data_dir, weave_files::TEMPORARY_PREFIX)?);
    // The attachments of pods are in the same folder as the pending DELs.
    entries.insert(data_dir.join(first_component(PENDING_DELS)));
    for kind in ALL {
        entries.insert(data_dir.join(first_component(kind.name)));
        if let Some(damaged) = kind.at(data_dir).damaged_path()
            && damaged.parent() == Some(data_dir)
        {
            entries.insert(damaged);
        }
    }
    Ok(entries)
}

fn first_component(path: &str) -> &str {
    path.split_once('/').map_or(path, |(first, _)| first)
}

/// Removes the temporary files of writes that a crash has interrupted. The caller must have locked the data
/// directory.
///
/// # Errors
/// Returns the first error of listing a folder or removing a file. The other files are still removed.
pub fn remove_temporary_files(data_dir: &Path) -> io::Result<()> {
    let mut result = remove_files_with_prefix(data_dir, weave_files::TEMPORARY_PREFIX);
    for kind in ALL {
        if let Some(folder) = kind.at(data_dir).own_folder() {
            let removed = remove_files_with_prefix(folder, weave_files::TEMPORARY_PREFIX);
            result = result.and(removed);
        }
    }
    result
}

/// Tries to remove each file whose name begins with `prefix`. Returns the first error.
fn remove_files_with_prefix(folder: &Path, prefix: &str) -> io::Result<()> {
    let mut result = Ok(());
    for path in files_with_prefix(folder, prefix)? {
        let removed = fs::remove_file(path);
        result = result.and(removed);
    }
    result
}

/// Returns the files whose names begin with `prefix`. A missing folder has none.
pub(super) fn files_with_prefix(folder: &Path, prefix: &str) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(error) if is_missing(&error) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(prefix) {
            files.push(entry.path());
        }
    }
    Ok(files)
}
