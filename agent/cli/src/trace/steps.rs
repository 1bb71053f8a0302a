//! The result of a trace: the steps on the packet's path, as text and as JSON.

use serde::ser::SerializeStruct as _;
use serde::{Serialize, Serializer};
use weave_status::render::{self, Table};

use crate::screen::{Screen, lay_out_results};

/// A step on the path of the packet.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TraceStep {
    /// For example, `route` or `firewall`.
    pub(super) name: &'static str,
    pub(super) result: StepResult,
    pub(super) text: String,
    /// The time until the answer to the test packet, in microseconds.
    pub(super) round_trip_us: Option<u64>,
}

impl TraceStep {
    pub(super) const fn untimed(name: &'static str, result: StepResult, text: String) -> Self {
        Self { name, result, text, round_trip_us: None }
    }

    pub(super) const fn loss(&self) -> Option<&Loss> {
        match &self.result {
            StepResult::Failed(loss) => Some(loss),
            StepResult::Ok | StepResult::Unclear => None,
        }
    }
}

/// The format of `--json` is flat: each step has all keys, whatever its result.
impl Serialize for TraceStep {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let result = match self.result {
            StepResult::Ok => "ok",
            StepResult::Unclear => "unclear",
            StepResult::Failed(_) => "failed",
        };
        let mut object = serializer.serialize_struct("TraceStep", 5)?;
        object.serialize_field("next", &self.loss().map(|loss| &loss.advice))?;
        object.serialize_field("result", result)?;
        object.serialize_field("round_trip_us", &self.round_trip_us)?;
        object.serialize_field("step", self.name)?;
        object.serialize_field("text", &self.text)?;
        object.end()
    }
}

/// What shows that the packet is lost or refused at a step, and what the operator can do about it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Loss {
    pub(super) proof: LossProof,
    pub(super) advice: String,
}

/// How a step shows a loss, the most exact first. Of several failed steps, the most exact one is named as the
/// cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum LossProof {
    /// A policy or a firewall has a rule against the packet, or the sender routes it elsewhere.
    Rule,
    /// A ping over this part of the path is lost, too.
    Ping,
    /// The packet is gone or refused, but neither a rule nor a ping shows why.
    OutcomeOnly,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum StepResult {
    Ok,
    /// The step could not be tested, or its ping got no answer although the destination answers.
    Unclear,
    Failed(Loss),
}

/// The JSON document of a trace.
#[derive(Serialize)]
pub(super) struct TraceDocument<'a> {
    pub(super) answered: bool,
    pub(super) steps: &'a [TraceStep],
}

/// Returns the steps for the terminal. The result follows them, with advice if the packet is lost.
pub(super) fn text(steps: &[TraceStep], is_accepted: bool, screen: Option<Screen>) -> String {
    let mut table = Table::default();
    for step in steps {
        let result = match step.result {
            StepResult::Ok => "ok",
            StepResult::Unclear => "unclear",
            StepResult::Failed(_) => "FAILED",
        };
        let time = step.round_trip_us.map(milliseconds).unwrap_or_default();
        table.row([result, step.name, &step.text, &time].map(str::to_owned));
    }
    let result = if is_accepted {
        "The packet arrives, and the answer comes back.\n".to_owned()
    } else {
        loss_text(steps)
    };
    format!("{}\n{result}", lay_out_results(&table, screen))
}

/// Names the failed step with the most exact proof, and gives its advice.
fn loss_text(steps: &[TraceStep]) -> String {
    let losses = steps.iter().filter_map(|step| Some((step.name, step.loss()?)));
    let Some((name, loss)) = losses.min_by_key(|(_, loss)| loss.proof) else {
        return "The packet is lost or refused.\n".to_owned();
    };
    let advice = render::clean_lines(&loss.advice);
    format!("The packet is lost or refused at the step \"{name}\".\nnext: {advice}\n")
}

fn milliseconds(micros: u64) -> String {
    format!("{}.{} ms", micros / 1000, micros % 1000 / 100)
}
