//! Keeps the last known policies on the disk, so that they are in force after a reboot without the API
//! server.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use weave_os::sync::lock;
use weave_policy::{ClusterState, Snapshot};
use weave_reporting::notes::Notes;
use weave_state_files::data_dir::{DataFile, ENFORCED_POLICIES, json};

/// How long a change of a policy may wait, so that many changes cause one write.
const POLICY_DELAY: Duration = Duration::from_secs(1);

/// Time until a failed write is repeated, for example because the disk was full.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Time until the next attempt while a write is in progress.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);

/// Bytes that are written per second on average. In a large cluster, the file has several megabytes, and pods
/// change all the time.
const BYTES_PER_SECOND: u64 = 50_000;

/// A changed policy waits only a tenth of the pause between two writes.
const POLICY_SPEEDUP: u32 = 10;

/// The part of the state that has changed.
#[derive(Debug, Clone, Copy)]
pub(super) enum Changed {
    Policies,
    /// Pods, or other objects that policies select.
    Pods,
}

/// The file, and whether it is up to date.
#[derive(Debug)]
pub(super) struct SavedState {
    file: Arc<SavedFile>,
    /// When the next write is due. `None` if nothing has changed.
    due: Option<Instant>,
    last_write: Instant,
}

/// The part that the writing thread shares.
#[derive(Debug)]
struct SavedFile {
    file: DataFile,
    /// The state to write, until a thread takes it.
    newest: Mutex<Option<Snapshot>>,
    /// Locked during a write.
    writing: Mutex<()>,
    /// The length of the last written state in bytes.
    len: AtomicU64,
    /// Whether the last write has failed.
    has_failed: AtomicBool,
}

impl SavedState {
    /// Opens the file in the data directory, and returns what it has. `None` if there is no usable file.
    pub(super) fn open(data_dir: &Path, notes: &Notes) -> (Self, Option<ClusterState>) {
        let file = ENFORCED_POLICIES.at(data_dir).reporting_to(notes);
        let cluster = file.load(json);
        let file = SavedFile {
            file,
            newest: Mutex::default(),
            writing: Mutex::default(),
            len: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
        };
        (Self { file: Arc::new(file), due: None, last_write: Instant::now() }, cluster)
    }

    /// Schedules a write after a change. Policies are written sooner than pods, because they change rarely.
    pub(super) fn mark_changed(&mut self, changed: Changed) {
        // This pause after a write limits the average rate to `BYTES_PER_SECOND`.
        let pause = Duration::from_secs(self.file.len.load(Ordering::Relaxed) / BYTES_PER_SECOND);
        let next = match changed {
            Changed::Policies => {
                (self.last_write + pause / POLICY_SPEEDUP).max(Instant::now() + POLICY_DELAY)
            }
            Changed::Pods => self.last_write + pause,
        };
        self.due = Some(self.due.map_or(next, |due| due.min(next)));
    }

    /// Returns when [`Self::write`] should be called.
    pub(super) fn due(&self) -> Option<Instant> {
        if self.due.is_none() && self.file.has_failed.load(Ordering::Relaxed) {
            return Some(self.last_write + RETRY_INTERVAL);
        }
        self.due
    }

    /// Writes the state in another thread, as new pods wait for the caller. Ten thousand pods take 50 ms,
    /// and a slow disk takes longer. While a write is in progress, the next one is postponed, because each
    /// write holds a copy of the state.
    pub(super) fn write(&mut self, snapshot: impl FnOnce() -> Snapshot) {
        if self.is_writing() {
            self.due = Some(Instant::now() + BUSY_INTERVAL);
            return;
        }
        self.due = None;
        self.last_write = Instant::now();
        *lock(&self.file.newest) = Some(snapshot());
        let file = Arc::clone(&self.file);
        // `finish` waits for this thread by the lock `writing`.
        drop(tokio::task::spawn_blocking(move || file.write_newest()));
    }

    /// Returns whether a thread writes, or is about to. Each has a reference to the file until it ends.
    fn is_writing(&self) -> bool {
        Arc::strong_count(&self.file) > 1
    }

    /// Writes changes that still wait, before the agent ends. They are in force after a reboot, also without
    /// the API server.
    pub(super) fn finish(&mut self, snapshot: impl FnOnce() -> Snapshot) {
        // Complete the last `write` first, or wait for its thread. Only then does `due` know if it failed.
        self.file.write_newest();
        if self.due().is_some() {
            *lock(&self.file.newest) = Some(snapshot());
            self.file.write_newest();
        }
    }
}

impl SavedFile {
    fn write_newest(&self) {
        let _writing = lock(&self.writing);
        let Some(cluster) = lock(&self.newest).take() else { return };
        match self.file.write_json(&cluster) {
            Ok(len) => {
                self.has_failed.store(false, Ordering::Relaxed);
                self.len.store(len, Ordering::Relaxed);
            }
            Err(error) => {
                // `DataFile` shows the error in the status, so the log needs no warning.
                tracing::debug!(%error, "cannot save the network policies");
                self.has_failed.store(true, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use weave_policy::{Pod, Policy};

    use super::*;

    #[test]
    fn state_is_the_same_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (saved, found) = SavedState::open(dir.path(), &Notes::default());
        assert_eq!(found, None);
        let object = serde_json::from_str(
            r#"{"metadata": {"namespace": "x", "name": "p"}, "spec": {"podSelector": {}, "ingress": [
                {"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}], "ports": [{"port": "http"}]}]}}"#,
        );
        let (policy, _) = Policy::from_network_policy(&object.unwrap());
        let cluster =
            ClusterState { policies: [(policy.object_name(), policy)].into(), ..cluster_with_pod("a") };
        *lock(&saved.file.newest) = Some((&cluster).into());
        saved.file.write_newest();
        assert_eq!(SavedState::open(dir.path(), &Notes::default()).1, Some(cluster));
        std::fs::write(dir.path().join(ENFORCED_POLICIES.name), "{").unwrap();
        assert_eq!(SavedState::open(dir.path(), &Notes::default()).1, None);
    }

    #[test]
    fn failed_write_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let (saved, _) = SavedState::open(&dir.path().join("missing"), &Notes::default());
        assert_eq!(saved.due(), None);
        *lock(&saved.file.newest) = Some((&cluster_with_pod("a")).into());
        saved.file.write_newest();
        assert!(saved.due().is_some());
    }

    #[test]
    fn slow_disk_delays_no_caller_and_the_newest_state_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let (mut saved, _) = SavedState::open(dir.path(), &Notes::default());
        let file = Arc::clone(&saved.file);
        let slow_write = lock(&file.writing);
        *lock(&file.newest) = Some((&cluster_with_pod("a")).into());
        saved.write(|| panic!("a second copy of the state is made"));
        drop(slow_write);
        saved.finish(|| (&cluster_with_pod("c")).into());
        assert_eq!(SavedState::open(dir.path(), &Notes::default()).1, Some(cluster_with_pod("c")));
    }

    fn cluster_with_pod(name: &str) -> ClusterState {
        let pod = Pod { namespace: "x".into(), name: name.into(), ..Pod::default() };
        ClusterState { pods: [(pod.object_name(), pod.into())].into(), ..ClusterState::default() }
    }
}
