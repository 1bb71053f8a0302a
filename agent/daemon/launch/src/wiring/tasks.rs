//! The ways to start a task of the agent. They differ in what its end means.
//!
//! Each task has a name for errors, such as "the DNS server". The agent ends when any task returns, except
//! one of [`Wiring::spawn_once`].

use std::fmt;

use anyhow::Result;
use futures_util::FutureExt as _;

use super::Wiring;
use crate::agent::AtShutdown;
use crate::exit::Exit;

/// Why a task has returned that should run as long as the agent.
#[derive(Debug, Clone, Copy)]
pub(super) enum EarlyEnd {
    Unexpected,
    EventLoopGone,
    ExecutorGone,
    EventLoopOrReconcilerGone,
}

impl fmt::Display for EarlyEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unexpected => "the task ended unexpectedly",
            Self::EventLoopGone => "the event loop has ended",
            Self::ExecutorGone => "the executor has ended",
            Self::EventLoopOrReconcilerGone => "the event loop or the reconciler has ended",
        })
    }
}

impl std::error::Error for EarlyEnd {}

impl Wiring {
    /// Starts a task whose end stops the agent.
    pub(super) fn spawn(
        &mut self,
        task: &'static str,
        work: impl Future<Output = Result<()>> + Send + 'static,
    ) {
        self.spawn_with_exit(task, work.map(|result| result.map(|()| Exit::Stop)));
    }

    /// Starts a task whose result says how the agent ends.
    pub(super) fn spawn_with_exit(
        &mut self,
        task: &'static str,
        work: impl Future<Output = Result<Exit>> + Send + 'static,
    ) {
        self.agent.spawn(task, AtShutdown::Abort, work);
    }

    /// Starts a task that should run until the agent ends. `reason` is the error if it ends earlier.
    pub(super) fn spawn_endless(
        &mut self,
        task: &'static str,
        reason: EarlyEnd,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(task, work.map(move |()| Err(reason.into())));
    }

    /// Like [`Self::spawn_endless`], for a task that follows `self.shutdown`. The agent waits for its cleanup.
    pub(super) fn spawn_with_cleanup(
        &mut self,
        task: &'static str,
        reason: EarlyEnd,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.agent.spawn(task, AtShutdown::Wait, work.map(move |()| Err(reason.into())));
    }

    /// Starts a task that may end while the agent runs on.
    pub(super) fn spawn_once(&mut self, task: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        // The agent would end with the task, so the task stays pending after its work.
        self.spawn(task, work.then(|()| std::future::pending()));
    }
}
