//! Sends the query of `weave check` to each group of a [`CheckPlan`], and merges the reports of each node.
//!
//! A request to the agent blocks until its group has finished. So several threads ask one group each.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use weave_diagnose::check::schedule::longest_check;
use weave_os::sync::lock;
use weave_proto::PeerName;
use weave_proto::local::control::{Failure, FailureCode, PeerAnswer, PeerQuery};
use weave_proto::peer::Query;
use weave_proto::peer::check::CheckReport;

use super::plan::CheckPlan;
use super::summary::Answers;
use crate::client::{AgentClient, ClientError};
use crate::terminal::Terminal;

/// Time for messages between agents, in addition to that of the tests.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(7);

/// Lets the nodes of each group test the paths between them. Returns the answer of each node.
pub(super) fn ask_groups(
    agent: &AgentClient,
    plan: &CheckPlan,
    terminal: &mut Terminal<'_>,
) -> Result<Answers, ClientError> {
    let nodes = plan.node_count();
    let seconds = plan.duration().as_secs();
    let paths = if plan.is_sample { "a sample of the paths" } else { "the paths" };
    terminal.progress(&format!("testing {paths} between {nodes} nodes; this takes about {seconds} s"));

    let queue = &Mutex::new(VecDeque::from_iter(&plan.groups));
    let (sender, results) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..plan.parallel_groups() {
            let sender = sender.clone();
            scope.spawn(move || ask_queued_groups(agent, queue, &plan.chosen, &sender));
        }
        // The results end when the last thread has dropped its sender.
        drop(sender);

        let mut answers = Answers::new();
        for result in results {
            add_answer(&mut answers, result?, plan.chosen.len());
            terminal.progress(&format!("{} of {nodes} nodes have finished", answers.len()));
        }
        Ok(answers)
    })
}

/// Takes one group after the other from a queue that all threads share, and sends the answers to `results`.
fn ask_queued_groups(
    agent: &AgentClient,
    queue: &Mutex<VecDeque<&BTreeSet<PeerName>>>,
    chosen: &BTreeSet<PeerName>,
    results: &mpsc::Sender<Result<PeerAnswer, ClientError>>,
) {
    let send = |result| {
        // The receiver is gone only after an error, which ends the check.
        let _ = results.send(result);
    };
    // In the condition of the loop, the lock would be held while the group is asked.
    let next_group = || lock(queue).pop_front();
    while let Some(group) = next_group() {
        if let Err(error) = agent.ask(query(group, chosen), |answer| send(Ok(answer))) {
            // An empty queue stops all threads.
            lock(queue).clear();
            send(Err(error));
        }
    }
}

/// Records a node's answer for one group. If it has failed in any group, the first failure counts.
fn add_answer(answers: &mut Answers, answer: PeerAnswer, chosen_nodes: usize) {
    let PeerAnswer { peer, result } = answer;
    let answer = match (answers.remove(&peer), result.and_then(parse)) {
        (Some(Ok(earlier)), Ok(further)) => Ok(merged(earlier, further, chosen_nodes)),
        (Some(Err(failure)), _) | (_, Err(failure)) => Err(failure),
        (None, Ok(first)) => Ok(first),
    };
    answers.insert(peer, answer);
}

fn query(group: &BTreeSet<PeerName>, chosen: &BTreeSet<PeerName>) -> PeerQuery {
    let timeout = longest_check(group.len()) + ANSWER_TIMEOUT;
    PeerQuery {
        peers: group.iter().copied().collect(),
        query: Query::Check { peers: group.clone(), only: chosen.clone() },
        timeout: u32::try_from(timeout.as_secs()).unwrap_or(u32::MAX),
        // All nodes of a group run their tests at the same time.
        parallel: u32::MAX,
    }
}

/// Adds a node's report about a further group to its earlier one. Only the nodes that the operator has chosen
/// are in several groups, and `chosen_nodes` is their number.
fn merged(mut report: CheckReport, further: CheckReport, chosen_nodes: usize) -> CheckReport {
    // In each group, the node tests its paths to the other chosen nodes again. Count them only once.
    let repeated_paths = chosen_nodes.saturating_sub(1);
    report.tested = report.tested.saturating_add(further.tested.saturating_sub(repeated_paths));
    // A report does not say which of the repeated paths are encrypted or have IPv6. So these two sums are upper
    // bounds.
    report.encrypted = report.tested.min(report.encrypted.saturating_add(further.encrypted));
    report.ipv6 = report.tested.min(report.ipv6.saturating_add(further.ipv6));
    report.findings.extend(further.findings);
    report.limited.extend(further.limited);
    match (&mut report.firewall, further.firewall) {
        (Some(earlier), Some(later)) => earlier.drops.extend(later.drops),
        (Some(_), None) => {}
        (None, later) => report.firewall = later,
    }
    report
}

fn parse(answer: serde_json::Value) -> Result<CheckReport, Failure> {
    serde_json::from_value(answer).map_err(|error| Failure::new(FailureCode::Internal, error.to_string()))
}
