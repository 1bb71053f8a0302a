//! Starts the agent's modules, runs them, and stops them.
//!
//! 1. Open the store (one agent per data directory), check the range, and open the operator's socket.
//! 2. In a new node of a Kubernetes cluster, wait for the secret and the first split from the API server.
//! 3. Elsewhere, find the cluster secret or create one, and likewise the member list of a locked mesh.
//! 4. Start the tasks (`wiring`). `Agent` owns them.
//! 5. Run until a signal, a request to stop, or the failure of a task.
//! 6. Close the links, and leave the pods' packets to the kernel, whose state stays.
//!
//! Tasks can be cancelled at any `await`, because a request is answered only after its changes are on the disk.

mod agent;
mod derived;
mod join_cluster;
mod tcp_port;
mod wiring;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures_util::FutureExt as _;
use weave_api::control::ControlSocket;
use weave_api::http::{HttpServer, MapSource};
use weave_base::identity::Machine;
use weave_event_loop::lookup::MAX_LOOKUPS;
use weave_features::attachment::lost_pods;
use weave_features::membership::locked;
use weave_features::membership::trust;
use weave_features::mesh_settings::forgotten_options;
use weave_features::mesh_settings::restart::{self, Fallback, Restart};
use weave_features::mesh_settings::shared_settings::SharedStart;
use weave_features::migration::old_network;
use weave_features::policy_dir::Folder;
use weave_kube::RemovedForGood;
use weave_node::net::{NodeNetwork, NodeSettings, overlap};
use weave_settings::shared::RESTART_VARIABLE;
use weave_settings::{Settings, advice};
use weave_store::Store;

use agent::{Agent, SHUTDOWN_TIMEOUT, Signals};
use wiring::{Prepared, RuleSources};

/// For how long after a start the shared settings count as the cause of a failure.
const TRIAL_PERIOD: Duration = Duration::from_secs(30);

/// Limit of threads for blocking calls. Pods and lookups have their own limits, so that the store never waits for them.
const MAX_BLOCKING_THREADS: usize = weave_cni_server::KERNEL_THREADS + MAX_LOOKUPS + 8;

/// Runs the agent until it is stopped. The caller has set up logging.
///
/// # Errors
/// Returns an error if the agent cannot start, or if one of its tasks fails.
pub fn launch(settings: Settings) -> Result<()> {
    weave_kernel::sys::share_heap_between_threads();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .thread_name("weave")
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let data_dir = settings.paths.data_dir.clone();
    // After an update has replaced the file, the kernel would append " (deleted)" to this path.
    let program = std::env::current_exe();
    let ended = runtime.block_on(run(settings));
    if ended.as_ref().is_err_and(anyhow::Error::is::<RemovedForGood>) {
        runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
        let program = program.context("cannot find this program to start it again")?;
        return restart_as_new_peer(&program, &data_dir);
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

async fn run(settings: Settings) -> Result<()> {
    let mut signals = Signals::new()?;
    let (run_dir, began, mut fallback) = (settings.paths.run_dir.clone(), Instant::now(), None);
    let started = tokio::select! {
        started = start(settings, &mut fallback) => started,
        () = signals.any() => return Ok(()),
    };
    let (mut ended, agent) = match started {
        Ok(mut agent) => {
            restart::mark(&run_dir, false);
            (agent.run(&mut signals).await, Some(agent))
        }
        Err(error) => (Err(error), None),
    };
    if let Err(error) = &ended
        && !(error.is::<Restart>() || error.is::<RemovedForGood>())
        && let Some(fallback) = fallback.filter(|_| began.elapsed() < TRIAL_PERIOD)
    {
        tracing::error!("{error:#}; trying again with the last good settings of the mesh");
        ended = Err(fallback.into_restart(error).into());
    }
    let is_restarting = ended.as_ref().is_err_and(anyhow::Error::is::<Restart>);
    restart::mark(&run_dir, is_restarting);
    if let Some(agent) = agent {
        agent.end().await?;
    }
    // The next agent would not get a signal that has arrived meanwhile.
    if is_restarting && signals.any().now_or_never().is_some() {
        restart::mark(&run_dir, false);
        return Ok(());
    }
    ended
}

/// Opens what the agent needs, and starts its tasks. If it fails, the kernel's state is unchanged.
///
/// Sets `fallback` before the first step that shared settings can make fail.
async fn start(mut settings: Settings, fallback: &mut Option<Fallback>) -> Result<Agent> {
    settings.inherit()?;
    settings.kubernetes.proxy = settings.tcp.proxy();
    old_network::check_names(settings.names, &settings.paths.data_dir)?;
    let policy_dir = settings.policies.policy_dir.as_deref();
    let folder = policy_dir.map(|path| Folder::open(path, &settings.paths.data_dir)).transpose()?;
    let machine = match &settings.identity.machine_id {
        Some(id) => Machine::named(id),
        None => Machine::this(),
    };
    let (store, mut loaded) = Store::open(&settings.paths.data_dir, &machine)?;
    let membership = locked::plan(&settings, &loaded)?;
    weave_base::data_dir::remove_temporary_files(&settings.paths.data_dir);
    // Refuse a range that overlaps a route of this node. After the first split the range is fixed, so the agent only warns.
    if loaded.founding().is_none() {
        for range in settings.ipam.ranges() {
            if let Some(overlap) = overlap::find(settings.names, range)? {
                bail!(overlap);
            }
        }
    }
    let control = ControlSocket::bind(&settings.paths.run_dir)?;
    let map_source = MapSource::new(&settings.paths.run_dir);
    let mut cluster = None;
    if settings.kubernetes.kubernetes {
        cluster = Some(join_cluster::join(&mut settings, &loaded, &control, &map_source).await?);
    }
    let mut shared = SharedStart::apply(&mut settings, &loaded, membership.founds);
    let was_other_peer = lost_pods::other_peer(&loaded)?.is_some();
    let founds_mesh = trust::complete(&mut settings, &store, &loaded, was_other_peer)?;
    membership.save(&settings, &store, &mut loaded)?;
    let secrets = trust::secrets(settings.identity.secret_file.as_deref(), settings.tunnels.password())?;
    let http_servers = if cluster.is_some() { Vec::new() } else { HttpServer::bind_all(&settings.watch)? };
    let node = NodeNetwork::start(NodeSettings { sysctl_root: settings.paths.proc_sys.clone() })?;
    let former_peer = lost_pods::find(&settings.paths.data_dir, settings.ipam.range, &store, &mut loaded)?;
    if !settings.kubernetes.kubernetes {
        advice::manual_start_note().into_iter().for_each(|note| tracing::warn!("{note}"));
        forgotten_options::warn(&mut settings, &loaded);
    }
    let tcp_listener = tcp_port::listen(&mut settings);
    *fallback = shared.fallback.take();
    let prepared = Prepared {
        tcp_listener,
        store,
        loaded,
        secrets,
        control,
        http_servers,
        node,
        cluster,
        former_peer,
        founds_mesh: founds_mesh || membership.founds,
        must_join: membership.must_join,
        rules: RuleSources { folder, shared },
    };
    wiring::start(&settings, prepared, map_source).await
}
