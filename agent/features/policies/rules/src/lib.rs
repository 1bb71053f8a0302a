//! Decides which connections the network policies of a cluster allow, and names the policy and rule that
//! decided.
//!
//! - [`ClusterState`] has the pods, namespaces, nodes and policies, converted from Kubernetes objects. An
//!   invalid field of a policy is reported as a [`Problem`], and allows nothing that it might forbid.
//! - [`evaluate()`] decides on one connection. It is the specification for the enforcement of policies.
//! - [`Compiler`] makes a [`Ruleset`] for the kernel of one node, and keeps it up to date.
//! - [`Resolutions`] has the addresses that the pods of one node have got for domain names.
//! - [`PodPool`] lets pods share their equal parts.
//! - [`connectivity()`] lists the ports that each pair of workloads may use.
//!
//! Policies are those of `networking.k8s.io/v1` and `policy.networking.k8s.io/v1alpha2`. They decide in three
//! tiers:
//!
//! ```text
//! ClusterNetworkPolicy, tier Admin ─ no match, Pass ─> NetworkPolicy ─ pod not isolated ─> tier Baseline ─> networks
//! ```
//!
//! If no policy decides, containers without Kubernetes need a common network ([`Separation`]). All else is allowed.
//!
//! The sender's egress and the receiver's ingress are decided separately, and both must allow a connection.
//! Its addresses are those after the translation of Service addresses. Replies always pass.

mod annotation;
mod cluster_policy;
mod compile;
mod connectivity;
mod domain;
mod evaluate;
mod fields;
mod labels;
mod lost_sandboxes;
mod model;
mod network_policy;
pub mod nftables;
mod node_peers;
mod objects;
mod ports;
mod problem;
mod resolutions;
mod ruleset;
mod selector;
mod separation;
#[cfg(test)]
mod tests;
pub mod v1;

pub use annotation::{DOMAINS_ANNOTATION, MAX_DESTINATIONS};
pub use cluster_policy::ClusterNetworkPolicy;
pub use compile::{Affected, Compiler, ipv4};
pub use connectivity::{PodConnectivity, Reachable, connectivity, connectivity_of};
pub use domain::{DomainName, DomainPattern, InvalidDomain};
pub use evaluate::{
    Connection, Decision, RuleId, Verdict, allowing_domains, decide, evaluate, ingress_denials,
    restricts_port,
};
pub use labels::Labels;
pub use lost_sandboxes::LostSandboxes;
pub use model::{
    Action, Change, ClusterState, Direction, Endpoint, IpBlock, NamedPort, Node, ObjectName, Peer, Pod,
    PodPool, PodSelector, PodUid, Pods, Policy, PortMatch, Rule, Separation, Snapshot, Tier, Update,
    Withheld, WorkloadRef,
};
pub use node_peers::{BINDINGS_NAMESPACE, HOST_NAME_LABEL, NODES_NAMESPACE, NodeNaming, PEER_LABEL};
pub use objects::OVERLAY_ANNOTATION;
pub use ports::{PortRange, Ports, Protocol};
pub use problem::Problem;
pub use resolutions::{DnsAnswer, MAX_RESOLUTIONS, PodNetwork, ReportedResolution, Resolution, Resolutions};
pub use ruleset::{
    Chain, ChainRule, ChainVerdict, Condition, DomainPatterns, DomainSets, Elements, Ipv6Ranges, Opening,
    Packet, PodPort, Ruleset,
};
pub use selector::{Operator, Requirement, Selector};
pub use separation::Separated;
