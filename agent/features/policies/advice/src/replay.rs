//! Finds the flows of the log that a change of the cluster would newly deny or allow.

use std::collections::{BTreeMap, BTreeSet};

use weave_flow_log::{End, Flow, Protocol};
use weave_policy::{Decision, Direction, Peer, Policy, Verdict};

use crate::cluster::{Cluster, is_subject_to_policies};
use crate::naming::name_of_runs;

/// A flow as the operator reads it. The flows of a workload's variants and runs have the same name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlowName {
    /// The end that opens the connections, such as `shop/web`.
    pub source: String,
    /// The end that accepts them.
    pub destination: String,
    /// Their protocol.
    pub protocol: Protocol,
    /// Their destination port. 0 if there is none.
    pub port: u16,
}

impl FlowName {
    /// Returns protocol and port, such as `TCP 80` or `ICMP`.
    pub fn port_text(&self) -> String {
        if self.port == 0 { self.protocol.to_string() } else { format!("{} {}", self.protocol, self.port) }
    }
}

impl From<&Flow> for FlowName {
    fn from(Flow { key, .. }: &Flow) -> Self {
        let name = |end: &End| match end.workload() {
            Some(workload) => format!("{}/{}", workload.namespace, name_of_runs(workload)),
            None => end.to_string(),
        };
        Self {
            source: name(&key.source),
            destination: name(&key.destination),
            protocol: key.protocol,
            port: key.port,
        }
    }
}

/// The connections of a flow that policies deny: after the change, or before it for [`Replay::opened`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Denial {
    /// How many the log has.
    pub connections: u64,
    /// When the flow was last seen, in seconds since 1970.
    pub last: u64,
    /// The policies or rules that deny them, such as `NetworkPolicy shop/db (ingress)`.
    pub denied_by: BTreeSet<String>,
}

/// What a change would do to the flows of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Replay {
    /// The number of flows in the log that were allowed. Those with the same [`FlowName`] count once.
    pub flows: usize,
    /// The flows that are allowed today, and would be denied.
    pub denied: BTreeMap<FlowName, Denial>,
    /// The flows with an unknown end that a changed policy may deny, depending on what that end is.
    pub uncertain: BTreeMap<FlowName, Denial>,
    /// The flows that are denied today, and would be allowed.
    pub opened: BTreeMap<FlowName, Denial>,
}

/// Compares the decisions about each flow before and after a change.
pub fn replay(flows: &[Flow], before: &Cluster, after: &Cluster) -> Replay {
    let allowed: Vec<_> = flows.iter().filter(|flow| flow.key.denied_by.is_none()).collect();
    let names: BTreeSet<_> = allowed.iter().map(|&flow| FlowName::from(flow)).collect();
    let opened = opened_flows(flows, before, after);
    let mut replay = Replay { flows: names.len(), opened, ..Replay::default() };

    let change = Change {
        before,
        after,
        egress_policies: after.changed_policies(before, Direction::Egress),
        ingress_policies: after.changed_policies(before, Direction::Ingress),
    };
    for flow in allowed.into_iter().filter(|flow| is_subject_to_policies(flow)) {
        match change.effect_on(flow) {
            Effect::Unaffected => {}
            Effect::Denied(policies) => add_denial(&mut replay.denied, flow, policies),
            Effect::Uncertain(policies) => add_denial(&mut replay.uncertain, flow, policies),
        }
    }
    replay
}

/// A change of the cluster, with the policies whose effect in each direction may be another afterwards.
struct Change<'a> {
    before: &'a Cluster,
    after: &'a Cluster,
    egress_policies: Vec<&'a Policy>,
    ingress_policies: Vec<&'a Policy>,
}

/// What a change does to a flow that the log has as allowed.
enum Effect {
    Unaffected,
    /// These policies or rules deny it.
    Denied(Vec<String>),
    /// These policies or rules may deny it. The log knows too little about one of its ends.
    Uncertain(Vec<String>),
}

impl Change<'_> {
    fn effect_on(&self, flow: &Flow) -> Effect {
        let old = self.before.decide(flow);
        let new = self.after.decide(flow);
        if new.is_allowed() || new == old {
            // An end with unknown labels matches no selector, so both verdicts ignore its own policies.
            let suspects = self.suspects(flow);
            return if suspects.is_empty() { Effect::Unaffected } else { Effect::Uncertain(suspects) };
        }

        let is_known = self.before.knows(&flow.key.source) && self.before.knows(&flow.key.destination);
        // The log lacks the addresses of many outside hosts, so an `ipBlock` may match them all.
        let may_match_block =
            has_many_hosts(flow) && [&old, &new].into_iter().any(is_denied_despite_ip_block);
        if !is_known || may_match_block || self.after.may_allow_by_name(flow) {
            Effect::Uncertain(deniers(&new))
        } else if old.is_allowed() {
            Effect::Denied(deniers(&new))
        } else {
            // Today's policies deny the flow already.
            Effect::Unaffected
        }
    }

    /// Returns the changed policies that may apply to an unknown end of the flow.
    fn suspects(&self, flow: &Flow) -> Vec<String> {
        let source = &*flow.key.source;
        let destination = &*flow.key.destination;
        // `End::Many` sums up connections that did not fit into the log. If their destination is known, they
        // all come from outside the overlay, where no egress policy applies.
        let is_from_outside = *source == End::Many && *destination != End::Many;

        let mut suspects = Vec::new();
        if !is_from_outside {
            suspects.extend(self.suspects_at(source, Direction::Egress));
        }
        suspects.extend(self.suspects_at(destination, Direction::Ingress));
        suspects
    }

    fn suspects_at(&self, end: &End, direction: Direction) -> Vec<String> {
        let changed = match direction {
            Direction::Egress => &self.egress_policies,
            Direction::Ingress => &self.ingress_policies,
        };
        let applying = changed.iter().filter(|policy| self.before.may_hide_subject(end, policy));
        applying.map(|policy| format!("{policy} ({direction})")).collect()
    }
}

/// Returns the flows that are denied in the log and before the change, but allowed after it.
fn opened_flows(flows: &[Flow], before: &Cluster, after: &Cluster) -> BTreeMap<FlowName, Denial> {
    let mut opened = BTreeMap::new();
    for flow in flows.iter().filter(|flow| flow.key.denied_by.is_some()) {
        let old = before.decide(flow);
        if !old.is_allowed() && after.decide(flow).is_allowed() {
            add_denial(&mut opened, flow, deniers(&old));
        }
    }
    opened
}

/// Returns whether an end of the flow stands for more outside hosts than the log lists.
fn has_many_hosts(flow: &Flow) -> bool {
    matches!(*flow.key.source, End::Hosts { .. }) || matches!(*flow.key.destination, End::Hosts { .. })
}

/// Returns whether the connection is denied because no rule allows it, and an isolating policy has an
/// `ipBlock`.
fn is_denied_despite_ip_block(verdict: &Verdict<'_>) -> bool {
    for decision in [&verdict.egress, &verdict.ingress] {
        if let Decision::Isolated(policies) = decision
            && policies.iter().flat_map(|policy| policy.peers()).any(|peer| matches!(peer, Peer::Block(_)))
        {
            return true;
        }
    }
    false
}

fn add_denial(denials: &mut BTreeMap<FlowName, Denial>, flow: &Flow, denied_by: Vec<String>) {
    let denial = denials.entry(flow.into()).or_default();
    denial.connections = denial.connections.saturating_add(flow.connections);
    denial.last = denial.last.max(flow.last);
    denial.denied_by.extend(denied_by);
}

/// Returns the policies or rules that deny a connection.
pub(crate) fn deniers(verdict: &Verdict<'_>) -> Vec<String> {
    let mut deniers = Vec::new();
    for (direction, decision) in
        [(Direction::Egress, &verdict.egress), (Direction::Ingress, &verdict.ingress)]
    {
        match decision {
            Decision::Denied(rule) | Decision::Unlabelled(rule) => deniers.push(rule.to_string()),
            Decision::Separated(reason) => deniers.push(reason.summary().to_owned()),
            Decision::Isolated(policies) => {
                deniers.extend(policies.iter().map(|policy| format!("{policy} ({direction})")));
            }
            Decision::Unrestricted | Decision::OwnNode | Decision::Itself | Decision::Accepted(_) => {}
        }
    }
    deniers
}
