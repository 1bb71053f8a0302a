//! Tokio tasks with a name and an owner.
//!
//! Dropping a [`Task`] or a [`TaskGroup`] cancels its tasks at their next `await`. A lint forbids [`tokio::spawn`] elsewhere, so
//! that every task can be stopped and has a name in the log.

use tokio::task::{JoinError, JoinHandle, JoinSet};
use tracing::Instrument;

/// A running task. Dropping it cancels the task at its next `await`.
#[derive(Debug)]
#[must_use = "dropping a task cancels it"]
pub struct Task {
    name: &'static str,
    handle: JoinHandle<()>,
}

/// Starts a task. Its log events carry the name.
pub fn spawn(name: &'static str, future: impl Future<Output = ()> + Send + 'static) -> Task {
    let future = future.instrument(tracing::debug_span!("task", name));
    #[expect(clippy::disallowed_methods, reason = "gives the task a name and an owner")]
    let handle = tokio::spawn(future);
    Task { name, handle }
}

impl Task {
    /// Waits until the task ends. Logs a panic.
    pub async fn finished(mut self) {
        if let Err(error) = (&mut self.handle).await {
            report(self.name, &error);
        }
    }

    /// Returns whether the task has ended.
    pub fn is_finished(&self) -> bool {
        self.handle.is_finished()
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// Tasks of one kind. Dropping the group cancels them all.
#[derive(Debug)]
pub struct TaskGroup<T> {
    name: &'static str,
    tasks: JoinSet<T>,
}

impl<T: Send + 'static> TaskGroup<T> {
    /// Creates an empty group. Its tasks will have this name.
    pub fn new(name: &'static str) -> Self {
        Self { name, tasks: JoinSet::new() }
    }

    /// Starts a task.
    pub fn spawn(&mut self, future: impl Future<Output = T> + Send + 'static) {
        self.tasks.spawn(future.instrument(tracing::debug_span!("task", name = self.name)));
    }

    /// Returns the number of tasks whose result [`next`](Self::next) has not returned.
    pub fn len(&self) -> usize {
        self.tasks.len()
    }

    /// Returns whether there is no such task.
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Returns the result of the next task that ends, or `None` if the group is empty. Logs and skips tasks that panicked.
    /// Cancellation loses no result.
    pub async fn next(&mut self) -> Option<T> {
        loop {
            match self.tasks.join_next().await? {
                Ok(result) => return Some(result),
                Err(error) => report(self.name, &error),
            }
        }
    }
}

fn report(name: &'static str, error: &JoinError) {
    if error.is_panic() {
        tracing::error!(task = name, %error, "a task failed");
    }
}
