//! Answers a query for flows from the log of this node.
//!
//! A *group* is one flow for many outside hosts with the same names and port. A *loss* is a time in which the
//! log has missed connections.

use std::collections::BTreeSet;
use std::sync::Arc;

use weave_proto::peer::flows::FlowFilter;

use super::FlowLog;
use super::share::LoggedFlow;
use crate::coverage::{Loss, LossRecord};
use crate::filter::{is_address, lacks_namespace, selects};
use crate::flow::FlowKey;
use crate::groups::host_group;
use crate::report::{NodeFlows, Sum};

impl FlowLog {
    /// Returns the flows that a filter selects, and the losses that may hide further ones.
    pub fn select(&self, filter: &FlowFilter, now: u64) -> NodeFlows {
        let retained_since = self.coverage.retained_since(now);
        let since = match filter.since_seconds {
            Some(seconds) => now.saturating_sub(seconds).max(retained_since),
            None => retained_since,
        };

        let groups = self.shown_groups(filter, since);
        let mut flows = Vec::new();
        let mut late_replies = BTreeSet::new();
        for (LoggedFlow { key, history, .. }, last) in self.flows_since(since) {
            let Some(key) = shown_key(key, filter, &groups) else { continue };
            if history.late_reply.is_some_and(|time| time >= since) {
                let position = flows.len();
                late_replies.insert(position);
            }
            let sum = Sum { connections: history.connections_since(since), first: history.first, last };
            flows.push((key, sum));
        }

        let mut losses = self.coverage.losses(since, filter.namespace.as_deref(), now);
        if let Some(time) = self.last_unlabelled(filter, since) {
            losses.push(LossRecord::new(Loss::Unlabelled, time));
        }

        NodeFlows {
            started: self.effective_start(retained_since, now),
            flows: flows.into_iter().collect(),
            late_replies,
            // The log does not know the connections that wait for a name. The caller adds their number.
            pending: 0,
            now,
            losses,
        }
    }

    /// Returns the start of the log, moved forward by the time in which it has seen nothing. So the period
    /// from then until `now` is as long as the log has really watched.
    fn effective_start(&self, retained_since: u64, now: u64) -> u64 {
        let start = self.coverage.known_since.unwrap_or(self.started).max(retained_since);
        let downtime = self.coverage.downtime(start, now);
        start.saturating_add(downtime).min(now)
    }

    /// Returns the flows that were in use at or after `since`, each with the time of its latest connection.
    fn flows_since(&self, since: u64) -> impl Iterator<Item = (&LoggedFlow, u64)> {
        self.flows().filter_map(move |flow| match flow.history.last() {
            Some(last) if last >= since => Some((flow, last)),
            Some(_) | None => None,
        })
    }

    /// Returns the keys of the flows that stand for many addresses.
    ///
    /// Hosts that appear after their group was formed get flows of their own. The answer lists them under the
    /// group's key. A filter by address needs the single hosts, so the set is empty then.
    fn shown_groups(&self, filter: &FlowFilter, since: u64) -> BTreeSet<&FlowKey> {
        if filter.from.as_deref().is_some_and(is_address) || filter.to.as_deref().is_some_and(is_address) {
            return BTreeSet::new();
        }
        self.flows_since(since).map(|(flow, _)| &flow.key).filter(|key| key.has_many_addresses()).collect()
    }

    /// Returns the latest use of a flow that the filter rejects only because the namespace of an end is
    /// unknown.
    fn last_unlabelled(&self, filter: &FlowFilter, since: u64) -> Option<u64> {
        let in_any_namespace = FlowFilter { namespace: None, ..filter.clone() };
        let mut latest = None;
        for (LoggedFlow { key, .. }, last) in self.flows_since(since) {
            if lacks_namespace(key) && selects(&in_any_namespace, key) && !selects(filter, key) {
                latest = latest.max(Some(last));
            }
        }
        latest
    }
}

/// Returns the key under which the answer lists a flow: that of its group, if this is one of `groups`. `None`
/// if the filter rejects the flow.
fn shown_key(logged: &FlowKey, filter: &FlowFilter, groups: &BTreeSet<&FlowKey>) -> Option<FlowKey> {
    let mut key = match host_group(logged) {
        Some(group) if groups.contains(&group) => group,
        Some(_) | None => logged.clone(),
    };
    if !selects(filter, &key) {
        return None;
    }

    if !filter.details {
        key.source = Arc::new(key.source.without_details());
        key.destination = Arc::new(key.destination.without_details());
    }
    Some(key)
}
