//! Builds the agent's async runtime, and shuts it down.

use std::io;

use tokio::runtime::{Builder, Runtime};
use weave_event_loop::lookup::MAX_LOOKUPS;

/// Limit of threads for blocking calls. Pods and lookups have their own limits, so that the store never waits
/// for them.
const MAX_BLOCKING_THREADS: usize = weave_cni_server::KERNEL_THREADS + MAX_LOOKUPS + OTHER_BLOCKING_THREADS;
/// The threads that are left for the store, files and periodic checks.
const OTHER_BLOCKING_THREADS: usize = 8;

/// Threads of the async runtime. Two are enough, because the tunnels have their own packet threads.
const WORKER_THREADS: usize = 2;

pub(super) fn build() -> io::Result<Runtime> {
    Builder::new_multi_thread()
        .worker_threads(WORKER_THREADS)
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .thread_name("weave")
        .enable_all()
        .build()
}

/// Keeps other threads from aborting the process while the runtime shuts down.
///
/// tokio cannot cancel a task inside `block_in_place`. Such a task continues afterwards, and panics at its
/// next timer. An abort would leave the node without the next agent.
pub(super) fn park_threads_that_panic() {
    let main_thread = std::thread::current().id();
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if std::thread::current().id() == main_thread {
            return default_hook(info);
        }
        tracing::info!(%info, "a task has outlived the runtime");
        loop {
            std::thread::park();
        }
    }));
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    /// Is set in the child process. The panic hook would park other tests that fail.
    const CHILD: &str = "WEAVE_TEST_LATE_TASK";
    /// The child's exit code. 0 could also mean that no test has run.
    const SURVIVED: i32 = 42;

    #[test]
    fn task_that_outlives_the_runtime_does_not_abort_the_process() {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--ignored", "--nocapture", "shut_down_with_a_late_task"]).env(CHILD, "1");
        let output = child.output().unwrap();
        assert_eq!(output.status.code(), Some(SURVIVED), "{output:?}");
    }

    #[test]
    #[ignore = "not a test: the test above runs this in another process"]
    fn shut_down_with_a_late_task() {
        if std::env::var_os(CHILD).is_none() {
            return;
        }
        // Any panic ends the process, as in a release build.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            report(info);
            std::process::exit(1);
        }));

        let runtime = build().unwrap();
        let (progress, steps) = mpsc::channel();
        let (resume, resumed) = mpsc::channel();
        runtime.spawn(async move {
            tokio::task::block_in_place(|| {
                progress.send(()).unwrap();
                resumed.recv().unwrap();
            });
            progress.send(()).unwrap();
            tokio::time::sleep(Duration::from_secs(60)).await;
        });
        steps.recv().unwrap();

        park_threads_that_panic();
        runtime.shutdown_timeout(Duration::from_millis(500));
        resume.send(()).unwrap();
        steps.recv().unwrap();
        // The task reaches its timer meanwhile.
        std::thread::sleep(Duration::from_millis(500));
        // The test harness would wait for the lock of the panic hook, which the parked thread holds.
        std::process::exit(SURVIVED);
    }
}
