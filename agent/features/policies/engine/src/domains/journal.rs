//! Keeps the addresses that pods have got for names on the disk, as one line of JSON per [`Resolution`].
//!
//! A restarted agent needs them to tell which running connections the policies allow. A line is written before the pod gets its
//! answer, so a killed agent loses none. The file need not survive a power cut, because no pod does.

use std::io::{self, BufRead};
use std::net::{IpAddr, Ipv4Addr};

use serde::{Deserialize, Serialize};
use weave_policy::{DomainName, Resolution};
use weave_state_files::data_dir::DataFile;

use super::clock::{boot_id, boot_time};

/// The file is not rewritten for fewer obsolete lines than this.
const MIN_OBSOLETE_LINES: usize = 10_000;

/// A stored [`Resolution`].
#[derive(Serialize, Deserialize)]
struct Line {
    address: IpAddr,
    /// The boot from which `expires_uptime` counts. Version 0.2.0 writes neither of the two.
    boot_id: Option<String>,
    device: String,
    /// In seconds since 1970.
    expires: u64,
    /// In seconds since the boot. Unlike `expires`, it stays right when the time of day is set.
    expires_uptime: Option<u64>,
    name: DomainName,
    pod: Ipv4Addr,
}

impl Line {
    fn new(resolution: &Resolution, boot_id: &str) -> Self {
        Self {
            address: resolution.address,
            boot_id: Some(boot_id.to_owned()),
            device: resolution.device.to_string(),
            expires: boot_time() + resolution.expires,
            expires_uptime: Some(resolution.expires),
            name: resolution.name.clone(),
            pod: resolution.pod,
        }
    }

    /// Returns the resolution, with its time counted from this boot.
    fn into_resolution(self, this_boot: &str, boot_time: u64) -> Resolution {
        let expires = match self.expires_uptime {
            Some(uptime) if self.boot_id.as_deref() == Some(this_boot) => uptime,
            Some(_) | None => self.expires.saturating_sub(boot_time),
        };
        Resolution {
            pod: self.pod,
            device: self.device.into(),
            name: self.name,
            address: self.address,
            expires,
        }
    }
}

/// Returns the resolutions in a file. Skips damaged lines, such as one that a full disk has cut short.
pub(super) fn read(file: &DataFile, boot_time: u64) -> impl Iterator<Item = Resolution> + use<> {
    let this_boot = boot_id();
    let stored = file.load(Ok).into_iter().flat_map(lines).filter_map(|line| parse(&line));
    stored.map(move |line| line.into_resolution(&this_boot, boot_time))
}

/// Returns `None` for a damaged line, and for the empty one with which [`encode`] begins the file.
fn parse(line: &[u8]) -> Option<Line> {
    if line.is_empty() {
        return None;
    }
    match serde_json::from_slice(line) {
        Ok(line) => Some(line),
        Err(error) => {
            tracing::debug!(%error, "skipping a damaged line of resolved addresses");
            None
        }
    }
}

/// Returns the lines up to the first error. A pod regains a lost address when it resolves the name again.
fn lines(reader: impl BufRead) -> impl Iterator<Item = Vec<u8>> {
    reader.split(b'\n').map_while(|line| match line {
        Ok(line) => Some(line),
        Err(error) => {
            tracing::warn!(%error, "cannot read all stored addresses of domain names");
            None
        }
    })
}

/// Writes the file.
#[derive(Debug)]
pub(super) struct Journal {
    file: DataFile,
    lines: usize,
    boot_id: String,
}

impl Journal {
    pub(super) fn new(file: &DataFile) -> Self {
        let lines = match file.read(|reader| Ok(lines(reader).count())) {
            Ok(count) => count.unwrap_or(0),
            Err(error) => {
                // Too low a count only delays the next rewrite.
                tracing::debug!(%error, "cannot count the stored addresses of domain names");
                0
            }
        };
        Self { file: file.clone(), lines, boot_id: boot_id() }
    }

    pub(super) fn append(&mut self, resolutions: &[Resolution]) -> io::Result<()> {
        self.lines += resolutions.len();
        self.file.append(&encode(resolutions, &self.boot_id)?)
    }

    /// Returns whether most lines are obsolete, if this number of resolutions exists.
    pub(super) const fn needs_rewrite(&self, resolutions: usize) -> bool {
        self.lines > 2 * resolutions + MIN_OBSOLETE_LINES
    }

    pub(super) fn rewrite(&mut self, resolutions: &[Resolution]) -> io::Result<()> {
        // After a failure, the next attempt waits until the file has grown again.
        self.lines = resolutions.len();
        self.file.write(encode(resolutions, &self.boot_id)?)
    }
}

/// Puts the line break before each line, so that a damaged line cannot damage the next one.
fn encode(resolutions: &[Resolution], boot_id: &str) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    for resolution in resolutions {
        bytes.push(b'\n');
        serde_json::to_writer(&mut bytes, &Line::new(resolution, boot_id))?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use weave_lab::releases::{assert_contains, stored_texts};
    use weave_state_files::data_dir::RESOLUTIONS;

    use super::*;

    #[test]
    fn damaged_line_costs_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let file = RESOLUTIONS.at(dir.path());
        let resolution = |expires| Resolution {
            pod: [10, 32, 0, 2].into(),
            device: "veth".into(),
            name: "example.com".parse().unwrap(),
            address: [192, 0, 2, 1].into(),
            expires,
        };
        let mut journal = Journal::new(&file);
        journal.append(&[resolution(1), resolution(2)]).unwrap();
        let written = std::fs::read(file.path()).unwrap();
        std::fs::write(file.path(), &written[..written.len() - 5]).unwrap();
        journal.append(&[resolution(3)]).unwrap();
        assert_eq!(read(&file, 0).collect::<Vec<_>>(), [resolution(1), resolution(3)]);
        journal.rewrite(&[resolution(4)]).unwrap();
        assert_eq!(read(&file, 0).collect::<Vec<_>>(), [resolution(4)]);
    }

    #[test]
    fn released_journals_are_read_whole() {
        let dir = tempfile::tempdir().unwrap();
        let file = RESOLUTIONS.at(dir.path());
        for text in stored_texts(RESOLUTIONS.name) {
            for boot in [boot_id(), "another boot".to_owned()] {
                let mut journal = text.clone();
                let mut expected: Vec<Value> =
                    text.trim().lines().map(|line| line.parse().unwrap()).collect();
                for line in &mut expected {
                    let fields = line.as_object_mut().unwrap();
                    let Some(stored_boot) = fields.remove("boot_id") else { continue };
                    journal = journal.replace(stored_boot.as_str().unwrap(), &boot);
                    let uptime = fields.remove("expires_uptime").unwrap();
                    if boot == boot_id() {
                        line["expires"] = uptime;
                    }
                }
                std::fs::write(file.path(), journal).unwrap();
                assert_contains(&json!(Vec::from_iter(read(&file, 0))), &json!(expected));
            }
        }
    }
}
