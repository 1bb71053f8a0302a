//! Reads the problems of other nodes from their status, for `weave nodes`, `weave check` and the web page.

use serde::de::IgnoredAny;
use serde::ser::SerializeStruct;
use serde::{Deserialize, Serialize, Serializer};
use weave_proto::local::control::Failure;
use weave_proto::local::status::{NodeStatus, ProblemStatus, Status};
use weave_proto::peer::Query;
use weave_reporting::notes::ProblemKind;

use crate::problems::Problem;

/// The query whose answer has a node's problems.
pub const QUERY: Query = Query::Status { brief: true };
/// How long a node may take to answer, in seconds.
pub const NODE_TIMEOUT: u32 = 3;
/// The number of nodes that are asked at the same time.
pub const MAX_PARALLEL: u32 = 32;
/// Limits what one node can add to a report: its problems, and the characters of each text.
const MAX_PROBLEMS: usize = 16;
const MAX_TEXT_LENGTH: usize = 1000;
const MAX_VERSION_LENGTH: usize = 32;

/// What a node has said about itself.
#[derive(Debug, Clone, Default)]
pub enum NodeHealth {
    #[default]
    NotAsked,
    /// The node is reachable, but has not answered.
    Unanswered {
        reason: String,
    },
    /// The node has answered, but shows its problems only to other nodes.
    Hidden {
        version: String,
    },
    Answered {
        version: String,
        problems: Vec<ProblemStatus>,
    },
}

/// The released JSON of `weave nodes` has the same three fields in every state.
impl Serialize for NodeHealth {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let no_answer = if let Self::Unanswered { reason } = self { Some(reason) } else { None };
        let mut fields = serializer.serialize_struct("NodeHealth", 3)?;
        fields.serialize_field("version", &self.version())?;
        fields.serialize_field("problems", &self.problems())?;
        fields.serialize_field("no_answer", &no_answer)?;
        fields.end()
    }
}

/// The needed fields of a status of any version.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct HealthAnswer {
    version: String,
    started_at: u64,
    problems: Vec<ProblemStatus>,
    waiting_for: Vec<String>,
    /// Only the presence of a warning matters: see [`Self::is_restricted`].
    warnings: Vec<IgnoredAny>,
}

impl HealthAnswer {
    /// Returns whether the node has withheld its problems. It then sends a warning, which a [`brief`] status
    /// never has.
    const fn is_restricted(&self) -> bool {
        !self.warnings.is_empty()
    }
}

/// Returns the answer to [`QUERY`].
pub fn brief(status: &Status) -> Status {
    Status {
        version: status.version.clone(),
        started_at: status.started_at,
        problems: status.problems.clone(),
        waiting_for: status.waiting_for.clone(),
        node: NodeStatus {
            routes: status.node.routes.clone(),
            hidden: status.node.hidden,
            local_only: status.node.local_only,
            gateway_clients: status.node.gateway_clients.clone(),
            ..NodeStatus::default()
        },
        ..Status::starting(status.name, status.nickname.clone(), status.uid)
    }
}

impl NodeHealth {
    /// Converts the parsed answer to [`QUERY`], or the reason why there is none.
    pub fn from_answer(answer: Result<serde_json::Result<HealthAnswer>, Failure>) -> Self {
        match answer {
            Ok(Ok(answer)) => Self::answered(answer),
            Ok(Err(error)) => Self::unanswered(&error.to_string()),
            Err(failure) => Self::unanswered(&failure.message),
        }
    }

    fn unanswered(reason: &str) -> Self {
        Self::Unanswered { reason: one_line(reason, MAX_TEXT_LENGTH) }
    }

    fn answered(answer: HealthAnswer) -> Self {
        let is_restricted = answer.is_restricted();
        let HealthAnswer { version, started_at, mut problems, waiting_for, .. } = answer;

        // Even a restricted answer says why the node is not ready, so that is shown as its problem.
        if problems.is_empty() && !waiting_for.is_empty() {
            let problem = Problem::new(ProblemKind::Starting, "no pod can be attached");
            problems.push(problem.into_status(started_at, Some(waiting_for.join("; "))));
        }
        problems.truncate(MAX_PROBLEMS);
        for problem in &mut problems {
            sanitize(problem);
        }

        let version = one_line(&version, MAX_VERSION_LENGTH);
        if is_restricted && problems.is_empty() {
            Self::Hidden { version }
        } else {
            Self::Answered { version, problems }
        }
    }

    /// Returns the version of the node's agent, if it has answered.
    pub fn version(&self) -> Option<&str> {
        match self {
            Self::Hidden { version } | Self::Answered { version, .. } => Some(version),
            Self::NotAsked | Self::Unanswered { .. } => None,
        }
    }

    /// Returns the node's problems, if it has shown them.
    pub fn problems(&self) -> Option<&[ProblemStatus]> {
        match self {
            Self::Answered { problems, .. } => Some(problems),
            Self::NotAsked | Self::Unanswered { .. } | Self::Hidden { .. } => None,
        }
    }

    /// Returns whether the node has answered without its problems.
    pub const fn is_hidden(&self) -> bool {
        matches!(self, Self::Hidden { .. })
    }
}

/// Makes the texts of another node's problem safe to print.
fn sanitize(problem: &mut ProblemStatus) {
    problem.summary = one_line(&problem.summary, MAX_TEXT_LENGTH);
    for text in [&mut problem.detail, &mut problem.remedy].into_iter().flatten() {
        *text = one_line(text, MAX_TEXT_LENGTH);
    }
}

/// Shortens a text, and replaces its control characters by spaces.
fn one_line(text: &str, max_length: usize) -> String {
    text.chars().take(max_length).map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::sample;

    fn is_hidden(status: &Status) -> bool {
        let answer = serde_json::from_value(serde_json::to_value(status).unwrap());
        NodeHealth::from_answer(Ok(answer)).is_hidden()
    }

    #[test]
    fn only_a_restricted_status_counts_as_hidden() {
        let whole = Status { problems: Vec::new(), warnings: vec!["any text".to_owned()], ..sample() };
        assert!(!is_hidden(&brief(&whole)));
        assert!(is_hidden(&Status { warnings: whole.warnings.clone(), ..brief(&whole) }));
    }
}
