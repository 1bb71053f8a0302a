//! Stores the options of Docker's networks. Docker passes them only when it creates a network, and its API does not
//! respond while it starts containers at boot.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use weave_reporting::notes::Notes;
use weave_state_files::data_dir::{DOCKER_NETWORKS, DataFile, json};

/// The options of a network with the driver `weave`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkOptions {
    /// Whether it was created with `--internal`. Such a network publishes no ports.
    pub is_internal: bool,
    /// Whether Docker publishes the ports of its containers, on `docker_gwbridge`.
    pub leaves_ports_to_docker: bool,
}

/// The options of the networks, by their IDs. Clones share them.
#[derive(Debug, Clone)]
pub struct DockerNetworks {
    file: DataFile,
    /// Has no entry for a network with the defaults. Locked while the file is written.
    options: Arc<Mutex<BTreeMap<String, NetworkOptions>>>,
}

impl DockerNetworks {
    /// Reads the file. The status reports an unreadable one.
    pub fn load(data_dir: &Path, notes: &Notes) -> Self {
        let file = DOCKER_NETWORKS.at(data_dir).reporting_to(notes);
        let options = Arc::new(Mutex::new(file.load(json).unwrap_or_default()));
        Self { file, options }
    }

    /// Returns the options of a network. An unknown one has the defaults.
    pub async fn get(&self, id: &str) -> NetworkOptions {
        self.options.lock().await.get(id).copied().unwrap_or_default()
    }

    /// Stores the options of a network. The defaults remove its entry.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written. Nothing changes then.
    pub async fn set(&self, id: &str, options: NetworkOptions) -> io::Result<()> {
        let mut current = self.options.lock().await;
        let mut changed = current.clone();
        changed.insert(id.to_owned(), options);
        changed.retain(|_, options| *options != NetworkOptions::default());
        if changed != *current {
            self.file.write_json_async(&changed).await?;
            *current = changed;
        }
        Ok(())
    }
}
