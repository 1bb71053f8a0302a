//! Remembers the IPv6 ranges that any node of the mesh has, or has recently had.
//!
//! A node carries only its own range. Packets to a pod with another prefix would take the node's default
//! route, unencrypted. So the node blocks all other ranges of this history. It is saved, because pods send
//! before the agent has a link after its start.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead as _};
use std::time::{Duration, Instant};

use weave_proto::{Cidr, Ipv6Range};
use weave_state_files::data_dir::DataFile;

/// How long a range is kept after the last node has given it up. Pods that were not recreated still have such
/// addresses.
const RANGE_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The most ranges. A change of the prefix needs two, and the limit keeps a faulty member from filling the
/// routing table.
const MAX_RANGES: usize = 16;

pub(crate) struct Ipv6History {
    /// Has one range per line.
    file: DataFile,
    /// When each range expires. `None` until an update finds that no node has it. The file has no times, so
    /// the lifetime begins again after a restart.
    expiries: BTreeMap<Cidr, Option<Instant>>,
    /// `None` while the file is damaged, or after a failed write.
    saved: Option<BTreeSet<Cidr>>,
}

impl Ipv6History {
    /// Reads the saved ranges, up to the first damaged line. The peers list the present ones again.
    pub(crate) fn load(file: DataFile) -> Self {
        let mut expiries = BTreeMap::new();
        let read = file.read(|reader| {
            for line in reader.lines().take(MAX_RANGES) {
                let range = parse_range(&line?).ok_or_else(|| io::Error::other("a line is no IPv6 range"))?;
                expiries.insert(range, None);
            }
            Ok(())
        });
        let saved = match read {
            Ok(_) => Some(expiries.keys().copied().collect()),
            Err(error) => {
                file.handle_damage(&error);
                None
            }
        };
        Self { file, expiries, saved }
    }

    pub(crate) fn ranges(&self) -> BTreeSet<Cidr> {
        self.expiries.keys().copied().collect()
    }

    /// Sets the ranges that nodes have now, and forgets expired ones.
    pub(crate) fn update(&mut self, present: impl Iterator<Item = Cidr>, now: Instant) {
        let earlier = std::mem::take(&mut self.expiries);
        for range in present.take(MAX_RANGES) {
            self.expiries.insert(range, None);
        }
        for (range, expiry) in earlier {
            let expiry = expiry.unwrap_or(now + RANGE_LIFETIME);
            if expiry > now && self.expiries.len() < MAX_RANGES {
                self.expiries.entry(range).or_insert(Some(expiry));
            }
        }
    }

    /// Returns whether a range has expired, or a change is not saved.
    pub(crate) fn is_outdated(&self, now: Instant) -> bool {
        let has_expired = self.expiries.values().flatten().any(|&expiry| expiry <= now);
        has_expired || !self.is_saved()
    }

    fn is_saved(&self) -> bool {
        self.saved == Some(self.ranges())
    }

    /// Writes the file if the ranges have changed.
    pub(crate) fn save(&mut self) {
        if self.is_saved() {
            return;
        }
        let text: String = self.expiries.keys().map(|range| format!("{range}\n")).collect();
        // The file shows a failure in the status, and the next call retries.
        self.saved = match self.file.write(text) {
            Ok(_) => Some(self.ranges()),
            Err(error) => {
                tracing::debug!(%error, "cannot save the IPv6 ranges");
                None
            }
        };
    }
}

/// Returns `None` unless the line has a range that pods can have.
fn parse_range(line: &str) -> Option<Cidr> {
    let range: Cidr = line.parse().ok()?;
    if Ipv6Range::try_from(range).is_ok() { Some(range) } else { None }
}

#[cfg(test)]
mod tests {
    use weave_state_files::data_dir::IPV6_RANGES;

    use super::*;

    #[test]
    fn earlier_range_outlasts_a_restart_and_expires_after_a_day() {
        let [old, new] = ["fd00:1::a20:0/108", "fd00:2::a20:0/108"].map(|it| it.parse::<Cidr>().unwrap());
        let (folder, start) = (tempfile::tempdir().unwrap(), Instant::now());
        let mut history = Ipv6History::load(IPV6_RANGES.at(folder.path()));
        history.update([old].into_iter(), start);
        history.save();

        let mut history = Ipv6History::load(IPV6_RANGES.at(folder.path()));
        for now in [start, start + RANGE_LIFETIME / 2] {
            history.update([new].into_iter(), now);
            history.save();
            assert_eq!((history.ranges(), history.is_outdated(now)), ([old, new].into(), false));
        }
        assert!(history.is_outdated(start + RANGE_LIFETIME));
        history.update([new].into_iter(), start + RANGE_LIFETIME);
        assert_eq!(history.ranges(), [new].into());
    }

    #[test]
    fn released_ranges_are_read_whole() {
        let folder = tempfile::tempdir().unwrap();
        let file = IPV6_RANGES.at(folder.path());
        for text in weave_lab::releases::stored_texts(IPV6_RANGES.name) {
            file.write(&text).unwrap();
            let ranges = Ipv6History::load(file.clone()).ranges();
            assert_eq!(Vec::from_iter(ranges.iter().map(ToString::to_string)), Vec::from_iter(text.lines()));
        }
    }
}
