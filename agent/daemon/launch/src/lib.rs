//! Starts the agent's modules, runs them, and stops them.
//!
//! 1. Open the store (one agent per data directory, see `handover`), decide the settings (`plan`), and open the operator's socket.
//! 2. In a new node of a Kubernetes cluster, wait for the pod CIDR, the secret and the first split from the API server.
//! 3. Elsewhere, find the cluster secret or create one, and likewise the member list of a locked mesh.
//! 4. Start the tasks (`wiring`). `Agent` owns them.
//! 5. Run until a signal, a request to stop, or the failure of a task.
//! 6. Close the links, and leave the pods' packets to the kernel, whose state stays.
//!
//! Tasks can be cancelled at any `await`, because a request is answered only after its changes are on the disk.

mod agent;
mod derived;
mod handover;
mod join_cluster;
mod plan;
mod systemd;
mod tcp_port;
mod wiring;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::FutureExt as _;
use weave_api::control::ControlSocket;
use weave_api::http::{HttpServer, MapSource};
use weave_controllers::attachment::lost_pods;
use weave_controllers::membership::locked;
use weave_controllers::mesh_settings::restart::{self, Fallback, Restart};
use weave_event_loop::lookup::MAX_LOOKUPS;
use weave_kube::RemovedForGood;
pub use weave_kube::report_end;
use weave_node::net::{NodeNetwork, NodeSettings};
use weave_settings::advice;
use weave_settings::sources::{Invocation, RESTART_VARIABLE};
use weave_state_files::run_dir::DERIVED_KEYS;
use weave_store::Store;

use agent::{Agent, SHUTDOWN_TIMEOUT, Signals};
use handover::{Claim, Fitness, Replaced};
use plan::StartPlan;
pub use plan::check;
use wiring::{Prepared, RuleSources};

/// For how long after a start the shared settings count as the cause of a failure.
const TRIAL_PERIOD: Duration = Duration::from_secs(30);

/// Limit of threads for blocking calls. Pods and lookups have their own limits, so that the store never waits for them.
const MAX_BLOCKING_THREADS: usize = weave_cni_server::KERNEL_THREADS + MAX_LOOKUPS + 8;

/// Runs the agent until it is stopped. The caller has set up logging.
///
/// # Errors
/// Returns an error if the agent cannot start, or if one of its tasks fails.
pub fn launch(own: Invocation) -> Result<()> {
    weave_kernel::sys::share_heap_between_threads();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .thread_name("weave")
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let data_dir = own.settings.paths.data_dir.clone();
    // After an update has replaced the file, the kernel would append " (deleted)" to this path.
    let program = std::env::current_exe();
    let ended = runtime.block_on(run(own));
    if ended.as_ref().is_err_and(anyhow::Error::is::<RemovedForGood>) {
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        let program = program.context("cannot find this program to start it again")?;
        return restart_as_new_peer(&program, &data_dir);
    }
    if ended.as_ref().is_err_and(anyhow::Error::is::<Replaced>) {
        tracing::info!("{Replaced}");
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        return handover::stand_by();
    }
    if let Some(restart) = ended.as_ref().err().and_then(anyhow::Error::downcast_ref::<Restart>) {
        tracing::info!("{restart}");
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        return restart.execute();
    }
    runtime.shutdown_background();
    ended
}

/// Executes this program again as a new peer, after all tasks have ended and all sockets and locks are closed.
fn restart_as_new_peer(program: &Path, data_dir: &Path) -> Result<()> {
    use std::os::unix::process::CommandExt;
    match Store::archive(data_dir)? {
        Some(archive) => {
            tracing::warn!(archive = %archive.display(), "restarting as a new peer; the old store is archived")
        }
        None => tracing::warn!("restarting as a new peer"),
    }
    Err(std::process::Command::new(program)
        .args(std::env::args_os().skip(1))
        .env_remove(RESTART_VARIABLE)
        .exec())
    .context("cannot start this program again")
}

async fn run(own: Invocation) -> Result<()> {
    let mut signals = Signals::new()?;
    let paths = own.settings.paths.clone();
    let (claim, predecessor) = tokio::select! {
        turn = handover::take_over(&own) => turn?,
        () = signals.any() => return Ok(()),
    };
    let began = Instant::now();
    let mut fallback = None;
    let started = tokio::select! {
        started = start(own, claim, predecessor, &mut fallback) => started,
        () = signals.any() => return Ok(()),
    };
    let (mut ended, agent) = match started {
        Ok(mut agent) => {
            if let Err(error) = systemd::notify_ready() {
                // systemd then reports the unit as failed.
                tracing::warn!(%error, "cannot notify systemd");
            }
            restart::mark(&paths.run_dir, false);
            let ended = tokio::select! {
                ended = agent.run(&mut signals, &paths) => ended,
                Err(error) = handover::pass_trial(&paths.run_dir, predecessor), if paths.handover => Err(error),
            };
            (ended, Some(agent))
        }
        Err(error) => (Err(error), None),
    };
    if let Err(error) = &ended
        && !(error.is::<Restart>() || error.is::<Replaced>() || error.is::<RemovedForGood>())
        && let Some(fallback) = fallback.filter(|_| began.elapsed() < TRIAL_PERIOD)
    {
        tracing::error!("{error:#}; trying again with the last good settings of the mesh");
        ended = Err(fallback.into_restart(error).into());
    }
    let is_restarting = ended.as_ref().is_err_and(|error| error.is::<Restart>() || error.is::<Replaced>());
    restart::mark(&paths.run_dir, is_restarting);
    if let Some(agent) = agent {
        let stored = agent.end().await;
        // If a replaced agent exited, the kubelet would start it again, and it would replace its successor.
        if !ended.as_ref().is_err_and(anyhow::Error::is::<Replaced>) {
            stored?;
        }
    }
    // The next agent would not get a signal that has arrived meanwhile.
    if is_restarting && signals.any().now_or_never().is_some() {
        restart::mark(&paths.run_dir, false);
        return Ok(());
    }
    ended
}

/// Opens what the agent needs, and starts its tasks. If it fails, the kernel's state is unchanged.
///
/// Sets `fallback` before the first step that shared settings can make fail.
async fn start(
    own: Invocation,
    claim: Option<Claim>,
    predecessor: Fitness,
    fallback: &mut Option<Fallback>,
) -> Result<Agent> {
    let data_dir = &own.settings.paths.data_dir;
    let machine = plan::machine(&own.settings);
    locked::finish_restore(data_dir, &machine)?;
    // A refused first start creates no store, for example in the folder of a running Weave Net.
    if weave_store::files(data_dir).is_empty()
        && let Ok(empty) = Store::preview(data_dir, &machine)
    {
        StartPlan::new(own.clone(), &empty, None)?;
    }
    let (store, mut loaded) = Store::open(data_dir, &machine)?;
    drop(claim);
    let mut plan = StartPlan::new(own, &loaded, Restart::of_this_run())?;
    let settings = &plan.start.resolved.settings;
    weave_state_files::data_dir::remove_temporary_files(&settings.paths.data_dir);
    let control = ControlSocket::bind(&settings.paths.run_dir)?;
    let map_source = MapSource::new(&settings.paths.run_dir);
    let mut cluster = None;
    if settings.kubernetes.kubernetes {
        let opened = plan::open_cluster(settings, &loaded)?.after_ready_agent(predecessor.is_ready);
        cluster = Some(join_cluster::join(opened, &loaded, &mut plan, &control, &map_source).await?);
    } else if let Some(note) = advice::manual_start_note() {
        tracing::warn!("{note}");
    }
    let StartPlan { mut start, published, membership, trust, folder } = plan;
    let settings = &start.resolved.settings.clone();
    trust.save(settings, &store, &loaded)?;
    membership.save(&start.resolved, &store, &mut loaded)?;
    let secrets = trust.secrets(settings)?.cached_in(settings.paths.run_dir.join(DERIVED_KEYS));
    let http_servers = if cluster.is_some() { Vec::new() } else { HttpServer::bind_all(&settings.watch)? };
    handover::note_http_ports(settings);
    let node = NodeNetwork::start(NodeSettings { sysctl_root: settings.paths.proc_sys.clone() })?;
    let former_peer = lost_pods::find(&settings.paths.data_dir, settings.network.range, &store, &mut loaded)?;
    *fallback = start.fallback.take();
    let policies = loaded.members.policies.clone().filter(|_| settings.has_mesh_policies);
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
        founds_mesh: trust.founds() || membership.founds,
        must_join: membership.must_join,
        trust,
        rules: RuleSources { folder, policies, start, published, tunnel_error: None },
    };
    wiring::start(settings, prepared, map_source).await
}
