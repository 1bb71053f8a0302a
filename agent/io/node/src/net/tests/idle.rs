use std::time::{Duration, Instant};

use super::lab::*;

/// The largest share of one processor that the idle thread may use.
const MAX_IDLE_SHARE: f64 = 0.001;
/// The measurement lasts for four periodic checks. A count of wake-ups would end it early, because it includes preemptions.
const PERIOD: Duration = Duration::from_secs(4);

#[test]
#[ignore = "needs root: make test"]
fn timed_idle_reconciler_uses_little_processor_time() {
    let _lab = lab();
    let (host, _other) = two_hosts();
    let node = host.node();
    let mut desired = spec(1);
    desired.peers = (2..5).map(route_to).collect();
    apply(&node, desired);
    // The work caused by applying the spec ends with the next wake-up.
    let first = thread_time().wakes;
    until("the thread wakes", || thread_time().wakes, |seen| *seen > first);
    let (before, started) = (thread_time(), Instant::now());
    weave_lab::wait::pause(PERIOD);
    let used = (thread_time().nanoseconds - before.nanoseconds) as f64 / started.elapsed().as_nanos() as f64;
    println!("{:.3} % of a processor", used * 100.0);
    assert!(used < MAX_IDLE_SHARE, "{used}");
}

struct ThreadTime {
    nanoseconds: u64,
    wakes: u64,
}

/// Returns how long and how often the reconciler's thread has run.
fn thread_time() -> ThreadTime {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    let thread = tasks
        .map(|task| task.unwrap().path())
        .find(|task| std::fs::read_to_string(task.join("comm")).is_ok_and(|name| name.trim() == "weave-net"));
    let statistics = std::fs::read_to_string(thread.unwrap().join("schedstat")).unwrap();
    let mut numbers = statistics.split_whitespace().map(|number| number.parse().unwrap());
    let (nanoseconds, _waited, wakes) = (numbers.next().unwrap(), numbers.next(), numbers.next().unwrap());
    ThreadTime { nanoseconds, wakes }
}
