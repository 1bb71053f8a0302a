//! Remembers whether the operator has hidden the node (`weave hide`). Pods cannot reach a hidden node at its overlay address.

use std::path::Path;

use anyhow::Result;
use tokio::sync::watch;
use weave_state_files::data_dir::{DataFile, HIDDEN};

/// The setting, on the disk and for the node's network. Cheap to clone.
#[derive(Debug, Clone)]
pub struct HiddenSetting {
    /// Exists while the node is hidden.
    file: DataFile,
    value: watch::Sender<bool>,
}

impl HiddenSetting {
    pub fn load(data_dir: &Path) -> Self {
        let file = HIDDEN.at(data_dir);
        Self { value: watch::Sender::new(file.exists()), file }
    }

    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.value.subscribe()
    }

    /// Saves a new value, and then publishes it.
    pub fn set(&self, is_hidden: bool) -> Result<()> {
        if *self.value.borrow() != is_hidden {
            if is_hidden {
                self.file.write("")?;
            } else {
                self.file.remove()?;
            }
            tracing::info!(hidden = is_hidden, "the operator has changed access to the node's address");
            self.value.send_replace(is_hidden);
        }
        Ok(())
    }
}
