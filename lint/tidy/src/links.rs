//! Checks that each reference to a page of the manual leads to a file and a heading, and that the index lists each page.
//!
//! | where | form | relative to |
//! |---|---|---|
//! | pages, outside of code | a Markdown link, or the `src` of an image | the page |
//! | any file, such as a message, an alert or a script | `docs/PAGE.md`, `docs/PAGE.md#anchor`, `"Heading" in docs/PAGE.md` | the root |

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

/// The text of each file by its path from the root. Folders and binary files have an empty text.
type Files = BTreeMap<String, String>;

const INDEX: &str = "docs/README.md";
const ROOT_PAGES: [&str; 5] =
    ["ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "README.md", "SECURITY.md"];
/// Lists the pages that the last release names. It is checked like any other file that mentions pages.
const RELEASED_LINKS: &str = "tests/releases/links.txt";

/// Returns one line for each broken reference in the repository.
pub(crate) fn check(root: &Path) -> io::Result<Vec<String>> {
    let mut files = Files::new();
    read_files(root, "", &mut files)?;
    if !files.contains_key(RELEASED_LINKS) {
        return Err(io::Error::new(io::ErrorKind::NotFound, RELEASED_LINKS));
    }
    Ok(violations(&files))
}

fn read_files(root: &Path, folder: &str, files: &mut Files) -> io::Result<()> {
    for entry in fs::read_dir(root.join(folder))? {
        let entry = entry?;
        let (name, kind) = (entry.file_name().to_string_lossy().into_owned(), entry.file_type()?);
        let path = format!("{folder}{name}");
        let is_hidden = name.starts_with('.') && name != ".github" && name != ".ci";
        // The files of a release never change, and this file has broken examples.
        let is_release = kind.is_dir() && folder == "tests/releases/";
        let is_read = !(is_hidden || is_release || name == "target" || path == "lint/tidy/src/links.rs");
        let mut text = String::new();
        if is_read && kind.is_dir() {
            read_files(root, &format!("{path}/"), files)?;
        } else if is_read && kind.is_file() {
            text = String::from_utf8(fs::read(entry.path())?).unwrap_or_default();
        }
        files.insert(path, text);
    }
    Ok(())
}

fn violations(files: &Files) -> Vec<String> {
    let listed = files.get(INDEX).map(|text| links(INDEX, text)).unwrap_or_default();
    let mut found = Vec::new();
    for (path, text) in files {
        let mut targets = mentions(text);
        if path.ends_with(".md") {
            targets.extend(links(path, text));
            if path.starts_with("docs/")
                && !path.starts_with("docs/adr/")
                && path != INDEX
                && !listed.contains(path)
            {
                found.push(format!("{INDEX} does not list {path}"));
            }
        }
        let broken = targets.iter().filter(|target| !exists(files, target));
        found.extend(broken.map(|target| format!("{path} refers to {target}, which does not exist")));
    }
    found
}

fn exists(files: &Files, target: &str) -> bool {
    match target.split_once('#') {
        Some((page, wanted)) => files.get(page).is_some_and(|text| {
            prose(text).filter(|line| line.starts_with('#')).any(|heading| anchor(heading) == wanted)
        }),
        None => files.contains_key(target),
    }
}

/// Returns the lines outside of code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    page.lines().filter(move |line| {
        is_code ^= line.trim_start().starts_with("```");
        !is_code
    })
}

/// Returns the anchor that GitHub gives to a heading.
fn anchor(heading: &str) -> String {
    let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    words.chars().filter(|&letter| letter.is_alphanumeric() || "-_".contains(letter)).collect()
}

/// Returns the targets of a page's links within the repository, as paths from the root.
fn links(page: &str, text: &str) -> Vec<String> {
    let sentences: String = prose(text).flat_map(|line| line.split('`').step_by(2)).collect();
    let starts = ["](", "src=\""].into_iter().flat_map(|start| sentences.split(start).skip(1));
    let targets = starts.filter_map(|rest| rest.split([')', '"']).next());
    targets.filter(|target| !target.contains(':')).map(|target| resolve(page, target)).collect()
}

fn resolve(page: &str, target: &str) -> String {
    if target.starts_with('#') {
        return format!("{page}{target}");
    }
    let mut parts: Vec<_> = page.split('/').collect();
    parts.pop();
    for part in target.split('/').filter(|part| !["", "."].contains(part)) {
        if part == ".." && parts.last().is_some_and(|last| *last != "..") {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

/// Returns the pages that a text names by their path from the root, with the anchor or the quoted heading.
fn mentions(text: &str) -> Vec<String> {
    let is_in_path = |letter: char| letter.is_ascii_alphanumeric() || "/.-_#".contains(letter);
    let mention = |(position, _)| {
        let before = text.get(..position)?.trim_end_matches(is_in_path);
        let word = text[before.len()..].split(|letter| !is_in_path(letter)).next()?;
        let target = word.trim_start_matches(['.', '/']).trim_end_matches(['.', '#']);
        let is_page = target.starts_with("docs/") || ROOT_PAGES.iter().any(|page| target.starts_with(page));
        let heading = before.strip_suffix("\" in ").and_then(|rest| rest.rsplit('"').next());
        // A Markdown link is relative to its page.
        (is_page && !before.ends_with("](")).then(|| match heading {
            Some(heading) => format!("{target}#{}", anchor(heading)),
            None => target.to_owned(),
        })
    };
    text.match_indices(".md").filter_map(mention).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violations_with(path: &str, text: &str) -> Vec<String> {
        let files = [
            (INDEX, "[MTU](tasks/mtu.md)"),
            ("docs/tasks/mtu.md", "## 1. Set `--mtu`\n## Check it\n```text\n# prompt\n```"),
            (path, text),
        ];
        violations(&files.into_iter().map(|(path, text)| (path.to_owned(), text.to_owned())).collect())
    }

    #[test]
    fn links_need_their_file_and_heading() {
        for (text, broken) in [
            ("[a](../tasks/mtu.md#1-set---mtu) [b](https://example.org/docs/b.md) `[c](code)`", 0),
            ("# Own\n[a](#own)", 0),
            ("[a](#own) [b](mtu.md) <img src=\"map.png\">", 3),
            ("[a](../tasks/mtu.md#prompt)", 1),
            ("[a](../../../docs/tasks/mtu.md)", 1),
        ] {
            assert_eq!(violations_with("docs/adr/1.md", text).len(), broken, "{text}");
        }
    }

    #[test]
    fn messages_need_their_page_and_heading() {
        for (text, broken) in [
            (r#"follow \"Check it\" in docs/tasks/mtu.md. See docs/tasks/mtu.md#check-it."#, 0),
            (r#"follow \"Test it\" in docs/tasks/mtu.md"#, 1),
            ("runbook: docs/tasks/mtu.md#test-it", 1),
            ("see docs/mtu.md (SECURITY.md)", 2),
        ] {
            assert_eq!(violations_with("main.rs", text).len(), broken, "{text}");
        }
    }

    #[test]
    fn page_outside_the_index_is_reported() {
        assert_eq!(
            violations_with("docs/tasks/new.md", ""),
            ["docs/README.md does not list docs/tasks/new.md"]
        );
    }
}
