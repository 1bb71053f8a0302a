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

const FILE_MODE: u32 = 0o600;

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
        Self::try_enter(run_dir).unwrap_or(Self { file: None, killed_agents: 0 })
    }

    fn try_enter(run_dir: &Path) -> io::Result<Self> {
        let path = run_dir.join(PRESENCE_FILE);
        let file = File::options().read(true).append(true).create(true).mode(FILE_MODE).open(path)?;
        // Only a file that no agent holds can be locked exclusively.
        let is_alone = file.try_lock().is_ok() && file.unlock().is_ok();
        file.lock_shared()?;

        let killed_agents = match note_start(&file) {
            Ok(Start::New { recent_starts }) if is_alone => recent_starts,
            // The other starts may be those of running agents.
            Ok(Start::New { .. } | Start::InPlace) => 0,
            // The lock still shows that this agent runs.
            Err(_) => 0,
        };
        Ok(Self { file: Some(file), killed_agents })
    }

    /// Returns how many agents were killed recently. It is 0 if another agent runs, and after a restart in
    /// place, in which the process executes its program again.
    pub const fn killed_agents(&self) -> usize {
        self.killed_agents
    }

    /// Empties the file. Returns true if no other agent holds the lock.
    pub fn leave(self) -> bool {
        let Some(file) = self.file else { return true };
        // If this fails, the next agent only counts this one as killed.
        let _ = file.set_len(0);
        file.unlock().is_ok() && file.try_lock().is_ok()
    }
}

/// What the presence file shows about this process.
enum Start {
    /// With the number of recent starts that have had no end.
    New { recent_starts: usize },
    /// The process has executed its program again, and is in the file already.
    InPlace,
}

/// Adds this process to the presence file, unless it is there.
fn note_start(mut file: &File) -> io::Result<Start> {
    let own = start_time().ok_or_else(|| io::Error::other("the start time of this process is unknown"))?;
    let noted = io::read_to_string(file)?;
    // A line that is no number was not written by an agent.
    let starts: Vec<u64> = noted.lines().filter_map(|line| line.parse().ok()).collect();
    if starts.contains(&own) {
        return Ok(Start::InPlace);
    }

    writeln!(file, "{own}")?;
    let recent_starts = starts.iter().filter(|&&start| own.abs_diff(start) < START_LIFETIME_TICKS).count();
    Ok(Start::New { recent_starts })
}

/// Returns the field `starttime` of proc_pid_stat(5), which stays when the process executes its program
/// again.
pub fn start_time() -> Option<u64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_whitespace().nth(START_TIME_INDEX)?.parse().ok()
}
