//! Remembers when each unreachable peer was last seen, also after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use tokio::sync::watch;
use weave_os::task::{self, Task};
use weave_proto::PeerName;
use weave_proto::local::status::ShareStatus;
use weave_reporting::notes::Notes;
use weave_state_files::data_dir;
use weave_state_files::saved::Saved;

/// The shortest time between two writes.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// When each unreachable peer became so, in seconds since 1970.
type Times = BTreeMap<PeerName, u64>;

#[derive(Default)]
pub struct LastSeen {
    /// The peers that were reachable at the last update.
    reachable: BTreeSet<PeerName>,
    times: watch::Sender<Times>,
    /// The file, and the task that writes it. `None` for the default value.
    saving: Option<(Saved<Times>, Task)>,
}

impl Drop for LastSeen {
    /// Saves the changes for which the task has had no time.
    fn drop(&mut self) {
        if let Some((saved, _)) = &self.saving {
            // The file reports its own error.
            let _ = saved.flush();
        }
    }
}

impl LastSeen {
    /// Reads the saved times. Starts a task that saves each change, and repeats a failed write.
    ///
    /// The file reports its errors to `notes`, which the status shows. If it cannot be read, no time is known.
    pub fn open(folder: &Path, notes: &Notes) -> Self {
        let file = data_dir::LAST_SEEN.at(folder).reporting_to(notes);
        let times = watch::Sender::new(file.load(data_dir::json).unwrap_or_default());
        let saved = Saved::new(file, &times);
        let task = task::spawn("last seen", saved.clone().keep(SAVE_INTERVAL, SAVE_INTERVAL));
        Self { reachable: BTreeSet::new(), times, saving: Some((saved, task)) }
    }

    /// Records the time for owners that have become unreachable. Forgets those that are back or own nothing
    /// any more.
    pub fn update(&mut self, shares: &[ShareStatus], now: u64) {
        let mut times = BTreeMap::new();
        for share in shares.iter().filter(|share| !share.reachable) {
            if self.reachable.contains(&share.peer) {
                times.insert(share.peer, now);
            } else if let Some(time) = self.of(share.peer) {
                times.insert(share.peer, time);
            }
        }

        if times != *self.times.borrow() {
            self.times.send_replace(times);
        }
        self.reachable = shares.iter().filter(|share| share.reachable).map(|share| share.peer).collect();
    }

    /// Returns when a peer became unreachable. `None` unless it is away, and this node has seen it go.
    pub fn of(&self, peer: PeerName) -> Option<u64> {
        self.times.borrow().get(&peer).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{peer, sample};

    #[test]
    fn only_an_observed_loss_has_a_time() {
        let mut shares = sample().ipam.unwrap().shares;
        let mut last_seen = LastSeen::default();
        let steps = [
            (1, false, None),
            (2, true, None),
            (3, false, Some(3)),
            (4, false, Some(3)),
            (5, true, None),
            (6, false, Some(6)),
        ];
        for (now, is_reachable, expected) in steps {
            shares[2].reachable = is_reachable;
            last_seen.update(&shares, now);
            assert_eq!(last_seen.of(peer(3)), expected, "at {now}");
        }
        last_seen.update(&shares[..2], 7);
        assert_eq!(last_seen.of(peer(3)), None);
    }

    #[tokio::test]
    async fn released_times_are_read_whole() {
        let folder = tempfile::tempdir().unwrap();
        for text in weave_lab::releases::stored_texts(data_dir::LAST_SEEN.name) {
            data_dir::LAST_SEEN.at(folder.path()).write(&text).unwrap();
            let last_seen = LastSeen::open(folder.path(), &Notes::default());
            assert_eq!(serde_json::to_string(&*last_seen.times.borrow()).unwrap(), text);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn time_is_saved_while_the_agent_runs() {
        let folder = tempfile::tempdir().unwrap();
        let mut shares = sample().ipam.unwrap().shares;
        let mut last_seen = LastSeen::open(folder.path(), &Notes::default());
        for (now, is_reachable) in [(1, true), (2, false)] {
            shares[2].reachable = is_reachable;
            last_seen.update(&shares, now);
        }
        let after_crash = || LastSeen::open(folder.path(), &Notes::default()).of(peer(3));
        weave_lab::until("the file has the time", after_crash, |time| *time == Some(2));
    }

    #[tokio::test]
    async fn time_is_saved_if_the_agent_stops_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let mut shares = sample().ipam.unwrap().shares;
        let mut last_seen = LastSeen::open(folder.path(), &Notes::default());
        for (now, is_reachable) in [(1, true), (2, false)] {
            shares[2].reachable = is_reachable;
            last_seen.update(&shares, now);
        }
        drop(last_seen);
        assert_eq!(LastSeen::open(folder.path(), &Notes::default()).of(peer(3)), Some(2));
    }
}
