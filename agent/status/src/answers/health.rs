//! Reads the problems of other nodes from their status, for `weave nodes`, `weave check` and the web page.

use serde::{Deserialize, Serialize};
use weave_proto::local::control::Failure;
use weave_proto::local::status::{ProblemStatus, Status};
use weave_proto::peer::Query;
use weave_reporting::notes::ProblemKind;

use crate::problems::Problem;

pub const QUERY: Query = Query::Status { brief: true };
/// How long a node may take to answer, in seconds.
pub const NODE_TIMEOUT: u32 = 3;
/// The number of nodes that are asked at the same time.
pub const MAX_PARALLEL: u32 = 32;
/// How the only warning begins if the asking node may not read the problems. Released agents send this text.
pub const ONLY_PATHS: &str = "this status has only the paths to other nodes";
/// Limits what one node can add to a report: its problems, and the characters of each text.
const MAX_PROBLEMS: usize = 16;
const MAX_TEXT_LENGTH: usize = 1000;
const MAX_VERSION_LENGTH: usize = 32;

/// What a node has said about itself.
#[derive(Debug, Clone, Default, Serialize)]
pub struct NodeHealth {
    pub version: Option<String>,
    /// `None` if the node has not answered, or shows its problems only to other nodes.
    pub problems: Option<Vec<ProblemStatus>>,
    /// Why a reachable node has not answered.
    pub no_answer: Option<String>,
}

/// The needed fields of a status of any version.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct HealthAnswer {
    version: String,
    started_at: u64,
    problems: Vec<ProblemStatus>,
    waiting_for: Vec<String>,
    warnings: Vec<String>,
}

/// Returns the answer to [`QUERY`].
pub fn brief(status: &Status) -> Status {
    Status {
        version: status.version.clone(),
        started_at: status.started_at,
        problems: status.problems.clone(),
        waiting_for: status.waiting_for.clone(),
        ..Status::starting(status.name, status.nickname.clone(), status.uid)
    }
}

impl NodeHealth {
    pub fn from_answer(answer: Result<serde_json::Result<HealthAnswer>, Failure>) -> Self {
        let answer = answer.map_err(|it| it.message).and_then(|parsed| parsed.map_err(|it| it.to_string()));
        let HealthAnswer { version, started_at, mut problems, waiting_for, warnings } = match answer {
            Ok(answer) => answer,
            Err(reason) => {
                return Self { no_answer: Some(one_line(&reason, MAX_TEXT_LENGTH)), ..Self::default() };
            }
        };
        // Every member may read why a node is not ready.
        if problems.is_empty() && !waiting_for.is_empty() {
            let problem = Problem::new(ProblemKind::Starting, "no pod can be attached");
            problems.push(problem.into_status(started_at, Some(waiting_for.join("; "))));
        }
        problems.truncate(MAX_PROBLEMS);
        for ProblemStatus { summary, detail, remedy, .. } in &mut problems {
            for text in [summary].into_iter().chain(detail).chain(remedy) {
                *text = one_line(text, MAX_TEXT_LENGTH);
            }
        }
        let is_hidden = problems.is_empty() && warnings.iter().any(|text| text.starts_with(ONLY_PATHS));
        let version = Some(one_line(&version, MAX_VERSION_LENGTH));
        Self { version, problems: (!is_hidden).then_some(problems), no_answer: None }
    }

    /// Returns whether the node has answered without its problems.
    pub const fn is_hidden(&self) -> bool {
        self.version.is_some() && self.problems.is_none()
    }
}

fn one_line(text: &str, max_length: usize) -> String {
    text.chars().take(max_length).map(|it| if it.is_control() { ' ' } else { it }).collect()
}
