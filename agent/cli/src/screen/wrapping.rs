//! Breaks text into words, lines and sentences.

use std::borrow::Cow;

use textwrap::core::Word;
use textwrap::{Options, WordSeparator, WordSplitter};

pub(super) fn indentation(line: &str) -> &str {
    line.strip_suffix(line.trim_start_matches(' ')).unwrap_or_default()
}

/// Splits a text at its spaces. A command in backticks is one word, so that the operator can copy it.
pub(super) fn words(text: &str) -> Box<dyn Iterator<Item = Word<'_>> + '_> {
    let mut backticks_left = text.matches('`').count();
    let mut is_in_command = false;
    let ends_word = move |letter: char| {
        if letter == '`' {
            backticks_left -= 1;
            // The last backtick opens no command, because nothing would close it.
            is_in_command = !is_in_command && backticks_left > 0;
        }
        letter == ' ' && !is_in_command
    };
    Box::new(text.split_inclusive(ends_word).map(Word::from))
}

/// Breaks a text into lines. A word that is longer than a line stays whole.
pub(super) fn wrap<'a>(text: &'a str, options: impl Into<Options<'a>>) -> Vec<Cow<'a, str>> {
    let options = options.into().word_separator(WordSeparator::Custom(words));
    textwrap::wrap(text, options.word_splitter(WordSplitter::NoHyphenation).break_words(false))
}

/// Splits a line into its sentences, and splits off its last clause.
pub(super) fn statements(line: &str) -> Vec<String> {
    let words = Vec::from_iter(words(line).map(|word| word.word).filter(|word| !word.is_empty()));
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
