//! Lets policies select nodes as if they were the pods of the reserved namespace [`NODES_NAMESPACE`].
//!
//! The standard kinds of policies have no other way to select nodes for ingress. No real namespace has a dot
//! in its name. So an older agent or another network plugin selects nothing by such a rule.
//!
//! A joining node chooses its own host name, so it could claim one that a policy allows. In a *locked* mesh,
//! an admin key signs the policies. There, `weave policy apply` *binds* each host name in them to one node,
//! and the signature covers these bindings.

use std::collections::BTreeSet;

use crate::labels::Labels;
use crate::model::{Action, ClusterState, NAMESPACE_NAME, Node, Peer, Policy};
use crate::selector::{Operator, Selector};

/// The namespace whose pods stand for the nodes.
pub const NODES_NAMESPACE: &str = "weave.nodes";
/// The label with a node's host name.
pub const HOST_NAME_LABEL: &str = "kubernetes.io/hostname";
/// The label with a node's peer name, with dashes in place of the colons. Nodes of Kubernetes lack it.
pub const PEER_LABEL: &str = "works.weave.peer";

/// The Namespace that has the bindings as its labels, which older agents accept. A key is a value of
/// [`PEER_LABEL`], and its value a host name.
pub const BINDINGS_NAMESPACE: &str = "weave-node-names";

/// How the versions begin that enforce policies, but know no labels of nodes.
const RELEASES_WITHOUT_NODE_LABELS: [&str; 3] = ["0.2.", "0.3.", "0.4."];

/// Which host names the nodes have in policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeNaming {
    /// Those that they advertise.
    Advertised,
    /// Only those of [`BINDINGS_NAMESPACE`].
    Bound,
}

/// How an agent before 0.5.0, which knows no labels of nodes, departs from a policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OlderAgentEffect {
    /// It denies connections that the policy allows.
    AdmitsLess,
    /// It allows connections that the policy denies.
    AdmitsMore,
}

impl OlderAgentEffect {
    /// Returns the effect on a rule that selects nodes. `None` if the selector looks at no label.
    fn of_rule(action: Action, nodes: &Selector) -> Option<Self> {
        if nodes.0.is_empty() {
            return None;
        }

        // To an older agent, every node looks like one without labels. So the rule matches all nodes or none.
        let matches_all = Node::default().is_selected_by(nodes);
        let admits_more = match action {
            Action::Accept => matches_all,
            Action::Deny | Action::Pass => !matches_all,
        };
        Some(if admits_more { Self::AdmitsMore } else { Self::AdmitsLess })
    }
}

/// Returns whether an agent of this version enforces policies without the labels of nodes.
pub fn ignores_node_labels(version: &str) -> bool {
    RELEASES_WITHOUT_NODE_LABELS.iter().any(|release| version.starts_with(release))
}

impl ClusterState {
    /// Replaces the labels of the nodes of a mesh without Kubernetes.
    pub fn label_nodes(&mut self, naming: NodeNaming) {
        let bindings = self.namespaces.get(BINDINGS_NAMESPACE);
        for node in self.nodes.values_mut() {
            // The node's name has the form of a MAC address, and Kubernetes allows no colon in a label.
            let peer = node.name.replace(':', "-");
            let host_name = match naming {
                NodeNaming::Advertised => node.nickname.as_deref(),
                NodeNaming::Bound => bindings.and_then(|bindings| bindings.get(&peer)),
            };
            node.labels = Labels::from([(PEER_LABEL, &peer)]);
            if let Some(name) = host_name {
                node.labels.insert(HOST_NAME_LABEL, name);
            }
        }
    }
}

impl Policy {
    /// Returns how agents before 0.5.0 depart from this policy. `None` if no rule selects nodes by labels. If
    /// the rules have both effects, the unsafe [`OlderAgentEffect::AdmitsMore`] counts.
    pub fn older_agent_effect(&self) -> Option<OlderAgentEffect> {
        let mut effect = None;
        for rule in self.ingress.iter().chain(&self.egress).flatten() {
            for peer in rule.peers.iter().flatten() {
                let Peer::Nodes(selector) = peer else { continue };
                match OlderAgentEffect::of_rule(rule.action, selector) {
                    Some(OlderAgentEffect::AdmitsMore) => return Some(OlderAgentEffect::AdmitsMore),
                    Some(OlderAgentEffect::AdmitsLess) => effect = Some(OlderAgentEffect::AdmitsLess),
                    None => {}
                }
            }
        }
        effect
    }

    /// Returns the labels of nodes that the rules name, as keys and values.
    pub fn node_labels(&self) -> BTreeSet<(&str, &str)> {
        let mut labels = BTreeSet::new();
        for peer in self.peers() {
            let Peer::Nodes(Selector(requirements)) = peer else { continue };
            for requirement in requirements {
                if let Operator::In(values) | Operator::NotIn(values) = &requirement.operator {
                    labels.extend(values.iter().map(|value| (requirement.key.as_str(), value.as_str())));
                }
            }
        }
        labels
    }
}

impl Peer {
    /// Returns the nodes for a peer that selects exactly [`NODES_NAMESPACE`].
    pub(crate) fn as_nodes(&self) -> Option<Self> {
        let Self::Pods(selector) = self else { return None };
        if selector.namespaces != Selector::from_label(NAMESPACE_NAME, NODES_NAMESPACE) {
            return None;
        }
        Some(Self::Nodes(selector.pods.clone()))
    }
}
