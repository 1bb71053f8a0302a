//! A running agent: its tasks, what stops it, and how it ends.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, watch};
use weave_flow_cache::CacheThread;
use weave_os::task::TaskGroup;
use weave_settings::PathSettings;

use crate::exit::Exit;
use crate::handover;

/// The name of the task that writes the store, and closes the links when the agent ends.
pub(super) const EXECUTOR: &str = "the store";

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
    pub(super) tasks: TaskGroup<TaskExit>,
    /// The names of the tasks that have something to do when the agent ends. [`Self::end`] waits for them.
    pub(super) closing: BTreeSet<&'static str>,
    pub(super) flow_cache: Option<CacheThread>,
    stop: mpsc::Receiver<()>,
    /// Receives the request to restart as a new peer, after the mesh has removed this one.
    pub(super) rejoin: mpsc::Receiver<()>,
    /// Becomes true when the agent ends.
    pub(super) shutdown: watch::Sender<bool>,
}

/// The name and the result of a task that has ended.
pub(super) struct TaskExit {
    pub(super) task: &'static str,
    pub(super) result: Result<Exit>,
}

impl Agent {
    pub(super) fn new(stop: mpsc::Receiver<()>, rejoin: mpsc::Receiver<()>) -> Self {
        let shutdown = watch::Sender::new(false);
        Self {
            tasks: TaskGroup::new("agent"),
            closing: BTreeSet::new(),
            flow_cache: None,
            stop,
            rejoin,
            shutdown,
        }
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
            ended = self.tasks.next() => match ended {
                Some(TaskExit { task, result }) => result.with_context(|| format!("{task} failed")),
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
            while !self.closing.is_empty()
                && let Some(ended) = self.tasks.next().await
            {
                self.closing.remove(ended.task);
                if ended.task == EXECUTOR {
                    stored = ended.result.map(drop).with_context(|| format!("{EXECUTOR} failed"));
                }
            }
        };
        // Peers that do not respond in time notice by their own timeout.
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, end).await;
        stored
    }
}
