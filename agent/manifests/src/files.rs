//! Finds the files with manifests, and decides which of them count.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::Value;
use weave_os::text::{self, BOM, MAX_SETTINGS_MIB, trim};

use super::no_break_space;
use super::yaml::{ParseError, parse};

/// Maximum size of a file in MiB. `kubectl get -o yaml` prints about 10 KiB per pod.
pub(super) const MAX_FILE_MIB: usize = 128;
/// The endings that people, editors and package managers give to copies of a file.
const BACKUP_EXTENSIONS: [&str; 8] = ["backup", "bak", "dpkg-old", "old", "orig", "rpmsave", "save", "tmp"];

/// The reason why a file without documents is skipped.
pub(super) const EMPTY: &str = "a file that is empty, or has only comments";
/// The reason why a kustomization is skipped.
pub(super) const KUSTOMIZATION: &str = "a kustomization, whose namespace, labels and patches do not apply: check the output of `kubectl kustomize` instead";

/// A file that was given, or found in a folder.
pub(super) enum FoundFile {
    /// A file in YAML or JSON.
    Text {
        documents: Result<Vec<Value>, ParseError>,
        /// The first line with a misplaced no-break space.
        no_break_line: Option<usize>,
    },
    /// A file in which the operator has commented out everything.
    Comments,
    /// The text of a backup or a hidden file. It does not count, and its errors do not matter.
    Spare(String),
    /// The reason why the file is skipped, although the operator may expect it to count.
    Skipped(&'static str),
    /// A folder below the given one that has no manifest at any depth.
    EmptyFolder,
    /// The reason why the file or folder cannot be read.
    Unreadable(io::Error),
}

/// Calls `visit` for a file, or for the files below a folder, sorted by name. `folders` are those that were
/// visited already, because links can form a cycle.
pub(super) fn walk(path: &Path, folders: &mut BTreeSet<PathBuf>, visit: &mut impl FnMut(&Path, FoundFile)) {
    if !path.is_dir() {
        return visit(path, from_text(text::read_file(path, MAX_FILE_MIB)));
    }
    let entries = match new_entries(path, folders) {
        Ok(entries) => entries,
        Err(error) => return visit(path, FoundFile::Unreadable(error)),
    };
    for path in entries.iter().filter(|path| !path.ends_with(".git")) {
        if is_hidden(path) {
            // A visible link can lead into a hidden folder. The copy keeps that from counting as visited.
            walk_hidden(path, &mut folders.clone(), visit);
        } else if path.is_dir() {
            if manifest_files(path).is_ok_and(|files| files.is_empty()) {
                visit(path, FoundFile::EmptyFolder);
            }
            walk(path, folders, visit);
        } else if let Some(found) = found_in_folder(path, |max_mib| read_regular(path, max_mib)) {
            visit(path, found);
        } else if path.is_symlink() && !path.exists() {
            visit(path, FoundFile::Skipped("a link whose target is missing"));
        }
    }
}

/// Returns a file, or the files below a folder that count as manifests by their names. It reads none of them.
///
/// # Errors
/// Returns an error if a folder cannot be listed.
pub fn manifest_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    let mut visited = BTreeSet::new();
    let mut folders = vec![path.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in new_entries(&folder, &mut visited)?.into_iter().filter(|entry| !is_hidden(entry)) {
            if entry.is_dir() {
                folders.push(entry);
            } else if has_manifest_extension(&entry) {
                files.push(entry);
            }
        }
    }
    Ok(files)
}

/// Calls `visit` for a hidden manifest, or for those below a hidden folder. They do not count, so what
/// cannot be read is left out.
fn walk_hidden(path: &Path, folders: &mut BTreeSet<PathBuf>, visit: &mut impl FnMut(&Path, FoundFile)) {
    if path.is_dir() {
        for entry in new_entries(path, folders).unwrap_or_default() {
            walk_hidden(&entry, folders, visit);
        }
    } else if has_manifest_extension(path)
        && let Ok(text) = read_regular(path, MAX_SETTINGS_MIB)
    {
        visit(path, FoundFile::Spare(text));
    }
}

/// Reads a file, unless that could block, as with a named pipe.
fn read_regular(path: &Path, max_mib: usize) -> io::Result<String> {
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is neither a file nor a folder"));
    }
    text::read_file(path, max_mib)
}

/// Returns whether the name begins with a dot, as those of locks, swap files and unfinished copies do.
pub fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Returns what a file in a folder counts as. `None` if it is ignored. `read` returns its text, up to a size
/// in MiB.
pub(super) fn found_in_folder(
    path: &Path,
    read: impl FnOnce(usize) -> io::Result<String>,
) -> Option<FoundFile> {
    if path.to_string_lossy().ends_with(['~', '#']) {
        // Editors leave these behind, also after the operator has deleted the original.
        None
    } else if is_hidden(path) || is_among(path.extension(), &BACKUP_EXTENSIONS) {
        read(MAX_SETTINGS_MIB).ok().map(FoundFile::Spare)
    } else if is_among(path.file_name(), &["kustomization", "kustomization.yaml", "kustomization.yml"]) {
        Some(FoundFile::Skipped(KUSTOMIZATION))
    } else if has_manifest_extension(path) {
        Some(from_text(read(MAX_FILE_MIB)))
    } else if read(MAX_SETTINGS_MIB).is_ok_and(|text| mentions_policy(&text)) {
        Some(FoundFile::Skipped(
            "a file with a policy, because its name does not end in .yaml, .yml or .json",
        ))
    } else {
        None
    }
}

pub fn has_manifest_extension(path: &Path) -> bool {
    is_among(path.extension(), &["yaml", "yml", "json"])
}

fn is_among(text: Option<&OsStr>, known: &[&str]) -> bool {
    text.is_some_and(|text| known.iter().any(|known| text.eq_ignore_ascii_case(known)))
}

/// Records a folder as visited, and returns its entries. Returns none if it was visited already.
fn new_entries(folder: &Path, visited: &mut BTreeSet<PathBuf>) -> io::Result<BTreeSet<PathBuf>> {
    if !visited.insert(folder.canonicalize()?) {
        return Ok(BTreeSet::new());
    }
    fs::read_dir(folder)?.map(|entry| Ok(entry?.path())).collect()
}

/// Returns whether a text has a line such as `kind: NetworkPolicy`.
fn mentions_policy(text: &str) -> bool {
    text.lines().any(|line| {
        line.contains("kind") && trim(line).trim_end_matches([',', '"']).ends_with("NetworkPolicy")
    })
}

/// Parses the result of reading a file.
pub(super) fn from_text(read: io::Result<String>) -> FoundFile {
    let text = match read {
        Ok(text) => text,
        Err(error) => return FoundFile::Unreadable(error),
    };
    // In files that `cat` has joined, each byte order mark is at the beginning of a line.
    let text = text.trim_start_matches(BOM).replace("\n\u{feff}", "\n");
    match parse(&text) {
        Ok(documents) if documents.is_empty() && text.contains('#') => FoundFile::Comments,
        Ok(documents) if documents.is_empty() => FoundFile::Skipped(EMPTY),
        documents => FoundFile::Text { documents, no_break_line: no_break_space::first_line(&text) },
    }
}
