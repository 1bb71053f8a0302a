//! Reads the CPU time, memory and file descriptors of this process from /proc.

use std::fs;

use procfs_core::process::{Stat, Status};
use procfs_core::{ExplicitSystemInfo, FromRead as _, FromReadSI as _, KernelStats, ProcResult};
use rustix::process::{Resource, getrlimit};
use weave_status::processor::ProcessorTimes;

use super::float;

/// The values of this process. Those that the kernel does not report are `None`.
#[derive(Debug, Default)]
pub(super) struct Process {
    pub(super) cpu_seconds: Option<f64>,
    pub(super) open_fds: Option<f64>,
    pub(super) max_fds: Option<f64>,
    pub(super) virtual_bytes: Option<f64>,
    pub(super) resident_bytes: Option<f64>,
    /// In seconds since 1970.
    pub(super) started: Option<f64>,
    pub(super) threads: Option<f64>,
    /// How long the agent has waited for a CPU, or was throttled.
    pub(super) processor: ProcessorTimes,
}

/// The unit of times in /proc (USER_HZ). It is the same on all architectures that weave supports.
const TICKS_PER_SECOND: u64 = 100;

/// The parser of /proc/stat uses only the unit of times.
const SYSTEM: ExplicitSystemInfo = ExplicitSystemInfo {
    ticks_per_second: TICKS_PER_SECOND,
    boot_time_secs: 0,
    page_size: 0,
    is_little_endian: true,
};

impl Process {
    /// Reads the current values. An unreadable file is logged, and the scrape lacks its values.
    pub(super) fn observe() -> Self {
        let stat = or_log(Stat::from_file("/proc/self/stat"));
        let status = or_log(Status::from_file("/proc/self/status"));
        let booted = or_log(KernelStats::from_file("/proc/stat", &SYSTEM)).map(|system| float(system.btime));
        let seconds = |ticks: u64| float(ticks) / float(TICKS_PER_SECOND);
        let bytes = |kib: u64| float(kib) * 1024.0;
        Self {
            cpu_seconds: stat.as_ref().map(|stat| seconds(stat.utime + stat.stime)),
            open_fds: or_log(fs::read_dir("/proc/self/fd").map_err(Into::into)).map(|fds| float(fds.count())),
            max_fds: getrlimit(Resource::Nofile).current.map(float),
            virtual_bytes: status.as_ref().and_then(|status| status.vmsize).map(bytes),
            resident_bytes: status.and_then(|status| status.vmrss).map(bytes),
            started: booted.zip(stat.as_ref()).map(|(booted, stat)| booted + seconds(stat.starttime)),
            threads: stat.map(|stat| float(stat.num_threads)),
            processor: ProcessorTimes::observe(),
        }
    }
}

fn or_log<T>(reading: ProcResult<T>) -> Option<T> {
    reading.inspect_err(|error| tracing::debug!(%error, "cannot read /proc for the metrics")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_values_of_this_process_are_read() {
        let process = Process::observe();
        assert!(process.cpu_seconds.is_some_and(|seconds| seconds >= 0.0));
        assert!(process.open_fds.is_some_and(|count| count >= 3.0));
        assert!(process.max_fds.is_some_and(|count| count >= 3.0));
        assert!(process.resident_bytes.is_some_and(|bytes| bytes > 100_000.0));
        assert!(process.virtual_bytes >= process.resident_bytes);
        assert!(process.started.is_some_and(|seconds| seconds > 1_000_000_000.0));
        assert!(process.threads.is_some_and(|count| count >= 1.0));
    }
}
