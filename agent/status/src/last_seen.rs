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

/// The shortest time between two writes.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct LastSeen {
    /// The peers that were reachable at the last update.
    reachable: BTreeSet<PeerName>,
    /// When the other peers became unreachable, in seconds since 1970.
    times: watch::Sender<BTreeMap<PeerName, u64>>,
    /// Ends when it is dropped. `None` for the default value, which has no file.
    _saving: Option<Task>,
}

impl LastSeen {
    /// Reads the saved times. Starts a task that saves each change, and repeats a failed write.
    ///
    /// The file reports its errors to `notes`, which the status shows. If it cannot be read, no time is known.
    pub fn open(folder: &Path, notes: &Notes) -> Self {
        let file = data_dir::LAST_SEEN.at(folder).reporting_to(notes);
        let saved: BTreeMap<PeerName, u64> = file.load(data_dir::json).unwrap_or_default();
        let (times, mut changes) = watch::channel(saved);
        let saving = async move {
            while changes.changed().await.is_ok() {
                let times = changes.borrow_and_update().clone();
                if file.write_json_async(&times).await.is_err() {
                    // The error is in `notes`. Retry after the pause, even without a new change.
                    changes.mark_changed();
                }
                tokio::time::sleep(SAVE_INTERVAL).await;
            }
        };
        Self { reachable: BTreeSet::new(), times, _saving: Some(task::spawn("last seen", saving)) }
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
}
