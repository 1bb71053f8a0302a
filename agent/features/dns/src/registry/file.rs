//! Saves the registry's names in their file, and parses that file.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader};
use std::time::Duration;

use tokio::sync::watch;
use weave_proto::labels::is_valid_name;
use weave_proto::peer::directory::MAX_NAMES;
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
        self.saved.save().await
    }

    /// Saves the names after each change, and once more when `shutdown` is true. Then returns.
    pub async fn keep_saved(self, mut shutdown: watch::Receiver<bool>) {
        tokio::select! {
            () = self.saved.clone().keep(SAVE_INTERVAL, RETRY_INTERVAL) => {}
            _ = shutdown.wait_for(|stops| *stops) => {}
        }
        // The file reports its own error.
        let _ = tokio::task::spawn_blocking(move || self.saved.flush()).await;
    }
}

pub(super) fn parse(reader: BufReader<File>) -> io::Result<BTreeSet<Registration>> {
    let names: BTreeSet<Registration> = json(reader)?;
    // Other peers close a link on which an invalid listing arrives.
    if names.len() > MAX_NAMES || !names.iter().all(|registration| is_valid_name(&registration.name)) {
        return Err(io::Error::other("it has invalid or too many names"));
    }
    Ok(names)
}
