//! Suggests one NetworkPolicy for each application of a namespace, which allows its flows today and tomorrow.
//!
//! `applications` groups the workloads, `selectors` chooses the labels that select each group, `traffic`
//! collects its peers and ports, and `yaml` writes the policies. A *peer* is the other end of a connection,
//! as in a NetworkPolicy.

mod applications;
mod hosts;
mod peers;
mod selectors;
mod traffic;
mod yaml;

use std::collections::BTreeSet;
use std::fmt;

use weave_flow_log::{Flow, FlowReport};

use self::applications::{Applications, known_variants};
use self::yaml::PolicyWriter;
use crate::cluster::Cluster;

/// The policies for a namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Suggestion {
    /// One YAML document per policy.
    pub policies: Vec<String>,
    /// What the operator must check. Each is also a comment in the documents, above its rule or selector.
    pub doubts: BTreeSet<Doubt>,
    pub(crate) namespace: String,
}

impl Suggestion {
    /// Returns the policies as one file. Its first line says if the log that they came from has a gap.
    pub fn text(&self, report: &FlowReport) -> String {
        let documents = self.policies.join("---\n");
        if report.is_complete() {
            return documents;
        }
        format!("# {}: the flow log was incomplete, so rules may be missing.\n{documents}", Mark::Unsure)
    }
}

/// A place where a suggested policy allows more than was seen, or may not last.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Doubt {
    /// The name of the policy that has the comment.
    pub policy: String,
    /// The word with which the comment begins.
    pub mark: Mark,
    /// The reason, and what helps.
    pub text: String,
}

/// The kinds of doubts, the most serious last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mark {
    /// The rule rests on a guess, and may deny a connection that the application needs.
    Unsure,
    /// The rule allows connections that the log does not have.
    Widened,
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unsure => "UNSURE",
            Self::Widened => "WIDENED",
        })
    }
}

/// Returns the policies for the workloads of a namespace: those that run, and those that the flows name.
///
/// A NetworkPolicy cannot allow a flow without ports, or one with an unknown end. A [`crate::Trial`] finds
/// those.
pub fn suggest(namespace: &str, flows: &[Flow], cluster: &Cluster) -> Suggestion {
    let variants = known_variants(flows, cluster);
    let allowed: Vec<_> = flows.iter().filter(|flow| flow.key.denied_by.is_none()).collect();
    let applications = Applications::new(&variants, &allowed, cluster);
    let traffic = traffic::collect(namespace, &allowed, &applications, cluster);
    let mut writer = PolicyWriter::new(cluster, &applications);
    let policies = traffic.iter().map(|(&subject, traffic)| writer.policy(subject, traffic)).collect();
    Suggestion { policies, doubts: writer.doubts, namespace: namespace.to_owned() }
}
