//! Starts the tasks that give containers their identities without Kubernetes, and the drivers for Docker.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result};
use tokio::sync::{Notify, watch};
use weave_api::docker::{DockerObjects, DockerPlugin};
use weave_cni_server::Cni;
use weave_containers::docker::{DockerNetworks, DockerWatch};
use weave_containers::podman::PodmanWatch;
use weave_containers::{
    Identities, IdentityTracker, Images, UpdateRequests, abandoned, detached, keep_listings,
};
use weave_control_plane::ControlPlane;
use weave_controllers::attachment::adapters::{AllocatorAdapter, NodeAdapter};
use weave_dns::{NameRegistry, ServiceRegistry};
use weave_proto::local::status::AllocationStatus;
use weave_proto::peer::labels::NodeLabels;
use weave_reporting::notes::Notes;
use weave_settings::Settings;
use weave_state_files::data_dir::{FileKind, PEER_CONTAINERS, PEER_LABELS, json};
use weave_status::AllocationNamer;

use super::Wiring;
use super::tasks::EarlyEnd;

/// Gives the control plane its first labels. In Kubernetes, a node publishes only its TCP port in them. Elsewhere,
/// the listings of other nodes are restored from the last run.
pub(super) fn prepare_control_plane(
    control_plane: &mut ControlPlane,
    settings: &Settings,
    tcp_port: Option<u16>,
    notes: &Notes,
) {
    if settings.kubernetes.kubernetes {
        control_plane.set_labels(NodeLabels { tcp_port, ..NodeLabels::default() }, Instant::now());
    } else {
        // An unreadable file is reported in the status, and the peers send their labels again.
        let file = PEER_LABELS.at(&settings.paths.data_dir).reporting_to(notes);
        control_plane.restore_labels(file.load(json::<Vec<_>>).unwrap_or_default(), Instant::now());
        let had_peers = file.exists();
        let file = PEER_CONTAINERS.at(&settings.paths.data_dir).reporting_to(notes);
        if had_peers && !file.exists() {
            control_plane.follow_older_agent();
        }
        control_plane.restore_containers(file.load(json::<Vec<_>>).unwrap_or_default(), Instant::now());
    }
}

/// Returns the adapter by which the status gets the names and identities of containers.
pub(super) fn namer(dns_names: Option<NameRegistry>, identities: Identities) -> Arc<dyn AllocationNamer> {
    Arc::new(NamerAdapter { dns_names, identities })
}

#[derive(Debug)]
struct NamerAdapter {
    dns_names: Option<NameRegistry>,
    identities: Identities,
}

impl AllocationNamer for NamerAdapter {
    fn describe(&self, allocations: &mut [AllocationStatus]) {
        if let Some(names) = &self.dns_names {
            names.describe(allocations);
        }
        for allocation in allocations {
            self.identities.describe(allocation);
        }
    }
}

impl Wiring {
    /// Starts the tasks that derive, share and save the identities.
    pub(super) fn spawn_identities(
        &mut self,
        requests: UpdateRequests,
        policy_hash: watch::Receiver<Option<u64>>,
        had_rules: bool,
        dns_services: Option<ServiceRegistry>,
    ) -> Result<()> {
        let tracker = IdentityTracker {
            identities: self.identities.clone(),
            allocations: self.allocations.clone(),
            attachments: self.attachments.clone(),
            dns_names: self.dns_names.clone().context("a host has no registry of names")?,
            dns_services,
            data_dir: self.paths.data_dir.clone(),
            event_loop: self.event_loop.clone(),
            requests,
            snapshots: self.snapshots.clone(),
            label_changes: self.label_changes.clone(),
            policy_hash,
            notes: self.notes.clone(),
            tcp_port: self.tcp_port,
            had_rules,
        };
        let (tracking, saving) = tracker.start(self.shutdown.clone());
        self.spawn("the records of containers", tracking);
        self.spawn_with_cleanup("the history of containers", EarlyEnd::Unexpected, saving);

        let file = |kind: &'static FileKind| kind.at(&self.paths.data_dir).reporting_to(&self.notes);
        let (event_loop, changes) = (self.event_loop.clone(), self.label_changes.clone());
        let labels = keep_listings(
            file(PEER_LABELS),
            ControlPlane::label_listings,
            event_loop.clone(),
            changes.clone(),
            self.shutdown.clone(),
        );
        let containers = keep_listings(
            file(PEER_CONTAINERS),
            ControlPlane::container_listings,
            event_loop,
            changes,
            self.shutdown.clone(),
        );
        self.spawn_with_cleanup("the saved labels", EarlyEnd::Unexpected, labels);
        self.spawn_with_cleanup("the saved containers", EarlyEnd::Unexpected, containers);
        Ok(())
    }

    /// Starts the drivers for Docker, and the tasks that ask Docker and podman for their containers.
    pub(super) fn spawn_runtimes(
        &mut self,
        settings: &Settings,
        cni: &Arc<Cni<AllocatorAdapter, NodeAdapter>>,
        policy_hash: watch::Receiver<Option<u64>>,
    ) -> Result<()> {
        let run_dir = &settings.paths.run_dir;
        let joined = Arc::new(Notify::new());
        let networks = DockerNetworks::load(&settings.paths.data_dir, &self.notes);
        let images = Images::load(&settings.paths.data_dir, &self.notes);
        let plugin = DockerPlugin::bind(
            Arc::clone(cni),
            DockerObjects { networks: networks.clone(), images: images.clone() },
            run_dir,
            Arc::clone(&joined),
            settings.dns.docker_api.0.clone(),
        )
        .with_context(|| format!("cannot create Docker's socket in {}", run_dir.display()))?;
        self.spawn_endless("the drivers for Docker", EarlyEnd::Unexpected, plugin);

        let docker = DockerWatch {
            networks,
            images: images.clone(),
            cni: Arc::clone(cni),
            identities: self.identities.clone(),
            has_dns: settings.serves_dns(),
            socket: settings.dns.docker_api.0.clone(),
            joined,
            policy_hash: policy_hash.clone(),
            conflicts: Default::default(),
            notes: self.notes.clone(),
        };
        self.spawn_endless("the watch of Docker", EarlyEnd::Unexpected, docker.run());

        let podman = PodmanWatch {
            cni: Arc::clone(cni),
            identities: self.identities.clone(),
            images,
            has_dns: settings.serves_dns(),
            socket: settings.policies.podman_api.0.clone(),
            policy_hash,
            notes: self.notes.clone(),
        };
        let docker_api = settings.dns.docker_api.0.clone();
        let search = abandoned::watch(docker_api.clone(), self.notes.clone());
        self.spawn_endless("the search for abandoned containers", EarlyEnd::Unexpected, search);
        let search =
            detached::watch(self.identities.clone(), docker_api, podman.socket.clone(), self.notes.clone());
        self.spawn("the search for detached containers", search);
        self.spawn_endless("the watch of podman", EarlyEnd::Unexpected, podman.run());
        Ok(())
    }
}
