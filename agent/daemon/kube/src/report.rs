//! Reports the state of this agent to Kubernetes: the condition `WeaveReady` of the Node, and Events.
//!
//! An Event is written when a problem begins, and when the last problem has ended. `kubectl describe node` shows both.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams, Request};
use kube::{Client, Resource};
use tokio::time::{sleep, timeout};
use weave_reporting::notes::ProblemKind;

use super::Cluster;
use super::api::{self, ApiBackoff, ApiError};
use super::condition::{Condition, WEAVE_READY, truncate};
use super::context::AgentContext;
use super::nodes::WeaveReady;
use super::problems::{ReasonMessage, by_reason, ready_condition};

/// Shorter problems are not reported: peers that restart are briefly unreachable.
const PROBLEM_DEBOUNCE: Duration = Duration::from_secs(3);
/// Maximum time to report the removal of this peer before the agent restarts.
const REMOVAL_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

impl Cluster {
    /// Keeps the condition `WeaveReady` correct, and writes Events when problems begin and end.
    pub(super) async fn report(&self, context: &AgentContext) {
        let mut status = context.status.clone();
        let mut nodes = self.nodes.clone();
        let mut backoff = ApiBackoff::default();
        let mut last_reported = None;
        let mut last_problems = Vec::new();
        loop {
            let mut current = || {
                let status = status.borrow_and_update();
                (ready_condition(&status.found), by_reason(&status.found))
            };
            let (condition, problems) = current();
            let mut needs_report = || {
                // Another program may have changed the condition, or created the Node again.
                let expected =
                    Some(WeaveReady { is_true: condition.is_true, reason: condition.reason.to_owned() });
                let node_differs =
                    self.own_node(&nodes.borrow_and_update()).is_some_and(|it| it.weave_ready != expected);
                node_differs || last_reported.as_ref() != Some(&condition)
            };
            if needs_report() {
                // Report only a state that is still the same after the delay.
                sleep(PROBLEM_DEBOUNCE).await;
                if !needs_report() || current() != (condition.clone(), problems.clone()) {
                    continue;
                }
                if let Err(error) = self.report_change(&condition, &last_problems, &problems).await {
                    tracing::debug!(%error, "cannot report the state of the Node");
                    sleep(error.retry_delay(&mut backoff)).await;
                    continue;
                }
                last_reported = Some(condition);
                last_problems = problems;
            }
            tokio::select! {
                changed = status.changed() => if changed.is_err() { return },
                changed = nodes.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn report_change(
        &self,
        condition: &Condition,
        before: &[ReasonMessage],
        problems: &[ReasonMessage],
    ) -> Result<(), ApiError> {
        self.set_weave_ready(condition).await?;
        for (reason, message) in
            problems.iter().filter(|(reason, _)| before.iter().all(|(old, _)| old != reason))
        {
            create_event(&self.client, &self.node, "Warning", reason, message).await?;
        }
        if problems.is_empty() && !before.is_empty() && condition.is_true {
            create_event(&self.client, &self.node, "Normal", condition.reason, &condition.message).await?;
        }
        Ok(())
    }

    async fn set_weave_ready(&self, condition: &Condition) -> Result<(), ApiError> {
        let current = self.own_node(&self.nodes.borrow()).and_then(|node| node.weave_ready.clone());
        let was_true = current.map(|ready| ready.is_true);
        self.patch_node(&condition.patch(WEAVE_READY, was_true)).await
    }

    /// Reports what an agent waits for that has not joined the cluster yet.
    pub(super) async fn report_waiting(&self, reason: &str) -> Result<(), ApiError> {
        let problem = ProblemKind::NotInCluster.node_reason().unwrap_or_default();
        let condition = Condition { is_true: false, reason: problem, message: reason.to_owned() };
        self.set_weave_ready(&condition).await?;
        create_event(&self.client, &self.node, "Warning", problem, reason).await
    }

    /// Reports the removal of this peer in the log and, if the API server answers soon, in an Event.
    pub(super) async fn report_removal(&self, message: &str) {
        tracing::warn!("{message}");
        let event = create_event(
            &self.client,
            &self.node,
            "Warning",
            ProblemKind::Removed.node_reason().unwrap_or_default(),
            message,
        );
        let _ = timeout(REMOVAL_REPORT_TIMEOUT, event).await;
    }
}

/// Creates an Event about this Node with the same fields as the kubelet's, so that they are shown together.
pub(super) async fn create_event(
    client: &Client,
    own: &str,
    kind: &str,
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
            uid: node.clone(),
            ..ObjectReference::default()
        },
        type_: Some(kind.to_owned()),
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
