//! Reports the state of this agent to Kubernetes: the condition `WeaveReady` of the Node, and Events.
//!
//! The condition shows the most important problem. When it changes, each new problem gets an Event, and so
//! does the end of the last one. `kubectl describe node` shows both.

use std::time::Duration;

use tokio::time::sleep;
use weave_reporting::notes::ProblemKind;
use weave_status::problems::Problems;

use super::Cluster;
use super::api::{ApiBackoff, ApiError};
use super::condition::{Condition, WEAVE_READY};
use super::context::AgentContext;
use super::events::{EventType, NodeEvent};
use super::nodes::Node;
use super::problems::{ReasonMessage, by_reason, ready_condition};
use super::watcher::ObjectCache;

/// Shorter problems are not reported: peers that restart are briefly unreachable.
const PROBLEM_DEBOUNCE: Duration = Duration::from_secs(3);

/// What the Node shows about the agent.
#[derive(PartialEq)]
struct Report {
    condition: Condition,
    problems: Vec<ReasonMessage>,
}

impl Report {
    fn new(problems: &Problems) -> Self {
        Self { condition: ready_condition(problems), problems: by_reason(problems) }
    }
}

impl Cluster {
    /// Keeps the condition `WeaveReady` correct, and writes Events when it changes.
    pub(super) async fn report(&self, context: &AgentContext) {
        let mut status = context.status.clone();
        let mut nodes = self.nodes.clone();
        let mut backoff = ApiBackoff::default();
        let mut last: Option<Report> = None;
        loop {
            let report = Report::new(&status.borrow_and_update().found);
            if self.needs_report(&nodes.borrow_and_update(), &report, last.as_ref()) {
                // Report only a state that is still the same after the delay.
                sleep(PROBLEM_DEBOUNCE).await;
                if !self.needs_report(&nodes.borrow_and_update(), &report, last.as_ref()) {
                    continue;
                }
                if Report::new(&status.borrow_and_update().found) != report {
                    continue;
                }

                let before = match &last {
                    Some(last) => last.problems.as_slice(),
                    None => &[],
                };
                if let Err(error) = self.report_change(&report, before).await {
                    tracing::debug!(%error, "cannot report the state of the Node");
                    sleep(error.retry_delay(&mut backoff)).await;
                    continue;
                }
                last = Some(report);
            }

            tokio::select! {
                changed = status.changed() => if changed.is_err() { return },
                changed = nodes.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Returns true if the condition differs from the `last` one reported, or from that of the Node. Another
    /// program may have changed it there, or created the Node again.
    fn needs_report(&self, nodes: &ObjectCache<Node>, report: &Report, last: Option<&Report>) -> bool {
        let condition = &report.condition;
        if last.is_none_or(|last| last.condition != *condition) {
            return true;
        }
        let Some(node) = self.own_node(nodes) else { return false };
        let Some(shown) = &node.weave_ready else { return true };
        shown.is_true != condition.is_true || shown.reason != condition.reason
    }

    /// Sets the condition, and writes the Events for what has changed since the problems `before`.
    async fn report_change(&self, report: &Report, before: &[ReasonMessage]) -> Result<(), ApiError> {
        let Report { condition, problems } = report;
        self.set_weave_ready(condition).await?;

        for ReasonMessage { reason, message } in problems {
            if before.iter().all(|old| old.reason != *reason) {
                let event = NodeEvent { event_type: EventType::Warning, reason, message };
                event.create(&self.client, &self.node).await?;
            }
        }
        if problems.is_empty() && !before.is_empty() && condition.is_true {
            let Condition { reason, message, .. } = condition;
            let event = NodeEvent { event_type: EventType::Normal, reason, message };
            event.create(&self.client, &self.node).await?;
        }
        Ok(())
    }

    async fn set_weave_ready(&self, condition: &Condition) -> Result<(), ApiError> {
        let current = self.own_node(&self.nodes.borrow()).and_then(|node| node.weave_ready.clone());
        let was_true = current.map(|ready| ready.is_true);
        self.patch_node(&condition.patch(WEAVE_READY, was_true)).await
    }

    /// Reports what an agent waits for that has not joined the cluster yet.
    pub(super) async fn report_waiting(&self, message: &str) -> Result<(), ApiError> {
        // This kind always has a reason.
        let reason = ProblemKind::NotInCluster.node_reason().unwrap_or_default();
        let condition = Condition { is_true: false, reason, message: message.to_owned() };
        self.set_weave_ready(&condition).await?;
        NodeEvent { event_type: EventType::Warning, reason, message }.create(&self.client, &self.node).await
    }
}
