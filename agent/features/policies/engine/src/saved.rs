//! Keeps the last known policies on the disk, so that they are in force after a reboot without the API
//! server.

use std::io;
use std::path::Path;
use std::sync::mpsc::{self, TryRecvError};
use std::time::Duration;

use tokio::time::Instant;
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
    file: DataFile,
    /// When the next write is due. `None` if nothing has changed.
    due: Option<Instant>,
    last_write: Instant,
    /// The length of the last written state in bytes.
    len: u64,
    writer: Writer,
    /// Whether the start has found no usable file, and no write has been tried since.
    is_missing: bool,
}

/// The state of the last write.
#[derive(Debug)]
enum Writer {
    Idle,
    /// Another thread writes. It then sends the file's length, or the error.
    Running(mpsc::Receiver<io::Result<u64>>),
    Failed,
}

impl SavedState {
    /// Opens the file in the data directory, and returns what it has. `None` if there is no usable file.
    pub(super) fn open(data_dir: &Path, notes: &Notes) -> (Self, Option<ClusterState>) {
        let file = ENFORCED_POLICIES.at(data_dir).reporting_to(notes);
        let cluster = file.load(json);
        let is_missing = cluster.is_none();
        (
            Self { file, due: None, last_write: Instant::now(), len: 0, writer: Writer::Idle, is_missing },
            cluster,
        )
    }

    /// Schedules a write after a change. Policies are written sooner than pods, because they change rarely.
    pub(super) fn mark_changed(&mut self, changed: Changed) {
        self.poll_writer();
        // This pause after a write limits the average rate to `BYTES_PER_SECOND`.
        let pause = Duration::from_secs(self.len / BYTES_PER_SECOND);
        let next = match changed {
            Changed::Policies => {
                (self.last_write + pause / POLICY_SPEEDUP).max(Instant::now() + POLICY_DELAY)
            }
            Changed::Pods => self.last_write + pause,
        };
        self.due = Some(self.due.map_or(next, |due| due.min(next)));
    }

    /// Returns when [`Self::write_if_due`] should be called.
    pub(super) fn due(&self) -> Option<Instant> {
        if self.due.is_none() && matches!(self.writer, Writer::Failed) {
            return Some(self.last_write + RETRY_INTERVAL);
        }
        self.due
    }

    /// Performs the first scheduled write at once if there is no file, and waits for the disk. An agent that
    /// restarts without the file attaches no pod until it reaches the API server.
    pub(super) fn write_if_missing(&mut self, snapshot: impl FnOnce() -> Snapshot) {
        if self.is_missing && self.due.is_some() {
            self.is_missing = false;
            self.finish(snapshot);
        }
    }

    /// Writes the state in another thread, as new pods wait for the caller. Ten thousand pods take 50 ms,
    /// and a slow disk takes longer. While a write is in progress, the next one is postponed, because each
    /// write holds a copy of the state.
    ///
    /// Must also be called periodically, to notice a failed write.
    pub(super) fn write_if_due(&mut self, now: Instant, snapshot: impl FnOnce() -> Snapshot) {
        self.poll_writer();
        if self.due().is_none_or(|due| now < due) {
            return;
        }
        if let Writer::Running(_) = self.writer {
            self.due = Some(Instant::now() + BUSY_INTERVAL);
            return;
        }
        self.due = None;
        self.last_write = Instant::now();

        let cluster = snapshot();
        let file = self.file.clone();
        let (sender, result) = mpsc::channel();
        self.writer = Writer::Running(result);
        tokio::task::spawn_blocking(move || {
            // Sending fails only if the engine has ended.
            let _ = sender.send(file.write_json(&cluster));
        });
    }

    /// Takes the result of the running write, if that has ended.
    fn poll_writer(&mut self) {
        let Writer::Running(result) = &self.writer else { return };
        match result.try_recv() {
            Ok(written) => self.on_written(written),
            Err(TryRecvError::Empty) => {}
            Err(error @ TryRecvError::Disconnected) => self.on_written(Err(io::Error::other(error))),
        }
    }

    /// Writes changes that still wait, and waits for the disk. They are in force after a reboot, also without
    /// the API server.
    pub(super) fn finish(&mut self, snapshot: impl FnOnce() -> Snapshot) {
        // Wait for the running write. Only then does `due` know if it failed.
        if let Writer::Running(result) = &self.writer {
            let written = result.recv().unwrap_or_else(|error| Err(io::Error::other(error)));
            self.on_written(written);
        }
        if self.due().is_some() {
            self.due = None;
            let written = self.file.write_json(&snapshot());
            self.on_written(written);
        }
    }

    fn on_written(&mut self, written: io::Result<u64>) {
        match written {
            Ok(len) => {
                self.writer = Writer::Idle;
                self.len = len;
            }
            Err(error) => {
                // `DataFile` shows the error in the status, so the log needs no warning.
                tracing::debug!(%error, "cannot save the network policies");
                self.writer = Writer::Failed;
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
        let (mut saved, found) = SavedState::open(dir.path(), &Notes::default());
        assert_eq!(found, None);
        let object = serde_json::from_str(
            r#"{"metadata": {"namespace": "x", "name": "p"}, "spec": {"podSelector": {}, "ingress": [
                {"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}], "ports": [{"port": "http"}]}]}}"#,
        );
        let (policy, _) = Policy::from_network_policy(&object.unwrap());
        let cluster =
            ClusterState { policies: [(policy.object_name(), policy)].into(), ..cluster_with_pod("a") };
        saved.mark_changed(Changed::Policies);
        saved.finish(|| (&cluster).into());
        assert_eq!(SavedState::open(dir.path(), &Notes::default()).1, Some(cluster));
        std::fs::write(dir.path().join(ENFORCED_POLICIES.name), "{").unwrap();
        assert_eq!(SavedState::open(dir.path(), &Notes::default()).1, None);
    }

    #[test]
    fn failed_write_is_repeated() {
        let dir = tempfile::tempdir().unwrap();
        let (mut saved, _) = SavedState::open(&dir.path().join("missing"), &Notes::default());
        assert_eq!(saved.due(), None);
        saved.mark_changed(Changed::Pods);
        saved.finish(|| (&cluster_with_pod("a")).into());
        assert_eq!(saved.due(), Some(saved.last_write + RETRY_INTERVAL));
    }

    #[test]
    fn slow_disk_delays_no_caller_and_the_newest_state_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let (mut saved, _) = SavedState::open(dir.path(), &Notes::default());
        let (slow_write, result) = mpsc::channel();
        saved.writer = Writer::Running(result);
        saved.mark_changed(Changed::Pods);
        saved.write_if_due(Instant::now(), || panic!("a second copy of the state is made"));
        slow_write.send(Ok(0)).unwrap();
        saved.finish(|| (&cluster_with_pod("c")).into());
        assert_eq!(SavedState::open(dir.path(), &Notes::default()).1, Some(cluster_with_pod("c")));
    }

    fn cluster_with_pod(name: &str) -> ClusterState {
        let pod = Pod { namespace: "x".into(), name: name.into(), ..Pod::default() };
        ClusterState { pods: [(pod.object_name(), pod.into())].into(), ..ClusterState::default() }
    }
}
