//! Keeps the listings of the other peers in the data directory.
//!
//! A *listing* has the labels of one peer's containers. Without the saved ones, a restarted agent would stop
//! the connections of these containers until the listings have arrived again. The listing of a peer whose
//! agent is down would not arrive at all.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use tokio::sync::watch;
use weave_control_plane::ControlPlane;
use weave_event_loop::EventLoopHandle;
use weave_proto::peer::directory::Listing;
use weave_proto::peer::labels::NodeLabels;
use weave_reporting::notes::Notes;
use weave_state_files::data_dir::PEER_LABELS;

/// The minimum interval between two writes of the listings. Containers that start together share one.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// In a large mesh, the file is long and changes often. So the interval grows with the listings, up to
/// [`MAX_SAVE_INTERVAL`].
const INTERVAL_PER_LISTING: Duration = Duration::from_millis(200);
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// Saves the listings whenever they have changed. Runs until the agent stops.
pub async fn keep_listings(
    data_dir: &Path,
    event_loop: &EventLoopHandle,
    mut changes: watch::Receiver<()>,
    notes: &Notes,
) -> Result<()> {
    let file = PEER_LABELS.at(data_dir).reporting_to(notes);
    let mut saved = None;
    loop {
        changes.mark_unchanged();
        let shared = event_loop.read(ControlPlane::label_listings).await?;
        if saved.as_ref() == Some(&shared) {
            changes.changed().await?;
            continue;
        }

        let listings: Vec<&Listing<NodeLabels>> = shared.iter().map(AsRef::as_ref).collect();
        let pause = INTERVAL_PER_LISTING * listings.len() as u32;
        // The file reports a failed write to `notes`. With `saved` cleared, the next round retries.
        let written = file.write_json_async(&listings).await;
        saved = if written.is_ok() { Some(shared) } else { None };
        tokio::time::sleep(pause.clamp(MIN_SAVE_INTERVAL, MAX_SAVE_INTERVAL)).await;
    }
}
