//! Stores the options and the names of Docker's networks. Docker passes the options only when it creates a network.
//! Its other calls have only the network's ID, which differs between nodes, and its API does not respond while it
//! starts containers at boot.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::timeout;
use weave_http_client::get_json;
use weave_proto::networks::Network;
use weave_reporting::notes::Notes;
use weave_state_files::data_dir::{DOCKER_NETWORKS, DataFile, json};

use crate::api::{ListedNetwork, parse_object};

/// How long the first container of a network waits for its name. Docker usually responds within milliseconds.
const NAME_TIMEOUT: Duration = Duration::from_secs(1);

/// The options of a network with the driver `weave`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkOptions {
    /// `None` until Docker's API has reported it.
    pub name: Option<String>,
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
        self.options.lock().await.get(id).cloned().unwrap_or_default()
    }

    /// Returns the options of a network from [`Self::identify`].
    pub async fn options_of(&self, network: &Network) -> NetworkOptions {
        let all = self.options.lock().await;
        let mut named = all.values().filter(|options| options.name.as_ref() == Some(&network.name));
        let leaves_ports_to_docker = named.any(|options| options.leaves_ports_to_docker);
        NetworkOptions {
            name: Some(network.name.clone()),
            is_internal: network.is_internal,
            leaves_ports_to_docker,
        }
    }

    /// Returns a network as the nodes identify it. `engine` is the socket of Docker's API. The network is unnamed if
    /// Docker has never reported it, and does not respond now.
    pub async fn identify(&self, id: &str, engine: Option<&Path>) -> Network {
        let mut options = self.get(id).await;
        if let (None, Some(engine)) = (&options.name, engine) {
            match inspect(engine, id).await {
                Ok(ListedNetwork { name, internal, .. }) => {
                    options = NetworkOptions { name, is_internal: internal, ..options };
                    // The status shows the error, and Docker is asked again for the next container.
                    if let Err(error) = self.set(id, options.clone()).await {
                        tracing::debug!(id, %error, "cannot save the name of a network");
                    }
                }
                // The watch of Docker asks again, and the status names the containers if that fails too.
                Err(error) => tracing::debug!(id, error = format!("{error:#}"), "cannot inspect a network"),
            }
        }
        let is_internal = options.is_internal;
        options.name.map_or_else(|| Network::unnamed(id, is_internal), |name| Network { name, is_internal })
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

async fn inspect(engine: &Path, id: &str) -> Result<ListedNetwork> {
    let response = timeout(NAME_TIMEOUT, get_json(engine, &format!("/networks/{id}"))).await??;
    parse_object(response)?.context("Docker does not know it")
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value};
    use weave_lab::releases::{assert_contains, stored_texts};

    use super::*;

    #[tokio::test]
    async fn released_networks_are_read_whole() {
        let dir = tempfile::tempdir().unwrap();
        let mut found = Vec::new();
        for text in stored_texts(DOCKER_NETWORKS.name) {
            DOCKER_NETWORKS.at(dir.path()).write(&text).unwrap();
            let networks = DockerNetworks::load(dir.path(), &Notes::default());
            for (id, stored) in serde_json::from_str::<Map<String, Value>>(&text).unwrap() {
                let options = networks.get(&id).await;
                assert_contains(&serde_json::json!(options), &stored);
                let Network { name, is_internal } = networks.identify(&id, None).await;
                found.push((name, is_internal, options.leaves_ports_to_docker));
            }
        }
        for (name, is_internal, leaves_ports) in
            [("shop_front", false, false), ("shop_back", true, false), ("tools", false, true)]
        {
            assert!(found.contains(&(name.to_owned(), is_internal, leaves_ports)), "{name}: {found:?}");
        }
    }
}
