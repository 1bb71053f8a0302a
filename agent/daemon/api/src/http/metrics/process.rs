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

/// The numbers of fields in /proc/self/stat, as proc_pid_stat(5) counts them. The program's name is field 2.
const FIRST_AFTER_NAME: usize = 3;
const UTIME: usize = 14;
const STIME: usize = 15;
const THREADS: usize = 20;
const START_TICKS: usize = 22;

/// The unit of times in /proc (USER_HZ). It is the same on all architectures that weave supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// The texts of the files that have the values.
#[derive(Default)]
struct ProcFiles<'a> {
    stat: &'a str,
    status: &'a str,
    limits: &'a str,
    system_stat: &'a str,
}

impl Process {
    /// Reads the current values. An unreadable file is logged, and the scrape lacks its values.
    pub(super) fn observe() -> Self {
        let mut process = Self::parse(ProcFiles {
            stat: &read_or_log("/proc/self/stat"),
            status: &read_or_log("/proc/self/status"),
            limits: &read_or_log("/proc/self/limits"),
            system_stat: &read_or_log("/proc/stat"),
        });
        match fs::read_dir("/proc/self/fd") {
            Ok(descriptors) => process.open_fds = Some(super::float(descriptors.count())),
            Err(error) => tracing::debug!(%error, "cannot count the open file descriptors"),
        }
        process.processor = ProcessorTimes::observe();
        process
    }

    fn parse(ProcFiles { stat, status, limits, system_stat }: ProcFiles<'_>) -> Self {
        let mut process = Self {
            max_fds: number_after(limits, "Max open files"),
            virtual_bytes: bytes_after(status, "VmSize:"),
            resident_bytes: bytes_after(status, "VmRSS:"),
            threads: stat_field(stat, THREADS),
            ..Self::default()
        };
        if let Some(user) = stat_field(stat, UTIME)
            && let Some(system) = stat_field(stat, STIME)
        {
            process.cpu_seconds = Some((user + system) / TICKS_PER_SECOND);
        }
        if let Some(booted) = number_after(system_stat, "btime")
            && let Some(ticks_since_boot) = stat_field(stat, START_TICKS)
        {
            process.started = Some(booted + ticks_since_boot / TICKS_PER_SECOND);
        }
        process
    }
}

/// Returns the text of a file. After an error, logs it and returns an empty text.
fn read_or_log(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| {
        tracing::debug!(path, %error, "cannot read a file for the metrics");
        String::new()
    })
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
        let process = Process::parse(ProcFiles {
            stat,
            status: "VmSize:\t    4 kB\n",
            limits: "",
            system_stat: "btime 1000\n",
        });
        assert_eq!(process.threads, Some(9.0));
        assert_eq!(process.virtual_bytes, Some(4096.0));
        assert_eq!(process.started, Some(1000.0 + 300.0 / TICKS_PER_SECOND));
    }

    #[test]
    fn missing_values_are_none() {
        let process = Process::parse(ProcFiles::default());
        assert_eq!((process.cpu_seconds, process.started, process.max_fds), (None, None, None));
    }
}
