//! Publishes the agent's state for `weave status`.
//!
//! A caller that got an answer sees its change in the next status. All other changes are published at a limited rate. So is the
//! list of peers, because it takes time for each of them. If they have very many links, several updates read them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use weave_base::notes::BLOCKING_TOPICS;
use weave_base::time::unix_time;
use weave_dataplane::driver::DataplaneStats;
use weave_proto::local::status::{EncryptionStatus, NodeStatus, RouterStatus, Status};
use weave_router::Router;
use weave_topology::LinkLists;

use super::{FIGURES_INTERVAL, STATUS_COST_FACTOR, STATUS_INTERVAL};
use crate::status::StatusReceiver;
use crate::status::problems::ProblemTracker;

/// The part of the status that never changes while the agent runs.
#[derive(Debug, Clone)]
pub(crate) struct StaticStatus {
    /// The UDP port of the control plane.
    pub port: u16,
    /// The agent connects to peers that others report.
    pub discovery: bool,
    /// The soft limit of connections.
    pub conn_limit: Option<u32>,
    /// What is encrypted, and who can join.
    pub encryption: EncryptionStatus,
    /// Warnings about the settings.
    pub warnings: Vec<String>,
}

/// Collects the state of all modules and publishes it.
pub(crate) struct StatusPublisher {
    base: Status,
    fixed: StaticStatus,
    node: watch::Receiver<NodeStatus>,
    pub(super) notes: watch::Receiver<BTreeMap<&'static str, String>>,
    status: watch::Sender<Arc<Status>>,
    changed: bool,
    figures_changed: bool,
    last: Option<Instant>,
    /// The time that the last update took.
    took: Duration,
    stats: Option<DataplaneStats>,
    links: LinkLists,
    problems: ProblemTracker,
}

impl StatusPublisher {
    /// Returns a publisher and the receiver of its status. `base` is the first status, and `notes` are warnings by topic.
    #[must_use]
    pub(crate) fn new(
        base: Status,
        fixed: StaticStatus,
        node: watch::Receiver<NodeStatus>,
        notes: watch::Receiver<BTreeMap<&'static str, String>>,
    ) -> (Self, StatusReceiver) {
        let (status, reader) = watch::channel(Arc::new(base.clone()));
        (
            Self {
                base,
                fixed,
                node,
                notes,
                status,
                changed: true,
                figures_changed: false,
                last: None,
                took: Duration::ZERO,
                stats: None,
                links: LinkLists::default(),
                problems: ProblemTracker::default(),
            },
            reader,
        )
    }

    /// Records that something has changed that the status shows.
    pub(super) const fn mark_changed(&mut self) {
        self.changed = true;
    }

    /// Records that only figures may have changed, such as round-trip times.
    pub(super) const fn mark_figures_changed(&mut self) {
        self.figures_changed = true;
    }

    /// Sets the counters of the data plane.
    pub(super) fn set_stats(&mut self, stats: DataplaneStats) {
        self.stats = Some(stats);
        self.changed = true;
    }

    /// Returns the time of the next update, if something has changed since the last one.
    pub(super) fn due(&self) -> Option<Instant> {
        // In a large mesh with many changes, updates must not use up the time.
        let interval =
            STATUS_INTERVAL.max(self.took.saturating_mul(STATUS_COST_FACTOR)).min(FIGURES_INTERVAL);
        match (self.changed || self.links.is_outdated(), self.figures_changed) {
            (true, _) => Some(self.last? + interval),
            (false, true) => Some(self.last? + FIGURES_INTERVAL),
            (false, false) => None,
        }
    }

    /// Publishes the status if an update is due. Returns whether it was.
    pub(super) fn publish_if_due(&mut self, router: &Router, now: Instant) -> bool {
        let is_due = self.last.is_none() || self.due().is_some_and(|at| at <= now);
        if is_due {
            self.publish(router, now);
        }
        is_due
    }

    /// Publishes the status now.
    pub(super) fn publish(&mut self, router: &Router, now: Instant) {
        if self.changed || self.figures_changed {
            self.links.mark_changed();
        }
        (self.changed, self.figures_changed) = (false, false);
        self.last = Some(now);
        let begun = Instant::now();
        let mut document = Status { router: self.mesh(router, now), ..self.document(router, now) };
        document.problems = self.problems.update(&document, unix_time());
        self.figures_changed = self.problems.awaits_end_of_drops();
        self.status.send_replace(Arc::new(document));
        self.took = begun.elapsed();
    }

    /// Publishes the current addresses, but keeps the last lists of peers and problems.
    pub(super) fn publish_addresses(&mut self, router: &Router, now: Instant) {
        let mut document = self.document(router, now);
        self.status.send_modify(|last| {
            // This copies the lists only if a reader still uses the last status.
            let former = Arc::make_mut(last);
            document.router = std::mem::take(&mut former.router);
            document.problems = std::mem::take(&mut former.problems);
            *last = Arc::new(document);
        });
    }

    fn mesh(&mut self, router: &Router, now: Instant) -> RouterStatus {
        let mtu = self.node.borrow().mtu;
        let (mut connections, mut peers) = (router.connections(mtu, now), router.peers(mtu, now));
        if let Some(stats) = &self.stats {
            let of_links = connections.iter_mut().filter_map(|it| Some((it.peer?, it.method.as_mut()?)));
            let of_peers = peers.iter_mut().filter_map(|it| Some((it.name, it.method.as_mut()?)));
            for (peer, method) in of_links.chain(of_peers) {
                method.session = stats.sessions.get(&peer).copied();
            }
        }
        self.links.update(&mut peers, |peer| router.topology().links_of(peer));
        RouterStatus {
            port: self.fixed.port,
            discovery: self.fixed.discovery,
            conn_limit: self.fixed.conn_limit,
            encryption: self.fixed.encryption,
            targets: router.targets(),
            peers,
            terminations: router.terminations(),
            refused: router.refused(),
            connections,
        }
    }

    /// Returns the status without the list of peers.
    fn document(&mut self, router: &Router, now: Instant) -> Status {
        let mut node = self.node.borrow_and_update().clone();
        let attached = router.ipam().allocations().filter(|allocation| allocation.port.is_some());
        node.pods =
            attached.map(|allocation| &allocation.key.container).collect::<BTreeSet<_>>().len() as u64;
        let mut notes = self.notes.borrow().clone();
        let ipam = router.ipam_status(now);
        let mut waiting_for = Vec::new();
        if !ipam.ready {
            waiting_for.push(ipam.state.clone());
        } else if node.address.is_none() {
            waiting_for.push("waiting for the bridge and the node's address".to_owned());
        }
        waiting_for.extend(node.problems.iter().cloned());
        waiting_for.extend(BLOCKING_TOPICS.iter().filter_map(|topic| notes.remove(topic)));
        Status {
            waiting_for,
            warnings: self
                .fixed
                .warnings
                .iter()
                .chain(&node.warnings)
                .chain(notes.values())
                .cloned()
                .chain(router.warnings())
                .collect(),
            ipam: Some(ipam),
            node,
            tunnels: self.stats.as_ref().map(|stats| stats.tunnels.clone()),
            ..self.base.clone()
        }
    }
}
