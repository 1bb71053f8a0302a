//! A running agent: its tasks, what stops it, and how it ends.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures_util::FutureExt as _;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};
use weave_flow_cache::CacheThread;
use weave_os::task::TaskGroup;
use weave_settings::PathSettings;

use crate::exit::Exit;
use crate::handover;

/// Time limit for the cleanup of all tasks. Closing a link takes up to a second.
pub(super) const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for ending the flow cache. systemd and the kubelet allow 10 s for the whole stop.
const DETACH_TIMEOUT: Duration = Duration::from_secs(6);

/// The signals that stop the agent.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    pub(super) fn new() -> Result<Self> {
        let terminate = signal(SignalKind::terminate()).context("cannot wait for SIGTERM")?;
        let interrupt = signal(SignalKind::interrupt()).context("cannot wait for SIGINT")?;
        Ok(Self { terminate, interrupt })
    }

    /// Waits for a signal, and logs it.
    pub(super) async fn any(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => tracing::info!("stopping after SIGTERM; pods keep their network"),
            _ = self.interrupt.recv() => tracing::info!("stopping after SIGINT; pods keep their network"),
        }
    }
}

/// The owner of all tasks. If one of them ends, the agent ends.
pub(super) struct Agent {
    tasks: TaskGroup<TaskExit>,
    /// The number of tasks for which [`Self::end`] waits.
    awaited_tasks: usize,
    pub(super) flow_cache: Option<CacheThread>,
    stop: mpsc::Receiver<()>,
    /// Receives the request to restart as a new peer, after the mesh has removed this one.
    /// `None` if such requests are ignored.
    rejoin: Option<mpsc::Receiver<()>>,
    /// Becomes true when the agent ends.
    pub(super) shutdown: watch::Sender<bool>,
}

/// What [`Agent::end`] does with a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AtShutdown {
    Abort,
    /// Waits for the task's cleanup. Ignores its result, because an endless task reports any end as an error.
    Wait,
    /// Waits for the task's cleanup, and returns its error.
    WaitAndCheck,
}

/// A task that has ended.
struct TaskExit {
    at_shutdown: AtShutdown,
    /// An error names the task.
    result: Result<Exit>,
}

impl Agent {
    pub(super) fn new(stop: mpsc::Receiver<()>, rejoin: mpsc::Receiver<()>) -> Self {
        let shutdown = watch::Sender::new(false);
        Self {
            tasks: TaskGroup::new("agent"),
            awaited_tasks: 0,
            flow_cache: None,
            stop,
            rejoin: Some(rejoin),
            shutdown,
        }
    }

    /// Stops reacting to the event loop's requests for a restart as a new peer.
    pub(super) fn ignore_rejoin_requests(&mut self) {
        self.rejoin = None;
    }

    /// Starts a task. `name` appears in its error.
    pub(super) fn spawn(
        &mut self,
        name: &'static str,
        at_shutdown: AtShutdown,
        work: impl Future<Output = Result<Exit>> + Send + 'static,
    ) {
        if at_shutdown != AtShutdown::Abort {
            self.awaited_tasks += 1;
        }
        let task = work.map(move |result| {
            let result = result.with_context(|| format!("{name} failed"));
            TaskExit { at_shutdown, result }
        });
        // With a box, tokio's code for a task is compiled once, and not for each future.
        self.tasks.spawn(task.boxed());
    }

    /// Waits for a signal, a request to stop, or the end of a task. Returns why the agent must end.
    pub(super) async fn run(&mut self, signals: &mut Signals, paths: &PathSettings) -> Result<Exit> {
        let rejoin_request = async { self.rejoin.as_mut()?.recv().await };
        tokio::select! {
            () = signals.any() => Ok(Exit::Stop),
            _ = self.stop.recv() => {
                if handover::has_successor(paths) {
                    return Ok(Exit::StandBy);
                }
                tracing::info!("stopping for `weave stop` or `weave reset`");
                Ok(Exit::Stop)
            }
            Some(()) = rejoin_request => Ok(Exit::NewIdentity),
            ended = next_exit(&mut self.tasks, &mut self.awaited_tasks) => match ended {
                Some(ended) => ended.result,
                // The group logs and skips tasks that have panicked.
                None => bail!("a task failed: see the log above"),
            },
        }
    }

    /// Signals the shutdown to all tasks, and waits a limited time for their cleanup. They close the links,
    /// and leave the pods' packets to the kernel.
    ///
    /// Returns the error of a task with [`AtShutdown::WaitAndCheck`], such as the store's. That error is the
    /// cause, even if `run` has seen another task end first.
    pub(super) async fn end(mut self) -> Result<()> {
        // The flow cache stops first. The kernel needs about 20 ms to detach the eBPF programs of each busy
        // pod, and the tunnels must still carry packets meanwhile.
        if let Some(thread) = self.flow_cache.take() {
            let stopped = tokio::time::timeout(DETACH_TIMEOUT, thread.stop()).await;
            if stopped.is_err() {
                tracing::info!(limit = ?DETACH_TIMEOUT, "flow cache has not stopped in time");
            }
        }

        self.shutdown.send_replace(true);
        let mut result = Ok(());
        let cleanup = async {
            while self.awaited_tasks > 0 {
                let Some(ended) = next_exit(&mut self.tasks, &mut self.awaited_tasks).await else { break };
                if ended.at_shutdown == AtShutdown::WaitAndCheck
                    && let Err(error) = ended.result
                {
                    result = Err(error);
                }
            }
        };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, cleanup).await.is_err() {
            // Peers whose links are still open notice the end by their own timeout.
            tracing::debug!(tasks = self.awaited_tasks, "tasks have not finished their cleanup in time");
        }
        result
    }
}

/// Waits until a task ends. If it is an awaited one, there is one fewer to wait for.
async fn next_exit(tasks: &mut TaskGroup<TaskExit>, awaited_tasks: &mut usize) -> Option<TaskExit> {
    let ended = tasks.next().await?;
    if ended.at_shutdown != AtShutdown::Abort {
        *awaited_tasks -= 1;
    }
    Some(ended)
}
