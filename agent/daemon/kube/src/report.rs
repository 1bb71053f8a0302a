//! Reports the state of this agent to Kubernetes: the condition `WeaveReady` of the Node, and Events.
//!
//! The condition shows the most important problem. When it changes, each new problem gets an Event, and so
//! does the end of the last one. `kubectl describe node` shows both.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams, Request};
use kube::{Client, Resource};
use tokio::time::{sleep, timeout};
use weave_reporting::notes::ProblemKind;
use weave_status::problems::Problems;

use super::Cluster;
use super::api::{self, ApiBackoff, ApiError};
use super::condition::{Condition, WEAVE_READY, truncate};
use super::context::AgentContext;
use super::nodes::Node;
use super::problems::{ReasonMessage, by_reason, ready_condition};
use super::watcher::ObjectCache;

/// Shorter problems are not reported: peers that restart are briefly unreachable.
const PROBLEM_DEBOUNCE: Duration = Duration::from_secs(3);
/// Maximum time to report the removal of this peer before the agent restarts.
const REMOVAL_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The field `type` of an Event.
#[derive(Debug, Clone, Copy)]
pub(super) enum EventType {
    Normal,
    Warning,
}

impl EventType {
    const fn name(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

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
            let is_needed = self.needs_report(&nodes.borrow_and_update(), &report, last.as_ref());
            if is_needed {
                // Report only a state that is still the same after the delay.
                sleep(PROBLEM_DEBOUNCE).await;
                let is_still_needed = self.needs_report(&nodes.borrow_and_update(), &report, last.as_ref());
                let is_unchanged =
                    is_still_needed && Report::new(&status.borrow_and_update().found) == report;
                if !is_unchanged {
                    continue;
                }

                let before = last.as_ref().map(|last| last.problems.as_slice()).unwrap_or_default();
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
                create_event(&self.client, &self.node, EventType::Warning, reason, message).await?;
            }
        }
        if problems.is_empty() && !before.is_empty() && condition.is_true {
            create_event(&self.client, &self.node, EventType::Normal, condition.reason, &condition.message)
                .await?;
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
        let reason = ProblemKind::NotInCluster.node_reason().unwrap_or_default();
        let condition = Condition { is_true: false, reason, message: message.to_owned() };
        self.set_weave_ready(&condition).await?;
        create_event(&self.client, &self.node, EventType::Warning, reason, message).await
    }

    /// Reports the removal of this peer in the log and, if the API server answers soon, in an Event.
    pub(super) async fn report_removal(&self, message: &str) {
        tracing::warn!("{message}");
        let reason = ProblemKind::Removed.node_reason().unwrap_or_default();
        let event = create_event(&self.client, &self.node, EventType::Warning, reason, message);
        // The restart must not depend on the API server, and the log has the message.
        match timeout(REMOVAL_REPORT_TIMEOUT, event).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "cannot report the removal of this peer"),
            Err(_elapsed) => tracing::debug!("the report of this peer's removal timed out"),
        }
    }
}

/// Creates an Event about this Node with the same fields as the kubelet's, so that they are shown together.
pub(super) async fn create_event(
    client: &Client,
    own: &str,
    event_type: EventType,
    reason: &str,
    message: &str,
) -> Result<(), ApiError> {
    let node = Some(own.to_owned());
    let now = Time(Timestamp::now());
    let event = Event {
        metadata: ObjectMeta { generate_name: Some(format!("{own}.")), ..ObjectMeta::default() },
        involved_object: ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Node".to_owned()),
            name: node.clone(),
            // The kubelet also writes the name here, and `kubectl describe node` searches for it.
            uid: node.clone(),
            ..ObjectReference::default()
        },
        type_: Some(event_type.name().to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(truncate(message)),
        source: Some(EventSource { component: Some("weave-net".to_owned()), host: node }),
        first_timestamp: Some(now.clone()),
        last_timestamp: Some(now),
        count: Some(1),
        ..Event::default()
    };

    // `Api::create` would compile a deserialiser for the answer, which is not read.
    let response = async {
        let body = serde_json::to_vec(&event).map_err(kube::Error::SerdeError)?;
        let events = Request::new(Event::url_path(&(), Some("default")));
        let request = events.create(&PostParams::default(), body).map_err(kube::Error::BuildRequest)?;
        client.request_text(request).await
    };
    api::request("create an Event", response).await.map(drop)
}
