//! Draws figures as bars in SVG. The length of a bar is the figure's share of its goal.

use crate::Row;

/// The lengths in pixels: of the labels, of a bar that just meets its goal, of the whole plot, and the height of a row.
const LABELS: f64 = 430.0;
const GOAL: f64 = 220.0;
const WIDTH: f64 = 900.0;
const ROW: usize = 22;

/// A longer bar is cut at this multiple of its goal.
const MAX_SHARE: f64 = 1.4;

pub(crate) fn bars(title: &str, rows: &[&Row]) -> String {
    let (height, goal) = (ROW * (rows.len() + 2), LABELS + GOAL);
    let bars: Vec<String> =
        rows.iter().zip(1..).map(|(row, number)| bar(row, ROW * number + ROW / 2)).collect();
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {WIDTH} {height}' font-family='sans-serif' font-size='13'>\n\
         <rect width='100%' height='100%' fill='white'/>\n\
         <text x='8' y='20' font-weight='bold'>{title}</text><text x='{goal}' y='20' text-anchor='middle'>goal</text>\n\
         <path d='M{goal} 26V{height}' stroke='gray' stroke-dasharray='3'/>\n{}\n</svg>\n",
        bars.join("\n")
    )
}

fn bar(row: &Row, top: usize) -> String {
    let length = GOAL * row.value.map_or(MAX_SHARE, |value| (value / row.goal).clamp(0.005, MAX_SHARE));
    let (baseline, colour) = (top + 12, if row.is_met() { "#3b7dbf" } else { "#c8452f" });
    let what = row.what.replace('&', "&amp;").replace('<', "&lt;");
    format!(
        "<text x='8' y='{baseline}'>{what} ({} peers)</text>\
         <rect x='{LABELS}' y='{top}' width='{length:.0}' height='15' fill='{colour}'/>\
         <text x='{:.0}' y='{baseline}'>{} of {}</text>",
        row.peers,
        LABELS + length.max(GOAL) + 6.0,
        row.amount(),
        row.goal
    )
}
