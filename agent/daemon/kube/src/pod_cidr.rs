//! Finds the pod CIDR for an agent that has no setting for it.
//!
//! A mesh keeps the pod CIDR of its initial allocation ([`super::universe`]). A new mesh takes the cluster's,
//! because kube-proxy masquerades all other addresses. Distributions state it in different places:
//!
//! | source | distributions |
//! |---|---|
//! | the running kube-proxy | all that have one |
//! | the ConfigMaps `kube-proxy` and `kubeadm-config` | kubeadm, kind, minikube |
//! | `spec.podCIDRs` of the Nodes, which are parts of it | also k3s and RKE2 |
//!
//! The last source only allows a guess. An agent first gives kube-proxy time to start, and the status warns
//! of a guess ([`guess`]).
//!
//! Agents may see different sources. Only one of them writes the initial allocation, and the others then
//! follow it.

mod guess;
mod stated;

use std::net::IpAddr;

use weave_cni_server::running_pods::running_pods;
use weave_diagnose::doctor::kube_proxy::GUESSED_PREFIX;
use weave_kernel::KernelError;
use weave_proto::Cidr;
use weave_settings::table::RANGE;
use weave_settings::values::ValueError;

use self::stated::StatedCidr;
use super::nodes::{Node, Nodes};

pub(super) use self::guess::warn_of_guess;

/// Who decides the pod CIDR of an agent that has stored none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodCidrChoice {
    /// The settings have it already.
    Settings,
    /// The mesh decides, and a new mesh takes the cluster's.
    MeshOrCluster,
    /// The mesh decides, and a new mesh takes the default.
    MeshOrDefault,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum PodCidrError {
    #[error(
        "the cluster names two pod CIDRs: {} has {}, but {other_source} has {other_cidr}. To use the first, {}",
        .first.source, .first.cidr, RANGE.advice_for_this_node(&.first.cidr.to_string())
    )]
    Disagreement { first: StatedCidr, other_source: String, other_cidr: Cidr },
    #[error(
        "cannot use the cluster's pod CIDR {cidr}: {reason}. To choose one, {}",
        RANGE.advice_for_this_node("CIDR")
    )]
    Unusable { cidr: Cidr, reason: UnusableReason },
}

#[derive(Debug, thiserror::Error)]
pub(super) enum UnusableReason {
    #[error("it contains the Node {0}")]
    ContainsNode(String),
    /// The setting for the pod CIDR would refuse it.
    #[error(transparent)]
    Invalid(Box<ValueError>),
    #[error("the running pods have other addresses, such as {0}")]
    RunningPod(IpAddr),
    #[error(transparent)]
    PodsNotListed(Box<KernelError>),
}

/// Returns the cluster's pod CIDR for IPv4. `None` if the cluster names none.
pub(super) fn decide(stated: &[StatedCidr], nodes: &Nodes) -> Result<Option<Cidr>, PodCidrError> {
    let cidr = match stated.first() {
        Some(&first) => {
            check_agreement(first, stated, nodes)?;
            first.cidr
        }
        None => {
            let parts: Vec<_> = nodes.values().flat_map(ipv4_parts).collect();
            let Some(block) = block_around(&parts) else { return Ok(None) };
            block
        }
    };

    // The later check for overlapping routes misses a Node that is reached by the default route.
    for (name, node) in nodes {
        if node.address.is_some_and(|address| cidr.contains(address)) {
            return Err(PodCidrError::Unusable { cidr, reason: UnusableReason::ContainsNode(name.clone()) });
        }
    }
    match (RANGE.normalise)(&cidr.to_string()) {
        Ok(_) => Ok(Some(cidr)),
        Err(error) => Err(PodCidrError::Unusable { cidr, reason: UnusableReason::Invalid(error.into()) }),
    }
}

/// Checks that all sources state the `first` pod CIDR, and that it includes the parts of all Nodes.
fn check_agreement(first: StatedCidr, stated: &[StatedCidr], nodes: &Nodes) -> Result<(), PodCidrError> {
    if let Some(other) = stated.iter().find(|other| other.cidr != first.cidr) {
        let other_source = other.source.to_owned();
        return Err(PodCidrError::Disagreement { first, other_source, other_cidr: other.cidr });
    }
    for (name, node) in nodes {
        if let Some(other_cidr) = ipv4_parts(node).find(|part| !includes(first.cidr, *part)) {
            let other_source = format!("the Node {name}");
            return Err(PodCidrError::Disagreement { first, other_source, other_cidr });
        }
    }
    Ok(())
}

fn ipv4_parts(node: &Node) -> impl Iterator<Item = Cidr> {
    node.pod_cidrs.iter().copied().filter(|cidr| cidr.first().is_ipv4())
}

/// Returns an error if this node has running pods, and none has an address in `cidr`. That can happen after
/// a mesh has lost both its store and its ConfigMap.
pub(super) fn check_running_pods(cidr: Cidr) -> Result<(), PodCidrError> {
    let pods = running_pods().map_err(|error| PodCidrError::Unusable {
        cidr,
        reason: UnusableReason::PodsNotListed(error.into()),
    })?;
    let addresses = Vec::from_iter(pods.iter().map(|pod| pod.address));
    // Some pods may have their addresses from another IPAM plugin.
    if let Some(address) = addresses.first()
        && !addresses.iter().any(|&address| cidr.contains(address))
    {
        return Err(PodCidrError::Unusable { cidr, reason: UnusableReason::RunningPod(*address) });
    }
    Ok(())
}

/// Returns the smallest block of at least the usual size that includes all parts. `None` without parts.
fn block_around(parts: &[Cidr]) -> Option<Cidr> {
    let address = parts.first()?.first();
    let mut blocks = (0..=GUESSED_PREFIX).rev().filter_map(|prefix| Cidr::containing(address, prefix));
    blocks.find(|&block| parts.iter().all(|&part| includes(block, part)))
}

fn includes(block: Cidr, part: Cidr) -> bool {
    block.contains(part.first()) && block.contains(part.last())
}

#[cfg(test)]
mod tests {
    use super::stated::parse_ipv4;
    use super::*;
    use crate::nodes::Node;

    /// Returns the pod CIDR or the error as text. Each of `parts` belongs to a Node.
    fn decided(stated: &[&str], parts: &[&str]) -> String {
        let mut sources = Vec::new();
        for (source, text) in ["kube-proxy", "kubeadm"].into_iter().zip(stated) {
            sources.push(StatedCidr { source, cidr: parse_ipv4(text).unwrap() });
        }
        let mut nodes = Nodes::new();
        for (index, part) in parts.iter().enumerate() {
            nodes.insert(
                format!("n{index}"),
                Node { pod_cidrs: vec![part.parse().unwrap()], ..Node::default() },
            );
        }
        match decide(&sources, &nodes) {
            Ok(Some(cidr)) => cidr.to_string(),
            Ok(None) => "none".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn stated_cidr_precedes_the_parts_of_the_nodes() {
        assert_eq!(decided(&["10.233.64.0/18", " 10.233.64.1/18"], &["10.233.65.0/24"]), "10.233.64.0/18");
    }

    #[test]
    fn parts_of_the_nodes_give_a_block_around_all() {
        assert_eq!(decided(&[], &["10.42.7.0/24"]), "10.42.0.0/16");
        assert_eq!(decided(&[], &["10.8.255.0/24", "10.9.0.0/24"]), "10.8.0.0/15");
        assert_eq!(decided(&[], &["fd00::/64"]), "none");
        assert_eq!(decided(&[], &[]), "none");
    }

    #[test]
    fn disagreement_names_both_sources_and_the_value_to_set() {
        for (error, other) in [
            (decided(&["10.244.0.0/16", "10.1.0.0/16"], &[]), "kubeadm has 10.1.0.0/16"),
            (decided(&["10.244.0.0/16"], &["10.244.0.0/24", "10.1.0.0/24"]), "the Node n1 has 10.1.0.0/24"),
        ] {
            assert!(error.contains(other) && error.contains("IPALLOC_RANGE=10.244.0.0/16"), "{error}");
        }
    }

    #[test]
    fn block_that_contains_a_node_is_refused() {
        let pod_cidrs = vec!["10.0.128.0/24".parse().unwrap()];
        let node = Node { address: "10.0.1.5".parse().ok(), pod_cidrs, ..Node::default() };
        let error = decide(&[], &Nodes::from([("n0".to_owned(), node)])).unwrap_err().to_string();
        assert!(error.contains("10.0.0.0/16: it contains the Node n0"), "{error}");
    }

    #[test]
    fn cidr_that_the_option_refuses_is_refused() {
        for error in [decided(&["0.0.0.0/0"], &[]), decided(&[], &["10.0.0.0/24", "192.168.0.0/24"])] {
            assert!(error.contains("between a /8 and a /29"), "{error}");
        }
    }
}
