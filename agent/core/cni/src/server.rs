//! Accepts requests of the CNI shim (the plugins `weave-net` and `weave-ipam`) on a unix socket.
//!
//! Each connection carries one request and one answer. An invalid or incomplete request is answered with an
//! error. If the answer to an ADD cannot be delivered, the runtime reports that the ADD failed. So the pod is
//! detached again.

mod request;

use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::net::{RecvFlags, recv};
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use weave_proto::local::cni::{Answer, Call, CniError, ErrorCode, SOCKET};
use weave_reporting::recorder::recorder;

use self::request::{PassedNetns, read_request};
use super::{AddressAllocator, Cni, PortManager};

/// How long the shim may take to read the answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the agent waits for running requests when it stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause after an error of `accept`. The usual cause is a lack of file descriptors, which running requests
/// soon free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Requests that run at the same time. Further connections wait in the kernel's queue.
const MAX_REQUESTS: usize = 512;

/// The mode of the run directory. Each socket in it has its own.
const RUN_DIR_MODE: u32 = 0o755;

/// The listening socket.
#[derive(Debug)]
pub struct Server<A, P> {
    cni: Arc<Cni<A, P>>,
    listener: UnixListener,
}

/// The connection of a request that is being performed.
#[derive(Debug, Clone, Copy)]
pub(super) struct ShimConnection<'a>(&'a UnixStream);

impl ShimConnection<'_> {
    /// Returns an error if the shim has disconnected. The runtime then counts the request as failed, except
    /// for a DEL, which the shim has saved.
    pub(super) fn check_connected(self) -> Result<(), CniError> {
        let disconnected = || CniError::new(ErrorCode::TryAgain, "the CNI shim has disconnected");
        let mut byte = [0_u8; 1];
        match recv(self.0.as_fd(), byte.as_mut_slice(), RecvFlags::PEEK | RecvFlags::DONTWAIT) {
            Err(rustix::io::Errno::AGAIN) => Ok(()),
            // The shim sends nothing after its request. So the socket is readable only if the shim has closed
            // it.
            Ok(_) => Err(disconnected()),
            Err(error) => Err(disconnected().with_details(error.to_string())),
        }
    }
}

impl<A: AddressAllocator, P: PortManager> Server<A, P> {
    /// Opens the socket, for root only. Connections wait in the kernel's queue until [`Self::run`] accepts
    /// them.
    pub fn bind(cni: Arc<Cni<A, P>>) -> io::Result<Self> {
        let listener = listen(&cni.paths.run_dir)?;
        Ok(Self { cni, listener })
    }

    /// Performs pending DELs and frees stale addresses, then accepts requests until `is_stopping` is true or closed. Waits for
    /// running requests at the end, for at most [`SHUTDOWN_TIMEOUT`].
    pub async fn run(self, is_stopping: watch::Receiver<bool>) {
        self.cni.run_pending_dels().await;
        self.cni.free_stale_addresses().await;
        self.cni.remove_stale_names().await;
        if let Err(error) = self.cni.update_host_ports().await {
            // The status names both causes: unreadable files, and rules that the kernel refuses.
            tracing::debug!(%error, "cannot restore the host ports of pods");
        }
        self.cni.has_started.send_replace(true);

        let mut requests = JoinSet::new();
        let cleanup = self.cni.watch_ended_containers();
        let expiry = self.cni.expire_failures();
        // It holds a lock for which requests wait, so it must also run while they finish.
        let cni = Arc::clone(&self.cni);
        let _reserving =
            weave_os::task::spawn("port reservations", async move { cni.restore_reservations().await });
        let mut stop = is_stopping.clone();
        let stop = async move { stop.wait_for(|is_stopping| *is_stopping).await.map(drop) };
        tokio::pin!(stop, cleanup, expiry);
        loop {
            tokio::select! {
                _ = &mut stop => break,
                Some(finished) = requests.join_next() => log_panic(finished),
                () = &mut cleanup => break,
                () = &mut expiry => break,
                accepted = self.listener.accept(), if requests.len() < MAX_REQUESTS => match accepted {
                    Ok((stream, _)) => {
                        let (cni, is_stopping) = (Arc::clone(&self.cni), is_stopping.clone());
                        requests.spawn(async move { serve(&cni, stream, &is_stopping).await });
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection of the CNI shim");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                },
            }
        }

        drop(self.listener);
        let finish = async {
            while let Some(finished) = requests.join_next().await {
                log_panic(finished);
            }
        };
        if timeout(SHUTDOWN_TIMEOUT, finish).await.is_err() {
            tracing::warn!("stopping although CNI requests are still running");
        }
    }
}

fn log_panic(finished: Result<(), tokio::task::JoinError>) {
    if let Err(error) = finished {
        tracing::error!(%error, "CNI request ended unexpectedly");
    }
}

fn listen(run_dir: &Path) -> io::Result<UnixListener> {
    std::fs::DirBuilder::new().recursive(true).mode(RUN_DIR_MODE).create(run_dir)?;
    let listener = weave_files::listen(&run_dir.join(SOCKET))?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Reads a request, performs it, and sends the answer.
async fn serve<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    mut stream: UnixStream,
    is_stopping: &watch::Receiver<bool>,
) {
    let (request, pod) = match read_request(&stream).await {
        Ok(received) => received,
        Err(error) => {
            tracing::debug!(%error, "invalid request on the CNI socket");
            if let Err(error) = send(&mut stream, &Answer::Refused(error)).await {
                tracing::debug!(%error, "cannot answer the CNI shim");
            }
            return;
        }
    };

    let started = Instant::now();
    let answer = perform(cni, &request.call, &pod, ShimConnection(&stream)).await;
    recorder().count_cni(verb(&request.call), answer.is_ok(), started.elapsed());

    let answer = answer.unwrap_or_else(|error| {
        // Any step can fail because a task has ended with the agent. With this code, the shim asks the next agent.
        let code = if *is_stopping.borrow() { ErrorCode::TryAgain } else { error.code };
        Answer::Refused(CniError { code, ..error })
    });
    let sent = send(&mut stream, &answer).await;
    if let Err(error) = &sent {
        tracing::debug!(%error, "cannot answer the CNI shim");
    }
    if let Call::Add(add) = &request.call
        && matches!(answer, Answer::Attached(_))
    {
        if sent.is_ok() {
            tracing::info!(container = %add.key, pod = add.pod.as_deref(), "attached a pod");
        } else {
            cni.roll_back(add, pod.if_valid()).await;
        }
    }
}

/// Returns the request's verb as a label of metrics. Those of the IPAM plugin start with `ipam-`.
const fn verb(call: &Call) -> &'static str {
    match call {
        Call::Add(_) => "add",
        Call::Del(_) => "del",
        Call::Check(_) => "check",
        Call::Gc(_) => "gc",
        Call::Status => "status",
        Call::Allocate(_) => "ipam-add",
        Call::Release(_) => "ipam-del",
        Call::Verify(_) => "ipam-check",
        Call::Prune(_) => "ipam-gc",
        Call::Describe(_) => "describe",
        Call::MapPorts(_) => "map-ports",
    }
}

async fn perform<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    call: &Call,
    pod: &PassedNetns,
    shim: ShimConnection<'_>,
) -> Result<Answer, CniError> {
    match call {
        Call::Add(add) => {
            let pod = pod.required_for("ADD")?;
            // This comes before ADD takes its lock, because each pending DEL needs the lock of its own
            // attachment.
            cni.run_pending_dels().await;
            return cni.add(add, &pod, shim).await.map(Answer::Attached);
        }
        Call::Allocate(allocate) => return cni.allocate(allocate, shim).await.map(Answer::Allocated),
        // Without valid descriptors, DEL uses the stored attachment.
        Call::Del(del) => cni.del(del, pod.if_valid(), shim).await?,
        Call::Check(check) => cni.check(check, pod.required_for("CHECK")?).await?,
        Call::Gc(gc) => cni.gc(gc).await?,
        Call::Status => cni.status()?,
        Call::Release(release) => cni.release(release, shim).await?,
        Call::Verify(verify) => cni.verify(verify).await?,
        Call::Prune(gc) => cni.prune(gc).await?,
        Call::Describe(describe) => cni.describe(&describe.key, describe.description.clone()).await?,
        Call::MapPorts(request) => cni.map_ports(request).await?,
    }
    Ok(Answer::Done)
}

/// Sends the answer. Returns an error if the shim has disconnected or does not read it in time.
async fn send(stream: &mut UnixStream, answer: &Answer) -> io::Result<()> {
    let mut line = serde_json::to_vec(answer)?;
    line.push(b'\n');
    // A write can succeed although the shim has disconnected. This matters if the answer assigns an address.
    let assigns_address = matches!(answer, Answer::Attached(_) | Answer::Allocated(_));
    if assigns_address {
        ShimConnection(stream).check_connected().map_err(io::Error::other)?;
    }
    timeout(ANSWER_TIMEOUT, stream.write_all(&line)).await?
}
