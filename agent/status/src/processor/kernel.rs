//! Reads the kernel's statistics on the agent's CPU time, from /proc and from its control group.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use weave_dataplane::sleeve::THREAD_PREFIX;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// The name of the hierarchy that limits CPU time in version 1 of control groups.
const V1_HIERARCHY: &str = "cpu";
/// The only hierarchy of version 2 has no name.
const V2_HIERARCHY: &str = "";

/// The times of one thread since its start.
pub(super) struct ThreadTimes {
    pub(super) running: Duration,
    /// How long it was ready to run, but had no CPU.
    pub(super) waiting: Duration,
}

/// Returns how long the limit of its control group has stopped the agent. Zero if the kernel does not report it.
pub(super) fn throttled_time() -> Duration {
    for folder in cgroup_folders(&read_or_empty("/proc/self/cgroup")) {
        if let Some(time) = parse_throttled_time(&read_or_empty(folder.join("cpu.stat"))) {
            return time;
        }
    }
    Duration::ZERO
}

/// Returns the times of each thread that carries packets.
pub(super) fn packet_thread_times() -> Vec<ThreadTimes> {
    packet_threads().iter().map(|thread| parse_schedstat(&read_or_empty(thread.join("schedstat")))).collect()
}

/// Parses a thread's `schedstat`, which begins with the nanoseconds of running and of waiting. Missing times
/// are zero.
fn parse_schedstat(schedstat: &str) -> ThreadTimes {
    let mut fields = schedstat.split(' ').flat_map(str::parse).map(Duration::from_nanos);
    let running = fields.next().unwrap_or(Duration::ZERO);
    let waiting = fields.next().unwrap_or(Duration::ZERO);
    ThreadTimes { running, waiting }
}

/// Returns the directories in /proc of the threads that carry packets.
///
/// Threads that cannot be listed are left out, for the reasons that [`read_or_empty`] gives.
fn packet_threads() -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir("/proc/self/task") else { return Vec::new() };
    let threads = entries.filter_map(Result::ok).map(|entry| entry.path());
    threads.filter(|thread| read_or_empty(thread.join("comm")).starts_with(THREAD_PREFIX)).collect()
}

/// Returns the text of a file of the kernel, or an empty text if it cannot be read.
///
/// That is normal: a thread can end meanwhile, and a kernel or a container may lack these statistics. The times
/// then stay zero, and cause no warning.
fn read_or_empty(path: impl AsRef<Path>) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

/// Returns the folders that can be the agent's control group for processors, given the text of
/// /proc/self/cgroup.
fn cgroup_folders(memberships: &str) -> Vec<PathBuf> {
    for controller in [V1_HIERARCHY, V2_HIERARCHY] {
        if let Some(group) = group_of(memberships, controller) {
            let hierarchy = Path::new(CGROUP_ROOT).join(controller);
            // A container can have its own group mounted in the place of the hierarchy.
            return vec![hierarchy.join(group), hierarchy];
        }
    }
    Vec::new()
}

/// Returns the group for one controller, from lines of the form `ID:CONTROLLERS:/GROUP`.
fn group_of<'a>(memberships: &'a str, controller: &str) -> Option<&'a str> {
    for line in memberships.lines() {
        if let Some((_, rest)) = line.split_once(':')
            && let Some((controllers, group)) = rest.split_once(":/")
            && controllers.split(',').any(|name| name == controller)
        {
            return Some(group);
        }
    }
    None
}

/// Reads the text of `cpu.stat`, in version 1 or 2 of control groups.
fn parse_throttled_time(stat: &str) -> Option<Duration> {
    stat.lines().find_map(|line| match line.split_once(' ')? {
        ("throttled_time", number) => number.parse().ok().map(Duration::from_nanos),
        ("throttled_usec", number) => number.parse().ok().map(Duration::from_micros),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_of_control_groups_are_read() {
        let folders = cgroup_folders("3:cpuset:/other\n2:cpu,cpuacct:/pods/a:b\n0::/unused\n");
        assert_eq!(folders, ["/sys/fs/cgroup/cpu/pods/a:b", "/sys/fs/cgroup/cpu"].map(PathBuf::from));
        let folders = cgroup_folders("0::/system.slice/weave.service\n");
        assert_eq!(folders[0], Path::new("/sys/fs/cgroup/system.slice/weave.service"));
        for stat in ["nr_throttled 7\nthrottled_time 2000000\n", "usage_usec 9\nthrottled_usec 2000\n"] {
            assert_eq!(parse_throttled_time(stat), Some(Duration::from_millis(2)));
        }
    }
}
