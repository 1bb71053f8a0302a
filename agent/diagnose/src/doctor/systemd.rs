//! Reads the `.network` and `.link` files of systemd, and finds those that apply to the agent's devices.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use weave_kernel::names::{TUN, VXLAN};
use weave_proto::Names;

use super::{Node, matches_pattern};
use crate::optional_files::{entries, read};

/// Where systemd and NetworkManager look for files, the most important directory first.
pub(super) const CONFIGURATION_DIRS: [&str; 3] = ["etc", "run", "usr/lib"];

/// Where the `.network` and `.link` files are in each of these directories.
const NETWORK_DIR: &str = "systemd/network";

/// A device as systemd sees it. Its driver has the name of its kind.
struct Device {
    name: &'static str,
    kind: &'static str,
    device_type: &'static str,
}

/// Returns one device of the agent per kind.
fn samples(names: &Names) -> [Device; 4] {
    [
        Device { name: names.probe_port, kind: "veth", device_type: "ether" },
        Device { name: names.bridge, kind: "bridge", device_type: "bridge" },
        Device { name: VXLAN, kind: "vxlan", device_type: "vxlan" },
        Device { name: TUN, kind: "tun", device_type: "none" },
    ]
}

/// The kinds of files that apply to devices.
#[derive(Clone, Copy)]
pub(super) enum FileKind {
    /// Read by udev, when a device appears.
    Link,
    /// Read by systemd-networkd.
    Network,
}

impl FileKind {
    const fn extension(self) -> &'static str {
        match self {
            Self::Link => "link",
            Self::Network => "network",
        }
    }
}

/// A `.network` or `.link` file.
#[derive(Clone)]
pub(super) struct SystemdFile {
    pub(super) path: PathBuf,
    /// The section `[Match]`, with the drop-in files.
    conditions: Section,
    /// The section `[Link]`, with the drop-in files.
    link: Section,
}

/// The values of each key in a section. systemd has hundreds of keys, so they stay texts.
type Section = BTreeMap<String, Vec<String>>;

/// The words that systemd reads as true, in any case.
const TRUE_WORDS: [&str; 6] = ["1", "yes", "y", "true", "t", "on"];

impl SystemdFile {
    /// Returns the files that apply to the agent's devices: for each device, the first one that matches.
    /// A file that applies to several devices is returned for each.
    pub(super) fn find_applied(node: &Node, kind: FileKind) -> io::Result<Vec<Self>> {
        let mut files = Vec::new();
        for path in systemd_files(&node.root, Path::new(NETWORK_DIR), kind.extension())? {
            files.push(Self::load(&node.root, path)?);
        }

        let mut applied = Vec::new();
        for device in samples(node.names) {
            applied.extend(files.iter().find(|file| file.matches(&device)).cloned());
        }
        Ok(applied)
    }

    /// Reads a file, and its drop-in files `NAME.d/*.conf`.
    fn load(root: &Path, path: PathBuf) -> io::Result<Self> {
        let mut texts = Vec::from_iter(read(&path)?);
        if let Some(name) = path.file_name() {
            let drop_in_dir = Path::new(NETWORK_DIR).join(format!("{}.d", name.display()));
            for drop_in in systemd_files(root, &drop_in_dir, "conf")? {
                texts.extend(read(&drop_in)?);
            }
        }
        let text = texts.join("\n");
        Ok(Self { path, conditions: parse_section(&text, "[Match]"), link: parse_section(&text, "[Link]") })
    }

    /// Returns whether a `.network` file makes systemd-networkd leave its devices alone.
    pub(super) fn is_unmanaged(&self) -> bool {
        let Some(value) = self.link_setting("Unmanaged") else { return false };
        TRUE_WORDS.iter().any(|word| value.eq_ignore_ascii_case(word))
    }

    /// Returns the last value of a key in `[Link]`, which is the one that counts.
    fn link_setting(&self, key: &str) -> Option<&str> {
        self.link.get(key)?.last().map(String::as_str)
    }

    /// Returns the settings of a `.link` file that change a device, as `KEY=VALUE`.
    pub(super) fn device_changes(&self) -> Vec<String> {
        let mut changes = Vec::new();
        // A policy in the file takes precedence over a fixed value.
        if self.link_setting("MACAddressPolicy").is_none_or(|policy| policy == "none") {
            changes.extend(self.link_assignment("MACAddress"));
        }
        if self.link_setting("NamePolicy").is_none_or(|policy| !policy.contains("keep")) {
            changes.extend(self.link_assignment("Name"));
        }
        changes.extend(self.link_assignment("MTUBytes"));
        changes
    }

    /// Returns a setting of `[Link]` as `KEY=VALUE`.
    fn link_assignment(&self, key: &str) -> Option<String> {
        Some(format!("{key}={}", self.link_setting(key)?))
    }

    /// Returns whether the device meets all conditions of the section `[Match]`.
    fn matches(&self, device: &Device) -> bool {
        // systemd ignores a file without conditions.
        if self.conditions.is_empty() {
            return false;
        }
        self.conditions.iter().all(|(key, lists)| match key.as_str() {
            "Name" | "OriginalName" => is_selected(device.name, lists),
            "Kind" | "Driver" => is_selected(device.kind, lists),
            "Type" => is_selected(device.device_type, lists),
            // Other conditions usually select hardware.
            _ => false,
        })
    }
}

/// Collects the settings of all sections with this header.
fn parse_section(text: &str, header: &str) -> Section {
    let mut section = Section::new();
    let mut is_in_section = false;
    for line in text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])) {
        if line.starts_with('[') {
            is_in_section = line == header;
        }
        if !is_in_section {
            continue;
        }
        match line.split_once('=') {
            // An empty value clears the earlier ones.
            Some((key, "")) => {
                section.remove(key.trim());
            }
            Some((key, value)) => {
                section.entry(key.trim().to_owned()).or_default().push(value.trim().to_owned())
            }
            None => {}
        }
    }
    section
}

/// Returns whether the lists of patterns that a key has in `[Match]` select `value`. A list that begins with
/// `!` excludes.
fn is_selected(value: &str, lists: &[String]) -> bool {
    let (excluding, including): (Vec<&String>, Vec<&String>) =
        lists.iter().partition(|list| list.starts_with('!'));
    if excluding.iter().any(|list| matches_list(value, list.trim_start_matches('!'))) {
        return false;
    }
    including.is_empty() || including.iter().any(|list| matches_list(value, list))
}

/// Returns whether `value` matches one of the patterns, which are separated by blanks.
fn matches_list(value: &str, patterns: &str) -> bool {
    patterns.split_whitespace().any(|pattern| matches_pattern(value, pattern))
}

/// Returns the files in a subdirectory of all [`CONFIGURATION_DIRS`], sorted by name. A file hides those with
/// the same name in later directories.
fn systemd_files(root: &Path, subdirectory: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for directory in CONFIGURATION_DIRS {
        let directory = root.join(directory).join(subdirectory);
        files.extend(files_in(&directory, extension)?);
    }
    // The sort is stable, so the file of the most important directory remains.
    files.sort_by_key(|file| file.file_name().map(ToOwned::to_owned));
    files.dedup_by_key(|file| file.file_name().map(ToOwned::to_owned));
    Ok(files)
}

/// Returns the files with this extension. A missing directory has none.
pub(super) fn files_in(directory: &Path, extension: &str) -> io::Result<Vec<PathBuf>> {
    let mut paths = entries(directory)?;
    paths.retain(|path| path.extension().is_some_and(|found| found == extension));
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_are_read_as_systemd_reads_them() {
        for (value, expected) in [("yes", true), ("True", true), ("Y", true), ("no", false), ("", false)] {
            let link = parse_section(&format!("[Link]\nUnmanaged={value}"), "[Link]");
            let file = SystemdFile { path: PathBuf::new(), conditions: Section::new(), link };
            assert_eq!(file.is_unmanaged(), expected, "{value}");
        }
    }
}
