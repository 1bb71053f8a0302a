//! Starts the task for network policies without Kubernetes.

use std::sync::Arc;

use tokio::sync::watch;
use weave_cni_server::Cni;
use weave_containers::UpdateRequests;
use weave_controllers::attachment::adapters::{AllocatorAdapter, NodeAdapter};
use weave_dns::ServiceRegistry;
use weave_exit_nodes::ExitsHandle;
use weave_host_policies::{Folder, HostPolicies, MeshPolicies, PeerPolicies};
use weave_policy_engine::PolicyHandle;
use weave_proto::peer::members::PolicyBundle;
use weave_settings::Settings;
use weave_state_files::data_dir::{BEFORE_POLICIES, FOLDER_POLICIES, POLICY_REFERENCES};

use super::Wiring;

/// From where a node has its policies.
pub(crate) struct PolicySources {
    /// `None` without `--policy-dir`.
    pub(crate) folder: Option<Folder>,
    /// The last policies that have arrived, if the mesh's policies apply.
    /// The member list may already refer to newer ones.
    pub(crate) mesh_bundle: Option<Arc<PolicyBundle>>,
}

/// What [`HostPolicies`] needs from the parts that have started before it.
pub(super) struct HostPoliciesParts {
    pub(super) folder: Option<Folder>,
    pub(super) cni: Arc<Cni<AllocatorAdapter, NodeAdapter>>,
    pub(super) engine: PolicyHandle,
    pub(super) exits: ExitsHandle,
    pub(super) dns_services: Option<ServiceRegistry>,
    pub(super) requests: UpdateRequests,
    /// Where the task publishes the hash of its policies.
    pub(super) policy_hash: watch::Sender<Option<u64>>,
}

impl Wiring {
    pub(super) fn open_mesh_policies(&self, sources: &PolicySources) -> MeshPolicies {
        // One file keeps the last good policies. With `--policy-dir` it belongs to the folder, so the mesh's
        // policies must not be saved in it.
        let saved_file = match sources.folder {
            Some(_) => None,
            None => Some(FOLDER_POLICIES.at(&self.paths.data_dir).reporting_to(&self.notes)),
        };
        MeshPolicies::open(saved_file, sources.mesh_bundle.clone())
    }

    /// Starts the task that holds new containers if only the peers have policies. The result becomes true when
    /// the task has decided that for the first time.
    pub(super) fn spawn_peer_policies(&mut self, folder: Option<&Folder>) -> watch::Receiver<bool> {
        let (is_compared, receiver) = watch::channel(false);
        let task = PeerPolicies {
            folder: folder.map(Folder::watch_content),
            settings: self.settings.clone(),
            event_loop: self.event_loop.clone(),
            label_changes: self.label_changes.clone(),
            node: self.node.clone(),
            is_compared,
            mark: BEFORE_POLICIES.at(&self.paths.data_dir).reporting_to(&self.notes),
            holds: self.holds.clone(),
            notes: self.notes.clone(),
        };
        self.spawn("the policies of the peers", task.run());
        receiver
    }

    /// Starts the task that passes policies and labels to the policy engine.
    pub(super) fn spawn_host_policies(
        &mut self,
        settings: &Settings,
        parts: HostPoliciesParts,
        mesh_policies: &MeshPolicies,
    ) {
        let HostPoliciesParts { folder, cni, engine, exits, dns_services, requests, policy_hash } = parts;
        let task = HostPolicies {
            me: self.status.borrow().name,
            identities: self.identities.clone(),
            policy_hash,
            cni,
            event_loop: self.event_loop.clone(),
            engine,
            exits,
            dns_services,
            expects_policies: settings.has_container_policies(),
            requests,
            snapshots: self.snapshots.clone(),
            members: self.members.clone(),
            references_file: POLICY_REFERENCES.at(&settings.paths.data_dir).reporting_to(&self.notes),
            resolv_conf: settings.dns.resolv_conf.clone(),
            holds: self.holds.clone(),
            notes: self.notes.clone(),
        };
        self.spawn("the folder of policies", task.start(folder, mesh_policies));
    }
}
