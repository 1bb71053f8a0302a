//! The result of a trace: the steps on the packet's path, as text and as JSON.

use serde::Serialize;
use weave_status::render::{self, Table};

use crate::screen::{Screen, lay_out};

/// A step on the path of the packet.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct TraceStep {
    /// The advice for the operator if the step has failed.
    pub(super) next: Option<String>,
    pub(super) result: StepResult,
    /// The time until the answer to the test packet, in microseconds.
    pub(super) round_trip_us: Option<u64>,
    /// The name, such as `route` or `firewall`.
    pub(super) step: &'static str,
    pub(super) text: String,
    #[serde(skip)]
    pub(super) proof: LossProof,
}

/// How a step shows a loss, the most exact first. Of several failed steps, the most exact one is named as the
/// cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LossProof {
    /// A policy or a firewall has a rule against the packet.
    Rule,
    /// A ping over this part of the path is lost, too.
    Ping,
    /// The packet is gone for an unknown reason.
    Silence,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum StepResult {
    Ok,
    /// The step could not be tested, or its ping got no answer although the destination answers.
    Unclear,
    Failed,
}

/// The JSON document of a trace.
#[derive(Serialize)]
pub(super) struct TraceDocument<'a> {
    pub(super) answered: bool,
    pub(super) steps: &'a [TraceStep],
}

/// Returns the steps for the terminal. The result follows them, with advice if the packet is lost.
pub(super) fn text(steps: &[TraceStep], is_answered: bool, screen: Option<Screen>) -> String {
    let mut table = Table::default();
    for step in steps {
        let result = match step.result {
            StepResult::Ok => "ok",
            StepResult::Unclear => "unclear",
            StepResult::Failed => "FAILED",
        };
        let time = step.round_trip_us.map(milliseconds).unwrap_or_default();
        table.row([result, step.step, &step.text, &time].map(str::to_owned));
    }
    let result = if is_answered {
        "The packet arrives, and the answer comes back.\n".to_owned()
    } else {
        loss_text(steps)
    };
    format!("{}\n{result}", lay_out(&table, screen))
}

/// Names the failed step with the most exact proof, and gives its advice.
fn loss_text(steps: &[TraceStep]) -> String {
    let failed = steps.iter().filter(|step| step.result == StepResult::Failed);
    let Some(cause) = failed.min_by_key(|step| step.proof) else {
        return "The packet is lost or refused.\n".to_owned();
    };
    let mut text = format!("The packet is lost or refused at the step \"{}\".\n", cause.step);
    if let Some(next) = &cause.next {
        text += &format!("next: {}\n", render::clean_lines(next));
    }
    text
}

fn milliseconds(micros: u64) -> String {
    format!("{}.{} ms", micros / 1000, micros % 1000 / 100)
}
