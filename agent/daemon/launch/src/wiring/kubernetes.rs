//! Starts the tasks for Kubernetes: the client of the API server, and checks of the cluster's configuration.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::sync::{mpsc, watch};
use weave_cni_server::conflist::{self, KubeletConflist};
use weave_controllers::attachment::standing::Membership;
use weave_controllers::membership::secret_history;
use weave_diagnose::doctor;
use weave_kube::{AgentContext, RemovedForGood};
use weave_links::MeshTrust;
use weave_os::task::TaskGroup;
use weave_policy::Change;
use weave_policy_engine::PolicyHandle;
use weave_proto::{Cidr, PeerName};
use weave_reporting::notes::ProblemKind;
use weave_settings::Settings;
use weave_settings::table::{IPV6_PREFIX, RANGE};
use weave_state_files::data_dir::SECRET_HISTORY;
use weave_status::{StatusReceiver, StatusSnapshot};

use super::tasks::EarlyEnd;
use super::{TrafficHandles, Wiring};
use crate::exit::Exit;
use crate::join_cluster::ClusterMembership;

/// How often the agent checks whether the runtime prefers another CNI network. If it does, new pods join that
/// network.
const NETWORKS_INTERVAL: Duration = Duration::from_secs(5);

/// What the client of the API server needs from the earlier steps of the start.
pub(super) struct ClusterParts {
    pub(super) joined: ClusterMembership,
    /// The peer that this node was before it lost its store, if pods still have addresses of that peer.
    pub(super) former_peer: Option<PeerName>,
    /// `None` unless the agent enforces network policies.
    pub(super) policy_changes: Option<mpsc::Sender<Change>>,
}

impl Wiring {
    /// Publishes what is known about the cluster without its API server. No task may run yet.
    pub(super) fn restore_cluster_state(&self, joined: &ClusterMembership) {
        if joined.is_unregistered {
            self.membership.send_replace(Membership::Unregistered);
        }
        self.routes.load_saved();
    }

    /// Starts the client of the API server. Also forwards each new status to the servers that `join_cluster`
    /// started earlier. Only then can they report that the node is ready, so the CNI socket must exist.
    pub(super) fn spawn_cluster(
        &mut self,
        settings: &Settings,
        parts: ClusterParts,
        traffic: &TrafficHandles,
    ) {
        let ClusterParts { joined, former_peer, policy_changes } = parts;
        // If this peer is removed, the client reports that to the cluster, and only then restarts the agent.
        self.agent.ignore_rejoin_requests();

        let ClusterMembership { cluster, founding, configured_peers, served_status, servers, .. } = joined;
        self.spawn("the status servers", forward_status(self.status.clone(), served_status, servers));

        let context = AgentContext {
            event_loop: self.event_loop.clone(),
            status: self.status.clone(),
            configured_peers,
            conflist: KubeletConflist {
                paths: self.paths.clone(),
                bin_dir: settings.kubernetes.cni_bin_dir.clone(),
            },
            cni_conf_dir: settings.kubernetes.cni_conf_dir.clone(),
            is_migrating: settings.migration.migrate_from.is_some(),
            always_carries_packets: crate::derived::always_carries_packets(&self.settings.borrow().settings),
            has_ipv6_setting: self.settings.borrow().chosen(&IPV6_PREFIX).source.is_explicit(),
            has_range_setting: self.settings.borrow().chosen(&RANGE).source.is_explicit(),
            founding,
            former_peer,
            notes: self.notes.clone(),
            membership: self.membership.clone(),
            ipv6_overlaps_services: self.ipv6_overlaps_services.clone(),
            routes: self.routes.clone(),
            policy_changes,
            policies: traffic.policies.clone(),
            own_pods: if traffic.flow_log.is_on() { Some(self.identities.own_pods().clone()) } else { None },
        };
        self.spawn_with_exit("the Kubernetes client", async move {
            let RemovedForGood = cluster.run(context).await;
            Ok(Exit::NewIdentity)
        });
    }

    /// Starts the task that warns if the cluster's Secret has a retired mesh secret again.
    pub(super) fn watch_retired_secrets(&mut self, settings: &Settings, trust: MeshTrust) {
        if !settings.kubernetes.kubernetes || settings.identity.secret_file.is_some() {
            return;
        }
        let file = SECRET_HISTORY.at(&self.paths.data_dir).reporting_to(&self.notes);
        let task = secret_history::watch(trust, file, self.notes.clone());
        self.spawn_endless("the watch for retired secrets", EarlyEnd::Unexpected, task);
    }

    /// Starts the task that warns of settings of kube-proxy which hide the addresses of pods.
    pub(super) fn watch_kube_proxy(&mut self, range: Cidr, policies: PolicyHandle) {
        let task = doctor::kube_proxy::watch(policies, range, self.status.clone(), self.notes.clone());
        self.spawn_endless("the watch of kube-proxy", EarlyEnd::Unexpected, task);
    }

    /// Starts the task that warns of networks which the container runtime uses instead of ours.
    pub(super) fn watch_networks(&mut self, dir: PathBuf) {
        let names = self.paths.names;
        let notes = self.notes.clone();
        self.spawn("the watch for other networks", async move {
            loop {
                let warning = conflist::preferred_network(names, &dir).map(|hidden| hidden.to_string());
                notes.set(ProblemKind::OtherNetwork, warning);
                weave_os::tick::sleep(NETWORKS_INTERVAL).await;
            }
        });
    }
}

/// Passes each new status to the HTTP servers. Returns an error when the event loop or a server ends.
async fn forward_status(
    mut status: StatusReceiver,
    served_status: watch::Sender<StatusSnapshot>,
    mut servers: TaskGroup<()>,
) -> Result<()> {
    loop {
        tokio::select! {
            changed = status.changed() => {
                if changed.is_err() {
                    bail!(EarlyEnd::EventLoopGone);
                }
                served_status.send_replace(status.borrow_and_update().clone());
            }
            _ = servers.next() => bail!("an HTTP server has ended"),
        }
    }
}
