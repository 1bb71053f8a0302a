//! Finds a no-break space where YAML expects a blank.
//!
//! It can become a part of a key or value, and so change a policy without causing an error.

/// Blanks that YAML takes for letters: the no-break spaces.
const NO_BREAK_SPACES: [char; 3] = ['\u{a0}', '\u{2007}', '\u{202f}'];

/// Returns the number of the first line with a misplaced no-break space. Comments do not count.
pub fn first_line(text: &str) -> Option<usize> {
    let mut lines = text.lines().map(|line| line.trim_start_matches([' ', '\t']));
    lines.position(|line| !line.starts_with('#') && has_misplaced_space(line)).map(|index| index + 1)
}

/// Returns whether a line has a no-break space where YAML expects a blank, and not between the words of a
/// text.
fn has_misplaced_space(line: &str) -> bool {
    line.match_indices(NO_BREAK_SPACES).any(|(at, space)| {
        let before = line[..at].trim_end();
        let after = line[at + space.len()..].trim_start();
        before.is_empty()
            || before.ends_with([':', '-', ',', '[', '{'])
            || after.is_empty()
            || after.starts_with(['#', ',', ']', '}'])
    })
}
