//! The flows of one node, in bounded memory that is shared fairly.
//!
//! Each flow belongs to a *share*: that of its source, or that of its destination if the source is outside the mesh. To *fold* a
//! flow is to add it to the remainder of its share. So no connection is lost before it is seven days old, only its details.
//!
//! - A share that gets too many new flows is *flooded*, as by a scan. Its recent flows are folded, and so are the following
//!   ones. Sustained flows are exempt, so the scanner's ordinary connections stay visible.
//! - If the whole log is full, the namespace with the most flows makes room.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use weave_proto::peer::flows::FlowFilter;

use crate::end::{End, EndPool};
use crate::filter::selects;
use crate::flow::FlowKey;
use crate::history::{DAY, History};
use crate::report::{NodeFlows, Sum};
use crate::sighting::{MIN_REPEATS, Observation};
use crate::table::FlowTable;

/// For how many seconds the log keeps a connection.
pub const RETENTION: u64 = 7 * DAY;
/// Limits the log's memory, in bytes.
pub(crate) const MAX_BYTES: usize = 5 << 20;
/// The memory of a flow with a full history, without its ends and texts.
const FLOW_BYTES: usize = 1000;
/// A full log frees one part in this many, so that it need not make room for each new flow.
const FREED_PART: usize = 16;
/// Limits the flows of one share to about an eighth of the log.
pub(crate) const MAX_SHARE_FLOWS: usize = 512;
/// In a full log, a share with more flows than this gives up single ones before any other share is dropped.
const LARGE_SHARE_FLOWS: usize = 32;
/// A share is flooded if connections did not fit while it has more recent flows than this that are not sustained.
const MAX_UNSUSTAINED_FLOWS: usize = 32;
/// For how many seconds a flow counts as recent when a flood begins.
const RECENT: u64 = 15 * 60;
/// For how many seconds a flood lasts after its last folded connection.
const FLOOD_LIFETIME: u64 = 120;
/// For how many seconds the agent may be stopped, as for a reboot, before the log no longer claims to cover the time before.
const MAX_STOP: u64 = 3600;

/// The flows of one node.
#[derive(Debug)]
pub struct FlowLog {
    /// Since when the node has logged without a long stop.
    started: u64,
    shares: BTreeMap<ShareId, Share>,
    ends: EndPool,
    /// The memory of the flows without their ends. Folded flows count until [`Self::recount`].
    flow_bytes: usize,
    /// Number of connections that were added to remainders since the log was created or loaded.
    unlisted: u64,
}

/// The log as it is written to the disk.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedLog {
    started: u64,
    #[serde(default)]
    written: u64,
    flows: FlowTable<History>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ShareId {
    From(Arc<End>),
    To(Arc<End>),
}

#[derive(Debug, Default)]
struct Share {
    flows: Vec<LoggedFlow>,
    flooded_until: u64,
}

#[derive(Debug)]
struct LoggedFlow {
    key: FlowKey,
    history: History,
    is_sustained: bool,
}

impl ShareId {
    fn of(key: &FlowKey) -> Self {
        if matches!(*key.source, End::Outside { .. } | End::Many) {
            Self::To(Arc::clone(&key.destination))
        } else {
            Self::From(Arc::clone(&key.source))
        }
    }

    fn end(&self) -> &End {
        let (Self::From(end) | Self::To(end)) = self;
        end
    }

    /// Returns the key of the share's remainder for connections with the same verdict as `key`.
    fn remainder(&self, key: &FlowKey) -> FlowKey {
        let (many, is_denied) = (Arc::new(End::Many), key.denied_by.is_some());
        match self {
            Self::From(end) => FlowKey::between(Arc::clone(end), many, is_denied),
            Self::To(end) => FlowKey::between(many, Arc::clone(end), is_denied),
        }
    }
}

impl Share {
    fn position(&self, key: &FlowKey) -> Option<usize> {
        // Comparing the ports first saves most comparisons of ends.
        self.flows.iter().position(|flow| flow.key.port == key.port && flow.key == *key)
    }

    fn last(&self) -> u64 {
        self.flows.iter().map(|flow| flow.history.last()).max().unwrap_or(0)
    }
}

impl LoggedFlow {
    /// Returns whether a flood folds the flow.
    fn looks_like_scan(&self, now: u64) -> bool {
        let is_repeated = self.is_sustained || self.history.connections_since(0) >= MIN_REPEATS;
        !is_repeated && !self.key.is_remainder() && now <= self.history.first.saturating_add(RECENT)
    }
}

impl FlowLog {
    /// Creates an empty log.
    pub fn new(now: u64) -> Self {
        Self { started: now, shares: BTreeMap::new(), ends: EndPool::default(), flow_bytes: 0, unlisted: 0 }
    }

    /// Loads a saved log. `None` if it is damaged.
    pub fn from_saved(saved: SavedLog, now: u64) -> Option<Self> {
        let has_gap = now.saturating_sub(saved.written) > MAX_STOP;
        let mut log = Self::new(if has_gap { now } else { saved.started });
        for (key, history) in saved.flows.into_flows()? {
            log.flow(&key, history.first).history.absorb(history, now);
        }
        log.expire(now);
        log.make_room(now);
        Some(log)
    }

    /// Returns the log as it is written to the disk.
    pub fn to_saved(&self, now: u64) -> SavedLog {
        let flows = self.flows().map(|flow| (flow.key.clone(), flow.history.clone()));
        SavedLog { started: self.started, written: now, flows: flows.collect() }
    }

    /// Adds connections. Open ones count only if the log cannot have counted them before.
    pub fn add(&mut self, key: &FlowKey, observation: Observation, now: u64) {
        let id = ShareId::of(key);
        if key.is_remainder() {
            self.count(key, observation, now);
            self.detect_flood(&id, now);
        } else if self.is_flooded(&id, now) && !observation.is_sustained && !self.has(key) {
            self.count(&id.remainder(key), observation, now);
            self.share(&id).flooded_until = now + FLOOD_LIFETIME;
        } else {
            self.count(key, observation, now);
        }
        if self.share(&id).flows.len() > MAX_SHARE_FLOWS {
            self.detect_flood(&id, now);
        }
        // The first fold may only replace a flow by a new remainder.
        while self.share(&id).flows.len() > MAX_SHARE_FLOWS {
            self.fold_stalest(&id, now);
        }
        self.make_room(now);
    }

    /// Forgets the connections that are older than [`RETENTION`].
    pub fn expire(&mut self, now: u64) {
        self.shares.retain(|_, share| {
            share.flows.retain_mut(|flow| {
                flow.history.forget_before(now.saturating_sub(RETENTION));
                flow.history.last() > 0
            });
            !share.flows.is_empty()
        });
        self.recount();
    }

    /// Returns the flows that a filter selects.
    pub fn select(&self, filter: &FlowFilter, now: u64) -> NodeFlows {
        let since = now.saturating_sub(filter.since_seconds.unwrap_or(RETENTION).min(RETENTION));
        let shown =
            |end: &Arc<End>| if filter.details { Arc::clone(end) } else { Arc::new(end.without_details()) };
        let selected = self.flows().filter(|flow| flow.history.last() >= since && selects(filter, &flow.key));
        let flows = selected.map(|LoggedFlow { key, history, .. }| {
            let key =
                FlowKey { source: shown(&key.source), destination: shown(&key.destination), ..key.clone() };
            (key, Sum(history.connections_since(since), history.first, history.last()))
        });
        NodeFlows {
            started: self.started.max(now.saturating_sub(RETENTION)),
            flows: flows.collect(),
            pending: 0,
        }
    }

    /// Returns the number of flows.
    pub fn flow_count(&self) -> usize {
        self.shares.values().map(|share| share.flows.len()).sum()
    }

    /// Returns the number of connections that were added to remainders since the log was created or loaded.
    pub const fn unlisted(&self) -> u64 {
        self.unlisted
    }

    /// Returns the most memory that the log takes, in bytes.
    pub const fn bytes(&self) -> usize {
        self.flow_bytes + self.ends.bytes()
    }

    fn flows(&self) -> impl Iterator<Item = &LoggedFlow> {
        self.shares.values().flat_map(|share| &share.flows)
    }

    fn has(&self, key: &FlowKey) -> bool {
        self.shares.get(&ShareId::of(key)).is_some_and(|share| share.position(key).is_some())
    }

    /// Returns whether the log has the flow, or a remainder into which it may have been folded.
    fn may_have_counted(&self, key: &FlowKey) -> bool {
        self.has(key) || self.has(&ShareId::of(key).remainder(key))
    }

    fn is_flooded(&self, id: &ShareId, now: u64) -> bool {
        self.shares.get(id).is_some_and(|share| now < share.flooded_until)
    }

    /// Returns a share. Creates it if it is new.
    fn share(&mut self, id: &ShareId) -> &mut Share {
        self.shares.entry(id.clone()).or_default()
    }

    /// Returns a flow. If it is new, creates it with `first` as its beginning.
    fn flow(&mut self, key: &FlowKey, first: u64) -> &mut LoggedFlow {
        let (source, destination) = (self.ends.share(&key.source), self.ends.share(&key.destination));
        let key = FlowKey { source, destination, ..key.clone() };
        let share = self.shares.entry(ShareId::of(&key)).or_default();
        let position = share.position(&key).unwrap_or(share.flows.len());
        if position == share.flows.len() {
            self.flow_bytes += flow_bytes(&key);
            share.flows.reserve_exact(1);
            share.flows.push(LoggedFlow { key, history: History::new(first), is_sustained: false });
        }
        &mut share.flows[position]
    }

    fn count(&mut self, key: &FlowKey, observation: Observation, now: u64) {
        let connections =
            if observation.is_new || !self.may_have_counted(key) { observation.connections } else { 0 };
        if key.is_remainder() {
            self.unlisted += connections;
        }
        let time = observation.time_ms / 1000;
        let flow = self.flow(key, time);
        flow.history.add(connections, time, now);
        flow.is_sustained |= observation.is_sustained;
    }

    /// Begins a flood if the share has many flows that look like a scan, and folds these.
    fn detect_flood(&mut self, id: &ShareId, now: u64) {
        let share = self.share(id);
        if share.flows.iter().filter(|flow| flow.looks_like_scan(now)).count() <= MAX_UNSUSTAINED_FLOWS {
            return;
        }
        share.flooded_until = now + FLOOD_LIFETIME;
        let folded: Vec<_> = share.flows.extract_if(.., |flow| flow.looks_like_scan(now)).collect();
        share.flows.shrink_to_fit();
        for flow in folded {
            self.fold(flow, id, now);
        }
    }

    /// Folds the flow of a share that has been idle for the longest time.
    fn fold_stalest(&mut self, id: &ShareId, now: u64) {
        let flows = &mut self.share(id).flows;
        let listed = flows.iter().enumerate().filter(|(_, flow)| !flow.key.is_remainder());
        if let Some((position, _)) = listed.min_by_key(|(_, flow)| flow.history.last()) {
            let flow = flows.swap_remove(position);
            self.fold(flow, id, now);
        }
    }

    /// Adds a removed flow to a remainder of the share `into`.
    fn fold(&mut self, flow: LoggedFlow, into: &ShareId, now: u64) {
        if !flow.key.is_remainder() {
            self.unlisted += flow.history.connections_since(0);
        }
        self.flow(&into.remainder(&flow.key), flow.history.first).history.absorb(flow.history, now);
    }

    /// Folds flows if the log takes too much memory.
    fn make_room(&mut self, now: u64) {
        if self.bytes() <= MAX_BYTES {
            return;
        }
        self.recount();
        while self.bytes() > MAX_BYTES - MAX_BYTES / FREED_PART {
            let wanted = self.flow_count() - self.flow_count().div_ceil(FREED_PART);
            while self.flow_count() > wanted {
                let Some(id) = self.share_to_shrink() else { return };
                self.shrink(&id, now);
            }
            self.recount();
        }
    }

    /// Returns the share that must make room. It is in the namespace with the most flows: the largest share if that is large,
    /// and otherwise the one that has been idle for the longest time.
    fn share_to_shrink(&self) -> Option<ShareId> {
        let shares = || self.shares.iter().filter(|(id, _)| *id.end() != End::Many);
        let mut sizes = BTreeMap::<_, usize>::new();
        for (id, share) in shares() {
            *sizes.entry(id.end().namespace()).or_default() += share.flows.len();
        }
        let (namespace, _) = sizes.into_iter().max_by_key(|(_, flows)| *flows)?;
        let candidates = || shares().filter(|(id, _)| id.end().namespace() == namespace);
        let (largest, share) = candidates().max_by_key(|(_, share)| share.flows.len())?;
        if share.flows.len() > LARGE_SHARE_FLOWS {
            return Some(largest.clone());
        }
        candidates().min_by_key(|(_, share)| share.last()).map(|(id, _)| id.clone())
    }

    /// Folds one flow of a large share. Moves a small share as a whole into the remainder of which no end is known.
    fn shrink(&mut self, id: &ShareId, now: u64) {
        if self.share(id).flows.len() > LARGE_SHARE_FLOWS {
            return self.fold_stalest(id, now);
        }
        let nobody = ShareId::To(Arc::new(End::Many));
        for flow in self.shares.remove(id).unwrap_or_default().flows {
            self.fold(flow, &nobody, now);
        }
    }

    /// Computes the memory again, and forgets the ends that no flow has any more.
    fn recount(&mut self) {
        let (mut ends, mut bytes) = (EndPool::default(), 0);
        for LoggedFlow { key, .. } in self.flows() {
            ends.share(&key.source);
            ends.share(&key.destination);
            bytes += flow_bytes(key);
        }
        (self.ends, self.flow_bytes) = (ends, bytes);
    }
}

fn flow_bytes(key: &FlowKey) -> usize {
    FLOW_BYTES + key.denied_by.as_ref().map_or(0, String::len)
}
