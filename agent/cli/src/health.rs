//! Asks the nodes for their own problems, and joins those that several nodes have.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::PeerName;
use weave_proto::local::control::{PeerAnswer, PeerQuery};
use weave_proto::local::status::{ProblemCategory, ProblemStatus, Severity, Status};
use weave_proto::text::abridged;
use weave_status::answers::health::{MAX_PARALLEL, NODE_TIMEOUT, NodeHealth, QUERY};
use weave_status::membership::may_read_other_nodes;
use weave_status::peers::{host_names, reachable_peers, unique_labels};
use weave_status::selection::MAX_ALL_PAIRS;

use crate::client::{AgentClient, ClientError};
use crate::error::CommandResult;
use crate::terminal::Terminal;

/// How long `weave status` waits for the other nodes, in seconds. It asks all of them at once.
const STATUS_TIMEOUT: u32 = 1;
/// The most nodes that `weave status` names.
const MAX_NAMED: usize = 5;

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
    let nodes =
        collect(agent, PeerQuery { peers, query: QUERY, timeout: NODE_TIMEOUT, parallel: MAX_PARALLEL })?;
    if nodes.values().any(NodeHealth::is_hidden) {
        terminal.print_notes(["only the admin node and the flow-readers see all problems of other nodes"]);
    }
    Ok(nodes)
}

fn collect(agent: &AgentClient, query: PeerQuery) -> Result<MeshHealth, ClientError> {
    let mut nodes = MeshHealth::new();
    agent.ask(query, |PeerAnswer { peer, result }| {
        nodes.insert(peer, NodeHealth::from_answer(result.map(serde_json::from_value)));
    })?;
    Ok(nodes)
}

/// What `weave status` has learnt about the other reachable nodes.
#[derive(Default)]
pub(crate) struct OtherNodes {
    pub(crate) health: MeshHealth,
    /// Says whose problems are unknown, and how to see them. `None` if all nodes have answered.
    pub(crate) gap: Option<String>,
}

impl OtherNodes {
    /// Asks the nodes, unless they would refuse or are too many. No failure is an error, because the status of
    /// this node must still be shown.
    pub(crate) fn ask(agent: &AgentClient, status: &Status) -> Self {
        let peers = Vec::from_iter(reachable_peers(status).into_iter().filter(|&peer| peer != status.name));
        let unknown = |reason: String| Self { health: MeshHealth::new(), gap: Some(reason) };
        if peers.is_empty() {
            return Self::default();
        }
        if !may_read_other_nodes(status) {
            return unknown("the status on the admin node includes their problems".to_owned());
        }
        if peers.len() > MAX_ALL_PAIRS {
            return unknown("`weave nodes` asks them for their problems".to_owned());
        }

        let query = PeerQuery { peers, query: QUERY, timeout: STATUS_TIMEOUT, parallel: u32::MAX };
        let health = match collect(agent, query) {
            Ok(health) => health,
            Err(error) => return unknown(format!("cannot ask them for their problems: {error}")),
        };
        let silent = node_list(status, &health, |node| node.problems().is_none());
        let gap = silent.map(|nodes| format!("the problems of {nodes} are unknown; `weave nodes` says why"));
        Self { health, gap }
    }

    /// Returns a warning that names the nodes with problems which this node's own status does not show.
    pub(crate) fn warning(&self, status: &Status) -> Option<ProblemStatus> {
        let is_new = |problem: &&ProblemStatus| {
            !status.problems.iter().any(|own| own.summary == problem.summary && own.detail == problem.detail)
        };
        let new_problems = |node: &NodeHealth| -> Vec<_> {
            node.problems()
                .unwrap_or_default()
                .iter()
                .filter(is_new)
                .map(|it| (it.severity, it.since))
                .collect()
        };
        let nodes = node_list(status, &self.health, |node| !new_problems(node).is_empty())?;
        let (worst, since) = self.health.values().flat_map(new_problems).min()?;
        Some(ProblemStatus {
            category: ProblemCategory::Warning,
            severity: Severity::Warning,
            since,
            summary: format!("other nodes report {}s", worst.name()),
            detail: Some(nodes),
            remedy: Some("`weave nodes` lists their problems".to_owned()),
        })
    }
}

/// Names the selected nodes. `None` if there are none.
fn node_list(
    status: &Status,
    nodes: &MeshHealth,
    is_selected: impl Fn(&NodeHealth) -> bool,
) -> Option<String> {
    let mut labels = unique_labels(host_names(status));
    labels.retain(|peer, _| nodes.get(peer).is_some_and(&is_selected));
    let sorted = BTreeSet::from_iter(labels.into_values());
    if sorted.is_empty() { None } else { Some(abridged(sorted, MAX_NAMED)) }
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
