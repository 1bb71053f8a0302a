//! Prints text in aligned columns. Cells may come from other machines, so unsafe characters are replaced.

use std::fmt;
use std::ops::RangeInclusive;

/// The characters of Unicode that are no control characters, but hide text or change its order.
const INVISIBLE: [RangeInclusive<char>; 4] = [
    // Spaces and joiners of zero width, and the marks for left-to-right and right-to-left.
    '\u{200b}'..='\u{200f}',
    // The separators of lines and paragraphs, and directional embeddings and overrides.
    '\u{2028}'..='\u{202e}',
    // The word joiner, invisible operators, and directional isolates.
    '\u{2060}'..='\u{2069}',
    // The byte order mark.
    '\u{feff}'..='\u{feff}',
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
    let cells = row.iter().zip(widths).map(|(cell, width)| format!("{:<width$}", clean(cell)));
    cells.collect::<Vec<_>>().join(" ").trim_end().to_owned()
}

/// Replaces characters that control a terminal, or reorder or hide text, by `?`.
pub fn clean(text: &str) -> String {
    text.chars().map(|letter| if is_unsafe(letter) { '?' } else { letter }).collect()
}

fn is_unsafe(letter: char) -> bool {
    letter.is_control() || INVISIBLE.iter().any(|range| range.contains(&letter))
}
