//! Reads how long the agent has gone without a processor, and warns while that slows the packets that it
//! carries.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use weave_dataplane::sleeve::THREAD_PREFIX;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_settings::advice;

/// The time between two readings.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a warning stays after the last shortage, so that it does not come and go with each burst of
/// traffic.
const WARNING_DURATION: Duration = Duration::from_mins(2);
/// A CPU limit is a problem if it stops the agent for more than one part in this many of the time.
const THROTTLED_DIVISOR: u32 = 10;
/// The packet threads have traffic if they run for more than one part in this many of the time.
const TRAFFIC_DIVISOR: u32 = 200;
/// They lack a CPU if they wait for half of the time, and for more than this multiple of their running time.
const WAITING_FACTOR: u32 = 3;
const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Sums since the agent's start. Those that the kernel does not report are zero.
#[derive(Debug, Default, Clone, Copy)]
pub struct ProcessorTimes {
    /// How long the packet threads have run.
    running: Duration,
    /// How long the packet threads have had packets, but no processor.
    pub waiting: Duration,
    /// How long the limit of its control group has stopped the agent.
    pub throttled: Duration,
}

/// What keeps the agent from a processor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shortage {
    Limit,
    OtherPrograms,
}

impl ProcessorTimes {
    /// Reads the current values.
    pub fn observe() -> Self {
        let folders = cgroup_folders(&read_or_empty("/proc/self/cgroup"));
        let throttled =
            folders.iter().find_map(|folder| throttled_time(&read_or_empty(folder.join("cpu.stat"))));
        let mut times = Self { throttled: throttled.unwrap_or_default(), ..Self::default() };
        for thread in packet_threads() {
            times.add_thread(&read_or_empty(thread.join("schedstat")));
        }
        times
    }

    /// Adds the times in a thread's `schedstat`. It begins with the nanoseconds of running and of waiting.
    fn add_thread(&mut self, schedstat: &str) {
        let mut fields = schedstat.split(' ').flat_map(str::parse).map(Duration::from_nanos);
        self.running += fields.next().unwrap_or_default();
        self.waiting += fields.next().unwrap_or_default();
    }

    fn shortage_since(self, earlier: Self, elapsed: Duration) -> Option<Shortage> {
        if self.throttled.saturating_sub(earlier.throttled) > elapsed / THROTTLED_DIVISOR {
            return Some(Shortage::Limit);
        }

        // At full speed, the threads also wait on an idle node: for the pods that send and read the packets.
        let waiting = self.waiting.saturating_sub(earlier.waiting);
        let running = self.running.saturating_sub(earlier.running);
        let has_traffic = running > elapsed / TRAFFIC_DIVISOR;
        let is_starved = waiting > elapsed / 2 && waiting > running * WAITING_FACTOR;
        if has_traffic && is_starved { Some(Shortage::OtherPrograms) } else { None }
    }
}

/// Keeps the warning up to date.
pub async fn watch(notes: Notes, in_kubernetes: bool) {
    let mut earlier = ProcessorTimes::observe();
    let mut warn_until = Instant::now();
    loop {
        let start = Instant::now();
        tokio::time::sleep(CHECK_INTERVAL).await;
        let times = ProcessorTimes::observe();
        if let Some(shortage) = times.shortage_since(earlier, start.elapsed()) {
            notes.set(ProblemKind::Processor, Some(shortage.warning(in_kubernetes)));
            warn_until = Instant::now() + WARNING_DURATION;
        } else if Instant::now() > warn_until {
            notes.set(ProblemKind::Processor, None);
        }
        earlier = times;
    }
}

impl Shortage {
    fn warning(self, in_kubernetes: bool) -> String {
        let problem = match self {
            Self::Limit => {
                "a limit of processor time throttles the agent, which delays encrypted packets and new pods"
            }
            Self::OtherPrograms => {
                "encrypted packets wait for a processor, because other programs keep this node busy"
            }
        };
        let remedy = match self {
            Self::Limit if in_kubernetes => {
                "remove resources.limits.cpu from weave's chart values or DaemonSet"
            }
            Self::Limit if advice::is_service() => "run `systemctl set-property weave CPUQuota=`",
            Self::Limit => "remove the limit from the agent's control group (cpu.max) or container (--cpus)",
            Self::OtherPrograms if in_kubernetes => {
                "raise resources.requests.cpu in weave's chart values or DaemonSet"
            }
            Self::OtherPrograms if advice::is_service() => {
                "run `systemctl set-property weave CPUWeight=10000`"
            }
            Self::OtherPrograms => {
                "raise the weight of the agent's control group (cpu.weight) or container (--cpu-shares)"
            }
        };
        format!("{problem}; {remedy} (docs/tasks/encryption.md#processor-time)")
    }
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
    // Version 1 has a hierarchy for each controller. The only hierarchy of version 2 has no name.
    for controller in ["cpu", ""] {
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
fn throttled_time(stat: &str) -> Option<Duration> {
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
    fn only_a_lasting_lack_of_processors_is_a_shortage() {
        for (case, milliseconds, expected) in [
            ("full speed on an idle node", [12_000, 6000, 0], None),
            ("probes on a busy node", [5, 6000, 0], None),
            ("a short burst at the limit", [100, 100, 300], None),
            ("a stream on a busy node", [760, 9000, 0], Some(Shortage::OtherPrograms)),
            ("a stream at the limit", [1000, 9000, 9000], Some(Shortage::Limit)),
        ] {
            let [running, waiting, throttled] = milliseconds.map(Duration::from_millis);
            let times = ProcessorTimes { running, waiting, throttled };
            assert_eq!(times.shortage_since(ProcessorTimes::default(), CHECK_INTERVAL), expected, "{case}");
            assert_eq!(times.shortage_since(times, CHECK_INTERVAL), None, "after {case}");
        }
    }

    #[test]
    fn both_versions_of_control_groups_are_read() {
        let folders = cgroup_folders("3:cpuset:/other\n2:cpu,cpuacct:/pods/a:b\n0::/unused\n");
        assert_eq!(folders, ["/sys/fs/cgroup/cpu/pods/a:b", "/sys/fs/cgroup/cpu"].map(PathBuf::from));
        let folders = cgroup_folders("0::/system.slice/weave.service\n");
        assert_eq!(folders[0], Path::new("/sys/fs/cgroup/system.slice/weave.service"));
        for stat in ["nr_throttled 7\nthrottled_time 2000000\n", "usage_usec 9\nthrottled_usec 2000\n"] {
            assert_eq!(throttled_time(stat), Some(Duration::from_millis(2)));
        }
    }
}
