//! Lets policies select nodes as if they were the pods of the reserved namespace [`NODES_NAMESPACE`].
//!
//! The standard kinds of policies have no other way to select nodes for ingress. No real namespace has a dot
//! in its name. So another network plugin selects nothing by such a rule.
//!
//! A joining node chooses its own host name, so it could claim one that a policy allows. In a *locked* mesh,
//! an admin key signs the policies. There, `weave policy apply` *binds* each host name in them to one node,
//! and the signature covers these bindings.

use std::collections::BTreeSet;

use crate::labels::Labels;
use crate::model::{ClusterState, NAMESPACE_NAME, Peer, Policy};
use crate::selector::{Operator, Selector};

/// The namespace whose pods stand for the nodes.
pub const NODES_NAMESPACE: &str = "weave.nodes";
/// The label with a node's host name.
pub const HOST_NAME_LABEL: &str = "kubernetes.io/hostname";
/// The label with a node's peer name, with dashes in place of the colons. Nodes of Kubernetes lack it.
pub const PEER_LABEL: &str = "works.weave.peer";

/// The Namespace that has the bindings as its labels. A key is a value of
/// [`PEER_LABEL`], and its value a host name.
pub const BINDINGS_NAMESPACE: &str = "weave-node-names";

/// Which host names the nodes have in policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeNaming {
    /// Those that they advertise.
    Advertised,
    /// Only those of [`BINDINGS_NAMESPACE`].
    Bound,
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
