//! Where commands print, and in which format.

use std::io::Write;

use clap::Args;
use serde::Serialize;

use super::error::CommandResult;
use crate::status::render::clean_lines;

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub(super) struct JsonArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) struct Terminal<'a> {
    /// Standard output, for results.
    pub out: &'a mut dyn Write,
    pub err: &'a mut dyn Write,
    /// Whether standard error is a terminal, where a long command shows its progress.
    pub shows_progress: bool,
    /// Whether standard output is a terminal, where text can be replaced.
    pub is_interactive: bool,
}

impl Terminal<'_> {
    pub(super) fn print_json(&mut self, value: &impl Serialize) -> CommandResult {
        Ok(writeln!(self.out, "{}", serde_json::to_string_pretty(value)?)?)
    }

    /// Prints each text as a note on standard error.
    pub(super) fn print_notes(&mut self, notes: impl IntoIterator<Item = impl AsRef<str>>) {
        for note in notes {
            // A closed standard error must not change the exit status.
            let _ = writeln!(self.err, "note: {}", clean_lines(note.as_ref()));
        }
    }

    /// Replaces the last line of the terminal. An empty text deletes it.
    pub(super) fn progress(&mut self, text: &str) {
        if self.shows_progress {
            let _ = write!(self.err, "\r\x1b[K{text}").and_then(|()| self.err.flush());
        }
    }
}
