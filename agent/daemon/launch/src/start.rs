//! Opens the store and the sockets, decides the settings, and starts the agent's tasks.

use std::ops::ControlFlow;
use std::path::Path;

use anyhow::Result;
use weave_api::control::ControlSocket;
use weave_api::http::{HttpServer, MapSource};
use weave_controllers::attachment::lost_pods;
use weave_controllers::membership::locked::{self, ListOrigin};
use weave_controllers::mesh_settings::restart::{Fallback, Restart};
use weave_node::net::{NodeNetwork, NodeSettings};
use weave_settings::advice;
use weave_settings::sources::Invocation;
use weave_state_files::run_dir::DERIVED_KEYS;
use weave_store::Store;

use crate::agent::Agent;
use crate::exit::Exit;
use crate::handover::{self, Turn};
use crate::plan::{self, StartPlan};
use crate::wiring::{self, PolicySources, Prepared};
use crate::{join_cluster, tcp_port};

/// How a start has ended. A `fallback` has the last good settings of the mesh, if the agent tries new ones.
pub(crate) enum StartOutcome {
    Running {
        agent: Agent,
        fallback: Option<Fallback>,
    },
    /// The agent ends without a failure, before any task runs.
    Ended(Exit),
    Failed {
        error: anyhow::Error,
        fallback: Option<Fallback>,
    },
}

/// Prepares the agent, and starts its tasks.
pub(crate) async fn start(own: Invocation, turn: Turn) -> StartOutcome {
    let map_source = MapSource::new(&own.settings.paths.run_dir);
    let mut prepared = match prepare(own, turn, &map_source).await {
        Ok(ControlFlow::Continue(prepared)) => prepared,
        Ok(ControlFlow::Break(exit)) => return StartOutcome::Ended(exit),
        // New settings of the mesh can make only the later steps fail.
        Err(error) => return StartOutcome::Failed { error, fallback: None },
    };

    let settings = prepared.start.resolved.settings.clone();
    let fallback = prepared.start.take_fallback();
    match wiring::start(&settings, prepared, map_source).await {
        Ok(agent) => StartOutcome::Running { agent, fallback },
        Err(error) => StartOutcome::Failed { error, fallback },
    }
}

/// Returns all that the tasks need, or the reason to end without them.
async fn prepare(own: Invocation, turn: Turn, map_source: &MapSource) -> Result<ControlFlow<Exit, Prepared>> {
    let data_dir = &own.settings.paths.data_dir;
    let machine = plan::machine(&own.settings);
    locked::finish_restore(data_dir, &machine)?;

    // Try the plan before the store is created. A refused first start must leave no store behind, for example
    // in the directory of a running Weave Net.
    if is_first_start(data_dir) {
        let empty = Store::preview(data_dir, &machine)?;
        StartPlan::new(own.clone(), &empty, None)?;
    }
    let (store, mut loaded) = Store::open(data_dir, &machine)?;
    // From here on, the store's own lock keeps other agents out.
    drop(turn.claim);

    let mut plan = StartPlan::new(own, &loaded, Restart::of_this_run())?;
    let settings = &plan.start.resolved.settings;
    if let Err(error) = weave_state_files::data_dir::remove_temporary_files(&settings.paths.data_dir) {
        tracing::warn!(%error, "cannot remove temporary files from the data directory");
    }
    let control = ControlSocket::bind(&settings.paths.run_dir)?;

    let mut cluster = None;
    if settings.kubernetes.kubernetes {
        let opened = plan::open_cluster(settings, &loaded)?.after_ready_agent(turn.predecessor.is_ready);
        match join_cluster::join(opened, &loaded, &mut plan, &control, map_source).await? {
            ControlFlow::Continue(joined) => cluster = Some(joined),
            ControlFlow::Break(exit) => return Ok(ControlFlow::Break(exit)),
        }
    } else if let Some(note) = advice::manual_start_note() {
        tracing::warn!("{note}");
    }

    let StartPlan { start, published, membership, trust, folder } = plan;
    let settings = &start.resolved.settings.clone();
    trust.save(settings, &store, &loaded)?;
    membership.save(&start.resolved, &store, &mut loaded)?;
    let secrets = trust.secrets(settings)?.cached_in(settings.paths.run_dir.join(DERIVED_KEYS));

    // In a cluster, the servers have run since the agent began to join.
    let http_servers = match &mut cluster {
        Some(cluster) => Vec::from_iter(cluster.unbound_metrics.take().map(Err)),
        None => HttpServer::bind_all(&settings.http),
    };
    handover::save_http_ports(settings);

    let node = NodeNetwork::start(NodeSettings { sysctl_root: settings.paths.proc_sys.clone() })?;
    let former_peer =
        lost_pods::restore(&settings.paths.data_dir, settings.network.range, &store, &mut loaded)?;

    let mesh_bundle = if settings.has_mesh_policies { loaded.members.policies.clone() } else { None };
    let prepared = Prepared {
        tcp_listener: tcp_port::listen(settings),
        store: store.into(),
        loaded,
        secrets,
        control,
        http_servers,
        node,
        cluster,
        former_peer,
        founds_mesh: trust.founds() || membership.origin == ListOrigin::Founded,
        must_join: membership.must_join,
        trust,
        policy_sources: PolicySources { folder, mesh_bundle },
        start,
        published,
    };
    Ok(ControlFlow::Continue(prepared))
}

/// Returns true if the directory is known to have no store.
fn is_first_start(data_dir: &Path) -> bool {
    match weave_store::files(data_dir) {
        Ok(files) => files.is_empty(),
        // `Store::open` follows, and reports an unusable directory to the operator.
        Err(error) => {
            tracing::debug!(%error, "cannot list the data directory");
            false
        }
    }
}
