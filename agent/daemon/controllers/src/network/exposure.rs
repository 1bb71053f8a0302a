//! Remembers which containers the operator lets reach the node's own programs (`weave expose` and `weave hide`).
//!
//! Each choice other than the default has an empty file. If both exist, the node is hidden.

use std::path::Path;

use anyhow::Result;
use tokio::sync::watch;
pub use weave_node::spec::Exposure;
use weave_state_files::data_dir::{DataFile, EXPOSED, HIDDEN};

/// The setting, on the disk and for the node's network. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ExposureSetting {
    hidden: DataFile,
    exposed: DataFile,
    value: watch::Sender<Exposure>,
}

impl ExposureSetting {
    /// Reads the setting. A Kubernetes Node is exposed by default, because pods must reach every Node.
    pub fn load(data_dir: &Path, is_kubernetes: bool) -> Self {
        let (hidden, exposed) = (HIDDEN.at(data_dir), EXPOSED.at(data_dir));
        let value = if hidden.exists() {
            Exposure::Hidden
        } else if is_kubernetes || exposed.exists() {
            Exposure::Exposed
        } else {
            Exposure::LocalOnly
        };
        Self { hidden, exposed, value: watch::Sender::new(value) }
    }

    pub fn subscribe(&self) -> watch::Receiver<Exposure> {
        self.value.subscribe()
    }

    /// Saves a new value, and then publishes it. A crash in between leaves the old value or the new one.
    pub fn set(&self, exposure: Exposure) -> Result<()> {
        if *self.value.borrow() == exposure {
            return Ok(());
        }
        match exposure {
            Exposure::Exposed => {
                self.exposed.write("")?;
                self.hidden.remove()?;
            }
            Exposure::LocalOnly => {
                self.exposed.remove()?;
                self.hidden.remove()?;
            }
            Exposure::Hidden => {
                self.hidden.write("")?;
                self.exposed.remove()?;
            }
        }
        tracing::info!(?exposure, "the operator has changed access to the node's own programs");
        self.value.send_replace(exposure);
        Ok(())
    }
}
