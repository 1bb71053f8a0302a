//! Saves the registry's names in their file, and parses that file.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use weave_os::sync::lock;
use weave_proto::peer::directory::{MAX_NAMES, is_valid_name};
use weave_state_files::data_dir::json;

use super::{NameRegistry, Registration};

/// The minimum interval between two writes. An ADD does not wait for them, and containers that start together
/// share one.
const SAVE_INTERVAL: Duration = Duration::from_millis(200);
/// Time until a failed write is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl NameRegistry {
    /// Writes the names to the disk.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written. The status shows it, too.
    pub async fn save(&self) -> io::Result<()> {
        let names = self.names.clone();
        let file = Arc::clone(&self.file);
        let write = tokio::task::spawn_blocking(move || {
            let file = lock(&file);
            // With a copy, no change of the names waits for the disk.
            let names = names.borrow().clone();
            file.write_json(&names).map(drop)
        });
        write.await?
    }

    /// Returns a task that saves the names after each later change, and ends when `shutdown` is true.
    pub fn keep_saved(self, mut shutdown: watch::Receiver<bool>) -> impl Future<Output = ()> {
        let mut changes = self.names.subscribe();
        async move {
            loop {
                // A change comes first, so that the last one is saved before the task ends.
                tokio::select! {
                    biased;
                    _ = changes.changed() => {}
                    () = wait_for_shutdown(&mut shutdown) => return,
                }
                let pause = match self.save().await {
                    Ok(()) => SAVE_INTERVAL,
                    // `save` shows its errors in the status.
                    Err(_) if *shutdown.borrow() => return,
                    Err(_) => {
                        changes.mark_changed();
                        RETRY_INTERVAL
                    }
                };
                tokio::select! {
                    () = tokio::time::sleep(pause) => {}
                    () = wait_for_shutdown(&mut shutdown) => {}
                }
            }
        }
    }
}

/// Returns when `shutdown` is true, or its sender is gone.
async fn wait_for_shutdown(shutdown: &mut watch::Receiver<bool>) {
    let _ = shutdown.wait_for(|stops| *stops).await;
}

pub(super) fn parse(reader: BufReader<File>) -> io::Result<BTreeSet<Registration>> {
    let names: BTreeSet<Registration> = json(reader)?;
    // Other peers close a link on which an invalid listing arrives.
    if names.len() > MAX_NAMES || !names.iter().all(|registration| is_valid_name(&registration.name)) {
        return Err(io::Error::other("it has invalid or too many names"));
    }
    Ok(names)
}
