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

/// Time limit for closing the links. A single link gives up after a second.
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
    pub(super) rejoin: mpsc::Receiver<()>,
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
        Self { tasks: TaskGroup::new("agent"), awaited_tasks: 0, flow_cache: None, stop, rejoin, shutdown }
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
        tokio::select! {
            () = signals.any() => Ok(Exit::Stop),
            _ = self.stop.recv() => {
                if handover::has_successor(paths) {
                    return Ok(Exit::StandBy);
                }
                tracing::info!("stopping for `weave stop` or `weave reset`");
                Ok(Exit::Stop)
            }
            Some(()) = self.rejoin.recv() => Ok(Exit::NewIdentity),
            ended = next_exit(&mut self.tasks, &mut self.awaited_tasks) => match ended {
                Some(ended) => ended.result,
                None => bail!("a task failed: see the log above"),
            },
        }
    }

    /// Closes the links, so that the peers need not wait for a timeout, and leaves the pods' packets to the kernel.
    ///
    /// Returns an error if the store has failed. That error is the cause, even if `run` has seen another task end first.
    pub(super) async fn end(mut self) -> Result<()> {
        // The kernel needs about 20 ms to detach the programs of each busy pod. The tunnels must still carry packets meanwhile.
        if let Some(thread) = self.flow_cache.take() {
            let _ = tokio::time::timeout(DETACH_TIMEOUT, thread.stop()).await;
        }

        self.shutdown.send_replace(true);
        let mut stored = Ok(());
        let end = async {
            while self.awaited_tasks > 0
                && let Some(ended) = next_exit(&mut self.tasks, &mut self.awaited_tasks).await
            {
                if ended.at_shutdown == AtShutdown::WaitAndCheck {
                    stored = ended.result.map(drop);
                }
            }
        };
        // Peers that do not respond in time notice by their own timeout.
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, end).await;
        stored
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
