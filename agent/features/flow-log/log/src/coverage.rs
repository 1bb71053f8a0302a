//! Remembers when and why the log has missed connections.
//!
//! All times are in seconds. A *reading* is one pass of the agent over the kernel's counters of connections.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use weave_nftables::flow_counters::LIFETIME;
use weave_proto::PeerName;

use crate::clock::{ClockShift, DAY};

/// For how many seconds the log keeps a connection.
pub const RETENTION: u64 = 7 * DAY;
/// The longest pause between two readings in which no counter expires unread, in seconds. It leaves time for
/// the reading.
pub(crate) const MAX_PAUSE: u64 = LIFETIME.as_secs() - READING_TIME;
/// How long a reading of all counters may take, in seconds.
const READING_TIME: u64 = 5;
/// Limits the records of one kind of loss. Beyond it, the oldest two become one.
const MAX_RECORDS: usize = 64;

/// Why connections are missing from the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Loss {
    /// The kernel or the agent had no room to count them.
    Overflow,
    /// They were exempt from connection tracking.
    Untracked,
    /// The kernel's counters could not be read, or were removed.
    Counters,
    /// The saved log could not be read.
    File,
    /// The counters were not read for longer than they live.
    Stop,
    /// The node was restarted. Only the wall clock says how long that took.
    Reboot,
    /// A node has left the mesh with its log.
    RemovedNode,
    /// They are in the log, but a filter cannot select them, because the namespace of an end is unknown.
    Unlabelled,
    /// A reason that only a later version knows.
    #[serde(other)]
    Unknown,
}

/// One loss, or several of one kind. It is saved with the log, and sent to other agents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LossRecord {
    pub(crate) loss: Loss,
    /// A namespace or a host name, depending on `loss`. The stored format has one field for both, which
    /// [`Self::scope`] decodes.
    subject: Option<String>,
    /// When the loss ended.
    pub(crate) until: u64,
    /// For how many seconds the log has seen nothing at all.
    downtime: u64,
}

/// The connections that a loss may have affected.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// Any that this node has counted.
    AllNamespaces,
    /// Those of one namespace that this node has counted.
    Namespace(&'a str),
    /// Any that the removed node with this host name has counted.
    RemovedNode(&'a str),
    /// Any of several removed nodes, whose records were merged.
    RemovedNodes,
}

impl LossRecord {
    /// Returns a loss that may affect all namespaces.
    pub(crate) const fn new(loss: Loss, until: u64) -> Self {
        Self { loss, subject: None, until, downtime: 0 }
    }

    pub(crate) fn in_namespace(loss: Loss, namespace: &str, until: u64) -> Self {
        Self { loss, subject: Some(namespace.to_owned()), until, downtime: 0 }
    }

    const fn removed_node(host_name: String, until: u64) -> Self {
        Self { loss: Loss::RemovedNode, subject: Some(host_name), until, downtime: 0 }
    }

    const fn outage(loss: Loss, downtime: u64, until: u64) -> Self {
        Self { loss, subject: None, until, downtime }
    }

    pub(crate) fn scope(&self) -> Scope<'_> {
        match (self.loss, self.subject.as_deref()) {
            (Loss::RemovedNode, Some(host_name)) => Scope::RemovedNode(host_name),
            (Loss::RemovedNode, None) => Scope::RemovedNodes,
            (_, Some(namespace)) => Scope::Namespace(namespace),
            (_, None) => Scope::AllNamespaces,
        }
    }

    fn affects(&self, namespace: &str) -> bool {
        match self.scope() {
            Scope::Namespace(affected) => affected == namespace,
            Scope::AllNamespaces | Scope::RemovedNode(_) | Scope::RemovedNodes => true,
        }
    }

    /// Returns whether a newer record says all that this one does. Downtimes must stay, because they add up.
    fn is_superseded_by(&self, newer: &Self) -> bool {
        self.downtime == 0 && self.loss == newer.loss && self.subject == newer.subject
    }
}

/// The losses of a log, and what is needed to notice further ones.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Coverage {
    /// The end of the time in which version 0.2.0 kept the log. Its losses are unknown, so the log does not
    /// claim that time.
    pub(crate) known_since: Option<u64>,
    /// The oldest first.
    losses: Vec<LossRecord>,
    last_reading: Option<u64>,
    /// The host names of the peers that own addresses.
    nodes: BTreeMap<PeerName, String>,
}

impl Coverage {
    /// Returns the coverage of a log that an agent without records of losses has saved at `written`.
    pub(crate) fn from_old_agent(written: u64) -> Self {
        Self { known_since: Some(written), last_reading: Some(written), ..Self::default() }
    }

    pub(crate) fn add(&mut self, record: LossRecord) {
        let loss = record.loss;
        self.losses.retain(|old| !old.is_superseded_by(&record));
        self.losses.push(record);
        if self.losses.iter().filter(|record| record.loss == loss).count() > MAX_RECORDS {
            self.merge_oldest(loss);
        }
    }

    /// Merges the oldest record of a kind of loss into the next one.
    fn merge_oldest(&mut self, loss: Loss) {
        let Some(position) = self.losses.iter().position(|record| record.loss == loss) else { return };
        let oldest = self.losses.remove(position);
        if let Some(next) = self.losses.iter_mut().find(|record| record.loss == loss) {
            // The two records may name different namespaces or nodes, so the merged one covers all.
            next.subject = None;
            next.downtime = next.downtime.saturating_add(oldest.downtime);
        }
    }

    pub(crate) fn note_reading(&mut self, now: u64) {
        if let Some(stop) = self.current_stop(now) {
            self.add(stop);
        }
        self.last_reading = Some(now);
    }

    /// Adds the time since the last reading as a loss. Without a reading, it begins when the log was
    /// `written`.
    pub(crate) fn note_reboot(&mut self, written: u64, now: u64) {
        let downtime = now.saturating_sub(self.last_reading.unwrap_or(written));
        self.last_reading = Some(now);
        self.add(LossRecord::outage(Loss::Reboot, downtime, now));
    }

    /// Notes the peers that own addresses, with their host names if known. Adds a loss for each former owner.
    pub(crate) fn note_nodes(&mut self, owners: &BTreeMap<PeerName, Option<&str>>, now: u64) {
        // An agent that has not joined its mesh yet knows no owners.
        if owners.is_empty() {
            return;
        }

        // Most calls change nothing. One pass shows that, and saves two lookups per node.
        if self.has_same_nodes(owners) {
            return;
        }

        let removed: Vec<_> = self.nodes.extract_if(.., |peer, _| !owners.contains_key(peer)).collect();
        for (_, name) in removed {
            self.add(LossRecord::removed_node(name, now));
        }

        for (peer, name) in owners {
            let known = self.nodes.entry(*peer).or_insert_with(|| peer.to_string());
            if let Some(name) = *name {
                name.clone_into(known);
            }
        }
    }

    /// Returns whether the known nodes are exactly these owners, and none has another host name now.
    fn has_same_nodes(&self, owners: &BTreeMap<PeerName, Option<&str>>) -> bool {
        let mut names = self.nodes.values().zip(owners.values());
        self.nodes.keys().eq(owners.keys())
            && names.all(|(known, name)| name.is_none_or(|name| name == known))
    }

    /// Returns the time since the last reading as a loss, if counters may have expired in it.
    fn current_stop(&self, now: u64) -> Option<LossRecord> {
        let downtime = now.saturating_sub(self.last_reading?);
        if downtime <= MAX_PAUSE {
            return None;
        }
        Some(LossRecord::outage(Loss::Stop, downtime, now))
    }

    /// Returns the losses since a time that may affect a namespace, or any namespace.
    pub(crate) fn losses(&self, since: u64, namespace: Option<&str>, now: u64) -> Vec<LossRecord> {
        let all = self.losses.iter().cloned().chain(self.current_stop(now));
        all.filter(|record| {
            record.until >= since && namespace.is_none_or(|namespace| record.affects(namespace))
        })
        .collect()
    }

    /// Returns for how many seconds the log has seen nothing since a time.
    pub(crate) fn downtime(&self, since: u64, now: u64) -> u64 {
        let mut total: u64 = 0;
        for record in self.losses(since, None, now) {
            // An outage may have begun before `since`.
            let within_period = record.downtime.min(record.until.saturating_sub(since));
            total = total.saturating_add(within_period);
        }
        total
    }

    /// Returns the time before which connections are forgotten. Reboots do not count towards [`RETENTION`],
    /// because a clock that is wrong after one must not delete flows.
    pub(crate) fn retained_since(&self, now: u64) -> u64 {
        let mut since = now.saturating_sub(RETENTION);
        for record in self.losses.iter().rev() {
            if record.loss == Loss::Reboot && record.until >= since {
                since = since.saturating_sub(record.downtime);
            }
        }
        since
    }

    pub(crate) fn forget_before(&mut self, time: u64) {
        self.losses.retain(|record| record.until >= time);
    }

    pub(crate) fn shift(&mut self, shift: ClockShift) {
        for record in &mut self.losses {
            record.until = shift.apply(record.until);
        }
        self.known_since = self.known_since.map(|time| shift.apply(time));
        self.last_reading = self.last_reading.map(|time| shift.apply(time));
    }
}
