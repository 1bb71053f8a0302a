//! The flows of one node, in bounded memory that is shared fairly.
//!
//! Each flow belongs to a *share*: that of its source, or that of its destination if the source is outside
//! the mesh. A share's *remainder* is a flow without the other end, protocol and port. To *fold* a flow is to
//! add it to that remainder. So no connection is lost before it is seven days old, only its details.
//!
//! - Before a flow goes to a remainder, outside hosts and the runs of a job are joined into groups, which
//!   keep port and name.
//! - A share that gets too many new flows is *flooded*, as by a scan. Its recent flows are folded, and so are
//!   the following ones. Sustained flows are exempt, so the scanner's ordinary connections stay visible.
//! - If the whole log is full, the namespace with the most flows makes room.

mod folding;
mod query;
mod share;

use std::collections::BTreeMap;
use std::sync::Arc;

use weave_proto::PeerName;

use self::share::{LoggedFlow, Share, ShareId};
use crate::coverage::{Coverage, Loss, LossRecord};
use crate::end::{End, EndPool};
use crate::flow::FlowKey;
use crate::groups::{host_group, max_hosts};
use crate::history::History;
use crate::saved::SavedLog;
use crate::sighting::{Observation, ObservationKind};
use crate::table::DamagedTable;

/// Limits the log's memory, in bytes.
pub(crate) const MAX_BYTES: usize = 5 << 20;
/// The memory of a flow with a full history, without its ends and texts.
const FLOW_BYTES: usize = 1000;
/// Limits the flows of one share to about an eighth of the log.
pub(crate) const MAX_SHARE_FLOWS: usize = 512;

/// The flows of one node.
#[derive(Debug)]
pub struct FlowLog {
    started: u64,
    coverage: Coverage,
    shares: BTreeMap<ShareId, Share>,
    ends: EndPool,
    /// The memory of the flows without their ends. Folded flows count until [`Self::recompute_bytes`].
    flow_bytes: usize,
    /// Number of connections that were added to remainders since the log was created or loaded.
    unlisted: u64,
}

impl FlowLog {
    /// Creates an empty log.
    pub fn new(now: u64) -> Self {
        Self {
            started: now,
            coverage: Coverage::default(),
            shares: BTreeMap::new(),
            ends: EndPool::default(),
            flow_bytes: 0,
            unlisted: 0,
        }
    }

    /// Loads a saved log.
    ///
    /// # Errors
    /// Returns an error if a flow refers to an end that the file lacks.
    pub fn from_saved(saved: SavedLog, now: u64) -> Result<Self, DamagedTable> {
        let coverage = saved.coverage.unwrap_or_else(|| Coverage::from_old_agent(saved.written));
        let mut log = Self { coverage, ..Self::new(saved.started) };
        for (key, history) in saved.flows.into_flows()? {
            log.flow_entry(&key, history.first).history.absorb(history, now);
        }
        log.expire(now);
        log.make_room(now);
        Ok(log)
    }

    /// Returns the log as it is written to the disk.
    pub fn to_saved(&self, now: u64) -> SavedLog {
        let flows = self.flows().map(|flow| (flow.key.clone(), flow.history.clone()));
        SavedLog {
            started: self.started,
            written: now,
            flows: flows.collect(),
            coverage: Some(self.coverage.clone()),
            uptime: None,
        }
    }

    /// Notes that connections were missed just now, in one namespace or in any.
    pub fn note_loss(&mut self, loss: Loss, namespace: Option<&str>, now: u64) {
        self.coverage.add(match namespace {
            Some(namespace) => LossRecord::in_namespace(loss, namespace, now),
            None => LossRecord::new(loss, now),
        });
    }

    /// Notes that the kernel's counters were read. A pause in which counters may have expired is a loss.
    pub fn note_reading(&mut self, now: u64) {
        self.coverage.note_reading(now);
    }

    /// Notes the peers that own addresses, with their host names if known. A former owner is a loss, because
    /// its log is gone.
    pub fn note_nodes(&mut self, owners: &BTreeMap<PeerName, Option<&str>>, now: u64) {
        self.coverage.note_nodes(owners, now);
    }

    /// Adds connections. Open ones count only if the log cannot have counted them before. A late reply
    /// only marks its flow.
    pub fn add(&mut self, key: &FlowKey, observation: Observation, now: u64) {
        if observation.kind == ObservationKind::LateReply {
            self.note_late_reply(key, observation.time_ms / 1000, now);
            return;
        }

        let group = as_outside_clients(key);
        let key = group.as_ref().unwrap_or(key);
        let id = ShareId::of(key);
        self.count_in_share(&id, key, observation, now);
        self.limit_share(&id, key, now);
        self.make_room(now);
    }

    /// Notes a late reply if the log has its flow. The nodes of both ends see the reply, and one of them has
    /// the flow.
    fn note_late_reply(&mut self, key: &FlowKey, time: u64, now: u64) {
        if self.has_flow(key) {
            self.flow_entry(key, now).history.late_reply = Some(time);
        }
    }

    /// Brings a share back within its limit after it has counted `added`. The steps that keep more details
    /// come first.
    fn limit_share(&mut self, id: &ShareId, added: &FlowKey, now: u64) {
        if self.is_over_limit(id) {
            self.join_full_share(id, now);
        }

        // A key for many addresses shows that the kernel or the caller had no room to list them, as in a
        // scan.
        if added.has_many_addresses() || self.is_over_limit(id) {
            self.fold_scan(id, now);
        }
        self.fold_excess(id, now);
    }

    /// Counts connections in their own flow, or in the remainder if their share is flooded.
    fn count_in_share(&mut self, id: &ShareId, key: &FlowKey, observation: Observation, now: u64) {
        if key.is_plain_remainder() || self.has_flow(key) {
            self.count_in_flow(key, observation, now);
            return;
        }
        // A flood spares the ordinary connections of its share, and those that a group would take.
        let goes_to_remainder =
            self.is_flooded(id, now) && !observation.is_sustained && !self.has_group_of(key);
        if goes_to_remainder {
            self.count_in_flow(&id.remainder(key), observation, now);
            self.share_entry(id).prolong_flood(now);
            return;
        }

        self.count_in_flow(key, observation, now);
        if let Some(group) = host_group(key)
            && self.shares.get(id).is_some_and(|share| share.hosts_in(&group) > max_hosts(&group))
        {
            self.join_hosts(&group, now);
        }
    }

    /// Forgets the connections that are older than [`RETENTION`](crate::RETENTION).
    pub fn expire(&mut self, now: u64) {
        let since = self.coverage.retained_since(now);
        self.coverage.forget_before(since);
        self.shares.retain(|_, share| {
            share.flows.retain_mut(|flow| {
                flow.history.forget_before(since);
                flow.history.last().is_some()
            });
            !share.flows.is_empty()
        });
        self.recompute_bytes();
    }

    /// Returns the number of flows.
    pub fn flow_count(&self) -> usize {
        self.shares.values().map(|share| share.flows.len()).sum()
    }

    /// Returns the number of connections that were added to remainders since the log was created or loaded.
    pub const fn unlisted(&self) -> u64 {
        self.unlisted
    }

    /// Returns an upper estimate of the log's present memory, in bytes.
    pub const fn bytes(&self) -> usize {
        self.flow_bytes + self.ends.bytes()
    }

    fn flows(&self) -> impl Iterator<Item = &LoggedFlow> {
        self.shares.values().flat_map(|share| &share.flows)
    }

    fn has_flow(&self, key: &FlowKey) -> bool {
        self.shares.get(&ShareId::of(key)).is_some_and(|share| share.position(key).is_some())
    }

    fn has_group_of(&self, key: &FlowKey) -> bool {
        host_group(key).is_some_and(|group| self.has_flow(&group))
    }

    /// Returns whether the log has the flow, or a group or remainder into which it may have been folded.
    fn may_have_counted(&self, key: &FlowKey) -> bool {
        self.has_flow(key) || self.has_group_of(key) || self.has_flow(&ShareId::of(key).remainder(key))
    }

    fn is_over_limit(&self, id: &ShareId) -> bool {
        self.shares.get(id).is_some_and(Share::is_over_limit)
    }

    fn is_flooded(&self, id: &ShareId, now: u64) -> bool {
        self.shares.get(id).is_some_and(|share| share.is_flooded(now))
    }

    /// Returns a share. Creates it if it is new.
    fn share_entry(&mut self, id: &ShareId) -> &mut Share {
        self.shares.entry(id.clone()).or_default()
    }

    /// Returns a flow. If it is new, creates it with `first` as its beginning.
    fn flow_entry(&mut self, key: &FlowKey, first: u64) -> &mut LoggedFlow {
        let source = self.ends.intern(&key.source);
        let destination = self.ends.intern(&key.destination);
        let key = FlowKey { source, destination, ..key.clone() };
        let share = self.shares.entry(ShareId::of(&key)).or_default();
        if let Some(position) = share.position(&key) {
            return &mut share.flows[position];
        }

        let position = share.flows.len();
        self.flow_bytes += flow_bytes(&key);
        // The memory limit does not allow for spare capacity.
        share.flows.reserve_exact(1);
        share.flows.push(LoggedFlow { key, history: History::new(first), is_sustained: false });
        &mut share.flows[position]
    }

    /// Counts connections in the flow with exactly this key.
    fn count_in_flow(&mut self, key: &FlowKey, observation: Observation, now: u64) {
        // An open connection that may have been counted at its beginning only keeps its flow in use.
        let is_counted = !observation.is_new() && self.may_have_counted(key);
        let connections = if is_counted { 0 } else { observation.connections };
        if key.is_remainder() {
            self.unlisted += connections;
        }
        let time = observation.time_ms / 1000;
        let flow = self.flow_entry(key, time);
        flow.history.add(connections, time, now);
        flow.is_sustained |= observation.is_sustained;
    }

    /// Computes the memory again, and forgets the ends that no flow has any more.
    fn recompute_bytes(&mut self) {
        let mut ends = EndPool::default();
        let mut bytes = 0;
        for LoggedFlow { key, .. } in self.flows() {
            ends.intern(&key.source);
            ends.intern(&key.destination);
            bytes += flow_bytes(key);
        }
        self.ends = ends;
        self.flow_bytes = bytes;
    }
}

/// Returns the key with outside hosts as its source, if only the source is unknown. Connections that did not
/// fit keep their destination and port only if they come from outside the mesh.
fn as_outside_clients(key: &FlowKey) -> Option<FlowKey> {
    let lacks_only_source =
        *key.source == End::Many && *key.destination != End::Many && !key.is_plain_remainder();
    if !lacks_only_source {
        return None;
    }
    let source = Arc::new(End::Hosts { domains: Vec::new(), gateway: None, exit: None });
    Some(FlowKey { source, ..key.clone() })
}

fn flow_bytes(key: &FlowKey) -> usize {
    FLOW_BYTES + key.denied_by.as_ref().map_or(0, String::len)
}
