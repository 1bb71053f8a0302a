//! Remembers the IPv6 ranges that any node of the mesh has, or has recently had.
//!
//! A node carries only its own range. Packets to a pod with another prefix would take the node's default route, unencrypted. So
//! the node blocks all other ranges of this history. It is saved, because pods send before the agent has a link after its start.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use weave_proto::{Cidr, Ipv6Range};

/// The file in the data directory. It has one range per line.
pub(super) const FILE: &str = "ipv6-ranges";

/// How long a range is kept after the last node has given it up. Pods that were not recreated still have such addresses.
const RANGE_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The most ranges. A change of the prefix needs two, and the limit keeps a faulty member from filling the routing table.
const MAX_RANGES: usize = 16;

pub(super) struct Ipv6History {
    path: PathBuf,
    /// When each range expires. `None` while a node has it.
    expiries: BTreeMap<Cidr, Option<Instant>>,
    saved: BTreeSet<Cidr>,
}

impl Ipv6History {
    /// Reads the saved ranges. If the file is damaged, the peers list the present ones again.
    pub(super) fn load(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let ranges = text.lines().filter_map(|line| Ipv6Range::try_from(line.parse::<Cidr>().ok()?).ok());
        let saved: BTreeSet<_> = ranges.map(Cidr::from).take(MAX_RANGES).collect();
        Self { path, expiries: saved.iter().map(|&range| (range, None)).collect(), saved }
    }

    pub(super) fn ranges(&self) -> BTreeSet<Cidr> {
        self.expiries.keys().copied().collect()
    }

    /// Sets the ranges that nodes have now, and forgets expired ones.
    pub(super) fn update(&mut self, present: impl Iterator<Item = Cidr>, now: Instant) {
        let earlier =
            std::mem::replace(&mut self.expiries, present.take(MAX_RANGES).map(|it| (it, None)).collect());
        for (range, expiry) in earlier {
            let expiry = expiry.unwrap_or(now + RANGE_LIFETIME);
            if expiry > now && self.expiries.len() < MAX_RANGES {
                self.expiries.entry(range).or_insert(Some(expiry));
            }
        }
    }

    /// Returns whether a range has expired, or a change is not saved.
    pub(super) fn is_outdated(&self, now: Instant) -> bool {
        self.expiries.values().flatten().any(|&expiry| expiry <= now) || self.expiries.keys().ne(&self.saved)
    }

    /// Writes the file if the ranges have changed.
    pub(super) fn save(&mut self) -> Result<(), String> {
        if self.expiries.keys().ne(&self.saved) {
            let text: String = self.expiries.keys().map(|range| format!("{range}\n")).collect();
            weave_files::replace(&self.path, text.as_bytes(), 0o600).map_err(|error| {
                format!("cannot save the IPv6 ranges in {}: {error}", self.path.display())
            })?;
            self.saved = self.ranges();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_range_outlasts_a_restart_and_expires_after_a_day() {
        let [old, new] = ["fd00:1::a20:0/108", "fd00:2::a20:0/108"].map(|it| it.parse::<Cidr>().unwrap());
        let (folder, start) = (tempfile::tempdir().unwrap(), Instant::now());
        let mut history = Ipv6History::load(folder.path());
        history.update([old].into_iter(), start);
        history.save().unwrap();

        let mut history = Ipv6History::load(folder.path());
        for now in [start, start + RANGE_LIFETIME / 2] {
            history.update([new].into_iter(), now);
            history.save().unwrap();
            assert_eq!((history.ranges(), history.is_outdated(now)), ([old, new].into(), false));
        }
        assert!(history.is_outdated(start + RANGE_LIFETIME));
        history.update([new].into_iter(), start + RANGE_LIFETIME);
        assert_eq!(history.ranges(), [new].into());
    }
}
