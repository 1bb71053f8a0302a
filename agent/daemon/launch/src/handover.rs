//! Passes a node from a running agent, the *predecessor*, to its *successor* (`--handover`).
//!
//! 1. The successor checks that it can work. If it cannot, it ends, and the predecessor has noticed nothing.
//! 2. The successor takes the [`Claim`], asks the predecessor to stop, and starts as soon as the store is free.
//! 3. The predecessor sees the claim, and *stands by*: its process stays, and starts again whenever the store is free.
//! 4. The successor is on trial until it works as well as the predecessor did. If that takes too long, it ends.
//!
//! An agent of 0.3.0 ends in step 3. docs/adr/0033-the-old-agent-stands-by.md has the reasons.

use std::fs::{File, TryLockError};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use weave_controllers::mesh_settings::restart;
use weave_proto::local::control::{Request, SOCKET};
use weave_proto::ports::SLEEVE_PORT;
use weave_settings::sources::{HTTP_PORTS, Invocation};
use weave_settings::{ListenAddress, PathSettings, Settings};
use weave_state_files::run_dir;

use crate::plan;

/// Is set in a process that has been replaced. It never replaces another agent.
pub(crate) const STANDBY_VARIABLE: &str = "_WEAVE_STANDBY";
/// Time limit for an answer of the other agent, and for its end.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit for the end of the former agent's sockets.
const SOCKETS_TIMEOUT: Duration = Duration::from_secs(3);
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
    /// Reads only the needed fields, because the status may be that of a later version.
    fn from_status(status: &Value) -> Self {
        let mut peers = status["router"]["peers"].as_array().into_iter().flatten();
        Self {
            is_ready: status["waiting_for"].as_array().is_some_and(Vec::is_empty),
            has_path: peers
                .any(|peer| peer["reachable"] == true && peer["method"]["round_trip_us"].is_number()),
        }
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
    if !stands_by && weave_store::is_in_use(&paths.data_dir) {
        let checked = plan::check_successor(own.clone()).await.and_then(|()| check_http_ports(&own.settings));
        checked.context("the running agent keeps this node, because this one could not work")?;
        let turn = stop_predecessor(paths).await?;
        wait_for_sockets(&own.settings).await;
        return Ok(turn);
    }

    loop {
        if let Some(claim) = Claim::take(&paths.run_dir)?
            && !weave_store::is_in_use(&paths.data_dir)
        {
            wait_for_sockets(&own.settings).await;
            return Ok(Turn { claim: Some(claim), predecessor: Fitness::default() });
        }
        sleep(STANDBY_INTERVAL).await;
    }
}

fn http_addresses(settings: &Settings) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for address in [&settings.watch.http_addr, &settings.watch.metrics_addr] {
        if let ListenAddress::Tcp(address) = address {
            addresses.push(*address);
        }
    }
    addresses
}

/// Tells a successor which ports this agent has. Without the file, the successor tries none.
pub(crate) fn note_http_ports(settings: &Settings) {
    if settings.paths.handover {
        let ports = Vec::from_iter(http_addresses(settings).iter().map(|address| address.port().to_string()));
        let _ = std::fs::write(settings.paths.run_dir.join(HTTP_PORTS), ports.join("\n"));
    }
}

/// Fails if another program than the predecessor has a port for HTTP.
fn check_http_ports(settings: &Settings) -> Result<()> {
    let noted = std::fs::read_to_string(settings.paths.run_dir.join(HTTP_PORTS)).unwrap_or_default();
    if noted.is_empty() {
        return Ok(());
    }

    for address in http_addresses(settings) {
        if noted.lines().all(|port| port.parse() != Ok(address.port())) {
            TcpListener::bind(address).with_context(|| format!("cannot listen on {address}"))?;
        }
    }
    Ok(())
}

/// Takes the claim, asks the running agent to stop, and waits until it has closed the store.
async fn stop_predecessor(paths: &PathSettings) -> Result<Turn> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    let mut claim = None;
    let mut stopped = None;
    while claim.is_none() || weave_store::is_in_use(&paths.data_dir) {
        ensure!(Instant::now() < deadline, "the running agent does not stop: see its log");
        if claim.is_none() {
            claim = Claim::take(&paths.run_dir)?;
        } else if stopped.is_none() {
            // An agent does not answer while it starts or ends.
            stopped = request_stop(&paths.run_dir).await.ok();
        } else {
            // Requests of runtimes wait while this mark exists. An agent of 0.3.0 removes it when it stops.
            restart::mark(&paths.run_dir, true);
        }
        sleep(STOP_INTERVAL).await;
    }

    tracing::info!("taking the node over from the previous agent");
    Ok(Turn { claim, predecessor: stopped.unwrap_or_default() })
}

/// Waits until the former agent has closed its sockets, which outlast its store. If another program has one, the start says so.
async fn wait_for_sockets(settings: &Settings) {
    let deadline = Instant::now() + SOCKETS_TIMEOUT;
    while is_any_socket_taken(settings) && Instant::now() < deadline {
        sleep(STOP_INTERVAL).await;
    }
}

fn is_any_socket_taken(settings: &Settings) -> bool {
    let host = settings.mesh.host.unwrap_or_else(|| Ipv4Addr::UNSPECIFIED.into());
    for port in [settings.mesh.port.get(), SLEEVE_PORT] {
        if is_in_use(UdpSocket::bind((host, port))) {
            return true;
        }
    }

    let run_dir = &settings.paths.run_dir;
    has_listener(&settings.watch.http_addr)
        || has_listener(&settings.watch.metrics_addr)
        || has_listener(&ListenAddress::Unix(run_dir.join(SOCKET)))
        || has_listener(&ListenAddress::Unix(run_dir.join("cni.sock")))
}

fn has_listener(address: &ListenAddress) -> bool {
    match address {
        ListenAddress::Tcp(address) => is_in_use(TcpListener::bind(address)),
        ListenAddress::Unix(path) => std::os::unix::net::UnixStream::connect(path).is_ok(),
        ListenAddress::Off => false,
    }
}

/// Returns whether a bind has failed because another socket has the address.
fn is_in_use<T>(bound: io::Result<T>) -> bool {
    bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// Asks the running agent to stop. Returns how well it worked.
async fn request_stop(run_dir: &Path) -> Result<Fitness> {
    let answer = ask(run_dir, &Request::Status {}).await?;
    ensure!(answer["status"].is_object(), "the agent has sent no status");
    // An agent may end before it has answered this request. The caller sees at the store whether it stops.
    let _ = ask(run_dir, &Request::Shutdown {}).await;
    Ok(Fitness::from_status(&answer["status"]))
}

/// Sends a request to the agent that has the control socket.
async fn ask(run_dir: &Path, request: &Request) -> Result<Value> {
    let mut stream = UnixStream::connect(run_dir.join(SOCKET)).await?;
    stream.write_all(&serde_json::to_vec(request)?).await?;
    stream.shutdown().await?;
    let mut answer = Vec::new();
    timeout(STOP_TIMEOUT, stream.read_to_end(&mut answer)).await??;
    Ok(serde_json::from_slice(&answer)?)
}

/// Waits until this agent works as well as its predecessor. From then on, `weave prime` succeeds in its container.
///
/// # Errors
/// Returns an error after [`TRIAL_TIMEOUT`]. The agent must then end, so that its predecessor returns.
pub(crate) async fn pass_trial(run_dir: &Path, predecessor: Fitness) -> Result<()> {
    let deadline = Instant::now() + TRIAL_TIMEOUT;
    let mut answer = Value::Null;
    while let Some(shortfall) = Fitness::from_status(&answer["status"]).shortfall(predecessor) {
        if Instant::now() > deadline {
            let problems = answer["status"]["problems"].as_array().into_iter().flatten();
            let summaries: Vec<_> = problems.filter_map(|problem| problem["summary"].as_str()).collect();
            bail!(
                "this agent gives the node back to the previous one, because it {shortfall}: {}",
                summaries.join("; ")
            );
        }
        sleep(TRIAL_INTERVAL).await;
        answer = ask(run_dir, &Request::Status {}).await.unwrap_or_default();
    }
    run_dir::mark_serving(run_dir).with_context(|| format!("cannot write to {}", run_dir.display()))
}

/// Returns whether a successor waits for the store.
pub(crate) fn has_successor(paths: &PathSettings) -> bool {
    paths.handover && matches!(Claim::take(&paths.run_dir), Ok(None))
}
