//! Keeps new pods off a broken node, with the condition `NetworkUnavailable`. Kubernetes turns it into a taint that evicts no pod.
//!
//! An agent *closes* only its own Node, and only if the cluster can spare it. It first sets `WeaveReady` to false, and then counts
//! the Nodes on which that is still true. So agents that fail together see each other, and at most half of them close their Nodes.

use std::path::Path;

use tokio::time::sleep;
use weave_base::notes::ProblemKind;
use weave_cni_server::conflist;
use weave_proto::Names;
use weave_status::problems::Problems;

use super::api::ApiBackoff;
use super::condition::{Condition, NETWORK_UNAVAILABLE, WEAVE_IS_DOWN};
use super::context::AgentContext;
use super::nodes::{Network, Nodes};
use super::{Cluster, PATCH_INTERVAL};

/// How many other Nodes must be ready before a cut-off node closes its own. Of only two nodes, either could be the broken one.
const MIN_READY_NODES: usize = 2;

impl Cluster {
    /// Keeps the condition `NetworkUnavailable` correct. A cloud provider may set it after the agent's start.
    pub(super) async fn sync_network_unavailable(&self, context: &AgentContext) {
        let mut cache = self.nodes.clone();
        let mut status = context.status.clone();
        let mut backoff = ApiBackoff::default();
        let uses_weave = || runtime_uses_weave(context.conflist.paths.names, &context.cni_conf_dir);
        loop {
            let health = Health::from(&status.borrow_and_update().found);
            let change = cache
                .borrow_and_update()
                .current()
                .and_then(|nodes| next_condition(nodes, &self.node, health, uses_weave));
            let Some(condition) = change else {
                tokio::select! {
                    changed = status.changed() => if changed.is_err() { return },
                    changed = cache.changed() => if changed.is_err() { return },
                }
                continue;
            };
            match self.patch_node(&condition.patch(NETWORK_UNAVAILABLE, None)).await {
                Ok(()) => sleep(PATCH_INTERVAL).await,
                Err(error) => {
                    tracing::debug!(%error, "cannot change the condition NetworkUnavailable");
                    sleep(error.retry_delay(&mut backoff)).await;
                }
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Health {
    Ready,
    NotReady,
    CutOff,
}

impl From<&Problems> for Health {
    fn from(problems: &Problems) -> Self {
        if problems.iter().any(|problem| problem.kind == ProblemKind::CutOff) {
            return Self::CutOff;
        }
        // Only a new pod can show that pods no longer fail.
        let is_blocked = problems.blocking().any(|problem| problem.kind != ProblemKind::FailingPods);
        if is_blocked { Self::NotReady } else { Self::Ready }
    }
}

/// Returns the new condition `NetworkUnavailable` for the Node of a running agent. `None` if the Node is correct.
fn next_condition(
    nodes: &Nodes,
    own: &str,
    health: Health,
    uses_weave: impl Fn() -> bool,
) -> Option<Condition> {
    let node = nodes.get(own)?;
    let may_close = || can_spare(nodes, own) && uses_weave();
    match (node.network, health) {
        (Network::Available, Health::CutOff) => {
            let ready_nodes = nodes.values().filter(|node| node.is_weave_ready()).count();
            let closes = !node.is_weave_ready() && ready_nodes >= MIN_READY_NODES && may_close();
            closes.then(closed)
        }
        (Network::Closed, Health::CutOff | Health::NotReady) => (!may_close()).then(available),
        (Network::Closed | Network::Unconfirmed, Health::Ready) | (Network::Unconfirmed, Health::CutOff) => {
            Some(available())
        }
        (Network::Available, Health::Ready)
        | (Network::Available | Network::Unconfirmed, Health::NotReady) => None,
    }
}

/// Returns whether at least half of the Nodes for ordinary pods work without this one.
pub(super) fn can_spare(nodes: &Nodes, own: &str) -> bool {
    let mut ready = 0;
    let mut broken = 1;
    for (name, node) in nodes {
        if name == own || node.is_reserved || node.is_silent || node.weave_ready.is_none() {
            continue;
        }
        if node.is_weave_ready() {
            ready += 1;
        } else {
            broken += 1;
        }
    }
    ready >= broken
}

/// Returns whether new pods of this node get weave. During a migration, they may get another network.
pub(super) fn runtime_uses_weave(names: &Names, conf_dir: &Path) -> bool {
    conflist::uses_shim(names, &conflist::path(names, conf_dir))
        && conflist::hidden_by(names, conf_dir).is_none()
}

pub(super) fn closed() -> Condition {
    let message = "new pods go to other Nodes; the condition WeaveReady has the cause".to_owned();
    Condition { is_true: true, reason: WEAVE_IS_DOWN, message }
}

/// The reason and the message are Weave Net's.
pub(super) fn available() -> Condition {
    Condition { is_true: false, reason: "WeaveIsUp", message: "Weave pod has set this".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nodes::samples::cluster;

    /// Returns whether the first Node gets closed or opened.
    fn closes(states: &str, network: Network, health: Health) -> Option<bool> {
        let mut nodes = cluster(states);
        nodes.get_mut("0")?.network = network;
        next_condition(&nodes, "0", health, || true).map(|condition| condition.is_true)
    }

    #[test]
    fn cut_off_node_closes_only_if_half_of_the_workers_remain() {
        for states in ["cut up up", "cut up control", "cut cut up up", "cut up up off off off"] {
            assert_eq!(closes(states, Network::Available, Health::CutOff), Some(true), "{states}");
        }
        for states in [
            "cut",
            "cut up",
            "cut control control control",
            "cut cut failed up up",
            "cut off off",
            "up up up",
        ] {
            assert_eq!(closes(states, Network::Available, Health::CutOff), None, "{states}");
        }
    }

    #[test]
    fn closed_node_opens_when_it_works_or_is_needed() {
        assert_eq!(closes("cut up up", Network::Closed, Health::CutOff), None);
        assert_eq!(closes("failed up up", Network::Closed, Health::NotReady), None);
        assert_eq!(closes("cut up up", Network::Closed, Health::Ready), Some(false));
        assert_eq!(closes("cut cut cut", Network::Closed, Health::CutOff), Some(false));
        assert_eq!(closes("failed", Network::Closed, Health::NotReady), Some(false));
    }

    #[test]
    fn node_whose_pods_get_another_network_stays_open() {
        assert_eq!(next_condition(&cluster("cut up up"), "0", Health::CutOff, || false), None);
    }
}
