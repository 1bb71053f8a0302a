//! Starts the tasks for network policies without Kubernetes.

use std::num::NonZeroU16;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result};
use weave_base::data_dir::{ENFORCED_POLICIES, FOLDER_POLICIES, PEER_LABELS, RESOLUTIONS, json};
use weave_base::notes::Notes;
use weave_cni_server::Cni;
use weave_node::policy::table::PolicyTable;
use weave_proto::peer::labels::NodeLabels;
use weave_router::Router;

use super::Wiring;
use crate::config::Settings;
use crate::launch::adapters::{AllocatorAdapter, NodeAdapter};
use crate::policy_dir::{Folder, PolicyDir, UpdateRequests};

/// Gives the router the labels that an agent starts with.
pub(super) fn prepare_router(router: &mut Router, settings: &Settings, notes: &Notes) {
    if settings.policies.policy_dir.is_some() {
        let file = PEER_LABELS.at(&settings.paths.data_dir).reporting_to(notes);
        router.restore_labels(file.load(json::<Vec<_>>).unwrap_or_default(), Instant::now());
    } else {
        // This replaces the labels that peers may have from an earlier run with a folder.
        let tcp_port = settings.tcp.tcp_port.map(NonZeroU16::get);
        router.set_labels(NodeLabels { tcp_port, ..NodeLabels::default() }, Instant::now());
    }
}

/// Removes the rules and the files of an earlier run that had a folder of policies.
pub(super) fn remove_earlier_policies(data_dir: &Path) -> Result<()> {
    if FOLDER_POLICIES.at(data_dir).exists() {
        tracing::info!("network policies are no longer enforced, because --policy-dir is not set");
        let failed = "cannot remove the network policies of the last run";
        PolicyTable::open().and_then(|mut table| table.remove()).context(failed)?;
        for file in [ENFORCED_POLICIES, RESOLUTIONS, PEER_LABELS, FOLDER_POLICIES] {
            file.at(data_dir).remove()?;
        }
    }
    Ok(())
}

impl Wiring {
    /// Starts the task that passes the folder's policies and the containers' labels to the engine.
    pub(super) fn spawn_policy_dir(
        &mut self,
        settings: &Settings,
        folder: Folder,
        cni: Arc<Cni<AllocatorAdapter, NodeAdapter>>,
        requests: UpdateRequests,
    ) {
        let task = PolicyDir {
            me: self.status.borrow().name,
            tcp_port: settings.tcp.tcp_port.map(NonZeroU16::get),
            cni,
            event_loop: self.event_loop.clone(),
            engine: self.policies.clone(),
            requests,
            logged_pods: self.flow_log.own_pods(),
            snapshots: self.snapshots.clone(),
            label_changes: self.label_changes.clone(),
            data_dir: self.paths.data_dir.clone(),
            resolv_conf: settings.dns.resolv_conf.clone(),
            podman_api: settings.policies.podman_api.0.clone(),
            notes: self.notes.clone(),
        };
        self.spawn("the folder of policies", task.run(folder));
    }
}
