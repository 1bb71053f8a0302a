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
    let last_backtick = text.rfind('`');
    let mut words = Vec::new();
    let mut start = 0;
    let mut is_in_command = false;
    for (index, letter) in text.char_indices() {
        match letter {
            '`' if is_in_command => is_in_command = false,
            // The last backtick opens no command, because nothing would close it.
            '`' => is_in_command = Some(index) != last_backtick,
            ' ' if !is_in_command => {
                words.push(&text[start..index]);
                start = index + 1;
            }
            _ => {}
        }
    }
    words.push(&text[start..]);
    words.retain(|word| !word.is_empty());
    words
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
