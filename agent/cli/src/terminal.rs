//! Where commands print, and in which format.

use std::io::{self, IsTerminal, Write};

use clap::Args;
use serde::Serialize;
use weave_status::render::{Table, clean_lines};

use super::error::{CommandError, CommandResult};
use super::screen::{Screen, lay_out};

/// Moves the cursor to the start of its line, and deletes that line.
const ERASE_LINE: &str = "\r\x1b[K";

/// The output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub(super) struct JsonArgs {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// The option of the commands that ask before a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
pub(super) struct ConfirmArgs {
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

/// The output streams of a command.
pub(super) struct Terminal<'a> {
    /// Standard output, for results.
    pub out: &'a mut dyn Write,
    pub err: &'a mut dyn Write,
    /// Whether standard error is a terminal, where a long command shows its progress.
    pub is_err_terminal: bool,
    /// Whether standard output is a terminal, where text can be replaced.
    pub is_interactive: bool,
}

impl Terminal<'_> {
    /// Returns the terminal behind standard output. `None` for a pipe or a file.
    pub(super) fn screen(&self) -> Option<Screen> {
        if self.is_interactive { Some(Screen::detect(io::stdout())) } else { None }
    }

    /// Returns the terminal behind standard error. `None` for a pipe or a file.
    pub(super) fn error_screen(&self) -> Option<Screen> {
        if self.is_err_terminal { Some(Screen::detect(io::stderr())) } else { None }
    }

    /// Prints a table. On a terminal, it fits the window.
    pub(super) fn print_table(&mut self, table: &Table) -> CommandResult {
        let text = lay_out(table, self.screen());
        Ok(self.out.write_all(text.as_bytes())?)
    }

    /// Prints an error or a note on standard error. On a terminal, long lines are wrapped.
    pub(super) fn print_message(&mut self, message: &str) {
        let text = match self.error_screen() {
            Some(screen) => screen.message(message),
            None => clean_lines(message) + "\n",
        };
        self.write_err(&text);
    }

    /// Writes a text to standard error as it is.
    pub(super) fn write_err(&mut self, text: &str) {
        // If standard error fails, no stream is left for reporting that. The exit status stays the command's.
        let _ = self.err.write_all(text.as_bytes()).and_then(|()| self.err.flush());
    }

    pub(super) fn print_json(&mut self, value: &impl Serialize) -> CommandResult {
        Ok(writeln!(self.out, "{}", serde_json::to_string_pretty(value)?)?)
    }

    /// Prints a result that can contain texts from other machines.
    pub(super) fn print_line(&mut self, text: &str) -> CommandResult {
        Ok(writeln!(self.out, "{}", clean_lines(text))?)
    }

    /// Prints a line of a command that must continue even if the write fails. The error becomes a note.
    pub(super) fn print_interim(&mut self, line: &str) {
        if let Err(error) = writeln!(self.out, "{line}") {
            self.print_notes([format!("cannot print: {error}")]);
        }
    }

    /// Asks the operator, unless `yes` is set. Returns an error if the answer is no, or if there is no
    /// terminal.
    pub(super) fn confirm(&mut self, question: &str, yes: bool) -> CommandResult {
        if yes {
            return Ok(());
        }
        if !self.is_err_terminal || !io::stdin().is_terminal() {
            return Err(CommandError::usage(
                "nothing was changed, because no terminal can confirm it: add --yes",
            ));
        }

        write!(self.err, "{question} [y/N] ")?;
        let mut answer = String::new();
        io::stdin().read_line(&mut answer).map_err(|error| {
            CommandError::failed(format!("nothing was changed, because the answer cannot be read: {error}"))
        })?;
        let is_confirmed = matches!(answer.trim().to_lowercase().as_str(), "y" | "yes");
        if is_confirmed { Ok(()) } else { Err(CommandError::failed("nothing was changed")) }
    }

    /// Prints each text as a note on standard error.
    pub(super) fn print_notes(&mut self, notes: impl IntoIterator<Item = impl AsRef<str>>) {
        for note in notes {
            self.print_message(&format!("note: {}", note.as_ref()));
        }
    }

    /// Replaces the last line of the terminal.
    pub(super) fn progress(&mut self, text: &str) {
        if self.is_err_terminal {
            self.write_err(&format!("{ERASE_LINE}{text}"));
        }
    }

    /// Deletes the line of [`Self::progress`].
    pub(super) fn clear_progress(&mut self) {
        self.progress("");
    }
}

/// Standard error, for whole messages. On a terminal, long lines are wrapped.
pub(super) struct WrappedStderr;

impl Write for WrappedStderr {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        let mut stderr = io::stderr();
        if !stderr.is_terminal() {
            return stderr.write(message);
        }
        let text = Screen::detect(&stderr).message(&String::from_utf8_lossy(message));
        stderr.write_all(text.as_bytes())?;
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
