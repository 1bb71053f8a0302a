//! Prints text in aligned columns. Cells may come from other machines, so unsafe characters are replaced.

use std::fmt;
use std::ops::RangeInclusive;

/// Characters that are not control characters, but hide text or change its order.
const INVISIBLE: [RangeInclusive<char>; 7] = [
    // The soft hyphen.
    '\u{ad}'..='\u{ad}',
    // The Arabic letter mark.
    '\u{61c}'..='\u{61c}',
    // Spaces and joiners of zero width, and the marks for left-to-right and right-to-left.
    '\u{200b}'..='\u{200f}',
    // The separators of lines and paragraphs, and directional embeddings and overrides.
    '\u{2028}'..='\u{202e}',
    // The word joiner, invisible operators, directional isolates, and deprecated format characters.
    '\u{2060}'..='\u{206f}',
    // The byte order mark.
    '\u{feff}'..='\u{feff}',
    // Tags, an invisible copy of ASCII.
    '\u{e0000}'..='\u{e007f}',
];

/// Rows of cells, printed in aligned columns.
#[derive(Debug, Default)]
pub struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Appends a row.
    pub fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Returns the cells as they were added, with any control characters.
    pub fn rows(&self) -> &[Vec<String>] {
        &self.rows
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let widths = widths(self.rows.iter());
        for row in &self.rows {
            writeln!(f, "{}", aligned(row, &widths))?;
        }
        Ok(())
    }
}

/// Returns the width of each column: the number of characters in its longest cell.
pub(crate) fn widths(rows: impl Iterator<Item: AsRef<[String]>>) -> Vec<usize> {
    let mut widths: Vec<usize> = Vec::new();
    for row in rows {
        for (column, cell) in row.as_ref().iter().enumerate() {
            let width = cell.chars().count();
            match widths.get_mut(column) {
                Some(widest) => *widest = width.max(*widest),
                None => widths.push(width),
            }
        }
    }
    widths
}

/// Returns one row, padded to these widths.
pub(crate) fn aligned(row: &[String], widths: &[usize]) -> String {
    let cells = row.iter().zip(widths).map(|(cell, &width)| pad(&clean(cell), width));
    cells.collect::<Vec<_>>().join(" ").trim_end().to_owned()
}

/// Appends spaces until `text` has at least `width` characters.
pub fn pad(text: &str, width: usize) -> String {
    // `format!` panics on a width above `u16::MAX`.
    let missing = width.saturating_sub(text.chars().count());
    text.to_owned() + &" ".repeat(missing)
}

/// Replaces characters that control a terminal, or reorder or hide text, by `?`.
pub fn clean(text: &str) -> String {
    text.chars().map(|letter| if is_unsafe(letter) { '?' } else { letter }).collect()
}

fn is_unsafe(letter: char) -> bool {
    letter.is_control() || INVISIBLE.iter().any(|range| range.contains(&letter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_characters_are_replaced() {
        for letter in ['\u{ad}', '\u{61c}', '\u{206a}', '\u{206f}', '\u{e0001}', '\u{e007f}'] {
            assert_eq!(clean(&format!("ä{letter}b")), "ä?b", "{letter:?}");
        }
    }

    #[test]
    fn column_may_be_wider_than_a_format_width() {
        let width = usize::from(u16::MAX) + 1;
        let row = ["ä", "b"].map(str::to_owned);
        assert_eq!(aligned(&row, &[width, 1]), format!("ä{}b", " ".repeat(width)));
    }
}
