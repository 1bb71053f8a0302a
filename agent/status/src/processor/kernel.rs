//! Reads the kernel's statistics on the agent's CPU time, from /proc and from its control group.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use procfs_core::process::Schedstat;
use procfs_core::{FromRead as _, ProcessCGroups};
use weave_dataplane::sleeve::THREAD_PREFIX;

/// The error of a read from /proc if the thread has ended since the file was opened. It has no `ErrorKind`.
const ESRCH: i32 = 3;
const CGROUP_ROOT: &str = "/sys/fs/cgroup";
/// The name of the hierarchy that limits CPU time in version 1 of control groups.
const V1_HIERARCHY: &str = "cpu";

/// Returns how long the limit of its control group has stopped the agent. Zero if the kernel does not report it.
///
/// An unreadable `cpu.stat` is an error only if no other candidate has the time.
pub(super) fn throttled_time() -> io::Result<Duration> {
    let Some(memberships) = read_if_present(Path::new("/proc/self/cgroup"))? else {
        return Ok(Duration::ZERO);
    };
    let memberships = ProcessCGroups::from_read(memberships.as_bytes()).map_err(io::Error::other)?;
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
pub(super) fn packet_thread_times() -> io::Result<Vec<Schedstat>> {
    let mut times = Vec::new();
    for entry in fs::read_dir("/proc/self/task")? {
        let thread = entry?.path();
        let name = read_if_present(&thread.join("comm"))?;
        if !name.is_some_and(|name| name.starts_with(THREAD_PREFIX)) {
            continue;
        }
        if let Some(schedstat) = read_if_present(&thread.join("schedstat"))? {
            times.push(Schedstat::from_read(schedstat.as_bytes()).map_err(io::Error::other)?);
        }
    }
    Ok(times)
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

/// Returns the folders that can be the agent's control group for processors.
fn cgroup_folders(ProcessCGroups(groups): &ProcessCGroups) -> Vec<PathBuf> {
    let v1 = groups.iter().find(|group| group.controllers.iter().any(|name| name == V1_HIERARCHY));
    // The only hierarchy of version 2 has no name.
    let v2 = groups.iter().find(|group| group.controllers.is_empty());
    let Some(group) = v1.or(v2) else { return Vec::new() };
    let hierarchy = Path::new(CGROUP_ROOT).join(if v1.is_some() { V1_HIERARCHY } else { "" });
    // A container can have its own group mounted in the place of the hierarchy.
    vec![hierarchy.join(group.pathname.trim_start_matches('/')), hierarchy]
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
        let folders_of = |text: &str| cgroup_folders(&ProcessCGroups::from_read(text.as_bytes()).unwrap());
        let folders = folders_of("3:cpuset:/other\n2:cpu,cpuacct:/pods/a:b\n0::/unused\n");
        assert_eq!(folders, ["/sys/fs/cgroup/cpu/pods/a:b", "/sys/fs/cgroup/cpu"].map(PathBuf::from));
        let folders = folders_of("0::/system.slice/weave.service\n");
        assert_eq!(folders[0], Path::new("/sys/fs/cgroup/system.slice/weave.service"));
        for stat in ["nr_throttled 7\nthrottled_time 2000000\n", "usage_usec 9\nthrottled_usec 2000\n"] {
            assert_eq!(parse_throttled_time(stat), Some(Duration::from_millis(2)));
        }
    }
}
