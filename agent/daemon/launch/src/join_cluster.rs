//! Joins a Kubernetes cluster. Until then, status, metrics and the command line say what the agent waits for.

mod not_joined;

use std::ops::ControlFlow;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use tokio::sync::watch;
use weave_api::control::ControlSocket;
use weave_api::http::{BindError, HttpServer, MapSource};
use weave_controllers::membership::trust;
use weave_controllers::mesh_settings::restart::Restart;
use weave_kernel::KernelError;
use weave_kube::{Cluster, JoinResult, PodCidrChoice, has_pods};
use weave_os::task;
use weave_proto::peer::ipam::Founding;
use weave_reporting::notes::ProblemKind;
use weave_settings::IpallocInit;
use weave_settings::sources::{Invocation, Source};
use weave_settings::table::ENCRYPT;
use weave_status::StatusSnapshot;
use weave_status::problems::Problem;
use weave_store::Loaded;
use weave_topology::Target;

use self::not_joined::NotJoined;
use super::derived::first_status;
use super::exit::Exit;
use super::plan::StartPlan;

/// The cluster that the agent has joined.
pub(super) struct ClusterMembership {
    pub(super) cluster: Cluster,
    /// The initial division of the pod CIDR among the peers (the *first split*), from
    /// the store or the API server.
    pub(super) founding: Option<Founding>,
    /// The own Node lacks the annotations that show this peer as a member. So the others may have removed the
    /// peer.
    pub(super) is_unregistered: bool,
    /// The peers that the operator named.
    pub(super) configured_peers: Vec<Target>,
    /// The status that the servers show.
    pub(super) served_status: watch::Sender<StatusSnapshot>,
    /// The servers for status and metrics.
    pub(super) servers: task::TaskGroup<()>,
    /// Why the server for metrics is not among them.
    pub(super) unbound_metrics: Option<BindError>,
}

/// Joins the cluster, and adds its pod CIDR, peers and secret to the plan.
///
/// Returns `Break` if the store is from a former cluster, so that the agent must restart as a new peer.
pub(super) async fn join(
    mut cluster: Cluster,
    loaded: &Loaded,
    plan: &mut StartPlan,
    control: &ControlSocket,
    map_source: &MapSource,
) -> Result<ControlFlow<Exit, ClusterMembership>> {
    let settings = &plan.start.resolved.settings;
    let choice = pod_cidr_choice(&plan.start.sources.own, loaded);
    let (served_status, status) =
        watch::channel(StatusSnapshot::starting(first_status(settings, &loaded.identity)));
    let mut servers = task::TaskGroup::new("servers");
    let mut unbound_metrics = None;
    for bound in HttpServer::bind_all(&settings.http) {
        match bound {
            Ok(server) => {
                servers.spawn(server.serve(status.clone(), map_source.clone()));
            }
            // Another program would answer the kubelet's probes.
            Err(error) if error.is_of_status() => return Err(error.into()),
            Err(error) => unbound_metrics = Some(error),
        }
    }

    let show_waiting = |reason| publish_waiting(&served_status, reason);
    let result = tokio::select! {
        result = cluster.join(choice, settings.names, show_waiting) => result,
        () = control.serve(status, NotJoined) => bail!("the operators' socket has ended"),
    };
    let JoinResult { pod_cidr, founding, targets, secret_file, is_unregistered, joins_encrypted_mesh } =
        result;

    let range = pod_cidr.unwrap_or(settings.network.range);
    // The store may be from a former cluster with another range. A new peer has a new store.
    let has_other_range = loaded.ipam.state.as_ref().is_some_and(|state| state.range != range);
    if has_other_range && is_unregistered && can_become_new_peer(has_pods())? {
        return Ok(ControlFlow::Break(Exit::NewIdentity));
    }
    let configured_peers = [settings.mesh.peers.concat(), settings.kubernetes.kube_peers.0.clone()].concat();

    // A new peer has made its plan before it knew the cluster's pod CIDR.
    if loaded.ipam.state.is_none() && range != settings.network.range {
        let mut own = plan.start.sources.own.clone();
        own.use_cluster_range(range);
        *plan = StartPlan::new(own, loaded, Restart::of_this_run())?;
    }
    // The option may have been dropped from the DaemonSet. The other Nodes keep it, and a new one has no earlier
    // start. Without this, encryption would end as Nodes are replaced.
    if joins_encrypted_mesh && plan.start.resolved.chosen(&ENCRYPT).source == Source::Default {
        let mut own = plan.start.sources.own.clone();
        own.use_cluster_encryption();
        *plan = StartPlan::new(own, loaded, Restart::of_this_run())?;
        cluster.start_encrypting();
    }
    trust_cluster(plan, loaded, targets, secret_file);

    let founding = loaded.founding().cloned().or(founding);
    Ok(ControlFlow::Continue(ClusterMembership {
        cluster,
        founding,
        is_unregistered,
        configured_peers,
        served_status,
        servers,
        unbound_metrics,
    }))
}

/// Adds the cluster's peers to those that the agent dials. The cluster's secret, if any, replaces the node's.
fn trust_cluster(plan: &mut StartPlan, loaded: &Loaded, peers: Vec<Target>, secret_file: Option<PathBuf>) {
    let settings = &plan.start.resolved.settings;
    let mut targets = settings.kubernetes.kube_peers.0.clone();
    targets.extend(peers);
    plan.trust.targets = trust::targets(settings, loaded, targets);
    if secret_file.is_some() {
        plan.trust.secret_file = secret_file;
    }
}

/// Shows in the status, and logs, what the agent waits for. Does nothing if the reason is unchanged.
fn publish_waiting(served_status: &watch::Sender<StatusSnapshot>, reason: String) {
    served_status.send_if_modified(|status| {
        if status.waiting_for == [reason.as_str()] {
            return false;
        }
        tracing::info!(reason, "waiting to join the cluster");
        let problem = Problem::new(ProblemKind::NotInCluster, reason);
        *status = StatusSnapshot::waiting(status.make_mut().clone(), problem);
        true
    });
}

/// Returns from where the agent may take its pod CIDR.
fn pod_cidr_choice(own: &Invocation, loaded: &Loaded) -> PodCidrChoice {
    // A store that was written before the first split has a pod CIDR, too.
    let has_unused_range = loaded.ipam.state.is_some() && loaded.founding().is_none();
    if !own.leaves_range_to_cluster() || has_unused_range {
        return PodCidrChoice::Settings;
    }
    // During a migration, the cluster's pod CIDR belongs to the old network. With seeds, no ConfigMap makes
    // the agents agree.
    if own.settings.migration.migrate_from.is_some()
        || !matches!(own.settings.ipam.init, IpallocInit::Consensus(_))
    {
        return PodCidrChoice::MeshOrDefault;
    }
    PodCidrChoice::MeshOrCluster
}

/// Returns true if no pod uses an address of the former cluster.
fn can_become_new_peer(has_pods: Result<bool, KernelError>) -> Result<bool> {
    let has_pods =
        has_pods.context("cannot find out whether pods still use the range of a former cluster")?;
    Ok(!has_pods)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_search_for_pods_is_reported_and_keeps_the_store() {
        assert!(!can_become_new_peer(Ok(true)).unwrap());
        assert!(can_become_new_peer(Ok(false)).unwrap());
        let failure = KernelError::Socket { what: "netlink", error: std::io::ErrorKind::OutOfMemory.into() };
        let error = can_become_new_peer(Err(failure)).unwrap_err();
        assert!(format!("{error:#}").contains("netlink"), "{error:#}");
    }
}
