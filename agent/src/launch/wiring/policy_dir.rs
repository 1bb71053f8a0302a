//! Starts the tasks for network policies without Kubernetes.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use tokio::sync::watch;
use weave_base::data_dir::{ENFORCED_POLICIES, FOLDER_POLICIES, RESOLUTIONS};
use weave_cni_server::Cni;
use weave_node::policy::table::PolicyTable;

use super::Wiring;
use crate::config::Settings;
use crate::identity::UpdateRequests;
use crate::launch::adapters::{AllocatorAdapter, NodeAdapter};
use crate::policy_dir::{Folder, PolicyDir};

/// Removes the rules and the files of an earlier run that had a folder of policies.
pub(super) fn remove_earlier_policies(data_dir: &Path) -> Result<()> {
    if FOLDER_POLICIES.at(data_dir).exists() {
        tracing::info!("network policies are no longer enforced, because --policy-dir is not set");
        let failed = "cannot remove the network policies of the last run";
        PolicyTable::open().and_then(|mut table| table.remove()).context(failed)?;
        for file in [ENFORCED_POLICIES, RESOLUTIONS, FOLDER_POLICIES] {
            file.at(data_dir).remove()?;
        }
    }
    Ok(())
}

impl Wiring {
    /// Starts the task that passes the folder's policies and the containers' labels to the engine. Returns the policies' hash.
    pub(super) fn spawn_policy_dir(
        &mut self,
        settings: &Settings,
        folder: Folder,
        cni: Arc<Cni<AllocatorAdapter, NodeAdapter>>,
        requests: UpdateRequests,
    ) -> watch::Receiver<Option<u64>> {
        let (policy_hash, published_hash) = watch::channel(None);
        let task = PolicyDir {
            me: self.status.borrow().name,
            identities: self.identities.clone(),
            policy_hash,
            cni,
            event_loop: self.event_loop.clone(),
            engine: self.policies.clone(),
            requests,
            snapshots: self.snapshots.clone(),
            label_changes: self.label_changes.clone(),
            resolv_conf: settings.dns.resolv_conf.clone(),
            notes: self.notes.clone(),
        };
        self.spawn("the folder of policies", task.start(folder));
        published_hash
    }
}
