//! Lays out text for a terminal: colours, wrapped lines, and tables that fit.
//!
//! Only [`Screen::detect`] looks at the environment. Every other function is pure, and replaces the control
//! characters in its input, because texts can come from other nodes. Pipes and files never get this layout.

#[cfg(test)]
mod tests;
mod wrapping;

use std::ffi::OsStr;
use std::os::fd::AsFd;

use clap::builder::styling::{AnsiColor, Style};
use rustix::termios::tcgetwinsize;
use textwrap::Options;
use textwrap::core::display_width;
use weave_proto::local::status::Severity;
use weave_status::render::{Table, clean};

use self::wrapping::{indentation, statements, words, wrap};

/// Lines are no longer than this, also in a wider window.
const MAX_WIDTH: usize = 100;
/// A narrower window gets this layout, and breaks the lines itself.
const MIN_WIDTH: usize = 40;
/// The space between two columns.
const GAP: &str = "  ";

/// What a text means for the operator. It decides the colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    Plain,
    Heading,
    Good,
    Warning,
    Bad,
}

impl Tone {
    /// Returns the tone of a result that `weave check`, `trace` or `doctor` prints.
    pub(crate) fn of_result(word: &str) -> Self {
        match word {
            "ok" => Self::Good,
            "warning" | "unclear" => Self::Warning,
            "FAILED" | "problem" => Self::Bad,
            _ => Self::Plain,
        }
    }

    fn style(self) -> Style {
        match self {
            Self::Plain => Style::new(),
            Self::Heading => Style::new().bold(),
            Self::Good => AnsiColor::Green.on_default(),
            Self::Warning => AnsiColor::Yellow.on_default(),
            Self::Bad => AnsiColor::Red.on_default(),
        }
    }
}

impl From<Severity> for Tone {
    fn from(severity: Severity) -> Self {
        match severity {
            Severity::Error => Self::Bad,
            Severity::Warning => Self::Warning,
        }
    }
}

/// A cell of a table.
#[derive(Debug, Clone)]
pub(crate) struct Cell {
    text: String,
    tone: Tone,
}

impl Cell {
    pub(crate) fn new(text: &str, tone: Tone) -> Self {
        Self { text: clean(text), tone }
    }

    pub(crate) fn plain(text: &str) -> Self {
        Self::new(text, Tone::Plain)
    }
}

/// The properties of a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Screen {
    pub width: usize,
    pub has_colours: bool,
}

impl Screen {
    /// Returns the properties of the terminal behind `stream`.
    pub(crate) fn detect(stream: impl AsFd) -> Self {
        let columns = tcgetwinsize(stream).map_or(0, |size| size.ws_col);
        Self::new(columns, std::env::var_os("NO_COLOR").as_deref(), std::env::var_os("TERM").as_deref())
    }

    /// `columns` is 0 if the terminal reports no size. An empty `NO_COLOR` counts as not set.
    fn new(columns: u16, no_color: Option<&OsStr>, term: Option<&OsStr>) -> Self {
        let width = if columns == 0 { MAX_WIDTH } else { usize::from(columns).clamp(MIN_WIDTH, MAX_WIDTH) };
        let has_colours = no_color.is_none_or(OsStr::is_empty) && term.is_none_or(|term| term != "dumb");
        Self { width, has_colours }
    }

    pub(crate) fn paint(self, text: &str, tone: Tone) -> String {
        if !self.has_colours || text.is_empty() {
            return text.to_owned();
        }
        let style = tone.style();
        format!("{style}{text}{style:#}")
    }

    /// Returns `label` in the colour of `tone`, and `text` wrapped behind it. Further lines are indented.
    pub(crate) fn paragraph(self, label: &str, tone: Tone, text: &str) -> String {
        let label = clean(label);
        let indent = indentation(&label).to_owned() + GAP;
        let label = self.paint(&label, tone) + " ";
        let options = Options::new(self.width).initial_indent(&label).subsequent_indent(&indent);
        wrap(&clean(text), options).join("\n") + "\n"
    }

    /// Returns a problem, with its fix on a separate line.
    pub(crate) fn problem(self, severity: Severity, text: &str, fix: Option<&str>) -> String {
        let label = match severity {
            Severity::Error => "Error:",
            Severity::Warning => "Warning:",
        };
        let mut out = self.paragraph(label, severity.into(), text);
        if let Some(fix) = fix {
            out += &self.paragraph("  Fix:", Tone::Heading, fix);
        }
        out
    }

    /// Wraps the long lines of an error message. Errors end with their fix, so the last clause gets its own
    /// line.
    pub(crate) fn message(self, text: &str) -> String {
        let mut out = String::new();
        for line in text.lines().map(clean) {
            if display_width(&line) <= self.width {
                out.extend([&line, "\n"]);
                continue;
            }

            let mut indent = indentation(&line).to_owned();
            let hanging = indent.clone() + GAP;
            let width = self.width.saturating_sub(hanging.len());
            for statement in statements(&line) {
                for part in wrap(&statement, width) {
                    out.extend([&indent, &*part, "\n"]);
                    indent.clone_from(&hanging);
                }
            }
        }
        out
    }

    /// Returns a table without colours.
    pub(crate) fn plain_table(self, table: &Table) -> String {
        let rows = table.rows().iter().map(|row| row.iter().map(|text| Cell::plain(text)).collect());
        self.table(&Vec::from_iter(rows))
    }

    /// Returns aligned columns. If they are too wide, cells continue in further lines. Words stay whole.
    pub(crate) fn table(self, rows: &[Vec<Cell>]) -> String {
        let widths = self.column_widths(rows);
        let mut out = String::new();
        for row in rows {
            let mut wrapped = Vec::new();
            for (cell, &width) in row.iter().zip(&widths) {
                wrapped.push(wrap(&cell.text, width));
            }

            for index in 0..wrapped.iter().map(Vec::len).max().unwrap_or(1) {
                let mut line = String::new();
                for ((cell, parts), width) in row.iter().zip(&wrapped).zip(&widths) {
                    let part = parts.get(index).map_or("", AsRef::as_ref);
                    line += &self.paint(part, cell.tone);
                    line += &" ".repeat(width.saturating_sub(display_width(part)));
                    line += GAP;
                }
                out.extend([line.trim_end(), "\n"]);
            }
        }
        out
    }

    /// Narrows the widest columns until the table fits, or each column is as wide as its longest word.
    fn column_widths(self, rows: &[Vec<Cell>]) -> Vec<usize> {
        let mut columns = vec![Column::default(); rows.iter().map(Vec::len).max().unwrap_or(0)];
        for row in rows {
            for (cell, column) in row.iter().zip(&mut columns) {
                let longest_word = words(&cell.text).map(|word| word.width).max().unwrap_or(0);
                column.width = column.width.max(display_width(&cell.text));
                column.min_width = column.min_width.max(longest_word);
            }
        }

        let total: usize = columns.iter().map(|column| column.width + GAP.len()).sum();
        // No gap follows the last column.
        let excess = total.saturating_sub(GAP.len()).saturating_sub(self.width);
        for _ in 0..excess {
            let flexible = columns.iter_mut().filter(|column| column.width > column.min_width);
            let Some(widest) = flexible.max_by_key(|column| column.width) else { break };
            widest.width -= 1;
        }
        columns.iter().map(|column| column.width).collect()
    }
}

/// Returns a table that fits the screen. Without one, as for a pipe, each row is one line.
pub(crate) fn lay_out(table: &Table, screen: Option<Screen>) -> String {
    match screen {
        Some(screen) => screen.plain_table(table),
        None => table.to_string(),
    }
}

/// Like [`lay_out`], for a table whose rows begin with a result such as `FAILED`. A terminal gets it in colour.
pub(crate) fn lay_out_results(table: &Table, screen: Option<Screen>) -> String {
    let Some(screen) = screen else { return table.to_string() };
    let cell = |(column, text): (usize, &String)| match column {
        0 => Cell::new(text, Tone::of_result(text)),
        _ => Cell::plain(text),
    };
    let rows = table.rows().iter().map(|row| row.iter().enumerate().map(cell).collect());
    screen.table(&Vec::from_iter(rows))
}

#[derive(Clone, Copy, Default)]
struct Column {
    width: usize,
    min_width: usize,
}
