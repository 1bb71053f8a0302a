//! Keeps the value of a watch channel saved as JSON. A change of the value never waits for the disk.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::Serialize;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use weave_os::sync::lock;

use crate::data_dir::DataFile;

/// A value and its file, which shows failed writes in the status. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Saved<T> {
    file: DataFile,
    /// Reports every change since [`Self::new`].
    changes: watch::Receiver<T>,
    /// Reports a change that the file lacks. Locked during a write, so that an older value never replaces a newer one.
    unsaved: Arc<Mutex<watch::Receiver<T>>>,
}

impl<T: Serialize + Clone + Send + Sync + 'static> Saved<T> {
    /// Takes the current value as saved.
    pub fn new(file: DataFile, value: &watch::Sender<T>) -> Self {
        Self { file, changes: value.subscribe(), unsaved: Arc::new(Mutex::new(value.subscribe())) }
    }

    /// Writes the value, and waits for the disk.
    pub async fn save(&self) -> io::Result<()> {
        let saved = self.clone();
        spawn_blocking(move || saved.write(&mut lock(&saved.unsaved))).await?
    }

    /// Writes the value if the file lacks a change, and blocks until it is on the disk. Call it before the agent stops.
    pub fn flush(&self) -> io::Result<()> {
        let mut unsaved = lock(&self.unsaved);
        let has_changed = unsaved.borrow().has_changed();
        if has_changed { self.write(&mut unsaved) } else { Ok(()) }
    }

    fn write(&self, unsaved: &mut watch::Receiver<T>) -> io::Result<()> {
        let value = unsaved.borrow_and_update().clone();
        self.file.write_json(&value).map(drop).inspect_err(|_| unsaved.mark_changed())
    }

    /// Saves each change. Pauses for `interval` after a write, and for `retry_interval` after a failed one. Returns when
    /// the value's senders are gone.
    pub async fn keep(mut self, interval: Duration, retry_interval: Duration) {
        while self.changes.changed().await.is_ok() {
            let saved = self.clone();
            let is_saved = matches!(spawn_blocking(move || saved.flush()).await, Ok(Ok(())));
            if !is_saved {
                self.changes.mark_changed();
            }
            tokio::time::sleep(if is_saved { interval } else { retry_interval }).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use weave_reporting::notes::Notes;

    use super::*;
    use crate::data_dir::{LAST_SEEN, json};

    #[tokio::test]
    async fn changes_outlast_an_unwritable_disk_and_a_stop() {
        const TIMEOUT: Duration = Duration::from_secs(60);
        let dir = tempfile::tempdir().unwrap();
        let (notes, mut shown) = Notes::with_reader();
        let file = LAST_SEEN.at(dir.path()).reporting_to(&notes);
        let value = watch::Sender::new(0_u8);
        let saved = Saved::new(file.clone(), &value);
        saved.flush().unwrap();
        assert!(!file.exists(), "an unchanged value is not written");

        // Without its directory, each write fails as it does on a full disk.
        std::fs::remove_dir(dir.path()).unwrap();
        value.send_replace(1);
        let task =
            weave_os::task::spawn("saving", saved.clone().keep(TIMEOUT * 10, Duration::from_millis(1)));
        drop(tokio::time::timeout(TIMEOUT, shown.wait_for(|notes| !notes.is_empty())).await.unwrap());
        assert!(saved.save().await.is_err() && saved.flush().is_err());

        std::fs::create_dir(dir.path()).unwrap();
        drop(tokio::time::timeout(TIMEOUT, shown.wait_for(|notes| notes.is_empty())).await.unwrap());
        assert_eq!(file.load(json::<u8>), Some(1), "the write is retried without a new change");

        value.send_replace(2);
        drop(task);
        saved.flush().unwrap();
        assert_eq!(file.load(json::<u8>), Some(2), "a stop saves the change that has waited");
    }
}
