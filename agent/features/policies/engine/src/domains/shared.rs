//! The state that the engine shares with the thread that reads DNS packets.
//!
//! Both turn *resolutions* (the addresses that pods have got for names) into *openings* (elements of the
//! table's sets). Each holds the table's lock from reading the resolutions until the kernel has the result,
//! so neither undoes the other's change. The lock of the resolutions is always taken second, and never held
//! during I/O.

use std::io;
use std::sync::{Arc, Mutex};

use weave_os::sync::lock;
use weave_policy::{Resolution, Resolutions, Ruleset};

use super::clock::uptime;
use crate::table::{PolicyTable, TableUpdate};

/// A handle to the shared state. Its clones refer to the same.
#[derive(Debug, Clone)]
pub(super) struct Shared {
    pub(super) table: Arc<Mutex<PolicyTable>>,
    pub(super) resolutions: Arc<Mutex<Resolutions>>,
    pub(super) last_error: Arc<Mutex<Option<ReaderError>>>,
}

/// An error of the thread that reads DNS packets.
#[derive(Debug)]
pub(super) struct ReaderError {
    /// When it happened, in seconds since the boot.
    pub(super) uptime: u64,
    pub(super) text: String,
}

impl Shared {
    /// Brings the ruleset into the kernel, with the current openings.
    pub(super) fn apply(&self, mut ruleset: Ruleset) -> io::Result<TableUpdate> {
        let mut table = lock(&self.table);
        let mut resolutions = lock(&self.resolutions);
        resolutions.set_rules(&ruleset);
        ruleset.openings = match table.applied() {
            Some(applied) if !resolutions.has_outdated_openings() => Arc::clone(&applied.openings),
            Some(_) | None => Arc::new(resolutions.renew_openings()),
        };
        drop(resolutions);
        table.apply(&ruleset)
    }

    /// Assumes that the kernel has this ruleset, unless the table's content is known. After a restart, new resolutions
    /// then get openings in the sets that the last run has left.
    pub(super) fn assume_applied(&self, ruleset: &Ruleset) {
        let table = lock(&self.table);
        if table.applied().is_none() {
            lock(&self.resolutions).set_rules(ruleset);
        }
    }

    /// Adds the openings of new resolutions to the kernel.
    pub(super) fn add_openings(&self, learned: Vec<Resolution>) -> io::Result<()> {
        let mut table = lock(&self.table);
        let resolutions = lock(&self.resolutions);
        let openings = resolutions.openings(learned);
        let ipv6 = resolutions.ipv6();
        drop(resolutions);
        table.add_openings(openings, ipv6)
    }

    /// Stores an error for the status, in place of the previous one.
    pub(super) fn note_error(&self, what_failed: &str, error: &io::Error) {
        let text = format!("{what_failed}: {error}");
        *lock(&self.last_error) = Some(ReaderError { uptime: uptime(), text });
    }
}
