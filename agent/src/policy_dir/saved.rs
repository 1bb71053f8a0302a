//! Keeps the last good policies and the listings of the other peers in the data directory.
//!
//! A *listing* has the labels of one peer's containers. Without the saved ones, a restarted agent would stop the connections of
//! these containers until the listings have arrived again. The listing of a peer whose agent is down would not arrive at all.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use weave_base::notes::{Notes, Topic};
use weave_proto::peer::directory::Listing;
use weave_proto::peer::labels::NodeLabels;
use weave_router::Router;

use crate::event_loop::EventLoopHandle;

/// The name of the file with the last good policies.
pub(crate) const POLICIES_FILE: &str = "policy-dir.json";
/// The name of the file with the listings.
pub(crate) const LABELS_FILE: &str = "peer-labels.json";

/// The minimum interval between two writes of the listings. Containers that start together share one.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the saved listings. If they cannot be read, returns none, because the peers send them again.
pub(crate) fn read_listings(data_dir: &Path) -> Vec<Listing<NodeLabels>> {
    read(&data_dir.join(LABELS_FILE)).unwrap_or_default()
}

/// Saves the listings whenever they have changed. Runs until the agent stops.
pub(super) async fn keep_listings(
    data_dir: &Path,
    event_loop: &EventLoopHandle,
    mut changes: watch::Receiver<()>,
    notes: &Notes,
) -> Result<()> {
    let mut saved = None;
    loop {
        changes.mark_unchanged();
        let shared = event_loop.read(Router::label_listings).await?;
        if saved.as_ref() != Some(&shared) {
            let listings: Vec<&Listing<NodeLabels>> = shared.iter().map(AsRef::as_ref).collect();
            let error = write(&data_dir.join(LABELS_FILE), &listings).await.err();
            saved = error.is_none().then_some(shared);
            let warning =
                error.map(|error| format!("cannot save the labels of other nodes' containers: {error}"));
            notes.set(Topic::UnsavedLabels, warning);
            tokio::time::sleep(SAVE_INTERVAL).await;
        } else {
            changes.changed().await?;
        }
    }
}

pub(super) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

/// Replaces a file. Returns an error with its path.
pub(super) async fn write(path: &Path, content: &(impl Serialize + Sync)) -> Result<(), String> {
    let (file, text) = (path.to_owned(), serde_json::to_vec(content));
    let written = tokio::task::spawn_blocking(move || weave_files::replace(&file, &text?, 0o600)).await;
    written.unwrap_or_else(|error| Err(error.into())).map_err(|error| format!("{}: {error}", path.display()))
}
