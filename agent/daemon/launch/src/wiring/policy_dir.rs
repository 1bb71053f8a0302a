//! Starts the tasks for network policies without Kubernetes, and for the settings of a locked mesh.

use std::sync::Arc;

use tokio::sync::watch;
use weave_cni_server::Cni;
use weave_controllers::attachment::adapters::{AllocatorAdapter, NodeAdapter};
use weave_controllers::identity::{ContainerUpdates, UpdateRequests};
use weave_controllers::mesh_settings::follower::ListFollower;
use weave_controllers::mesh_settings::published::PublishedSettings;
use weave_controllers::mesh_settings::start::StartSettings;
use weave_controllers::policy_dir::{Folder, MeshPolicies, PolicyDir};
use weave_proto::peer::members::PolicyBundle;
use weave_settings::Settings;
use weave_state_files::data_dir::{FOLDER_POLICIES, POLICY_REFERENCES};

use super::Wiring;

/// From where a node has its policies and settings.
pub(crate) struct RuleSources {
    /// `None` without `--policy-dir`.
    pub(crate) folder: Option<Folder>,
    /// The last policies that have arrived, if the mesh's policies apply.
    /// The member list may already refer to newer ones.
    pub(crate) policies: Option<Arc<PolicyBundle>>,
    pub(crate) start: StartSettings,
    pub(crate) published: PublishedSettings,
    /// Why the node has no encrypted tunnels.
    pub(crate) tunnel_error: Option<String>,
}

/// The channel on which changes of containers reach the task for network policies.
pub(super) struct PolicyChannel {
    pub(super) updates: ContainerUpdates,
    pub(super) requests: UpdateRequests,
}

impl Wiring {
    /// Starts the tasks that follow the member list, and that pass policies and labels to the policy engine.
    /// `update_channel` is `None` if the node enforces no policies.
    ///
    /// Returns a receiver for the hash of the policies. Its value stays `None` without `update_channel`.
    pub(super) fn spawn_policy_dir(
        &mut self,
        settings: &Settings,
        sources: RuleSources,
        cni: Arc<Cni<AllocatorAdapter, NodeAdapter>>,
        update_channel: Option<PolicyChannel>,
    ) -> watch::Receiver<Option<u64>> {
        let RuleSources { folder, policies, start, published, tunnel_error } = sources;

        // One file keeps the last good policies. With `--policy-dir` it belongs to the folder, so the mesh's
        // policies must not be saved in it.
        let saved_file = match folder {
            Some(_) => None,
            None => Some(FOLDER_POLICIES.at(&self.paths.data_dir).reporting_to(&self.notes)),
        };
        let policies = MeshPolicies::open(saved_file, policies);
        let (policy_hash, published_hash) = watch::channel(None);
        let container_updates = update_channel.as_ref().map(|channel| channel.updates.clone());
        if let Some(PolicyChannel { requests, .. }) = update_channel {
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
                members: self.members.clone(),
                references_file: POLICY_REFERENCES.at(&settings.paths.data_dir).reporting_to(&self.notes),
                resolv_conf: settings.dns.resolv_conf.clone(),
                notes: self.notes.clone(),
            };
            self.spawn("the folder of policies", task.start(folder, &policies));
        }

        let follower = ListFollower {
            me: self.status.borrow().name,
            start,
            published,
            check: crate::plan::check_restart,
            tunnel_error,
            members: self.members.clone(),
            policies,
            engine: container_updates,
            applied: self.applied.clone(),
            notes: self.notes.clone(),
        };
        self.spawn_list_follower(follower);
        published_hash
    }
}
