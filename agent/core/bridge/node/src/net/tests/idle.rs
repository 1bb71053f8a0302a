use std::time::Duration;

use crate::net::lab::*;

/// The measurement lasts for four periodic checks.
const PERIOD: Duration = Duration::from_secs(4);
/// The runtime's timer wakes the thread twice for each check, and the period can touch five checks.
const MAX_WAKES: u64 = 10;
/// The checks together must cost less than this share of setting the node up. They take about a ninth, and a single pass takes
/// more than the limit. A share of the processor would depend on the machine's speed.
const MAX_SHARE_OF_SETUP: f64 = 0.3;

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
    let setup = thread_time();
    weave_lab::wait::pause(PERIOD);
    let total = thread_time();

    let wakes = total.wakes - setup.wakes;
    let share = (total.nanoseconds - setup.nanoseconds) as f64 / setup.nanoseconds as f64;
    println!("{wakes} wake-ups, {share:.2} of the set-up's processor time");
    assert!(wakes <= MAX_WAKES && share < MAX_SHARE_OF_SETUP);
}

struct ThreadTime {
    nanoseconds: u64,
    wakes: u64,
}

/// Returns how long the reconciler's thread has run, and how often it has slept. Preemptions do not count.
fn thread_time() -> ThreadTime {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap();
    let thread = tasks
        .map(|task| task.unwrap().path())
        .find(|task| std::fs::read_to_string(task.join("comm")).is_ok_and(|name| name.trim() == "weave-net"))
        .unwrap();
    let read = |name| std::fs::read_to_string(thread.join(name)).unwrap();
    let nanoseconds = read("schedstat").split_whitespace().next().unwrap().parse().unwrap();
    let status = read("status");
    let wakes = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")).unwrap();
    ThreadTime { nanoseconds, wakes: wakes.trim().parse().unwrap() }
}
