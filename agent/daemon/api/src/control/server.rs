//! The control socket: reads one request per connection, passes it to the event loop, and writes the answer.

use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream as StdStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures_util::stream::{self, FuturesUnordered, StreamExt};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::timeout;
use weave_policy::ClusterState;
use weave_policy_advice::ProbePorts;
use weave_proto::PeerName;
use weave_proto::local::control::{
    Answer, Done, Failure, FailureCode, MAX_REQUEST, PeerAnswer, PeerQuery, PodSelection, Request, SOCKET,
};
use weave_proto::local::status::Status;
use weave_settings::Target;
use weave_settings::values::parse_targets;
use weave_status::answers::policies::PolicyObjects;
use weave_status::peers::resolve_peer;
use weave_status::{StatusReceiver, complete_status};

use super::Control;

/// Maximum times to wait in one connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timeouts {
    /// For the client's request. The command line sends it at once.
    pub(super) request: Duration,
    /// For the event loop. Only the removal of a peer takes long, because other peers must agree.
    pub(super) work: Duration,
    /// For the client to read the answer.
    pub(super) answer: Duration,
}

impl Timeouts {
    /// The command line waits a little longer than `work`.
    const DEFAULT: Self = Self {
        request: Duration::from_secs(5),
        work: Duration::from_secs(30),
        answer: Duration::from_secs(10),
    };
}

/// Maximum number of connections. Others wait in the socket's queue.
const MAX_CONNECTIONS: usize = 32;

/// The most bytes that are read and discarded after the answer, such as the rest of a request that is too long.
const MAX_DRAINED_BYTES: u64 = 256 << 20;

/// Time to wait after a failed accept, for example if there are no more file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The listening socket. Its file is removed when it is dropped.
#[derive(Debug)]
pub struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
    inode: u64,
    pub(super) timeouts: Timeouts,
}

#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(
        "another agent is already running: it listens on {0}. Stop it first, or start this one with another --run-dir and \
         --data-dir"
    )]
    InUse(PathBuf),
    #[error("cannot create the control socket {path}: {action}: {source}")]
    Io { path: PathBuf, action: &'static str, source: io::Error },
}

impl ControlSocket {
    /// Creates the socket in `run_dir`, and the directory if needed. Replaces the socket of an agent that no longer runs.
    pub fn bind(run_dir: &Path) -> Result<Self, BindError> {
        let path = run_dir.join(SOCKET);
        if let Err(source) = fs::create_dir_all(run_dir) {
            return Err(BindError::Io { path, action: "creating its directory", source });
        }
        if StdStream::connect(&path).is_ok() {
            return Err(BindError::InUse(path));
        }

        match listen(&path) {
            Ok((listener, inode)) => Ok(Self { listener, path, inode, timeouts: Timeouts::DEFAULT }),
            Err(source) => Err(BindError::Io { path, action: "listening", source }),
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub fn path(&self) -> &Path {
        &self.path
    }

    pub async fn serve<C: Control>(&self, status: StatusReceiver, control: C) {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = self.listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((stream, _)) => connections.push(serve_connection(stream, self.timeouts, &status, &control)),
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection on the control socket");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
                Some(()) = connections.next() => {}
            }
        }
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // Keep the file if another agent has replaced it.
        if fs::metadata(&self.path).is_ok_and(|found| found.ino() == self.inode) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

async fn serve_connection<C: Control>(
    mut stream: UnixStream,
    timeouts: Timeouts,
    status: &StatusReceiver,
    control: &C,
) {
    let answer = match read_request(&mut stream, timeouts.request).await {
        Ok(Some(request)) => {
            let limit = if let Request::Query(query) = &request { query.time_limit() } else { timeouts.work };
            let work = handle_request(request, &mut stream, status, control);
            timeout(limit, work).await.unwrap_or_else(|_| timed_out(limit))
        }
        Ok(None) => return,
        Err(failure) => Answer::Failed(failure),
    };
    let mut line = serde_json::to_vec(&answer).unwrap_or_else(|error| {
        tracing::error!(%error, "cannot encode an answer as JSON");
        br#"{"failed":{"code":"internal","message":"the agent cannot encode its answer: see its log"}}"#
            .to_vec()
    });
    line.push(b'\n');
    let write = async {
        stream.write_all(&line).await?;
        drain_and_close(&mut stream).await
    };
    match timeout(timeouts.answer, write).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "client closed the control socket before the answer"),
        Err(_) => tracing::debug!("client does not read the answer on the control socket"),
    }
}

/// Reads the client's request. Returns `None` if the client closed the connection without one.
async fn read_request(stream: &mut UnixStream, limit: Duration) -> Result<Option<Request>, Failure> {
    if !is_trusted(stream) {
        return Err(Failure::new(FailureCode::Denied, "only root may send requests to the agent"));
    }
    let mut line = Vec::new();
    let mut reader = BufReader::new(stream.take(MAX_REQUEST as u64));
    timeout(limit, reader.read_until(b'\n', &mut line))
        .await
        .map_err(|_| invalid(format!("no complete request within {limit:?}: end it with a line end")))?
        .map_err(|error| invalid(format!("the request cannot be read: {error}")))?;
    if line.ends_with(b"\n") {
        line.pop();
    }
    if line.len() >= MAX_REQUEST {
        return Err(invalid(format!("the request is longer than {MAX_REQUEST} bytes: split it")));
    }
    if line.is_empty() {
        return Ok(None);
    }
    match serde_json::from_slice(&line) {
        Ok(request) => Ok(Some(request)),
        Err(error) => Err(invalid(format!("the request is invalid: {error}"))),
    }
}

fn invalid(message: String) -> Failure {
    Failure::new(FailureCode::Invalid, message)
}

fn internal(error: impl std::fmt::Display) -> Failure {
    Failure::new(FailureCode::Internal, error.to_string())
}

/// Opens the socket. Returns it with the inode of its file.
fn listen(path: &Path) -> io::Result<(UnixListener, u64)> {
    let listener = weave_files::listen(path)?;
    listener.set_nonblocking(true)?;
    Ok((UnixListener::from_std(listener)?, fs::metadata(path)?.ino()))
}

/// Reads what the client still sends, up to a limit, and closes the connection. If a socket is closed with unread bytes,
/// the client loses the answer.
async fn drain_and_close(stream: &mut UnixStream) -> io::Result<()> {
    stream.shutdown().await?;
    tokio::io::copy(&mut stream.take(MAX_DRAINED_BYTES), &mut tokio::io::sink()).await?;
    Ok(())
}

/// Returns whether the client runs as root or as the agent's own user.
fn is_trusted(stream: &UnixStream) -> bool {
    let own = rustix::process::geteuid().as_raw();
    stream.peer_cred().is_ok_and(|client| client.uid() == 0 || client.uid() == own)
}

async fn handle_request<C: Control>(
    request: Request,
    stream: &mut UnixStream,
    status: &StatusReceiver,
    control: &C,
) -> Answer {
    let status = || complete_status(status);
    let result = async {
        match request {
            Request::Status {} => return Ok(Answer::Status(Box::new(Arc::unwrap_or_clone(status().await)))),
            Request::Policies { pods } => return policies(control, pods, status().await).await,
            Request::Service { namespace, name } => {
                return control.service(&namespace, &name).await.map(Answer::Service);
            }
            Request::Dns { request } => return control.dns(request).await.map(Answer::Dns),
            Request::Members { request } => return control.members(request).await.map(Answer::Members),
            Request::Migration {} => return control.migration().await.map(Answer::Migration),
            Request::Groups {} => return control.groups().await.map(Answer::Groups),
            Request::Connect { peers, replace } => connect(control, &peers, replace).await,
            Request::Forget { peers } => forget(control, &peers, &*status().await).await,
            Request::RmPeer { peer } => remove(control, &peer, &*status().await).await,
            Request::Leave {} => control
                .leave()
                .await
                .map(|(heir, addresses)| format!("{addresses} IPs handed over to {heir}")),
            Request::Token { addresses } => control.token(parse_targets(&addresses)?).await,
            Request::Hide {} => control.set_hidden(true).await.map(|()| "the node is hidden".to_owned()),
            Request::Expose {} => control.set_hidden(false).await.map(|()| "the node is exposed".to_owned()),
            Request::AddAddress { address } => {
                control.set_extra_address(address, true).await.map(|()| format!("added {address}"))
            }
            Request::RemoveAddress { address } => {
                control.set_extra_address(address, false).await.map(|()| format!("removed {address}"))
            }
            Request::Query(query) => ask_peers(control, query, stream).await,
            Request::Shutdown {} => control.shutdown().await.map(|()| "the agent is stopping".to_owned()),
        }
        .map(|message| Answer::Done(Done { message }))
    };
    result.await.unwrap_or_else(Answer::Failed)
}

/// Returns the objects on which network policies depend, with the selected pods.
async fn policies<C: Control>(
    control: &C,
    pods: Option<PodSelection>,
    status: Arc<Status>,
) -> Result<Answer, Failure> {
    let mut cluster = control.policies().await?;
    let mut probes = ProbePorts::new();
    // The agent keeps no probes, and without policies it watches no objects at all.
    if let Some(PodSelection::Workloads(namespaces)) = &pods {
        let (listed, listed_probes) = control.workloads(namespaces).await?;
        cluster = ClusterState { policies: cluster.policies, ..listed };
        probes = listed_probes;
    }
    let resolved = control.resolved().await;
    // In a large cluster, this can take seconds.
    let encode = tokio::task::spawn_blocking(move || match pods {
        Some(pods) => serde_json::to_value(PolicyObjects {
            probes,
            ..PolicyObjects::select(cluster, resolved, &pods, &status)
        }),
        None => serde_json::to_value(cluster),
    });
    let encoded = encode.await.map_err(internal)?;
    encoded.map(Answer::Policies).map_err(internal)
}

/// Asks peers, and writes each answer as a line. Stops if the client closes the connection.
async fn ask_peers<C: Control>(
    control: &C,
    request: PeerQuery,
    stream: &mut UnixStream,
) -> Result<String, Failure> {
    let PeerQuery { peers, query, timeout, parallel } = request;
    let timeout = Duration::from_secs(timeout.into());
    let ask = async |peer| PeerAnswer { peer, result: control.ask(peer, &query, timeout).await };
    let parallel = usize::try_from(parallel).unwrap_or(usize::MAX).max(1);
    let count = peers.len();
    let mut answers = std::pin::pin!(stream::iter(peers).map(ask).buffer_unordered(parallel));
    let (mut reader, mut writer) = stream.split();
    loop {
        let answer = tokio::select! {
            answer = answers.next() => answer,
            // The client sends nothing while it waits, so this read ends when it closes the connection.
            _ = reader.read_u8() => return Err(internal(io::Error::from(io::ErrorKind::BrokenPipe))),
        };
        let Some(answer) = answer else { return Ok(format!("asked {count} peers")) };
        let mut line = serde_json::to_vec(&Answer::Peer(answer)).map_err(internal)?;
        line.push(b'\n');
        writer.write_all(&line).await.map_err(internal)?;
    }
}

fn timed_out(limit: Duration) -> Answer {
    let message = format!("the agent did not finish within {limit:?}, but continues: see `weave status`");
    Answer::Failed(Failure::new(FailureCode::TimedOut, message))
}

async fn connect<C: Control>(control: &C, peers: &[String], replace: bool) -> Result<String, Failure> {
    let targets = parse_targets(peers)?;
    if targets.is_empty() && !replace {
        return Err(Failure::new(FailureCode::Invalid, "no peer was given: add an address, host[:port]"));
    }
    let list = join(&targets);
    control.connect(targets, replace).await?;
    Ok(match (replace, list.as_str()) {
        (true, "") => "looking for no peer any more; connections that exist stay".to_owned(),
        (true, list) => format!("looking for {list} only"),
        (false, list) => format!("looking for {list}"),
    })
}

async fn forget<C: Control>(control: &C, peers: &[String], status: &Status) -> Result<String, Failure> {
    let targets = parse_targets(peers)?;
    if targets.is_empty() {
        return Err(Failure::new(FailureCode::Invalid, "no peer was given: add the target to forget"));
    }
    let is_known =
        |target: &Target| status.router.targets.iter().any(|it| it.target.parse().as_ref() == Ok(target));
    let (known, unknown): (Vec<_>, Vec<_>) = targets.iter().cloned().partition(is_known);
    control.forget(targets).await?;
    Ok(match (known.as_slice(), unknown.as_slice()) {
        (known, []) => format!("looking for {} no longer", join(known)),
        ([], unknown) => format!("{}: no such target; `weave status targets` lists them", join(unknown)),
        (known, unknown) => {
            format!("looking for {} no longer ({}: no such target)", join(known), join(unknown))
        }
    })
}

async fn remove<C: Control>(control: &C, peer: &str, status: &Status) -> Result<String, Failure> {
    let name: PeerName = resolve_peer(status, peer)?;
    if name == status.name {
        return Err(Failure::new(
            FailureCode::Refused,
            format!(
                "{name} is this peer: `weave reset --force` hands its addresses over and leaves the mesh"
            ),
        ));
    }
    let addresses = control.remove_peer(name).await?;
    Ok(format!("{addresses} IPs taken over from {peer}"))
}

fn join(targets: &[Target]) -> String {
    targets.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
