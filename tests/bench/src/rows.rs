//! The results: one row per measurement, as a table and as JSON.

use std::fmt::Write as _;

use serde_json::json;
use weave_netns::measure::median;

/// The target of a ratio.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Goal {
    /// For values that should be high.
    AtLeast(f64),
    /// For values that should be low.
    AtMost(f64),
    /// For information only.
    None,
}

/// One measurement.
#[derive(Debug, Clone)]
pub(crate) struct Row {
    name: String,
    unit: &'static str,
    ours: f64,
    reference: f64,
    ratio: f64,
    spread: f64,
    rounds: usize,
    goal: Goal,
}

impl Row {
    /// Compares the rounds of weave with those of the reference.
    pub(crate) fn paired(
        name: &str,
        unit: &'static str,
        goal: Goal,
        ours: &[f64],
        reference: &[f64],
    ) -> Self {
        let ratios: Vec<_> = ours.iter().zip(reference).map(|(ours, reference)| ours / reference).collect();
        Self {
            name: name.to_owned(),
            unit,
            ours: median(ours),
            reference: median(reference),
            ratio: median(&ratios),
            spread: spread(&ratios),
            rounds: ratios.len(),
            goal,
        }
    }

    /// Compares the rounds of weave with a budget that they must not exceed.
    pub(crate) fn budget(name: &str, unit: &'static str, ours: &[f64], budget: f64) -> Self {
        Self::paired(name, unit, Goal::AtMost(1.0), ours, &vec![budget; ours.len()])
    }

    /// Returns the goal and the verdict. A ratio that is within its spread of the goal does not show a miss.
    fn verdict(&self) -> String {
        let (sign, goal, shortfall) = match self.goal {
            Goal::AtLeast(goal) => (">=", goal, goal - self.ratio),
            Goal::AtMost(goal) => ("<=", goal, self.ratio - goal),
            Goal::None => return String::new(),
        };
        let word = if shortfall <= 0.0 {
            "reached"
        } else if shortfall <= self.spread {
            "within the spread"
        } else {
            "MISSED"
        };
        format!("{sign} {goal:<5.3} {word}")
    }
}

/// Returns the interquartile range.
fn spread(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let quartile = |part: usize| sorted.get(sorted.len() * part / 4).copied().unwrap_or(f64::NAN);
    quartile(3) - quartile(1)
}

/// Returns all rows as a table. The spread is the interquartile range of the rounds' ratios.
pub(crate) fn table(rows: &[Row]) -> String {
    let head = ["measurement", "unit", "ours", "reference", "ratio", "spread", "goal"];
    let [name, unit, ours, reference, ratio, spread, goal] = head;
    let mut text =
        format!("\n{name:<39} {unit:<5} {ours:>10} {reference:>10} {ratio:>7} {spread:>7}  {goal}\n");
    for row in rows {
        let _ = writeln!(
            text,
            "{:<39} {:<5} {:>10.3} {:>10.3} {:>7.3} {:>7.3}  {}",
            row.name,
            row.unit,
            row.ours,
            row.reference,
            row.ratio,
            row.spread,
            row.verdict()
        );
    }
    text
}

/// Returns all rows as JSON.
pub(crate) fn json(rows: &[Row]) -> String {
    let list: Vec<_> = rows
        .iter()
        .map(|row| {
            json!({
                "name": row.name, "unit": row.unit, "ours": rounded(row.ours),
                "reference": rounded(row.reference), "ratio": rounded(row.ratio), "rounds": row.rounds,
                "spread": rounded(row.spread),
            })
        })
        .collect();
    format!("{:#}\n", serde_json::Value::from(list))
}

/// Rounds to four decimal places.
fn rounded(value: f64) -> f64 {
    (value * 1e4).round() / 1e4
}

#[test]
fn goal_is_missed_only_by_more_than_the_spread() {
    // The median is 1, and the spread 0.2.
    let verdict = |goal| Row::paired("row", "", goal, &[0.5, 0.9, 1.0, 1.1, 2.0], &[1.0; 5]).verdict();
    assert_eq!(verdict(Goal::AtLeast(1.0)), ">= 1.000 reached");
    assert_eq!(verdict(Goal::AtLeast(1.1)), ">= 1.100 within the spread");
    assert_eq!(verdict(Goal::AtLeast(1.3)), ">= 1.300 MISSED");
    assert_eq!(verdict(Goal::AtMost(0.9)), "<= 0.900 within the spread");
    assert_eq!(verdict(Goal::AtMost(0.7)), "<= 0.700 MISSED");
}
