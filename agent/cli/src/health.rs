//! Asks the nodes for their own problems, and joins those that several nodes have.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::PeerName;
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::status::{ProblemCategory, Severity};
use weave_status::answers::health::{MAX_PARALLEL, NODE_TIMEOUT, NodeHealth, QUERY};

use crate::client::AgentClient;
use crate::error::CommandResult;
use crate::terminal::Terminal;

pub(crate) type MeshHealth = BTreeMap<PeerName, NodeHealth>;

/// A problem without its node and its time. The severity is the first field, so errors sort before warnings.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SharedProblem {
    pub severity: Severity,
    pub category: ProblemCategory,
    pub text: String,
    pub remedy: Option<String>,
}

/// Asks the peers for their problems. Prints a note if one of them withholds some from this node.
pub(crate) fn ask(
    agent: &AgentClient,
    peers: Vec<PeerName>,
    terminal: &mut Terminal<'_>,
) -> CommandResult<MeshHealth> {
    let mut nodes = MeshHealth::new();
    let query = PeerQuery { peers, query: QUERY, timeout: NODE_TIMEOUT, parallel: MAX_PARALLEL };
    agent.ask(query, |PeerAnswer { peer, result }| {
        nodes.insert(peer, NodeHealth::from_answer(result.map(serde_json::from_value)));
    })?;
    if nodes.values().any(NodeHealth::is_hidden) {
        terminal.print_notes(["only the admin node and the flow-readers see all problems of other nodes"]);
    }
    Ok(nodes)
}

/// Returns the nodes that have each problem, the worst first. A missing answer is a warning.
pub(crate) fn by_problem(nodes: &MeshHealth) -> BTreeMap<SharedProblem, BTreeSet<PeerName>> {
    let mut groups: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for (&peer, health) in nodes {
        for problem in problems_of(health) {
            groups.entry(problem).or_default().insert(peer);
        }
    }
    groups
}

fn problems_of(health: &NodeHealth) -> Vec<SharedProblem> {
    let mut problems = Vec::new();
    for problem in health.problems().unwrap_or_default() {
        let text = match &problem.detail {
            Some(detail) => format!("{}: {detail}", problem.summary),
            None => problem.summary.clone(),
        };
        problems.push(SharedProblem {
            severity: problem.severity,
            category: problem.category,
            text,
            remedy: problem.remedy.clone(),
        });
    }
    if let NodeHealth::Unanswered { reason } = health {
        problems.push(SharedProblem {
            severity: Severity::Warning,
            category: ProblemCategory::Other,
            text: format!("the agent has not sent its status: {reason}"),
            remedy: None,
        });
    }
    problems
}
