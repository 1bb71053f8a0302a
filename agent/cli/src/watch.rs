//! Repeats a command until Ctrl-C.
//!
//! A terminal always shows the current output. A file or pipe gets the first output, and then only what
//! changes:
//!
//! ```text
//! 2026/11/21 08:32:28 - No problems: pods can be attached, and the other peer is reachable.
//! 2026/11/21 08:32:28 + Warning: 1 of 1 peers unreachable …
//! ```

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustix::termios::{Winsize, tcgetwinsize};
use tokio::signal::unix::{SignalKind, signal};
use weave_os::time::{timestamp, unix_time};

use super::client::ClientError;
use super::error::{CommandError, CommandResult};
use super::terminal::Terminal;

/// What follows the first output in a file or pipe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Changes {
    /// The lines that differ.
    Lines,
    /// The whole output, if it differs. For JSON.
    Whole,
}

/// Moves the cursor to the first line.
const HOME: &str = "\x1b[H";
/// Deletes the rest of a line.
const CLEAR_LINE: &str = "\x1b[K";
/// Deletes everything below the cursor.
const CLEAR_BELOW: &str = "\x1b[J";

/// Shows the output of `show` at each interval. Returns at Ctrl-C, or with an error that [`capture`] does not
/// turn into output.
pub(super) fn repeat(
    show: impl Fn(&mut Terminal<'_>) -> CommandResult + Send + Sync + 'static,
    interval: Duration,
    changes: Changes,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(cannot_watch)?;
    let result = runtime.block_on(async {
        let mut interrupts = signal(SignalKind::interrupt()).map_err(cannot_watch)?;
        tokio::select! {
            result = run(Arc::new(show), interval, changes, terminal) => result,
            _ = interrupts.recv() => Ok(()),
        }
    });
    // A request to the agent may still wait for its answer.
    runtime.shutdown_background();
    result
}

fn cannot_watch(error: impl std::error::Error) -> CommandError {
    CommandError::failed(format!("cannot repeat the command: {error}"))
}

async fn run(
    show: Arc<impl Fn(&mut Terminal<'_>) -> CommandResult + Send + Sync + 'static>,
    interval: Duration,
    changes: Changes,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let mut last: Option<String> = None;
    loop {
        let show = Arc::clone(&show);
        let output = tokio::task::spawn_blocking(move || capture(&*show)).await.map_err(cannot_watch)??;
        let text = if terminal.is_interactive {
            // Without a size of the window, all lines are shown.
            redrawn(&output, tcgetwinsize(io::stdout()).ok())
        } else {
            appended(last.as_deref(), &output, changes)
        };
        terminal.out.write_all(text.as_bytes())?;
        terminal.out.flush()?;
        last = Some(output);
        tokio::time::sleep(interval).await;
    }
}

/// Returns what the command prints on standard output, also if that reports a fault. An agent that does not
/// answer may be restarting, so that error is returned as the output.
fn capture(show: impl Fn(&mut Terminal<'_>) -> CommandResult) -> CommandResult<String> {
    let mut out = Vec::new();
    let mut err = io::sink();
    match show(&mut Terminal { out: &mut out, err: &mut err, is_err_terminal: false, is_interactive: false })
    {
        Ok(()) | Err(CommandError::Printed(_)) => Ok(String::from_utf8_lossy(&out).into_owned()),
        Err(CommandError::Client(
            error @ (ClientError::NotRunning { .. }
            | ClientError::NoAnswer { .. }
            | ClientError::Broken { .. }),
        )) => Ok(format!("{error}\n")),
        Err(error) => Err(error),
    }
}

/// Returns the text that replaces the content of a window. Only the lines that fit are shown, because the
/// first ones matter most.
fn redrawn(output: &str, window: Option<Winsize>) -> String {
    let (mut rows, columns) = match window {
        // The last row is for the cursor.
        Some(size) if size.ws_row > 1 && size.ws_col > 0 => {
            (usize::from(size.ws_row) - 1, usize::from(size.ws_col))
        }
        Some(_) | None => (usize::MAX, usize::MAX),
    };
    let mut text = HOME.to_owned();
    for line in output.lines() {
        let needed = textwrap::core::display_width(line).div_ceil(columns).max(1);
        let Some(left) = rows.checked_sub(needed) else { break };
        rows = left;
        text.extend([line, CLEAR_LINE, "\n"]);
    }
    text + CLEAR_BELOW
}

/// Returns the text that a file or pipe gets after the `last` output.
fn appended(last: Option<&str>, output: &str, changes: Changes) -> String {
    let Some(last) = last else { return output.to_owned() };
    if last == output {
        return String::new();
    }
    match changes {
        Changes::Lines => changed_lines(last, output, &timestamp(unix_time())),
        Changes::Whole => output.to_owned(),
    }
}

/// Returns the lines that are gone (`-`) and those that are new (`+`).
fn changed_lines(before: &str, after: &str, time: &str) -> String {
    let mut text = String::new();
    for (sign, lines, others) in [('-', before, after), ('+', after, before)] {
        let others: BTreeSet<&str> = others.lines().collect();
        for line in lines.lines().filter(|line| !others.contains(line)) {
            text += &format!("{time} {sign} {}\n", line.trim_start());
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_shows_the_first_lines_that_fit() {
        let window =
            |rows, columns| Some(Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 });
        let shown = |window| redrawn("one\n123456789\n\ntwo\n", window);
        assert_eq!(shown(None), "\x1b[Hone\x1b[K\n123456789\x1b[K\n\x1b[K\ntwo\x1b[K\n\x1b[J");
        assert_eq!(shown(window(0, 0)), shown(None), "some terminals report no size");
        assert_eq!(
            shown(window(4, 5)),
            "\x1b[Hone\x1b[K\n123456789\x1b[K\n\x1b[J",
            "the long line needs two rows"
        );
    }

    #[test]
    fn changed_lines_have_a_time_and_a_sign() {
        let text = changed_lines("Ready: yes\n Pods: 1\n", "Ready: yes\n Pods: 2\n", "2026/11/21 08:32:28");
        assert_eq!(text, "2026/11/21 08:32:28 - Pods: 1\n2026/11/21 08:32:28 + Pods: 2\n");
    }
}
