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
mod runtime;

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::FutureExt as _;
use weave_controllers::mesh_settings::restart::{self, Fallback};
use weave_os::exec::NextRun;
use weave_settings::PathSettings;
use weave_settings::sources::{Invocation, RESTART_VARIABLE};
use weave_store::Store;

use crate::agent::{Agent, SHUTDOWN_TIMEOUT, Signals};
use crate::exit::Exit;
use crate::handover::{self, Fitness, STANDBY_VARIABLE};
use crate::start::{StartOutcome, start};
use crate::systemd;

/// If the agent fails this soon after its start, new settings of the mesh count as the cause. It then
/// restarts with the last good ones.
const FALLBACK_PERIOD: Duration = Duration::from_secs(30);

/// Runs the agent until it is stopped. The caller has set up logging.
///
/// # Errors
/// Returns an error if the agent cannot start, or if one of its tasks fails.
pub fn launch(own: Invocation) -> Result<()> {
    weave_kernel::sys::share_heap_between_threads();
    let runtime = runtime::build().context("cannot start the runtime")?;
    let data_dir = own.settings.paths.data_dir.clone();
    // After an upgrade has replaced the file, the kernel would append " (deleted)" to this path.
    let installed_binary = std::env::current_exe();

    let ended = runtime.block_on(run(own));
    runtime::park_threads_that_panic();
    let Ending { exit, _restart_marker } = match ended {
        Ok(ending) => ending,
        Err(error) => {
            runtime.shutdown_background();
            return Err(error);
        }
    };

    let next_agent = match exit {
        Exit::Stop => {
            runtime.shutdown_background();
            return Ok(());
        }
        Exit::Restart(restart) => {
            tracing::info!("{}", restart::REASON);
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            NextRun::running_binary(std::env::args_os())
                .with_variable(RESTART_VARIABLE, serde_json::to_string(&restart)?)
        }
        Exit::StandBy => {
            tracing::info!("a new agent takes the node over; this one stands by");
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            // It inherits `RESTART_VARIABLE`. If it returns, it still knows which settings have failed.
            NextRun::running_binary(std::env::args_os()).with_variable(STANDBY_VARIABLE, "1")
        }
        Exit::NewIdentity => {
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            prepare_new_peer(installed_binary, &data_dir)?
        }
    };

    // `exec` returns only if it fails.
    Err(next_agent.exec()).context("cannot start this program again")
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

/// Takes the node over, starts the agent, runs it, and ends its tasks.
async fn run(own: Invocation) -> Result<Ending> {
    let mut signals = Signals::new()?;
    let paths = own.settings.paths.clone();
    let turn = tokio::select! {
        turn = handover::take_over(&own) => turn?,
        () = signals.any() => return Ok(Ending::STOP),
    };
    let predecessor = turn.predecessor;

    let began = Instant::now();
    let outcome = tokio::select! {
        outcome = start(own, turn) => outcome,
        () = signals.any() => return Ok(Ending::STOP),
    };

    match outcome {
        StartOutcome::Running { mut agent, fallback } => {
            let served = serve(&mut agent, &mut signals, &paths, predecessor).await;
            let ended = served.or_else(|error| fall_back(error, fallback, began));
            finish(ended, Some(agent), &mut signals, &paths.run_dir).await
        }
        StartOutcome::Ended(exit) => finish(Ok(exit), None, &mut signals, &paths.run_dir).await,
        StartOutcome::Failed { error, fallback } => {
            finish(fall_back(error, fallback, began), None, &mut signals, &paths.run_dir).await
        }
    }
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

/// Turns an early `error` into a restart with the last good settings, if the agent has tried new ones.
fn fall_back(error: anyhow::Error, fallback: Option<Fallback>, began: Instant) -> Result<Exit> {
    match fallback {
        Some(fallback) if began.elapsed() < FALLBACK_PERIOD => {
            tracing::error!("{error:#}; trying again with the last good settings of the mesh");
            Ok(Exit::Restart(fallback.into_restart(&error)))
        }
        Some(_) | None => Err(error),
    }
}

/// Ends the tasks of the agent, if it has started. Returns how the process goes on.
async fn finish(
    ended: Result<Exit>,
    agent: Option<Agent>,
    signals: &mut Signals,
    run_dir: &Path,
) -> Result<Ending> {
    let restart_marker = if ended.as_ref().is_ok_and(Exit::keeps_clients_waiting) {
        Some(RestartMarker::create(run_dir))
    } else {
        // The previous run may have left its marker for this one.
        restart::release_clients(run_dir);
        None
    };

    let shutdown = match agent {
        Some(agent) => agent.end().await,
        None => Ok(()),
    };
    let exit = match (ended, shutdown) {
        (ended, Ok(())) => ended?,
        // If a replaced agent exited, the kubelet would restart it, and it would replace its successor.
        (Ok(Exit::StandBy), Err(error)) => {
            tracing::warn!(error = format!("{error:#}"), "standing by after a failed shutdown");
            Exit::StandBy
        }
        (Ok(_), Err(error)) => return Err(error),
        // The store's error is the cause, although another task has ended first.
        (Err(consequence), Err(cause)) => {
            tracing::info!(error = format!("{consequence:#}"), "another task has also failed");
            return Err(cause);
        }
    };

    // The next agent would not get a signal that has arrived meanwhile.
    if exit.keeps_clients_waiting() && signals.any().now_or_never().is_some() {
        return Ok(Ending::STOP);
    }
    Ok(Ending { exit, _restart_marker: restart_marker })
}

/// The result of a run whose tasks have all ended.
struct Ending {
    exit: Exit,
    /// Must live until the call of execve(2).
    _restart_marker: Option<RestartMarker>,
}

impl Ending {
    const STOP: Self = Self { exit: Exit::Stop, _restart_marker: None };
}

/// The file that makes commands and the CNI plugin wait for the next agent, instead of failing.
///
/// Dropping this value removes the file. A successful execve(2) drops nothing, so the next agent inherits it.
struct RestartMarker {
    run_dir: PathBuf,
}

impl RestartMarker {
    fn create(run_dir: &Path) -> Self {
        restart::hold_clients(run_dir);
        Self { run_dir: run_dir.to_owned() }
    }
}

impl Drop for RestartMarker {
    fn drop(&mut self) {
        restart::release_clients(&self.run_dir);
    }
}
