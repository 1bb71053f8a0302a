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
