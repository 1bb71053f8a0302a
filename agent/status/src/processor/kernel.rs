//! Reads the kernel's statistics on the agent's CPU time, from /proc and from its control group.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use weave_dataplane::sleeve::THREAD_PREFIX;

/// The error of a read from /proc if the thread has ended since the file was opened. It has no `ErrorKind`.
const ESRCH: i32 = 3;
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
///
/// An unreadable `cpu.stat` is an error only if no other candidate has the time.
pub(super) fn throttled_time() -> io::Result<Duration> {
    let Some(memberships) = read_if_present(Path::new("/proc/self/cgroup"))? else {
        return Ok(Duration::ZERO);
    };
    let mut last_error = None;
    for folder in cgroup_folders(&memberships) {
        match read_throttled_time(&folder) {
            Ok(Some(time)) => return Ok(time),
            Ok(None) => {}
            Err(error) => last_error = Some(error),
        }
    }
    last_error.map_or(Ok(Duration::ZERO), Err)
}

/// Returns `None` if the control group does not exist, or has no CPU controller.
fn read_throttled_time(cgroup: &Path) -> io::Result<Option<Duration>> {
    let stat = read_if_present(&cgroup.join("cpu.stat"))?;
    Ok(stat.as_deref().and_then(parse_throttled_time))
}

/// Returns the times of each thread that carries packets. There are none if the kernel lacks these statistics.
pub(super) fn packet_thread_times() -> io::Result<Vec<ThreadTimes>> {
    let mut times = Vec::new();
    for entry in fs::read_dir("/proc/self/task")? {
        let thread = entry?.path();
        let name = read_if_present(&thread.join("comm"))?;
        if !name.is_some_and(|name| name.starts_with(THREAD_PREFIX)) {
            continue;
        }
        if let Some(schedstat) = read_if_present(&thread.join("schedstat"))? {
            times.push(parse_schedstat(&schedstat)?);
        }
    }
    Ok(times)
}

/// Parses a thread's `schedstat`, which begins with the nanoseconds of running and of waiting.
fn parse_schedstat(schedstat: &str) -> io::Result<ThreadTimes> {
    let fields: Vec<_> = schedstat.split_whitespace().collect();
    let [running, waiting, ..] = fields[..] else { return Err(io::ErrorKind::UnexpectedEof.into()) };
    let parse = |field: &str| field.parse().map(Duration::from_nanos).map_err(io::Error::other);
    Ok(ThreadTimes { running: parse(running)?, waiting: parse(waiting)? })
}

/// Returns the text of a file of the kernel. `None` if the kernel lacks the file, or its thread has ended.
fn read_if_present(path: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(ESRCH) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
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
    fn schedstat_must_begin_with_two_numbers() {
        let times = parse_schedstat("5 7 1\n").unwrap();
        assert_eq!([times.running, times.waiting], [5, 7].map(Duration::from_nanos));
        assert!(parse_schedstat("x 7 1\n").is_err());
        assert!(parse_schedstat("5\n").is_err());
    }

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
