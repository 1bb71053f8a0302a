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

/// A problem without its node and its time.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SharedProblem {
    pub severity: Severity,
    pub category: ProblemCategory,
    pub text: String,
    pub remedy: Option<String>,
}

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
        let reported = health.problems.iter().flatten().map(|it| SharedProblem {
            severity: it.severity,
            category: it.category,
            text: it
                .detail
                .as_ref()
                .map_or_else(|| it.summary.clone(), |detail| format!("{}: {detail}", it.summary)),
            remedy: it.remedy.clone(),
        });
        let silence = health.no_answer.iter().map(|reason| SharedProblem {
            severity: Severity::Warning,
            category: ProblemCategory::Other,
            text: format!("the agent has not sent its status: {reason}"),
            remedy: None,
        });
        for problem in reported.chain(silence) {
            groups.entry(problem).or_default().insert(peer);
        }
    }
    groups
}
