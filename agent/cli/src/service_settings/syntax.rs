//! Parses the text of a systemd `EnvironmentFile` (systemd.exec(5)).
//!
//! The *strict* reading is that of systemd. The *lenient* one finds what the operator has meant.

use weave_os::text::trim;

/// A line on which the operator has written something for systemd to read.
pub(super) struct Statement<'a> {
    /// Counted from 1.
    pub(super) number: usize,
    pub(super) line: &'a str,
    /// The line with its blanks and its byte order mark, if any.
    untrimmed: &'a str,
}

/// A line of the form `NAME=VALUE`, which systemd passes on.
pub(super) struct Assignment<'a> {
    pub(super) name: &'a str,
    /// The value as it is written, with its quotes.
    value: &'a str,
}

impl<'a> Assignment<'a> {
    pub(super) fn parse(line: &'a str) -> Option<Self> {
        let (name, value) = line.split_once('=')?;
        let name = name.trim();
        let is_valid = name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
        if is_valid { Some(Self { name, value: value.trim() }) } else { None }
    }

    pub(super) fn is_empty(&self) -> bool {
        matches!(self.value, "" | r#""""# | "''")
    }
}

/// Returns the lines, except empty ones, comments, and those that continue a value
/// (systemd.exec(5)).
pub(super) fn statements(text: &str) -> Vec<Statement<'_>> {
    let mut statements = Vec::new();
    let mut lines = (1..).zip(text.lines());
    while let Some((number, untrimmed)) = lines.next() {
        let line = trim(untrimmed);
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        statements.push(Statement { number, line, untrimmed });

        if let Some((_, value)) = line.split_once('=') {
            skip_continuation(trim(value), lines.by_ref().map(|(_, line)| trim(line)));
        }
    }
    statements
}

/// Consumes the lines that continue `value`: up to its closing quote, or while lines end with a backslash.
fn skip_continuation<'a>(value: &str, lines: impl Iterator<Item = &'a str>) {
    let quote = unclosed_quote(value);
    if quote.is_none() && !value.ends_with('\\') {
        return;
    }
    for line in lines {
        let is_last = match quote {
            Some(quote) => line.contains(quote),
            None => !line.ends_with('\\'),
        };
        if is_last {
            break;
        }
    }
}

/// Returns the quote with which a value begins, if its line does not close it.
fn unclosed_quote(value: &str) -> Option<char> {
    match value.chars().next()? {
        quote @ ('"' | '\'') if value.matches(quote).count() == 1 => Some(quote),
        _ => None,
    }
}

/// Splits each statement that has a `=` at the first one, and trims neither part.
fn names_and_values(text: &str) -> impl DoubleEndedIterator<Item = (&str, &str)> {
    statements(text).into_iter().filter_map(|statement| statement.untrimmed.split_once('='))
}

/// Returns whether the text sets a variable by the strict reading: without `export` and a byte order mark, and
/// in the exact letter case. The variables for proxies have two spellings, of which one is enough.
pub(super) fn is_read_by_systemd(text: &str, name: &str) -> bool {
    let upper = name.to_ascii_uppercase();
    let lower = name.to_ascii_lowercase();
    let is_name = |found: &str| found == upper || (found == lower && upper.ends_with("_PROXY"));
    names_and_values(text).any(|(found, _)| is_name(found.trim()))
}

/// Returns the last value of a variable, without quotes. `None` if it is missing or empty, or if its line
/// leaves a quote open. This is the lenient reading: it accepts `export` and any letter case.
pub(super) fn intended_value(text: &str, name: &str) -> Option<String> {
    let is_name = |found: &str| trim(trim(found).trim_start_matches("export ")).eq_ignore_ascii_case(name);
    let (_, written) = names_and_values(text).rfind(|(found, _)| is_name(found))?;
    let written = trim(written);
    let is_quoted = written.starts_with(['"', '\'']);
    let value = if is_quoted { shlex::split(written)?.join(" ") } else { written.to_owned() };
    if value.is_empty() { None } else { Some(value) }
}
