//! Suggests one NetworkPolicy for each workload of a namespace, which allows the workload's flows and nothing else.
//!
//! `traffic` collects the peers and ports of each workload, `selectors` chooses the labels that select a workload, and `yaml`
//! writes the policies. A *peer* is the other end of a connection, as in a NetworkPolicy.

mod selectors;
mod traffic;
mod yaml;

use std::collections::BTreeSet;

use weave_flow_log::{End, Flow};

use self::yaml::PolicyWriter;
use crate::cluster::{Cluster, Variants, group_variants};

/// The policies for a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Suggestion {
    /// One YAML document per policy.
    pub policies: Vec<String>,
    /// What the operator should check, one sentence each: where the policies allow more than was seen, or may not last.
    pub notes: BTreeSet<String>,
    /// Whether a rule has one block in place of many outside addresses, and so allows hosts that were not seen.
    pub is_widened: bool,
}

/// Returns the policies for the workloads of a namespace: those that run, and those that the allowed flows name.
///
/// A NetworkPolicy cannot allow a flow without ports, or one with an unknown end. [`crate::replay()`] finds those.
pub fn suggest(namespace: &str, flows: &[Flow], cluster: &Cluster) -> Suggestion {
    let allowed: Vec<_> = flows.iter().filter(|flow| flow.key.denied_by.is_none()).collect();
    let mut variants = logged_variants(&allowed);
    variants.extend(cluster.running.clone());
    let subjects = variants.keys().filter(|name| name.namespace == namespace);
    let traffic = traffic::collect(subjects, &allowed, cluster);
    let mut writer = PolicyWriter::new(cluster, &variants);
    let policies = traffic.iter().map(|(subject, traffic)| writer.policy(subject, traffic)).collect();
    Suggestion { policies, notes: writer.notes, is_widened: writer.is_widened }
}

/// Returns the variants of the workloads that the flows name.
fn logged_variants(flows: &[&Flow]) -> Variants {
    let ends = flows.iter().flat_map(|flow| [&*flow.key.source, &*flow.key.destination]);
    group_variants(ends.filter_map(|end| {
        let End::Workload(workload) = end else { return None };
        Some(workload.clone())
    }))
}
