//! Runs the agent from its start to its end, and acts on the way in which it ends.
//!
//! ```text
//!   take over ──> start ──> serve ──> end the tasks ──> Exit::Stop: the process ends
//!       ^                                   │
//!       └──────────── execve(2) ────────────┘ Exit::Restart, Exit::StandBy, Exit::NewIdentity
//! ```
//!
//! [`NextRun`] executes the binary again in the same process. A variable tells the next agent why it runs.
//! In Kubernetes, [`node_report`] publishes the end of the process.

pub(crate) mod node_report;

use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::FutureExt as _;
use weave_controllers::mesh_settings::restart;
use weave_event_loop::lookup::MAX_LOOKUPS;
use weave_os::exec::NextRun;
use weave_settings::PathSettings;
use weave_settings::sources::{Invocation, RESTART_VARIABLE};
use weave_store::Store;

use crate::agent::{Agent, SHUTDOWN_TIMEOUT, Signals};
use crate::exit::Exit;
use crate::handover::{self, Fitness, STANDBY_VARIABLE};
use crate::start::start;
use crate::systemd;

/// If the agent fails this soon after its start, new settings of the mesh count as the cause. It then
/// restarts with the last good ones.
const FALLBACK_PERIOD: Duration = Duration::from_secs(30);

/// Limit of threads for blocking calls. Pods and lookups have their own limits, so that the store never waits
/// for them.
const MAX_BLOCKING_THREADS: usize = weave_cni_server::KERNEL_THREADS + MAX_LOOKUPS + OTHER_BLOCKING_THREADS;
/// The threads that are left for the store, files and periodic checks.
const OTHER_BLOCKING_THREADS: usize = 8;

/// Threads of the async runtime. Two are enough, because the tunnels have their own packet threads.
const WORKER_THREADS: usize = 2;

/// Runs the agent until it is stopped. The caller has set up logging.
///
/// # Errors
/// Returns an error if the agent cannot start, or if one of its tasks fails.
pub fn launch(own: Invocation) -> Result<()> {
    weave_kernel::sys::share_heap_between_threads();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .thread_name("weave")
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let data_dir = own.settings.paths.data_dir.clone();
    // After an upgrade has replaced the file, the kernel would append " (deleted)" to this path.
    let installed_binary = std::env::current_exe();

    let ended = runtime.block_on(run(own));
    park_threads_that_panic();

    let next_agent = match ended {
        Ok(Exit::Stop) => {
            runtime.shutdown_background();
            return Ok(());
        }
        Err(error) => {
            runtime.shutdown_background();
            return Err(error);
        }
        Ok(Exit::Restart(restart)) => {
            tracing::info!("{}", restart::REASON);
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            NextRun::running_binary(std::env::args_os())
                .with_variable(RESTART_VARIABLE, serde_json::to_string(&restart)?)
        }
        Ok(Exit::StandBy) => {
            tracing::info!("a new agent takes the node over; this one stands by");
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            NextRun::running_binary(std::env::args_os()).with_variable(STANDBY_VARIABLE, "1")
        }
        Ok(Exit::NewIdentity) => {
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            prepare_new_peer(installed_binary, &data_dir)?
        }
    };

    // `exec` returns only if it fails.
    Err(next_agent.exec()).context("cannot start this program again")
}

/// Keeps other threads from aborting the process while the runtime shuts down.
///
/// tokio cannot cancel a task inside `block_in_place`. Such a task continues afterwards, and panics at its
/// next timer. An abort would leave the node without the next agent.
fn park_threads_that_panic() {
    let main_thread = std::thread::current().id();
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if std::thread::current().id() == main_thread {
            return default_hook(info);
        }
        tracing::debug!(%info, "a task has outlived the runtime");
        loop {
            std::thread::park();
        }
    }));
}

/// Archives the store, which must be closed. Returns the command for an ordinary first start.
fn prepare_new_peer(binary: io::Result<PathBuf>, data_dir: &Path) -> Result<NextRun> {
    let binary = binary.context("cannot find this program to start it again")?;
    match Store::archive(data_dir)? {
        Some(archive) => {
            tracing::warn!(archive = %archive.display(), "restarting as a new peer; the old store is archived")
        }
        None => tracing::warn!("restarting as a new peer"),
    }

    Ok(NextRun::installed_binary(&binary).without_variable(RESTART_VARIABLE))
}

/// Takes the node over, starts the agent, runs it, and ends its tasks. Returns why it has ended.
async fn run(own: Invocation) -> Result<Exit> {
    let mut signals = Signals::new()?;
    let paths = own.settings.paths.clone();
    let turn = tokio::select! {
        turn = handover::take_over(&own) => turn?,
        () = signals.any() => return Ok(Exit::Stop),
    };
    let predecessor = turn.predecessor;

    let began = Instant::now();
    let mut fallback = None;
    let started = tokio::select! {
        started = start(own, turn, &mut fallback) => started,
        () = signals.any() => return Ok(Exit::Stop),
    };

    let mut running = None;
    let mut ended = match started {
        Ok(ControlFlow::Continue(mut agent)) => {
            let ended = serve(&mut agent, &mut signals, &paths, predecessor).await;
            running = Some(agent);
            ended
        }
        Ok(ControlFlow::Break(exit)) => Ok(exit),
        Err(error) => Err(error),
    };

    if let Err(error) = &ended
        && let Some(fallback) = fallback
        && began.elapsed() < FALLBACK_PERIOD
    {
        tracing::error!("{error:#}; trying again with the last good settings of the mesh");
        ended = Ok(Exit::Restart(fallback.into_restart(error)));
    }

    finish(ended, running, &mut signals, &paths).await
}

/// Ends the tasks of an agent that has started, and holds its clients if another run follows. Returns how the
/// process goes on.
async fn finish(
    ended: Result<Exit>,
    running: Option<Agent>,
    signals: &mut Signals,
    paths: &PathSettings,
) -> Result<Exit> {
    let is_restarting = ended.as_ref().is_ok_and(Exit::keeps_clients_waiting);
    if is_restarting {
        restart::hold_clients(&paths.run_dir);
    } else {
        restart::release_clients(&paths.run_dir);
    }
    if let Some(agent) = running {
        match agent.end().await {
            Ok(()) => {}
            // If a replaced agent exited, the kubelet would restart it, and it would replace its successor.
            Err(error) if matches!(ended, Ok(Exit::StandBy)) => {
                tracing::warn!(error = format!("{error:#}"), "standing by after a failed shutdown");
            }
            // The store's error is the cause, even if `ended` has that of a task which ended first.
            Err(error) => {
                restart::release_clients(&paths.run_dir);
                return Err(error);
            }
        }
    }

    // The next agent would not get a signal that has arrived meanwhile.
    if is_restarting && signals.any().now_or_never().is_some() {
        restart::release_clients(&paths.run_dir);
        return Ok(Exit::Stop);
    }
    ended
}

/// Reports that the agent has started, and waits until it must end.
async fn serve(
    agent: &mut Agent,
    signals: &mut Signals,
    paths: &PathSettings,
    predecessor: Fitness,
) -> Result<Exit> {
    if let Err(error) = systemd::notify_ready() {
        // systemd then reports the unit as failed.
        tracing::warn!(%error, "cannot notify systemd");
    }
    restart::release_clients(&paths.run_dir);

    tokio::select! {
        ended = agent.run(signals, paths) => ended,
        Err(error) = handover::pass_trial(&paths.run_dir, predecessor), if paths.handover => Err(error),
    }
}
