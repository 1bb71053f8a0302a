//! Finds where manifests allow the flows of the log, but would deny them after an everyday change.
//!
//! Each flow is tried again as it may look tomorrow: from a new node, to another address, or after a DNS
//! lookup. Each finding is a *doubt*: a sentence that warns the operator. `before` and `after` are the
//! cluster without and with the manifests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use weave_flow_log::{End, Flow, FlowKey, Protocol};
use weave_policy::{Operator, Peer, Policy};
use weave_proto::ports::DNS_PORT;
use weave_proto::text::abridged;

use crate::addresses::bare_address;
use crate::cluster::{Cluster, is_behind_gateway, is_subject_to_policies};
use crate::lookups::{Lookups, is_lookup};
use crate::naming::is_volatile;
use crate::replay::{FlowName, deniers};
use crate::roles::{NodeRole, node_role};

/// The most flows that a doubt names.
const MAX_EXAMPLES: usize = 3;
/// An address that stands for the private ones among many outside hosts.
const PRIVATE_HOST: Ipv4Addr = Ipv4Addr::new(10, 255, 255, 254);

/// The lowest port that Linux gives to a program that asks for any free one.
pub(crate) const FIRST_EPHEMERAL_PORT: u16 = 32768;

/// An everyday change after which a flow looks different.
#[derive(Clone, Copy)]
enum Change {
    OtherNode,
    OtherAddress,
    OtherName,
    FirstLookup,
}

impl Change {
    /// Returns the change as a part of a sentence.
    const fn condition(self) -> &'static str {
        match self {
            Self::OtherNode => "if a pod moves or a node is added",
            Self::OtherAddress => "if the outside host has another address",
            Self::OtherName => "if the client uses another of the names that share the address",
            Self::FirstLookup => "if the client needs DNS, for which the log has no flow",
        }
    }
}

/// A connection that a flow may need after a change.
struct Variation {
    change: Change,
    key: FlowKey,
}

/// The flows with the same risk share a sentence. The sentences are sorted by these parts of their text.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Risk {
    /// The policies or rules that would deny the flows.
    policies: String,
    /// The [`Change::condition`] under which they would.
    condition: &'static str,
}

/// Returns one sentence for each policy and each change after which it would deny flows.
pub(crate) fn doubts_about_flows(flows: &[Flow], before: &Cluster, after: &Cluster) -> Vec<String> {
    let allowed: Vec<_> =
        flows.iter().filter(|flow| flow.key.denied_by.is_none() && !is_behind_gateway(flow)).collect();
    let lookups = Lookups::new(&allowed, before);

    let mut endangered = BTreeMap::<Risk, BTreeSet<FlowName>>::new();
    for flow in allowed {
        // The replay already lists this flow.
        if is_subject_to_policies(flow) && !after.decide(flow).is_allowed() {
            continue;
        }
        for Variation { change, key } in variations(flow, before, &lookups) {
            let next = Flow { key, ..flow.clone() };
            let verdict = after.decide(&next);
            if !verdict.is_allowed() && before.decide(&next).is_allowed() {
                let risk = Risk { policies: deniers(&verdict).join(", "), condition: change.condition() };
                endangered.entry(risk).or_default().insert(FlowName::from(flow));
            }
        }
    }

    let mut sentences = Vec::new();
    for (Risk { policies, condition }, flows) in endangered {
        sentences.push(format!("{policies} would cut these flows {condition}: {}", examples(flows.iter())));
    }
    sentences
}

/// Returns a sentence if the change would deny UDP replies that come after the kernel has forgotten their
/// request.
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
    // The log lacks the client's port, so one ephemeral port stands for all.
    reply.key.port = FIRST_EPHEMERAL_PORT;
    is_subject_to_policies(&reply) && before.decide(&reply).is_allowed() && !after.decide(&reply).is_allowed()
}

/// Returns the first few flows as a part of a sentence.
pub(crate) fn examples<'a>(flows: impl Iterator<Item = &'a FlowName>) -> String {
    abridged(
        flows.map(|flow| format!("{} => {} {}", flow.source, flow.destination, flow.port_text())),
        MAX_EXAMPLES,
    )
}

/// Returns the connections that a flow may need tomorrow, each with the change that leads to it.
fn variations(flow: &Flow, cluster: &Cluster, lookups: &Lookups<'_>) -> Vec<Variation> {
    let mut variations = Vec::new();
    variations.extend(from_successor(flow, cluster));
    variations.extend(to_successor(flow, cluster, lookups));
    variations.extend(to_each_name(flow));
    variations.extend(first_lookups(flow, lookups));
    variations
}

/// Returns the flow from a host that may replace its source. Probes always come from a pod's own node.
fn from_successor(flow: &Flow, cluster: &Cluster) -> Option<Variation> {
    if matches!(node_role(flow, cluster), Some(NodeRole::Prober | NodeRole::Exempt)) {
        return None;
    }
    let (change, end) = successor(&flow.key.source, cluster)?;
    Some(Variation { change, key: FlowKey { source: Arc::new(end), ..flow.key.clone() } })
}

/// Returns the flow to a host that may replace its destination, unless the source keeps that address.
fn to_successor(flow: &Flow, cluster: &Cluster, lookups: &Lookups<'_>) -> Option<Variation> {
    let destination = &*flow.key.destination;
    if bare_address(destination).is_some_and(|address| lookups.is_fixed_destination(flow, address)) {
        return None;
    }
    let (change, end) = successor(destination, cluster)?;
    Some(Variation { change, key: with_destination(flow, end) })
}

/// Returns the flow to any address of each name that its destination has.
fn to_each_name(flow: &Flow) -> Vec<Variation> {
    // A pod finds its resolver without a name.
    if is_lookup(flow) {
        return Vec::new();
    }

    let destination = &*flow.key.destination;
    let change = if destination.domains().count() > 1 { Change::OtherName } else { Change::OtherAddress };
    let mut variations = Vec::new();
    for name in destination.domains() {
        let hosts = End::Hosts { domains: vec![name.to_owned()], gateway: None };
        variations.push(Variation { change, key: with_destination(flow, hosts) });
    }
    variations
}

/// Returns the DNS queries that the flow's source may need, if the log has none of it.
fn first_lookups(flow: &Flow, lookups: &Lookups<'_>) -> Vec<Variation> {
    let Some(client) = flow.key.source.workload() else { return Vec::new() };
    if lookups.has_client(client) {
        return Vec::new();
    }

    let mut variations = Vec::new();
    for server in lookups.presumed_servers(&client.namespace).servers {
        let key =
            FlowKey { protocol: Protocol::Udp, port: DNS_PORT, ..with_destination(flow, server.into_end()) };
        variations.push(Variation { change: Change::FirstLookup, key });
    }
    variations
}

fn with_destination(flow: &Flow, end: End) -> FlowKey {
    FlowKey { destination: Arc::new(end), ..flow.key.clone() }
}

/// Returns a host that may take the place of a node or of an outside host without a name.
fn successor(end: &End, cluster: &Cluster) -> Option<(Change, End)> {
    if matches!(end, End::Hosts { domains, .. } if domains.is_empty()) {
        return Some((Change::OtherAddress, End::outside(PRIVATE_HOST.into(), [])));
    }
    let address = cluster.unused_address_after(bare_address(end)?);
    if let End::Node { name, .. } = end {
        // The new node has the labels of this one.
        return Some((Change::OtherNode, End::Node { name: name.clone(), address: Some(address) }));
    }
    Some((Change::OtherAddress, End::outside(address, [])))
}

/// Returns one sentence for each part of a policy that the log cannot vouch for.
pub(crate) fn doubts_about_policy(policy: &Policy, cluster: &Cluster) -> Vec<String> {
    let mut doubts = Vec::new();
    for key in volatile_keys(policy) {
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

/// Returns the labels whose values a policy compares, although they change with a release or a run.
fn volatile_keys(policy: &Policy) -> BTreeSet<&String> {
    let mut selectors = vec![&policy.subject];
    for peer in policy.peers() {
        if let Peer::Pods(selector) = peer {
            selectors.push(selector);
        }
    }
    let mut keys = BTreeSet::new();
    for requirement in selectors.iter().flat_map(|selector| &selector.pods.0) {
        if matches!(requirement.operator, Operator::In(_) | Operator::NotIn(_))
            && is_volatile(&requirement.key)
        {
            keys.insert(&requirement.key);
        }
    }
    keys
}
