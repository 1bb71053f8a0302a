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

impl Process {
    /// Reads the current values. An unreadable file counts as empty, so the scrape only lacks its values.
    pub(super) fn observe() -> Self {
        let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        let boot = fs::read_to_string("/proc/stat").unwrap_or_default();
        let memory = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let limits = fs::read_to_string("/proc/self/limits").unwrap_or_default();
        let mut process = Self::parse(&stat, &boot, &memory, &limits);
        if let Ok(descriptors) = fs::read_dir("/proc/self/fd") {
            process.open_fds = Some(super::float(descriptors.count()));
        }
        process.processor = ProcessorTimes::observe();
        process
    }

    /// Returns the values that are in the texts of these four files.
    fn parse(stat: &str, boot: &str, memory: &str, limits: &str) -> Self {
        let mut process = Self {
            max_fds: number_after(limits, "Max open files"),
            virtual_bytes: bytes_after(memory, "VmSize:"),
            resident_bytes: bytes_after(memory, "VmRSS:"),
            threads: stat_field(stat, THREADS),
            ..Self::default()
        };
        if let Some(user) = stat_field(stat, UTIME)
            && let Some(system) = stat_field(stat, STIME)
        {
            process.cpu_seconds = Some((user + system) / TICKS_PER_SECOND);
        }
        if let Some(booted) = number_after(boot, "btime")
            && let Some(ticks_since_boot) = stat_field(stat, START_TICKS)
        {
            process.started = Some(booted + ticks_since_boot / TICKS_PER_SECOND);
        }
        process
    }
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
        let process = Process::parse(stat, "btime 1000\n", "VmSize:\t    4 kB\n", "");
        assert_eq!(process.threads, Some(9.0));
        assert_eq!(process.virtual_bytes, Some(4096.0));
        assert_eq!(process.started, Some(1000.0 + 300.0 / TICKS_PER_SECOND));
    }

    #[test]
    fn missing_values_are_none() {
        let process = Process::parse("", "", "", "");
        assert_eq!((process.cpu_seconds, process.started, process.max_fds), (None, None, None));
    }
}
