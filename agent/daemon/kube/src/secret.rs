//! The cluster secret in Kubernetes. The manifest creates an empty Secret, an agent fills it, and each node
//! has a copy.
//!
//! The agent reads the copy, so that it needs the API server only for its first start. Changes of the Secret
//! are written to the copy, which [`weave_links`] watches. The Secret's value has the format of
//! `--secret-file`, with one secret per line. So three edits replace the secret without an outage: add the
//! new one as a second line, swap the lines, delete the old one.
//!
//! After `kubectl delete` and `apply` of the manifest, the Secret is empty again. Then agents fill it from
//! their copies. An agent without a copy waits up to [`HOLDER_WAIT`] for them. After that it writes a random
//! secret, which all agents then use. A *holder* is another agent that probably has a copy, because its Node
//! shows that it is in a mesh.

use std::time::Duration;

use weave_manifests::mesh_secret::NAME;

use super::nodes::{self, Nodes};
use super::universe::some_of;

/// How long an agent without a copy waits until another one fills the Secret. Others may need several
/// attempts.
pub(super) const HOLDER_WAIT: Duration = Duration::from_secs(30);

/// Returns why a node without a copy must not fill the Secret yet. `waited` is the time since the Secret
/// was first found empty.
pub(super) fn reason_to_wait(nodes: &Nodes, own: &str, waited: Duration) -> Option<String> {
    let holders = nodes::in_a_universe(nodes, own);
    if holders.is_empty() || waited >= HOLDER_WAIT {
        return None;
    }
    Some(format!("waiting for the agent of {} to fill the Secret {NAME} again", some_of(&holders)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_without_a_copy_waits_a_limited_time_for_holders() {
        let holder = nodes::Node { universe: Some("00ff".to_owned()), ..nodes::Node::default() };
        let nodes = Nodes::from([("b".to_owned(), holder)]);
        assert!(reason_to_wait(&nodes, "a", Duration::ZERO).unwrap().contains('b'));
        assert_eq!(reason_to_wait(&nodes, "a", HOLDER_WAIT), None);
        assert_eq!(reason_to_wait(&nodes, "b", Duration::ZERO), None);
        assert_eq!(reason_to_wait(&Nodes::new(), "a", Duration::ZERO), None);
    }
}
