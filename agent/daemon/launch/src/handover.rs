//! Passes a node from a running agent, the *predecessor*, to its *successor* (`--handover`).
//!
//! 1. The successor checks that it can work. If it cannot, it ends, and the predecessor has noticed nothing.
//! 2. The successor takes the [`Claim`], asks the predecessor to stop, and starts as soon as the store is
//!    free.
//! 3. The predecessor sees the claim, and *stands by*: its process stays, and starts again whenever the store
//!    is free.
//! 4. The successor is on trial until it works as well as the predecessor did. If that takes too long, it
//!    ends.
//!
//! docs/adr/0033-the-old-agent-stands-by.md has the reasons.

mod sockets;
mod status;

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use weave_controllers::mesh_settings::restart;
use weave_proto::local::control::{Request, SOCKET};
use weave_settings::PathSettings;
use weave_settings::sources::Invocation;
use weave_state_files::run_dir;

pub(crate) use self::sockets::save_http_ports;
use self::sockets::{check_http_ports, wait_for_sockets};
use self::status::{Status, StatusResponse};
use crate::plan;

/// Is set in a process that has been replaced. It never replaces another agent.
pub(crate) const STANDBY_VARIABLE: &str = "_WEAVE_STANDBY";
/// Time limit for an answer of the other agent, and for its end.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Time between two checks of the store while the predecessor stops.
const STOP_INTERVAL: Duration = Duration::from_millis(5);
/// Time between two checks of the store while an agent stands by.
const STANDBY_INTERVAL: Duration = Duration::from_millis(25);
/// Time limit of the trial. The readiness probe of the predecessor's pod must tolerate failures for longer.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time between two requests for the status during the trial.
const TRIAL_INTERVAL: Duration = Duration::from_millis(500);

/// The right to open the store next. It ends when it is dropped.
pub(crate) struct Claim {
    _locked: File,
}

impl Claim {
    /// Returns `None` if another agent has the claim.
    fn take(run_dir: &Path) -> Result<Option<Self>> {
        let failed = || format!("cannot lock {}", run_dir.join(run_dir::HANDOVER).display());
        let file = run_dir::open_handover(run_dir).with_context(failed)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Self { _locked: file })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error).with_context(failed),
        }
    }
}

/// An agent's permission to start. The default is that of an agent without `--handover`.
#[derive(Default)]
pub(crate) struct Turn {
    /// Keeps other agents from the store until this one has opened it.
    pub(crate) claim: Option<Claim>,
    /// How well the agent worked that this one has stopped.
    pub(crate) predecessor: Fitness,
}

/// How well an agent works. The default is that of an agent that does not run.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Fitness {
    pub(crate) is_ready: bool,
    /// Whether any peer answers probes. One is enough, so that the failure of other nodes ends no trial.
    has_path: bool,
}

impl Fitness {
    fn from_status(status: &Status) -> Self {
        Self { is_ready: status.is_ready(), has_path: status.has_path() }
    }

    /// Returns in what this agent is worse than its predecessor.
    const fn shortfall(self, predecessor: Self) -> Option<&'static str> {
        if predecessor.is_ready && !self.is_ready {
            Some("is not ready")
        } else if predecessor.has_path && !self.has_path {
            Some("reaches no other node")
        } else {
            None
        }
    }
}

/// Waits until this agent may open the store. Stops a running agent for that, unless this one stands by.
///
/// # Errors
/// Returns an error if this agent could not work in the place of a running one, or if that one does not stop.
pub(crate) async fn take_over(own: &Invocation) -> Result<Turn> {
    let paths = &own.settings.paths;
    if !paths.handover {
        return Ok(Turn::default());
    }

    let stands_by = std::env::var_os(STANDBY_VARIABLE).is_some();
    let turn = if !stands_by && weave_store::is_in_use(&paths.data_dir) {
        let refusal = "the running agent keeps this node, because this one could not work";
        plan::check_successor(own.clone()).await.context(refusal)?;
        check_http_ports(&own.settings).context(refusal)?;
        stop_predecessor(paths).await?
    } else {
        wait_for_free_store(paths).await?
    };
    wait_for_sockets(&own.settings).await;
    Ok(turn)
}

/// Waits until no agent has the store or the claim. While the store is in use, the claim is released after
/// each check, so that a successor can take it.
async fn wait_for_free_store(paths: &PathSettings) -> Result<Turn> {
    loop {
        if let Some(claim) = Claim::take(&paths.run_dir)?
            && !weave_store::is_in_use(&paths.data_dir)
        {
            return Ok(Turn { claim: Some(claim), predecessor: Fitness::default() });
        }
        sleep(STANDBY_INTERVAL).await;
    }
}

/// Takes the claim, asks the running agent to stop, and waits until it has closed the store.
async fn stop_predecessor(paths: &PathSettings) -> Result<Turn> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    let claim = wait_for_claim(&paths.run_dir, deadline).await?;

    let mut predecessor = None;
    while weave_store::is_in_use(&paths.data_dir) {
        check_stop_deadline(deadline)?;
        match predecessor {
            None => match request_stop(&paths.run_dir).await {
                Ok(fitness) => predecessor = Some(fitness),
                // An agent does not answer while it starts or ends.
                Err(error) => tracing::debug!(%error, "running agent has sent no status; retrying"),
            },
            // A marker file makes container runtimes wait for the next agent. It is written repeatedly,
            // because an agent without `--handover` removes it when it stops.
            Some(_) => restart::hold_clients(&paths.run_dir),
        }
        sleep(STOP_INTERVAL).await;
    }

    tracing::info!("taking the node over from the previous agent");
    // An agent that has ended without an answer sets no standard for the trial.
    Ok(Turn { claim: Some(claim), predecessor: predecessor.unwrap_or_default() })
}

async fn wait_for_claim(run_dir: &Path, deadline: Instant) -> Result<Claim> {
    loop {
        check_stop_deadline(deadline)?;
        if let Some(claim) = Claim::take(run_dir)? {
            return Ok(claim);
        }
        sleep(STOP_INTERVAL).await;
    }
}

fn check_stop_deadline(deadline: Instant) -> Result<()> {
    ensure!(Instant::now() < deadline, "the running agent does not stop: see its log");
    Ok(())
}

/// Asks the running agent to stop. Returns how well it worked.
async fn request_stop(run_dir: &Path) -> Result<Fitness> {
    let status = ask_status(run_dir).await?;
    // An agent may end before it has answered this request. The caller sees at the store whether it stops.
    if let Err(error) = ask(run_dir, &Request::Shutdown {}).await {
        tracing::debug!(%error, "running agent has not confirmed the request to stop");
    }
    Ok(Fitness::from_status(&status))
}

async fn ask_status(run_dir: &Path) -> Result<Status> {
    let response: StatusResponse = serde_json::from_slice(&ask(run_dir, &Request::Status {}).await?)?;
    Ok(response.status)
}

/// Sends a request to the agent that has the control socket. Returns its response.
async fn ask(run_dir: &Path, request: &Request) -> Result<Vec<u8>> {
    let mut stream = UnixStream::connect(run_dir.join(SOCKET)).await?;
    stream.write_all(&serde_json::to_vec(request)?).await?;
    stream.shutdown().await?;
    let mut answer = Vec::new();
    timeout(STOP_TIMEOUT, stream.read_to_end(&mut answer)).await??;
    Ok(answer)
}

/// Waits until this agent works as well as its predecessor. From then on, `weave prime` succeeds in its
/// container.
///
/// # Errors
/// Returns an error after [`TRIAL_TIMEOUT`]. The agent must then end, so that its predecessor returns.
pub(crate) async fn pass_trial(run_dir: &Path, predecessor: Fitness) -> Result<()> {
    let deadline = Instant::now() + TRIAL_TIMEOUT;
    let mut status = Status::default();
    while let Some(shortfall) = Fitness::from_status(&status).shortfall(predecessor) {
        if Instant::now() > deadline {
            bail!(
                "this agent gives the node back to the previous one, because it {shortfall}: {}",
                status.problem_summaries().join("; ")
            );
        }
        sleep(TRIAL_INTERVAL).await;
        status = ask_status(run_dir).await.unwrap_or_else(|error| {
            tracing::debug!(%error, "agent on trial has sent no status, and counts as not ready");
            Status::default()
        });
    }
    run_dir::mark_serving(run_dir).with_context(|| format!("cannot write to {}", run_dir.display()))
}

/// Returns whether a successor waits for the store. If the claim cannot be locked at all, none has it.
pub(crate) fn has_successor(paths: &PathSettings) -> bool {
    if !paths.handover {
        return false;
    }
    match Claim::take(&paths.run_dir) {
        Ok(claim) => claim.is_none(),
        Err(error) => {
            tracing::warn!(error = format!("{error:#}"), "cannot check for a successor");
            false
        }
    }
}
