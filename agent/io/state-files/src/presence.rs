//! Shows which agents run on a node, and which have been killed.
//!
//! During an upgrade, the old agent *stands by*: it runs, but has no socket. So each agent holds a shared
//! lock on the *presence file*. It also adds its start time to that file, and empties the file at its end.
//! The start times that are left belong to killed agents.

use std::fs::{self, File, TryLockError};
use std::io::{self, Seek as _, Write as _};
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

/// Whether other agents hold the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OtherAgents {
    /// No other agent holds it.
    Absent,
    /// Another agent runs or stands by.
    Running,
}

/// This process's shared lock on the presence file.
#[derive(Debug)]
pub struct Presence {
    file: File,
    others_at_start: OtherAgents,
}

impl Presence {
    /// Creates the file if needed, and locks it.
    pub fn enter(run_dir: &Path) -> io::Result<Self> {
        let path = run_dir.join(PRESENCE_FILE);
        let file = File::options().read(true).append(true).create(true).mode(FILE_MODE).open(path)?;
        let others_at_start = probe_lock(&file)?;
        file.lock_shared()?;
        Ok(Self { file, others_at_start })
    }

    /// Adds this process to the file, and returns how many agents were killed recently.
    ///
    /// Returns 0 if the process is in the file already, because it has executed its program again.
    pub fn record_start(&mut self) -> io::Result<usize> {
        let own = start_time()?;
        self.file.rewind()?;
        let recorded = io::read_to_string(&self.file)?;
        // A line that is no number was not written by an agent.
        let starts: Vec<u64> = recorded.lines().filter_map(|line| line.parse().ok()).collect();
        if starts.contains(&own) {
            return Ok(0);
        }

        writeln!(self.file, "{own}")?;
        if self.others_at_start == OtherAgents::Running {
            // The other starts may be those of the running agents.
            return Ok(0);
        }
        Ok(starts.iter().filter(|&&start| own.abs_diff(start) < START_LIFETIME_TICKS).count())
    }

    /// Empties the file, so that the next agent counts no earlier one as killed.
    pub fn clear_starts(&mut self) -> io::Result<()> {
        self.file.set_len(0)
    }

    /// Releases the lock. Returns whether other agents still hold it.
    pub fn leave(self) -> io::Result<OtherAgents> {
        self.file.unlock()?;
        probe_lock(&self.file)
    }
}

/// Takes the exclusive lock for a moment. That succeeds only if no agent holds the shared one.
fn probe_lock(file: &File) -> io::Result<OtherAgents> {
    match file.try_lock() {
        Ok(()) => {
            file.unlock()?;
            Ok(OtherAgents::Absent)
        }
        Err(TryLockError::WouldBlock) => Ok(OtherAgents::Running),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Returns the field `starttime` of proc_pid_stat(5), which stays when the process executes its program
/// again.
pub fn start_time() -> io::Result<u64> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    // The program's name is in brackets, and can contain spaces.
    let field = stat.rsplit_once(')').and_then(|(_, rest)| rest.split_whitespace().nth(START_TIME_INDEX));
    let field = field.ok_or_else(|| io::Error::other("the start time of this process is unknown"))?;
    field.parse().map_err(io::Error::other)
}
