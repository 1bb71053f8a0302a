//! Reads the CPU time, memory and file descriptors of this process from /proc.

use std::fs;

use weave_status::processor::ProcessorTimes;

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

// The numbers of fields in /proc/self/stat, as proc_pid_stat(5) counts them. The program's name is field 2.
const FIRST_AFTER_NAME: usize = 3;
const UTIME: usize = 14;
const STIME: usize = 15;
const THREADS: usize = 20;
const START_TICKS: usize = 22;

/// The unit of times in /proc (USER_HZ). It is the same on all architectures that weave supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// What was read from /proc. An unreadable file or directory is `None`.
#[derive(Default)]
struct Readings {
    stat: Option<String>,
    status: Option<String>,
    limits: Option<String>,
    system_stat: Option<String>,
    open_fds: Option<usize>,
}

impl Process {
    /// Reads the current values. An unreadable file is logged, and the scrape lacks its values.
    pub(super) fn observe() -> Self {
        let readings = Readings {
            stat: read_or_log("/proc/self/stat"),
            status: read_or_log("/proc/self/status"),
            limits: read_or_log("/proc/self/limits"),
            system_stat: read_or_log("/proc/stat"),
            open_fds: count_fds_or_log(),
        };
        Self::parse(&readings, ProcessorTimes::observe())
    }

    fn parse(readings: &Readings, processor: ProcessorTimes) -> Self {
        let stat = readings.stat.as_deref();
        let status = readings.status.as_deref();
        Self {
            cpu_seconds: stat.and_then(cpu_seconds),
            open_fds: readings.open_fds.map(super::float),
            max_fds: readings.limits.as_deref().and_then(|limits| number_after(limits, "Max open files")),
            virtual_bytes: status.and_then(|status| bytes_after(status, "VmSize:")),
            resident_bytes: status.and_then(|status| bytes_after(status, "VmRSS:")),
            started: start_time(readings),
            threads: stat.and_then(|stat| stat_field(stat, THREADS)),
            processor,
        }
    }
}

fn read_or_log(path: &str) -> Option<String> {
    fs::read_to_string(path)
        .inspect_err(|error| tracing::debug!(path, %error, "cannot read a file for the metrics"))
        .ok()
}

fn count_fds_or_log() -> Option<usize> {
    fs::read_dir("/proc/self/fd")
        .map(Iterator::count)
        .inspect_err(|error| tracing::debug!(%error, "cannot count the open file descriptors"))
        .ok()
}

fn cpu_seconds(stat: &str) -> Option<f64> {
    Some((stat_field(stat, UTIME)? + stat_field(stat, STIME)?) / TICKS_PER_SECOND)
}

fn start_time(readings: &Readings) -> Option<f64> {
    let booted = number_after(readings.system_stat.as_deref()?, "btime")?;
    let ticks_since_boot = stat_field(readings.stat.as_deref()?, START_TICKS)?;
    Some(booted + ticks_since_boot / TICKS_PER_SECOND)
}

/// Returns the field of /proc/self/stat with this number.
fn stat_field(stat: &str, number: usize) -> Option<f64> {
    // The name can contain spaces and brackets. The fields after the last bracket cannot.
    let (_, after_name) = stat.rsplit_once(')')?;
    parse_count(after_name.split_whitespace().nth(number - FIRST_AFTER_NAME)?)
}

/// Returns the size on the line that begins with `label`. The kernel writes it in KiB.
fn bytes_after(text: &str, label: &str) -> Option<f64> {
    Some(number_after(text, label)? * 1024.0)
}

/// Returns the first number on the line that begins with `label`.
fn number_after(text: &str, label: &str) -> Option<f64> {
    let word = text.lines().find_map(|line| line.strip_prefix(label))?.split_whitespace().next()?;
    parse_count(word)
}

/// Returns `None` for a word such as `unlimited`.
fn parse_count(word: &str) -> Option<f64> {
    word.parse::<u64>().ok().map(super::float)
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

    #[test]
    fn program_name_with_brackets_does_not_shift_the_fields() {
        let stat = "7 (a) b) S 1 1 1 0 -1 4 0 0 0 0 100 50 0 0 20 0 9 0 300 4096 2 x";
        let readings = Readings {
            stat: Some(stat.to_owned()),
            status: Some("VmSize:\t    4 kB\n".to_owned()),
            limits: Some(String::new()),
            system_stat: Some("btime 1000\n".to_owned()),
            open_fds: None,
        };
        let process = Process::parse(&readings, ProcessorTimes::default());
        assert_eq!(process.max_fds, None);
        assert_eq!(process.threads, Some(9.0));
        assert_eq!(process.virtual_bytes, Some(4096.0));
        assert_eq!(process.started, Some(1000.0 + 300.0 / TICKS_PER_SECOND));
    }

    #[test]
    fn missing_values_are_none() {
        let process = Process::parse(&Readings::default(), ProcessorTimes::default());
        assert_eq!((process.cpu_seconds, process.started, process.max_fds), (None, None, None));
    }
}
