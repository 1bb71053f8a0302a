//! Judges connections of Kubernetes pods for which weave is a secondary network, as with Multus.
//!
//! The API server reports only the addresses of a pod's primary interface. So only the pod's own node knows
//! to which pod a *secondary* address belongs. For the policies on all other nodes, it is a plain address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_policy::{ClusterState, Connection, Endpoint, ObjectName, Pod};
use weave_status::answers::policies::Resolved;

use super::domains::{Judgement, judge};

/// The secondary addresses among the ends of a question.
#[derive(Debug, Default)]
pub(crate) struct SecondaryAddresses {
    /// Only the IPv4 address of each pod.
    pub(super) by_pod: BTreeMap<ObjectName, IpAddr>,
    /// The searched names and addresses that no node has reported.
    pub(super) not_found: BTreeSet<String>,
}

impl SecondaryAddresses {
    /// Judges egress with what the source's node knows, and ingress with what the destination's node knows.
    pub(crate) fn judge<'a>(
        &self,
        cluster: &'a ClusterState,
        resolved: &Resolved,
        connection: &Connection<'_>,
    ) -> Judgement<'a> {
        let Connection { source, destination, .. } = *connection;
        let at_source = Connection { destination: self.seen_from(source, destination), ..*connection };
        let at_destination = Connection { source: self.seen_from(destination, source), ..*connection };

        let mut judgement = judge(cluster, resolved, &at_source);
        judgement.verdict.ingress = judge(cluster, resolved, &at_destination).verdict.ingress;

        let mut hints: Vec<_> = judgement.hint.take().into_iter().collect();
        for name in [source.pod, destination.pod].into_iter().flatten().map(Pod::object_name) {
            if let Some(address) = self.by_pod.get(&name) {
                hints.push(format!(
                    "weave is a secondary network of {name}, so this holds only for its address {address}. \
                     Selectors match that address only on the pod's own node."
                ));
            } else if self.not_found.contains(&name.to_string()) {
                hints.push(format!(
                    "No reachable node reports an interface of weave for {name}, so this answer uses the address \
                     that Kubernetes reports."
                ));
            }
        }
        let hint = if hints.is_empty() { None } else { Some(hints.join(" ")) };
        Judgement { hint, ..judgement }
    }

    /// Returns `end` as the node of `observer` knows it.
    fn seen_from<'a>(&self, observer: Endpoint<'_>, end: Endpoint<'a>) -> Endpoint<'a> {
        match (observer.pod, end.pod) {
            (Some(observer), Some(pod))
                if observer.node != pod.node && self.by_pod.contains_key(&pod.object_name()) =>
            {
                Endpoint { pod: None, ..end }
            }
            _ => end,
        }
    }
}
