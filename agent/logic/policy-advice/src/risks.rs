//! Finds where manifests allow the flows of the log, but would deny them after an everyday change.
//!
//! Each flow is tried again as it may look tomorrow: from a new node, to another address, or after a DNS lookup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weave_flow_log::{End, Flow, FlowKey, Protocol};
use weave_policy::{Operator, Peer, Policy};
use weave_proto::ports::DNS_PORT;
use weave_proto::text::abridged;

use crate::cluster::{Cluster, is_behind_gateway, is_subject_to_policies, peers_of};
use crate::naming::is_volatile;
use crate::replay::{FlowName, deniers};
use crate::roles::{Lookups, NodeRole, bare_address, is_lookup, node_role};

/// The most flows that a doubt names.
const MAX_EXAMPLES: usize = 3;
/// An address that stands for the private ones among many outside hosts.
const PRIVATE_HOST: [u8; 4] = [10, 255, 255, 254];

/// The lowest port that Linux gives to a program that asks for any free one.
pub(crate) const FIRST_EPHEMERAL_PORT: u16 = 32768;

const OTHER_NODE: &str = "if a pod moves or a node is added";
const OTHER_ADDRESS: &str = "if the outside host has another address";
const OTHER_NAME: &str = "if the client uses another of the names that share the address";
const FIRST_LOOKUP: &str = "if the client needs DNS, for which the log has no flow";

/// Returns one sentence for each policy and each change after which it would deny flows.
pub(crate) fn doubts_about_flows(flows: &[Flow], before: &Cluster, after: &Cluster) -> Vec<String> {
    let allowed: Vec<_> =
        flows.iter().filter(|flow| flow.key.denied_by.is_none() && !is_behind_gateway(flow)).collect();
    let lookups = Lookups::new(&allowed, before);
    let mut endangered = BTreeMap::<_, BTreeSet<FlowName>>::new();
    for flow in allowed {
        // The replay already lists this flow.
        if is_subject_to_policies(flow) && !after.decide(flow).is_allowed() {
            continue;
        }
        for (condition, key) in variations(flow, before, &lookups) {
            let next = Flow { key, ..flow.clone() };
            let verdict = after.decide(&next);
            if !verdict.is_allowed() && before.decide(&next).is_allowed() {
                endangered.entry((deniers(&verdict).join(", "), condition)).or_default().insert(flow.into());
            }
        }
    }
    let sentences = endangered.iter().map(|((policies, condition), flows)| {
        format!("{policies} would cut these flows {condition}: {}", examples(flows.iter()))
    });
    sentences.collect()
}

/// Returns a sentence if the change would deny UDP replies that come after the kernel has forgotten their request.
pub(crate) fn doubt_about_late_replies(flows: &[Flow], before: &Cluster, after: &Cluster) -> Option<String> {
    let late = flows.iter().filter(|flow| flow.has_late_replies);
    let cut: BTreeSet<_> = late.filter(|flow| loses_reply(flow, before, after)).map(FlowName::from).collect();
    if cut.is_empty() {
        return None;
    }

    Some(format!(
        "late replies of these flows count as new connections, and would be denied: {}. Let the server reach the \
         client's UDP ports from {FIRST_EPHEMERAL_PORT} to 65535",
        examples(cut.iter())
    ))
}

/// Returns whether a reply that counts as a new connection is allowed before, and denied after.
fn loses_reply(flow: &Flow, before: &Cluster, after: &Cluster) -> bool {
    let mut reply = flow.clone();
    std::mem::swap(&mut reply.key.source, &mut reply.key.destination);
    reply.key.port = FIRST_EPHEMERAL_PORT;
    is_subject_to_policies(&reply) && before.decide(&reply).is_allowed() && !after.decide(&reply).is_allowed()
}

/// Returns the first few flows as a part of a sentence.
pub(crate) fn examples<'a>(flows: impl Iterator<Item = &'a FlowName>) -> String {
    abridged(flows.map(|it| format!("{} => {} {}", it.source, it.destination, it.port_text())), MAX_EXAMPLES)
}

/// Returns the connections that a flow may need tomorrow, each with its condition.
fn variations(flow: &Flow, cluster: &Cluster, lookups: &Lookups<'_>) -> Vec<(&'static str, FlowKey)> {
    let source = &*flow.key.source;
    let destination = &*flow.key.destination;
    let from = |end| FlowKey { source: Arc::new(end), ..flow.key.clone() };
    let to = |end| FlowKey { destination: Arc::new(end), ..flow.key.clone() };
    let mut variations = Vec::new();
    if node_role(flow, cluster) != Some(NodeRole::Prober) {
        variations.extend(successor(source, cluster).map(|(condition, end)| (condition, from(end))));
    }
    if !bare_address(destination).is_some_and(|address| lookups.is_fixed_destination(flow, address)) {
        variations.extend(successor(destination, cluster).map(|(condition, end)| (condition, to(end))));
    }
    if !is_lookup(flow) {
        let condition = if destination.domains().count() > 1 { OTHER_NAME } else { OTHER_ADDRESS };
        let named =
            destination.domains().map(|name| End::Hosts { domains: vec![name.to_owned()], gateway: None });
        variations.extend(named.map(|end| (condition, to(end))));
    }
    if let Some(client) = source.workload().filter(|client| !lookups.has_client(client)) {
        for server in lookups.presumed_servers(&client.namespace).servers {
            variations
                .push((FIRST_LOOKUP, FlowKey { protocol: Protocol::Udp, port: DNS_PORT, ..to(server) }));
        }
    }
    variations
}

/// Returns a host that may take the place of a node or of an outside host without a name.
fn successor(end: &End, cluster: &Cluster) -> Option<(&'static str, End)> {
    if matches!(end, End::Hosts { domains, .. } if domains.is_empty()) {
        return Some((OTHER_ADDRESS, End::outside(PRIVATE_HOST.into(), [])));
    }
    let address = cluster.unused_address_after(bare_address(end)?);
    if let End::Node { name, .. } = end {
        // The new node has the labels of this one.
        return Some((OTHER_NODE, End::Node { name: name.clone(), address: Some(address) }));
    }
    Some((OTHER_ADDRESS, End::outside(address, [])))
}

/// Returns one sentence for each part of a policy that the log cannot vouch for.
pub(crate) fn doubts_about_policy(policy: &Policy, cluster: &Cluster) -> Vec<String> {
    let peers =
        peers_of(policy).filter_map(|peer| if let Peer::Pods(pods) = peer { Some(pods) } else { None });
    let requirements = peers.chain([&policy.subject]).flat_map(|selector| &selector.pods.0);
    let with_values = requirements.filter(|it| matches!(it.operator, Operator::In(_) | Operator::NotIn(_)));
    let keys: BTreeSet<_> = with_values.map(|it| &it.key).filter(|key| is_volatile(key)).collect();
    let mut doubts = Vec::new();
    for key in keys {
        doubts.push(format!("{policy} selects by the label {key}, which the next release or run may change"));
    }
    if cluster.divides_pod_range(policy) {
        doubts.push(format!(
            "{policy} has an ipBlock for a part of the pods' range. The log has no addresses of pods, so it cannot tell \
             which pods that block matches"
        ));
    }
    doubts
}
