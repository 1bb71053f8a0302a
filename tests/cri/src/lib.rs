//! A small client of containerd's Container Runtime Interface (CRI), for tests.
//!
//! The kubelet creates a pod's network by requesting a *sandbox* from the container runtime, over gRPC on a unix
//! socket. The tests do the same. So the runtime starts the CNI plugin as in a cluster: with the runtime's environment,
//! chain of plugins and cached results.
//!
//! Sandboxes need only six calls and a few message fields ([`messages`]). So this client uses the crate `h2`, and no
//! generated code for the whole interface. A gRPC call is an HTTP/2 request: a POST to
//! `/runtime.v1.RuntimeService/METHOD`. The body is the byte 0 (not compressed), the length in four bytes, and the
//! message. The result code is in the trailers.

pub mod messages;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use prost::Message;
use tokio::net::UnixStream;

use messages::{
    Empty, PodSandboxConfig, PodSandboxStatusResponse, RunPodSandboxRequest, SandboxId, StatusResponse,
};

/// The kubelet waits two minutes for a sandbox, too.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// A runtime's socket. Each call opens a connection and blocks the thread until it has the answer.
#[derive(Debug, Clone)]
pub struct Socket(PathBuf);

impl Socket {
    /// Uses the socket at `path`. It need not exist yet.
    pub fn new(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// Creates a sandbox and returns its id.
    ///
    /// # Errors
    /// Returns an error if the runtime refuses, for instance because ADD failed.
    pub fn run(&self, config: PodSandboxConfig) -> Result<String> {
        let created: SandboxId =
            self.call("RunPodSandbox", &RunPodSandboxRequest { config: Some(config) })?;
        Ok(created.id)
    }

    /// Stops a sandbox. The runtime then calls DEL.
    ///
    /// # Errors
    /// Returns an error if the runtime refuses, for instance because DEL failed.
    pub fn stop(&self, id: &str) -> Result<()> {
        self.call("StopPodSandbox", &sandbox(id)).map(|Empty {}| ())
    }

    /// Removes a stopped sandbox.
    ///
    /// # Errors
    /// Returns an error if the runtime refuses.
    pub fn remove(&self, id: &str) -> Result<()> {
        self.call("RemovePodSandbox", &sandbox(id)).map(|Empty {}| ())
    }

    /// Returns the state of a sandbox.
    ///
    /// # Errors
    /// Returns an error if there is no such sandbox.
    pub fn status(&self, id: &str) -> Result<PodSandboxStatusResponse> {
        self.call("PodSandboxStatus", &SandboxId { verbose: true, ..sandbox(id) })
    }

    /// Returns whether the runtime's network is ready, and if not, the reason.
    ///
    /// # Errors
    /// Returns an error if the runtime does not answer.
    pub fn network_ready(&self) -> Result<Result<(), String>> {
        let answer: StatusResponse = self.call("Status", &Empty {})?;
        let conditions = answer.status.context("no status")?.conditions;
        let network =
            conditions.into_iter().find(|one| one.kind == "NetworkReady").context("no NetworkReady")?;
        Ok(if network.status { Ok(()) } else { Err(network.message) })
    }

    fn call<A: Message + Default>(&self, method: &str, message: &impl Message) -> Result<A> {
        let call = async {
            let stream = UnixStream::connect(&self.0)
                .await
                .with_context(|| format!("cannot connect to {}", self.0.display()))?;
            let (requests, connection) = h2::client::handshake(stream).await?;
            tokio::select! {
                answer = exchange(requests, method, message) => answer,
                closed = connection => bail!("the connection was closed: {closed:?}"),
            }
        };
        let executor = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let answer = executor.block_on(async { tokio::time::timeout(CALL_TIMEOUT, call).await });
        answer.with_context(|| format!("{method}: no answer"))?.with_context(|| method.to_owned())
    }
}

/// Sends a request and returns the answer.
async fn exchange<A: Message + Default>(
    requests: SendRequest<Bytes>,
    method: &str,
    message: &impl Message,
) -> Result<A> {
    let request = http::Request::post(format!("http://runtime/runtime.v1.RuntimeService/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(())?;
    let (answer, mut body) = requests.ready().await?.send_request(request, false)?;
    body.send_data(frame(message)?, true)?;
    let answer = answer.await?;
    check_code(answer.headers())?;
    let mut stream = answer.into_body();
    let mut data = BytesMut::new();
    while let Some(chunk) = stream.data().await {
        let chunk = chunk?;
        stream.flow_control().release_capacity(chunk.len())?;
        data.extend_from_slice(&chunk);
    }
    check_code(&stream.trailers().await?.unwrap_or_default())?;
    ensure!(data.len() >= 5, "answer of {} bytes", data.len());
    data.advance(5);
    Ok(A::decode(data)?)
}

fn sandbox(id: &str) -> SandboxId {
    SandboxId { id: id.to_owned(), verbose: false }
}

fn frame(message: &impl Message) -> Result<Bytes> {
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.encoded_len())?);
    message.encode(&mut frame)?;
    Ok(frame.freeze())
}

/// Returns an error if the headers have a result code other than 0.
fn check_code(headers: &http::HeaderMap) -> Result<()> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    match text("grpc-status") {
        None | Some("0") => Ok(()),
        Some(code) => bail!("code {code}: {}", text("grpc-message").unwrap_or("no message")),
    }
}
