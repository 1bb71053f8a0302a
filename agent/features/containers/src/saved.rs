//! Keeps the listings of the other peers in the data directory, and this node's history.
//!
//! A *listing* has the records of one peer's containers. Without the saved ones, a restarted agent would stop
//! the connections of these containers until the listings have arrived again. The listing of a peer whose
//! agent is down would not arrive at all.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Serialize, Serializer};
use tokio::sync::watch;
use weave_container_records::Records;
use weave_control_plane::ControlPlane;
use weave_event_loop::EventLoopHandle;
use weave_os::sync::lock;
use weave_proto::peer::directory::{Content, Listing};
use weave_state_files::data_dir::DataFile;
use weave_state_files::saved::Saved;

/// The minimum interval between two writes of the listings. Containers that start together share one.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// In a large mesh, the file is long and changes often. So the interval grows with the listings, up to
/// [`MAX_SAVE_INTERVAL`].
const INTERVAL_PER_LISTING: Duration = Duration::from_millis(200);
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(10);

/// Is serialised as the present history of the records, so that only a write copies that.
#[derive(Clone)]
pub(super) struct SharedHistory(pub(super) Arc<Mutex<Records>>);

impl Serialize for SharedHistory {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let history = lock(&self.0).history().clone();
        history.serialize(serializer)
    }
}

/// Saves the listings that `read` returns whenever they have changed, and after `shutdown` has become true.
pub async fn keep_listings<C: Content + Send + Sync + 'static>(
    file: DataFile,
    read: fn(&ControlPlane) -> Vec<Arc<Listing<C>>>,
    event_loop: EventLoopHandle,
    mut changes: watch::Receiver<()>,
    mut shutdown: watch::Receiver<bool>,
) {
    let listings = watch::Sender::new(Vec::new());
    let (saved, mut unsaved) = (Saved::new(file, &listings), listings.subscribe());
    let follow = async {
        let mut is_first = true;
        while let Ok(new) = event_loop.read(read).await {
            if std::mem::take(&mut is_first) || *listings.borrow() != new {
                listings.send_replace(new);
            }
            if changes.changed().await.is_err() {
                break;
            }
        }
    };
    // The file reports its own errors.
    let save = async {
        while unsaved.changed().await.is_ok() {
            if saved.save().await.is_err() {
                unsaved.mark_changed();
            }
            let pause = INTERVAL_PER_LISTING * listings.borrow().len() as u32;
            tokio::time::sleep(pause.clamp(MIN_SAVE_INTERVAL, MAX_SAVE_INTERVAL)).await;
        }
    };
    tokio::select! {
        () = follow => {}
        () = save => {}
        _ = shutdown.wait_for(|stops| *stops) => {}
    }
    // A peer that has got a confirmation relies on this node to start with that listing.
    let _ = tokio::task::spawn_blocking(move || saved.flush()).await;
}
