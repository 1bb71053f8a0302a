//! Shows which agents run on a node, and which have been killed.
//!
//! An agent that stands by has no socket. So each agent holds a shared lock on the *presence file*. It also
//! adds its start time to that file, and empties the file at its end. The start times that are left belong to
//! killed agents.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

/// The name of the presence file in the run directory.
pub const PRESENCE_FILE: &str = "agents";

/// For how long a start counts, in the kernel's ticks of 10 ms. The kubelet waits up to five minutes between
/// two starts.
const START_LIFETIME_TICKS: u64 = 15 * 60 * 100;

/// The index of `starttime` among the fields after the program's name. It is field 22 in proc_pid_stat(5).
const START_TIME_INDEX: usize = 19;

/// This process's entry in the presence file.
#[derive(Debug)]
pub struct Presence {
    /// `None` if the file cannot be opened or locked.
    file: Option<File>,
    killed_agents: usize,
}

impl Presence {
    /// Locks the file, and adds this process to it. The agent also runs without the file, so errors are
    /// ignored.
    pub fn enter(run_dir: &Path) -> Self {
        let path = run_dir.join(PRESENCE_FILE);
        let Ok(file) = File::options().read(true).append(true).create(true).mode(0o600).open(path) else {
            return Self { file: None, killed_agents: 0 };
        };
        let is_first = file.try_lock().is_ok() && file.unlock().is_ok();
        if file.lock_shared().is_err() {
            return Self { file: None, killed_agents: 0 };
        }

        let earlier_starts = note_start(&file).unwrap_or_default();
        let killed_agents = if is_first { earlier_starts } else { 0 };
        Self { file: Some(file), killed_agents }
    }

    /// Returns how many agents were killed recently. It is 0 if another agent runs, and after a restart in
    /// place.
    pub const fn killed_agents(&self) -> usize {
        self.killed_agents
    }

    /// Empties the file. Returns true if no other agent holds the lock.
    pub fn leave(self) -> bool {
        let Some(file) = self.file else { return true };
        let _ = file.set_len(0);
        file.unlock().is_ok() && file.try_lock().is_ok()
    }
}

/// Adds this process to the presence file. Returns the number of recent starts without an end, or `None` at a
/// restart in place.
fn note_start(mut file: &File) -> Option<usize> {
    let own = start_time()?;
    let noted = io::read_to_string(file).ok()?;
    let starts: Vec<u64> = noted.lines().filter_map(|line| line.parse().ok()).collect();
    if starts.contains(&own) {
        return None;
    }
    writeln!(file, "{own}").ok()?;
    Some(starts.iter().filter(|&&start| own.abs_diff(start) < START_LIFETIME_TICKS).count())
}

/// Returns the field `starttime` of proc_pid_stat(5), which stays when the process executes its program
/// again.
pub fn start_time() -> Option<u64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_whitespace().nth(START_TIME_INDEX)?.parse().ok()
}
