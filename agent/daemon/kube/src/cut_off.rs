//! Finds out whether this node is cut off: its packets reach no other Node, or it is in the smaller part of a
//! partition.
//!
//! The problem is only a warning. The agent's pod stays ready, because the fault may be another node's.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::sleep;
use weave_proto::PeerName;
use weave_proto::ports::SLEEVE_PORT;
use weave_reporting::notes::ProblemKind;
use weave_status::problems::reached_peers;

use super::Cluster;
use super::context::AgentContext;
use super::episode::Episode;
use super::nodes::{KubeletState, Node, Nodes};

/// A shorter separation is not reported. Agents that restart find each other in less time.
const CUT_OFF_DELAY: Duration = Duration::from_secs(15);
/// Minimum time between two checks, each of which reads all Nodes.
const CUT_OFF_INTERVAL: Duration = Duration::from_secs(1);

impl Cluster {
    /// Raises [`ProblemKind::CutOff`] while this node is cut off.
    pub(super) async fn watch_cut_off(&self, context: &AgentContext) {
        let mut cache = self.nodes.clone();
        let mut status = context.status.clone();
        let text = format!(
            "the pods of this node do not reach those of most other Nodes: open UDP {}, {} and {SLEEVE_PORT} between the \
             nodes; `weave status connections` has the errors",
            status.borrow().router.port,
            context.conflist.paths.names.vxlan_port
        );
        let mut separation = Episode::default();
        loop {
            let reached = reached_peers(&status.borrow_and_update());
            let is_separated = cache
                .borrow_and_update()
                .objects
                .as_ref()
                .is_some_and(|nodes| is_cut_off(nodes, &self.node, &reached));
            let has_lasted = separation.update(is_separated, CUT_OFF_DELAY);
            context.notes.set(ProblemKind::CutOff, if has_lasted { Some(text.clone()) } else { None });

            sleep(CUT_OFF_INTERVAL).await;
            // No change announces the end of `CUT_OFF_DELAY`, so poll until then.
            if is_separated && !has_lasted {
                continue;
            }
            tokio::select! {
                changed = status.changed() => if changed.is_err() { return },
                changed = cache.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// Returns whether this node is alone or in a minority, among the Nodes that should answer.
fn is_cut_off(nodes: &Nodes, own: &str, reached: &BTreeSet<PeerName>) -> bool {
    let others = nodes.iter().filter(|(name, node)| *name != own && should_answer(node));
    let peers = Vec::from_iter(others.filter_map(|(_, node)| node.peer));
    let in_reach = peers.iter().filter(|peer| reached.contains(peer)).count();
    let out_of_reach = peers.len() - in_reach;
    let own_part = in_reach + 1;
    out_of_reach > own_part || (in_reach == 0 && out_of_reach > 0)
}

/// Returns whether the Node's conditions show a working agent, which this one should therefore reach.
///
/// A Node that reports being cut off counts too. Otherwise, its report would remove it from the other side's
/// count, and the warnings of both sides would flap.
fn should_answer(node: &Node) -> bool {
    node.is_weave_ready() || (node.kubelet != KubeletState::Silent && node.reports(ProblemKind::CutOff))
}

#[cfg(test)]
mod tests {
    use weave_status::samples::peer;

    use super::*;
    use crate::nodes::samples::cluster;

    #[test]
    fn only_lone_nodes_and_minorities_are_cut_off() {
        for (states, in_reach, expected) in [
            ("up", 0, false),
            ("up up", 0, true),
            ("up up up", 0, true),
            ("cut cut cut", 0, true),
            ("up up cut", 1, false),
            ("up up up up", 1, false),
            ("up up up up up", 1, true),
            ("up off failed", 0, false),
        ] {
            let reached = (1..=in_reach).map(peer).collect();
            assert_eq!(is_cut_off(&cluster(states), "0", &reached), expected, "{states}");
        }
    }
}
