//! Says whether this node has applied the settings and policies of a member list, and lets new containers
//! wait for that.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use weave_proto::local::status::NodeStatus;
use weave_proto::peer::members::{MemberList, PolicyHash};
use weave_reporting::holds::{Hold, Holds};
use weave_settings::table::{Setting, Values};

use crate::StatusSnapshot;
use crate::problems::Problems;

/// How long a new container waits. It covers the comparison with a peer, and the delay of a restart in a
/// large mesh.
const HOLD_TIMEOUT: Duration = Duration::from_secs(20);

/// Whether a node works with the settings and policies of a list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Applied {
    Yes,
    /// The node waits for this reason.
    Pending(String),
    /// The operator must remove this cause.
    Failed(String),
}

/// Why new containers must still wait.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HoldError(String);

/// The parts of a list that a node must apply.
#[derive(Debug, PartialEq)]
struct AppliedParts {
    is_locked: bool,
    settings: Values,
    policies: Option<PolicyHash>,
}

impl From<&MemberList> for AppliedParts {
    fn from(list: &MemberList) -> Self {
        Self {
            is_locked: list.locked.value,
            settings: list.settings.value.clone(),
            policies: list.policies.value,
        }
    }
}

/// How far the agent has come with the parts of one list.
#[derive(Debug)]
struct Outcome {
    parts: AppliedParts,
    result: Applied,
}

/// The result for the last list. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct AppliedHandle {
    last: watch::Sender<Option<Outcome>>,
    holds: Holds,
}

impl AppliedHandle {
    pub fn new(holds: Holds) -> Self {
        Self { last: watch::Sender::default(), holds }
    }

    pub fn publish(&self, list: &MemberList, result: Applied) {
        self.last.send_replace(Some(Outcome { parts: list.into(), result }));
    }

    /// Holds new containers for `reason`, which makes the node not ready. `None` releases them.
    pub fn hold(&self, reason: Option<&str>) {
        self.holds.set_quietly(Hold::Settings, reason.map(str::to_owned));
    }

    /// Waits until containers may be attached. After a time limit, returns why they may not.
    pub async fn wait_for_release(&self) -> Result<(), HoldError> {
        if tokio::time::timeout(HOLD_TIMEOUT, self.holds.released()).await.is_ok() {
            return Ok(());
        }
        // The hold may have ended together with the time limit.
        self.holds.first_reason().map_or(Ok(()), |reason| Err(HoldError(reason)))
    }

    /// Returns how far the node is with a list. It has applied the list when the kernel has the settings, the
    /// policies and the routes.
    pub fn state(&self, list: &MemberList, status: &StatusSnapshot) -> Applied {
        if let Some(reason) = self.holds.reason(Hold::Settings) {
            return Applied::Pending(reason);
        }
        let result = match &*self.last.borrow() {
            Some(last) if last.parts == AppliedParts::from(list) => last.result.clone(),
            Some(_) | None => return Applied::Pending("the agent is applying it".to_owned()),
        };
        if result != Applied::Yes {
            return result;
        }

        let node = &status.node;
        if let Some(reason) = kernel_delay(node) {
            return Applied::Pending(reason.to_owned());
        }
        match weave_exit_routes::stored::read(list) {
            Ok(routes) if routes.iter().eq(node.routes.iter().map(|status| &status.route)) => {}
            Ok(_) => return Applied::Pending("the agent is applying the routes".to_owned()),
            Err(error) => return Applied::Failed(error.to_string()),
        }
        obstacle(&list.settings.value, &status.found).map_or(Applied::Yes, Applied::Failed)
    }
}

/// Returns a problem of this node that leaves one of the settings without its effect.
fn obstacle(settings: &Values, problems: &Problems) -> Option<String> {
    let mut relevant = settings.keys().filter_map(|name| Setting::named(name)?.obstacle);
    let problem = relevant.find_map(|kind| problems.iter().find(|problem| problem.kind == kind))?;
    Some(problem.sentences().join("; "))
}

/// Returns why the kernel lacks the desired state. `None` if it has it.
fn kernel_delay(node: &NodeStatus) -> Option<&str> {
    match node.problems.first() {
        Some(problem) => Some(problem),
        // The node has an MTU once it has been configured.
        None if node.mtu.is_none() => Some("the agent is starting"),
        None => None,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn revoked_node_attaches_no_container() {
        let holds = Holds::default();
        let applied = AppliedHandle::new(holds.clone());
        assert_eq!(applied.wait_for_release().await, Ok(()));
        holds.set(Hold::Admission, Some("revoked".to_owned()));
        assert_eq!(applied.wait_for_release().now_or_never(), None);
        holds.set(Hold::Admission, None);
        assert_eq!(applied.wait_for_release().now_or_never(), Some(Ok(())));
    }
}
