//! Breaks text into words, lines and sentences.

/// Returns the number of columns that a text takes, on the assumption that each character takes one.
pub(super) fn length(text: &str) -> usize {
    text.chars().count()
}

pub(super) fn indentation(line: &str) -> &str {
    line.strip_suffix(line.trim_start_matches(' ')).unwrap_or_default()
}

/// Splits a text at its spaces. A command in backticks is one word, so that the operator can copy it.
pub(super) fn words(text: &str) -> Vec<&str> {
    // A last backtick without a partner opens no command.
    let mut ticks_left = text.matches('`').count() / 2 * 2;
    let parts = text.split(|letter| {
        if letter == '`' {
            ticks_left = ticks_left.saturating_sub(1);
        }
        letter == ' ' && ticks_left.is_multiple_of(2)
    });
    parts.filter(|word| !word.is_empty()).collect()
}

/// Breaks a text into lines. A word that is longer than a line stays whole.
pub(super) fn wrap(text: &str, first_width: usize, width: usize) -> Vec<String> {
    if length(text) <= first_width {
        return vec![text.to_owned()];
    }

    let mut lines = Vec::new();
    let mut line = String::new();
    for word in words(text) {
        let limit = if lines.is_empty() { first_width } else { width };
        if !line.is_empty() && length(&line) + 1 + length(word) > limit {
            lines.push(std::mem::take(&mut line));
        }
        if !line.is_empty() {
            line.push(' ');
        }
        line += word;
    }
    lines.push(line);
    lines
}

/// Splits a line into its sentences, and splits off its last clause.
pub(super) fn statements(line: &str) -> Vec<String> {
    let words = words(line);
    let last_break = last_clause_break(&words);

    let mut statements = Vec::new();
    let mut statement = Vec::new();
    for (index, word) in words.iter().enumerate() {
        statement.push(*word);
        let is_last_word = index + 1 == words.len();
        if word.ends_with('.') || Some(index) == last_break || is_last_word {
            statements.push(statement.join(" "));
            statement.clear();
        }
    }
    statements
}

/// Returns the index of the word after which the last clause begins. `None` if there is only one clause.
fn last_clause_break(words: &[&str]) -> Option<usize> {
    let (_, before_last) = words.split_last()?;
    let index = before_last.iter().rposition(|word| word.ends_with([':', ';', '.', '?']))?;
    // The first word is a label, such as `weave:`.
    if index == 0 { None } else { Some(index) }
}
