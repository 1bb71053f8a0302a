//! Compares today's code with what the releases offered and stored. `tests/releases/README.md` describes the files.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../releases");
const CHANGELOG: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../CHANGELOG.md");

/// Returns the folder of each release.
pub fn folders() -> Vec<PathBuf> {
    let entries = fs::read_dir(FOLDER).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.is_dir()).collect()
}

/// Fails if the last release offered a name of this kind that is not among today's `names`, unless the changelog lists
/// its removal with an upgrade step.
///
/// With `WEAVE_RECORD_RELEASE=VERSION`, first adds the names to the list of that release.
pub fn assert_kept(kind: &str, names: impl IntoIterator<Item = String>) {
    let today: BTreeSet<_> = names.into_iter().map(|name| format!("{kind}: {name}")).collect();
    if let Some(version) = std::env::var_os("WEAVE_RECORD_RELEASE") {
        let list = Path::new(FOLDER).join(version).join("names.txt");
        let text: String = today.iter().flat_map(|line| [line, "\n"]).collect();
        let mut list = fs::OpenOptions::new().create(true).append(true).open(list).unwrap();
        list.write_all(text.as_bytes()).unwrap();
    }
    let lists = folders().into_iter().map(|folder| folder.join("names.txt")).filter(|list| list.exists());
    let offered: String = lists.map(|list| fs::read_to_string(list).unwrap()).collect();
    let of_kind = Vec::from_iter(offered.lines().filter(|line| line.split_once(": ").unwrap().0 == kind));
    assert!(!of_kind.is_empty(), "the last release lists no name of the kind {kind:?}");
    let lost = lost_names(&of_kind, &today, &fs::read_to_string(CHANGELOG).unwrap());
    assert!(
        lost.is_empty(),
        "the last release offered these names: keep them, or list them below \"Removed\" in CHANGELOG.md, each with its \
         upgrade step: {lost:#?}"
    );
}

/// Returns the `offered` names that are gone, although the changelog's newest version does not announce that.
///
/// The announcement is a row in the table below the heading "Removed". Its first cell has the names as code, and its
/// second cell the upgrade step.
fn lost_names<'a>(offered: &[&'a str], today: &BTreeSet<String>, changelog: &str) -> Vec<&'a str> {
    let newest = changelog.split("\n## ").nth(1).unwrap_or_default();
    let section = newest.split("\n### ").find(|section| section.starts_with("Removed\n")).unwrap_or_default();
    let mut announced = BTreeSet::new();
    for row in section.lines() {
        if let ["", names, step, ""] = Vec::from_iter(row.split('|').map(str::trim))[..]
            && !step.is_empty()
        {
            announced.extend(names.split('`').skip(1).step_by(2));
        }
    }
    offered.iter().copied().filter(|name| !today.contains(*name) && !announced.contains(name)).collect()
}

/// Returns the paths of all fields of a document, such as `.peers[].name`. A key that is a peer's name becomes `*`.
pub fn fields(document: &Value) -> BTreeSet<String> {
    let below =
        |step: String, value: &Value| fields(value).into_iter().map(move |path| format!("{step}{path}"));
    let items = document.as_array().into_iter().flatten().flat_map(|item| below("[]".to_owned(), item));
    let members = document.as_object().into_iter().flatten().flat_map(|(key, value)| {
        let step = format!(".{}", if key.parse::<weave_proto::PeerName>().is_ok() { "*" } else { key });
        below(step.clone(), value).chain([step])
    });
    items.chain(members).collect()
}

/// Returns the text of each file with this path in the data directories of the releases. Fails if there is none.
pub fn stored_texts(path: &str) -> Vec<String> {
    let files = archives_with(path).into_iter().filter_map(|archive| extract(&archive, path));
    files.map(|bytes| String::from_utf8(bytes).unwrap()).collect()
}

/// Returns the archives that have a file with this path. Fails if there is none.
pub fn archives_with(path: &str) -> Vec<PathBuf> {
    let files = folders().into_iter().flat_map(|folder| fs::read_dir(folder).unwrap());
    let archives = files.map(|file| file.unwrap().path()).filter(|file| file.extension().unwrap() == "gz");
    let found: Vec<_> = archives.filter(|archive| extract(archive, path).is_some()).collect();
    assert!(!found.is_empty(), "no release has stored {path}");
    found
}

fn extract(archive: &Path, path: &str) -> Option<Vec<u8>> {
    let output = Command::new("tar").arg("-xzOf").arg(archive).arg(path).output().unwrap();
    output.status.success().then_some(output.stdout)
}

/// Unpacks an archive into a folder. Returns the last report of its agent.
pub fn unpack(archive: &Path, folder: &Path) -> Value {
    assert!(Command::new("tar").arg("-xzf").arg(archive).current_dir(folder).status().unwrap().success());
    fs::read_to_string(folder.join("report.json")).unwrap().parse().unwrap()
}

/// Fails unless `found` has every value of `stored`. It may have more fields.
pub fn assert_contains(found: &Value, stored: &Value) {
    match (found, stored) {
        (Value::Object(_), Value::Object(fields)) => {
            fields.iter().for_each(|(name, field)| assert_contains(&found[name], field));
        }
        (Value::Array(found), Value::Array(stored)) if found.len() == stored.len() => {
            found.iter().zip(stored).for_each(|(found, stored)| assert_contains(found, stored));
        }
        _ => assert_eq!(found, stored),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_needs_a_row_with_a_step_in_the_newest_version() {
        let changelog = "# Changelog

## 2.0.0

### Added

| `command: added` | Use it. |

### Removed

A sentence about `command: mentioned`.

| name | upgrade step |
|---|---|
| `command: one`, `command: two` | Use `command: successor`. |
| `command: unexplained` | |

## 1.0.0

### Removed

| `command: earlier` | Use another. |
";
        let gone = ["one", "two", "added", "mentioned", "successor", "unexplained", "earlier", "on"];
        let gone = gone.map(|name| format!("command: {name}"));
        let offered = Vec::from_iter(gone.iter().map(String::as_str).chain(["command: kept"]));

        let lost = lost_names(&offered, &["command: kept".to_owned()].into(), changelog);

        assert_eq!(lost, gone[2..]);
    }
}
