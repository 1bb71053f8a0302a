//! Makes room in the log: joins hosts and runs into groups, and folds flows into remainders.
//!
//! To *join* flows is to sum them in a group that keeps their protocol and port. To *fold* a flow loses these
//! too, so it is the last resort.
//!
//! A *share* is the flows of one end, and its *remainder* is the flow that sums its folded ones: see the
//! [parent module](super). [`crate::groups`] finds the groups, and the *runs* of a job.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::share::{LoggedFlow, Share, ShareId};
use super::{FlowLog, MAX_BYTES};
use crate::end::End;
use crate::flow::FlowKey;
use crate::groups::{host_group, is_in_group, jobs_of_runs, max_hosts_when_full};

/// After a search for groups has left a share full, this many new flows cause no search. It would slow each
/// of them down.
const SKIPPED_SEARCHES: usize = 32;
/// A full log frees one part in this many, so that it need not make room for each new flow.
const FREED_PART: usize = 16;
/// In a full log, a share with more flows than this gives up single ones before any other share is dropped.
const LARGE_SHARE_FLOWS: usize = 32;
/// The memory to which a full log shrinks, in bytes.
const TARGET_BYTES: usize = MAX_BYTES - MAX_BYTES / FREED_PART;

impl FlowLog {
    /// Adds a removed flow to the flow with this key.
    fn merge_into(&mut self, flow: LoggedFlow, key: &FlowKey, now: u64) {
        let joined = self.flow_entry(key, flow.history.first);
        joined.history.absorb(flow.history, now);
        joined.is_sustained |= flow.is_sustained;
    }

    /// Replaces the flows of a group's single hosts by the flow of the group.
    pub(super) fn join_hosts(&mut self, group: &FlowKey, now: u64) {
        let Some(share) = self.shares.get_mut(&ShareId::of(group)) else { return };
        for flow in share.take_flows(|flow| is_in_group(&flow.key, group)) {
            self.merge_into(flow, group, now);
        }
    }

    /// Joins the runs and the hosts of a share that exceeds its limit. If it stays too large, the next
    /// [`SKIPPED_SEARCHES`] calls do nothing.
    pub(super) fn join_full_share(&mut self, id: &ShareId, now: u64) {
        let Some(share) = self.shares.get_mut(id) else { return };
        if share.searches_to_skip > 0 {
            share.searches_to_skip -= 1;
            return;
        }

        let jobs = jobs_of_runs(share.flows.iter().map(|flow| &flow.key.destination));
        self.join_runs(&jobs, now);
        self.join_large_groups(id, now);
        // The share is gone if its own end was one of the runs.
        if let Some(share) = self.shares.get_mut(id)
            && share.is_over_limit()
        {
            share.searches_to_skip = SKIPPED_SEARCHES;
        }
    }

    /// Joins the hosts of a share that lacks room, if their group is large or has a flow already.
    fn join_large_groups(&mut self, id: &ShareId, now: u64) {
        let Some(share) = self.shares.get(id) else { return };
        let mut sizes = BTreeMap::<_, usize>::new();
        let mut joined = BTreeSet::new();
        for LoggedFlow { key, .. } in &share.flows {
            if let Some(group) = host_group(key) {
                *sizes.entry(group).or_default() += 1;
            } else if key.has_many_addresses() {
                joined.insert(key.clone());
            }
        }

        for (group, hosts) in sizes {
            if hosts > max_hosts_when_full(&group) || joined.contains(&group) {
                self.join_hosts(&group, now);
            }
        }
    }

    /// Replaces each run by its job, in all flows.
    fn join_runs(&mut self, jobs: &BTreeMap<Arc<End>, Arc<End>>, now: u64) {
        if jobs.is_empty() {
            return;
        }

        let has_run = |key: &FlowKey| jobs.contains_key(&key.source) || jobs.contains_key(&key.destination);
        let mut flows = Vec::new();
        self.shares.retain(|_, share| {
            flows.extend(share.take_flows(|flow| has_run(&flow.key)));
            !share.flows.is_empty()
        });

        for flow in flows {
            let source = Arc::clone(jobs.get(&flow.key.source).unwrap_or(&flow.key.source));
            let destination = Arc::clone(jobs.get(&flow.key.destination).unwrap_or(&flow.key.destination));
            let key = FlowKey { source, destination, ..flow.key.clone() };
            self.merge_into(flow, &key, now);
            let id = ShareId::of(&key);
            if self.is_over_limit(&id) {
                self.join_large_groups(&id, now);
                self.fold_excess(&id, now);
            }
        }
    }

    /// Folds flows until the share is within its limit. The first fold may only replace a flow by a new
    /// remainder.
    pub(super) fn fold_excess(&mut self, id: &ShareId, now: u64) {
        while self.is_over_limit(id) {
            self.fold_stalest(id, now);
        }
    }

    /// Begins a flood if the share has many flows that look like a scan and form no group, and folds these.
    pub(super) fn fold_scan(&mut self, id: &ShareId, now: u64) {
        if !self.shares.get(id).is_some_and(|share| share.has_scan(now)) {
            return;
        }

        // The many clients of a public server look like a scan, too, until they are joined.
        self.join_large_groups(id, now);
        let Some(share) = self.shares.get_mut(id) else { return };
        if !share.has_scan(now) {
            return;
        }

        share.prolong_flood(now);
        for flow in share.take_flows(|flow| flow.looks_like_scan(now)) {
            self.fold(flow, id, now);
        }
    }

    /// Folds the flow of a share that has been idle for the longest time.
    fn fold_stalest(&mut self, id: &ShareId, now: u64) {
        let Some(Share { flows, .. }) = self.shares.get_mut(id) else { return };
        let listed = flows.iter().enumerate().filter(|(_, flow)| !flow.key.is_plain_remainder());
        if let Some((position, _)) = listed.min_by_key(|(_, flow)| flow.history.last()) {
            let flow = flows.swap_remove(position);
            self.fold(flow, id, now);
        }
    }

    /// Adds a removed flow to a remainder of the share `into`.
    fn fold(&mut self, flow: LoggedFlow, into: &ShareId, now: u64) {
        if !flow.key.is_remainder() {
            self.unlisted += flow.history.connections();
        }
        let remainder = into.remainder(&flow.key);
        self.merge_into(flow, &remainder, now);
    }

    /// Folds flows if the log takes too much memory.
    pub(super) fn make_room(&mut self, now: u64) {
        if self.bytes() <= MAX_BYTES {
            return;
        }
        // The running total still includes the flows that were joined or folded.
        self.recompute_bytes();

        // Joining keeps more details than folding, so it comes first.
        if self.bytes() > TARGET_BYTES
            && let Some(crowded) = self.share_to_shrink()
        {
            self.join_namespace(crowded.end().namespace(), now);
            self.recompute_bytes();
        }
        self.fold_to_target(now);
    }

    /// Folds flows until the log takes at most [`TARGET_BYTES`], or only the last remainders are left.
    fn fold_to_target(&mut self, now: u64) {
        while self.bytes() > TARGET_BYTES {
            // Computing the memory visits all flows, so each round first folds many.
            let wanted = self.flow_count() - self.flow_count().div_ceil(FREED_PART);
            while self.flow_count() > wanted {
                let Some(id) = self.share_to_shrink() else { return };
                self.shrink(&id, now);
            }
            self.recompute_bytes();
        }
    }

    /// Joins the runs and the outside hosts in the shares of a namespace. `None` selects the shares whose
    /// ends have no namespace, such as nodes.
    fn join_namespace(&mut self, namespace: Option<&str>, now: u64) {
        let shares = self.shares.iter().filter(|(id, _)| id.end().namespace() == namespace);
        let flows = shares.flat_map(|(_, share)| &share.flows);
        let jobs = jobs_of_runs(flows.flat_map(|flow| [&flow.key.source, &flow.key.destination]));
        self.join_runs(&jobs, now);

        let ids: Vec<_> =
            self.shares.keys().filter(|id| id.end().namespace() == namespace).cloned().collect();
        for id in ids {
            self.join_large_groups(&id, now);
        }
    }

    /// Returns the share that must make room. It is in the namespace with the most flows: the largest share
    /// if that is large, and otherwise the one that has been idle longest among the most frequent kind of
    /// workload.
    fn share_to_shrink(&self) -> Option<ShareId> {
        let sizes = self.shrinkable_shares().map(|(id, share)| (id.end().namespace(), share.flows.len()));
        let namespace = key_with_largest_sum(sizes)?;
        let candidates = self.shrinkable_shares().filter(|(id, _)| id.end().namespace() == namespace);

        let (largest, share) = candidates.clone().max_by_key(|(_, share)| share.flows.len())?;
        if share.flows.len() > LARGE_SHARE_FLOWS {
            return Some(largest.clone());
        }

        let kind = key_with_largest_sum(candidates.clone().map(|(id, _)| (id.workload_kind(), 1)))?;
        let of_kind = candidates.filter(|(id, _)| id.workload_kind() == kind);
        let (stalest, _) = of_kind.min_by_key(|(_, share)| share.last_use())?;
        Some(stalest.clone())
    }

    /// Returns all shares but that of which no end is known. Nothing could take its flows.
    fn shrinkable_shares(&self) -> impl Iterator<Item = (&ShareId, &Share)> + Clone {
        self.shares.iter().filter(|(id, _)| *id.end() != End::Many)
    }

    /// Folds one flow of a large share. Moves a small share as a whole into the remainder of which no end is
    /// known.
    fn shrink(&mut self, id: &ShareId, now: u64) {
        if self.shares.get(id).is_some_and(|share| share.flows.len() > LARGE_SHARE_FLOWS) {
            self.fold_stalest(id, now);
            return;
        }
        let Some(share) = self.shares.remove(id) else { return };
        let unknown_ends = ShareId::To(Arc::new(End::Many));
        for flow in share.flows {
            self.fold(flow, &unknown_ends, now);
        }
    }
}

/// Adds up the numbers of each key, and returns the key with the largest sum. In a tie, the last in order
/// wins.
fn key_with_largest_sum<K: Ord>(numbers: impl Iterator<Item = (K, usize)>) -> Option<K> {
    let mut sums = BTreeMap::<K, usize>::new();
    for (key, number) in numbers {
        *sums.entry(key).or_default() += number;
    }
    let (key, _) = sums.into_iter().max_by_key(|(_, sum)| *sum)?;
    Some(key)
}
