//! A *share* of the log: the flows of one end, which have a common limit.
//!
//! A share that gets too many new flows is *flooded*, as by a port scan. Its *remainder* is the flow that
//! sums the connections for which it has no room.

use std::sync::Arc;

use super::MAX_SHARE_FLOWS;
use crate::end::End;
use crate::flow::FlowKey;
use crate::groups::is_in_group;
use crate::history::History;
use crate::sighting::MIN_REPEATS;

/// A share is flooded if connections did not fit while it has more recent flows than this that are not
/// sustained.
const MAX_UNSUSTAINED_FLOWS: usize = 32;
/// For how many seconds a flow counts as recent when a flood begins.
const RECENT_SECONDS: u64 = 15 * 60;
/// For how many seconds a flood lasts after its last folded connection.
const FLOOD_LIFETIME: u64 = 120;

/// The end to which a share belongs: the source of its flows, or their destination if they come from outside
/// the mesh.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ShareId {
    From(Arc<End>),
    To(Arc<End>),
}

#[derive(Debug, Default)]
pub(super) struct Share {
    pub(super) flows: Vec<LoggedFlow>,
    /// `None` if the share has never been flooded.
    flooded_until: Option<u64>,
    /// For how many further new flows the full share is not searched for groups.
    pub(super) searches_to_skip: usize,
}

#[derive(Debug)]
pub(super) struct LoggedFlow {
    pub(super) key: FlowKey,
    pub(super) history: History,
    /// Whether connections were repeated, or were accepted and stayed open. Those of a scan are neither.
    pub(super) is_sustained: bool,
}

impl ShareId {
    pub(super) fn of(key: &FlowKey) -> Self {
        if matches!(*key.source, End::Outside { .. } | End::Hosts { .. } | End::Many) {
            Self::To(Arc::clone(&key.destination))
        } else {
            Self::From(Arc::clone(&key.source))
        }
    }

    pub(super) fn end(&self) -> &End {
        let (Self::From(end) | Self::To(end)) = self;
        end
    }

    pub(super) fn workload_kind(&self) -> Option<&str> {
        Some(&self.end().workload()?.kind)
    }

    /// Returns the key of the share's remainder for connections with the same verdict as `key`.
    pub(super) fn remainder(&self, key: &FlowKey) -> FlowKey {
        let many = Arc::new(End::Many);
        match self {
            Self::From(end) => FlowKey::between(Arc::clone(end), many, key.verdict()),
            Self::To(end) => FlowKey::between(many, Arc::clone(end), key.verdict()),
        }
    }
}

impl Share {
    pub(super) fn position(&self, key: &FlowKey) -> Option<usize> {
        // Comparing the ports first saves most comparisons of ends.
        self.flows.iter().position(|flow| flow.key.port == key.port && flow.key == *key)
    }

    pub(super) const fn is_over_limit(&self) -> bool {
        self.flows.len() > MAX_SHARE_FLOWS
    }

    /// Returns the number of flows with single hosts of a group.
    pub(super) fn hosts_in(&self, group: &FlowKey) -> usize {
        self.flows.iter().filter(|flow| is_in_group(&flow.key, group)).count()
    }

    /// Removes and returns the selected flows, and frees their places.
    pub(super) fn take_flows(&mut self, mut is_selected: impl FnMut(&LoggedFlow) -> bool) -> Vec<LoggedFlow> {
        let taken = self.flows.extract_if(.., |flow| is_selected(flow)).collect();
        self.flows.shrink_to_fit();
        taken
    }

    pub(super) fn is_flooded(&self, now: u64) -> bool {
        self.flooded_until.is_some_and(|until| now < until)
    }

    /// Begins a flood, or lets the present one last longer.
    pub(super) const fn prolong_flood(&mut self, now: u64) {
        self.flooded_until = Some(now + FLOOD_LIFETIME);
    }

    pub(super) fn has_scan(&self, now: u64) -> bool {
        self.flows.iter().filter(|flow| flow.looks_like_scan(now)).count() > MAX_UNSUSTAINED_FLOWS
    }

    pub(super) fn last_use(&self) -> Option<u64> {
        self.flows.iter().filter_map(|flow| flow.history.last()).max()
    }
}

impl LoggedFlow {
    /// Returns whether the flow is recent, and has had only a few short connections.
    pub(super) fn looks_like_scan(&self, now: u64) -> bool {
        let is_repeated = self.is_sustained || self.history.connections() >= MIN_REPEATS;
        !is_repeated
            && !self.key.is_plain_remainder()
            && now <= self.history.first.saturating_add(RECENT_SECONDS)
    }
}
