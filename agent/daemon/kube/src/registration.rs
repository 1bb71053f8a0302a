//! Registers this peer at its Node: writes the annotations that [`super::nodes`] reads.

use std::net::IpAddr;

use serde_json::{Value, json};
use tokio::time::sleep;
use weave_policy::OVERLAY_ANNOTATION as OVERLAY;
use weave_proto::PeerKey;
use weave_proto::local::status::Status;
use weave_state_files::identity::name_of;

use super::api::ApiBackoff;
use super::context::AgentContext;
use super::nodes::{self, ENCRYPT, KEY, Node, PEER, UNIVERSE};
use super::{Cluster, PATCH_INTERVAL};

impl Cluster {
    /// Keeps the annotations of this Node correct: the peer, its key, its universe if it is a member, its
    /// address in the pod network, and whether it encrypts.
    pub(super) async fn sync_registration(&self, context: &AgentContext) {
        // This comes before any write. Otherwise the check would find the agent's own annotations, and always
        // pass.
        self.suspend_unless_registered(context).await;
        let mut cache = self.nodes.clone();
        let mut status = context.status.clone();
        let mut membership = context.membership.subscribe();
        let mut backoff = ApiBackoff::default();
        loop {
            let known = StatusParts::from_status(&status.borrow_and_update());
            let is_member = membership.borrow_and_update().is_confirmed();
            let universe = if is_member { known.universe.as_deref() } else { None };

            let patch = self.own_node(&cache.borrow_and_update()).and_then(|node| {
                // Until the agent has its address, that of its last run stays.
                let overlay = known.address.or(node.overlay);
                Registration { key: self.key, universe, overlay, encrypts: self.encrypts }.patch_for(node)
            });
            if let Some(patch) = patch {
                if let Err(error) = self.patch_node(&patch).await {
                    tracing::debug!(%error, "cannot register this peer at its Node");
                    sleep(error.retry_delay(&mut backoff)).await;
                    continue;
                }
                sleep(PATCH_INTERVAL).await;
            }

            tokio::select! {
                changed = cache.changed() => if changed.is_err() { return },
                changed = membership.changed() => if changed.is_err() { return },
                changed = status.wait_for(|status| StatusParts::from_status(status) != known) => {
                    if changed.is_err() { return }
                }
            }
        }
    }
}

/// The annotations that the own Node must have. `None` stands for an annotation that it must not have.
pub(super) struct Registration<'a> {
    /// The peer's key, from which its name follows.
    pub(super) key: PeerKey,
    pub(super) universe: Option<&'a str>,
    /// The Node's address in the pod network.
    pub(super) overlay: Option<IpAddr>,
    pub(super) encrypts: bool,
}

impl Registration<'_> {
    /// Returns the patch that gives a Node these annotations. `None` if it has them.
    pub(super) fn patch_for(&self, node: &Node) -> Option<Value> {
        let Self { key, universe, overlay, encrypts } = *self;
        let name = name_of(&key);
        let is_correct = node.peer == Some(name)
            && node.key == Some(key)
            && node.universe.as_deref() == universe
            && node.overlay == overlay
            && node.encrypts == encrypts;
        if is_correct {
            return None;
        }

        let annotations = json!({
            PEER: name.to_string(), KEY: nodes::key_text(key), UNIVERSE: universe, OVERLAY: overlay,
            ENCRYPT: encrypts.then_some("true"),
        });
        Some(json!({ "metadata": { "annotations": annotations } }))
    }
}

/// The parts of the agent's status that the annotations depend on.
#[derive(PartialEq, Eq)]
struct StatusParts {
    universe: Option<String>,
    /// The node's address in the pod network.
    address: Option<IpAddr>,
}

impl StatusParts {
    fn from_status(status: &Status) -> Self {
        let universe = status.ipam.as_ref().and_then(|ipam| ipam.universe);
        Self { universe: universe.map(nodes::universe_name), address: status.node.address }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registration_is_written_until_correct_and_removes_a_former_universe() {
        let key = PeerKey([0x0a; 32]);
        let mut desired = Registration { key, universe: None, overlay: None, encrypts: false };
        let mut found = Node::default();
        let patch = desired.patch_for(&found).unwrap();
        assert_eq!(patch["metadata"]["annotations"][PEER], name_of(&key).to_string());
        assert_eq!(patch["metadata"]["annotations"][KEY], "0a".repeat(32));
        assert!(patch["metadata"]["annotations"][UNIVERSE].is_null());
        found.peer = Some(name_of(&key));
        assert!(desired.patch_for(&found).is_some(), "the key is missing");
        found.key = Some(key);
        assert_eq!(desired.patch_for(&found), None);

        desired.overlay = "10.32.0.1".parse().ok();
        assert_eq!(desired.patch_for(&found).unwrap()["metadata"]["annotations"][OVERLAY], "10.32.0.1");
        found.overlay = desired.overlay;
        assert_eq!(desired.patch_for(&found), None);

        desired.universe = Some("00ff");
        assert!(desired.patch_for(&found).is_some());
        found.universe = Some("00ff".to_owned());
        assert_eq!(desired.patch_for(&found), None);
        desired.universe = None;
        assert!(desired.patch_for(&found).is_some());
    }
}
