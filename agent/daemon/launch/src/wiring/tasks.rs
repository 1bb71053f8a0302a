//! The ways to start a task of the agent. They differ in what its end means.
//!
//! Each task has a name for errors, such as "the DNS server". The agent ends when any task returns.

use anyhow::{Result, bail};
use futures_util::FutureExt as _;

use super::Wiring;
use crate::agent::TaskExit;
use crate::exit::Exit;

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
        // With a box, tokio's code for a task is compiled once, and not for each future.
        self.agent.tasks.spawn(work.map(move |result| TaskExit { task, result }).boxed());
    }

    /// Starts a task that should run until the agent ends. `reason` is the error if it ends earlier.
    pub(super) fn spawn_endless(
        &mut self,
        task: &'static str,
        reason: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(task, work.map(move |()| bail!(reason)));
    }

    /// Starts a task that may end while the agent runs on.
    pub(super) fn spawn_once(&mut self, task: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn(task, work.then(|()| std::future::pending()));
    }
}
