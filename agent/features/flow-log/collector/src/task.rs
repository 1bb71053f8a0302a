//! The task that owns the flow log. In each *round* it reads the kernel, adds what it can name, and answers
//! the waiting queries.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep, sleep_until};
use weave_control_plane::NodeSnapshot;
use weave_event_loop::EventLoopHandle;
use weave_flow_log::{
    Baseline, FlowLog, Loss, NamespaceTotals, Naming, NodeFlows, OpenConnections, Protocol, Sighting,
};
use weave_os::time::unix_time;
use weave_proto::ipv6::to_ipv4;
use weave_proto::local::status::FlowLogStatus;
use weave_proto::peer::flows::FlowFilter;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_state_files::data_dir::FLOW_LOG;

use super::clock;
use super::counters::{CounterReader, Findings, SharedCounters, has_table};
use super::file::{LogFile, State};
use super::naming::Namer;
use super::open::{OpenLister, OwnAddresses};

/// Time between two rounds. A query starts one earlier, but not before [`MIN_ROUND_INTERVAL`].
const ROUND_INTERVAL: Duration = Duration::from_secs(5);
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(400);
/// Minimum time between two readings of the open connections.
const OPEN_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after such a reading is at least this many times as long as the reading, because a node can have
/// a million.
const OPEN_COST_FACTOR: u32 = 200;
/// The first such reading skips UDP connections that were idle for longer.
const MAX_FIRST_IDLE: Duration = Duration::from_secs(120);
/// Time between two writes, per started mebibyte of the file. The kernel's counters live longer, so a crash
/// loses nothing.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
const MEBIBYTE: u64 = 1 << 20;
/// How long the first round waits for the node's rules.
const SETUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Capacity of the queue of queries. Further ones wait.
const MAX_QUERIES: usize = 16;

/// A query for this node's flows.
#[derive(Debug)]
pub(super) struct Query {
    pub(super) filter: FlowFilter,
    pub(super) reply: oneshot::Sender<NodeFlows>,
}

/// A round whose readings are done.
struct Round {
    /// `None` until the control plane has published the node's state. Nothing is read then.
    snapshot: Option<NodeSnapshot>,
    /// The queries that wait for the end of the round.
    queries: Vec<Query>,
}

/// When the open connections are listed, and how the last listing has ended.
#[derive(Debug)]
struct OpenSchedule {
    due: Instant,
    /// When the last successful listing began.
    last_success: Option<Instant>,
    last_error: Option<io::Error>,
}

impl OpenSchedule {
    /// Returns for how long a UDP connection may have been idle, and still be new to the log.
    fn max_idle(&self) -> Duration {
        self.last_success.map_or(MAX_FIRST_IDLE, |last| last.elapsed() + ROUND_INTERVAL)
    }

    fn warning(&self) -> Option<String> {
        let error = self.last_error.as_ref()?;
        Some(format!("the flow log misses connections: cannot list the open ones: {error}"))
    }
}

/// Keeps the flow log.
#[derive(Debug)]
pub struct FlowLogger {
    log: FlowLog,
    counters: SharedCounters,
    open: OpenLister,
    namer: Namer,
    totals: NamespaceTotals,
    file: LogFile,
    /// Whether the kernel still had the table with the counters when the agent started.
    had_table: bool,
    snapshots: watch::Receiver<Option<NodeSnapshot>>,
    notes: Notes,
    queries: mpsc::Receiver<Query>,
    query_sender: mpsc::Sender<Query>,
    status: watch::Sender<FlowLogStatus>,
    open_schedule: OpenSchedule,
    save_due: Instant,
}

impl FlowLogger {
    /// Creates the task. It loads the log from `data_dir` when it runs, so that pods do not wait for that.
    ///
    /// Must be called before the agent writes its tables, to see whether those of the last run are gone.
    pub fn new(
        data_dir: &Path,
        namer: Namer,
        snapshots: watch::Receiver<Option<NodeSnapshot>>,
        notes: Notes,
    ) -> Self {
        let (query_sender, queries) = mpsc::channel(MAX_QUERIES);
        let now = Instant::now();
        Self {
            log: FlowLog::new(clock::now()),
            counters: Arc::new(Mutex::new(CounterReader::new(namer.policies().clone(), snapshots.clone()))),
            open: OpenLister::default(),
            namer,
            totals: NamespaceTotals::default(),
            file: LogFile::new(FLOW_LOG.at(data_dir).reporting_to(&notes)),
            had_table: has_table(),
            snapshots,
            notes,
            queries,
            query_sender,
            status: watch::Sender::default(),
            open_schedule: OpenSchedule { due: now, last_success: None, last_error: None },
            save_due: now,
        }
    }

    pub(super) fn counters(&self) -> SharedCounters {
        Arc::clone(&self.counters)
    }

    pub(super) fn event_loop(&self) -> EventLoopHandle {
        self.namer.event_loop().clone()
    }

    pub(super) fn snapshots(&self) -> watch::Receiver<Option<NodeSnapshot>> {
        self.snapshots.clone()
    }

    pub(super) fn queries(&self) -> mpsc::Sender<Query> {
        self.query_sender.clone()
    }

    pub(super) fn status(&self) -> watch::Receiver<FlowLogStatus> {
        self.status.subscribe()
    }

    /// Runs until `shutdown` is true, and then saves the log. The kernel counts on.
    pub async fn run(mut self, mut shutdown: watch::Receiver<bool>) {
        block_in_place(|| self.load());

        let mut status = self.namer.status().clone();
        tokio::select! {
            // The status has an MTU once the node's network is set up.
            _ = status.wait_for(|status| status.node.mtu.is_some()) => {}
            () = sleep(SETUP_TIMEOUT) => {}
            () = wait_for_shutdown(&mut shutdown) => {}
        }
        // After an early crash, the next run must know when the log began, and what it has lost.
        block_in_place(|| self.save());

        let mut last_round = Instant::now();
        loop {
            let Round { snapshot, queries } = tokio::select! {
                round = self.begin_round(&mut last_round) => round,
                () = wait_for_shutdown(&mut shutdown) => return block_in_place(|| self.save()),
            };
            if let Some(snapshot) = snapshot {
                self.add_named(&snapshot).await;
            }
            block_in_place(|| self.end_round(queries));
        }
    }

    /// Loads the saved log, and notes what was lost since it was saved.
    fn load(&mut self) {
        let has_file = self.file.exists();
        let mut counters = self.counters.blocking_lock();
        counters.start_from(Baseline::default());
        if let Some(State { log, baseline, pending, has_rebooted }) = self.file.load(&clock::read_all()) {
            self.log = log;
            counters.extend(pending);
            if self.had_table {
                counters.start_from(baseline);
            } else if !has_rebooted {
                self.log.note_loss(Loss::Counters, None, clock::now());
            }
        } else {
            // The next run measures the agent's downtime from the last reading, so a new log needs one.
            self.log.note_reading(clock::now());
            if has_file {
                self.log.note_loss(Loss::File, None, clock::now());
            }
        }
        self.publish();
    }

    /// Waits until a round is due, reads the kernel, and asks other nodes for names. May be cancelled.
    async fn begin_round(&mut self, last_round: &mut Instant) -> Round {
        let mut queries = Vec::new();
        tokio::select! {
            () = sleep_until(*last_round + ROUND_INTERVAL) => {}
            Some(query) = self.queries.recv() => queries.push(query),
        }
        sleep_until(*last_round + MIN_ROUND_INTERVAL).await;
        while let Ok(query) = self.queries.try_recv() {
            queries.push(query);
        }
        *last_round = Instant::now();

        let snapshot = self.snapshots.borrow().clone();
        if let Some(snapshot) = &snapshot {
            block_in_place(|| self.read_kernel(snapshot));
            self.namer.ask_other_nodes(snapshot).await;
        }
        Round { snapshot, queries }
    }

    /// Passes the kernel's new and open connections to the namer.
    fn read_kernel(&mut self, snapshot: &NodeSnapshot) {
        self.namer.local().update_with_external();

        // A connection that has just begun is both open and in a counter, and must count once. The log
        // ignores an open connection whose flow it has. So the open ones are listed before the counters are
        // read, but are passed on after them.
        let is_sweep_due = self.open_schedule.due <= Instant::now();
        let open = if is_sweep_due { self.sweep(snapshot) } else { Vec::new() };
        let mut counters = self.counters.blocking_lock();
        let counted = counters.read();
        counters.extend(open);
        let findings = counters.take_findings();
        drop(counters);
        self.handle_findings(findings);
        self.refresh_own_addresses(snapshot);

        let warning = match counted {
            Ok(()) => {
                self.log.note_reading(clock::now());
                self.open_schedule.warning()
            }
            Err(error) => Some(format!("the flow log misses connections: {error}")),
        };
        self.notes.set(ProblemKind::FlowCounters, warning);
    }

    /// Reads the node's addresses again if a pending sighting may have one that is new.
    fn refresh_own_addresses(&mut self, snapshot: &NodeSnapshot) {
        if !self.namer.has_outside_address(snapshot) {
            return;
        }
        if let Err(error) = self.namer.refresh_own_addresses(snapshot) {
            // If the error lasts, the next listing of open connections shows it in the status.
            tracing::debug!(%error, "cannot read the node's addresses for the flow log");
        }
    }

    fn handle_findings(&mut self, Findings { sightings, losses, untracked, handovers }: Findings) {
        for (sighting, domains) in sightings {
            self.namer.push(sighting, domains);
        }
        for (departure, read_ms) in handovers {
            self.namer.note_handover(departure, read_ms);
        }
        for loss in losses {
            self.log.note_loss(loss, None, clock::now());
        }
        let ipv6 = self.snapshots.borrow().as_ref().and_then(|snapshot| snapshot.ipv6);
        for (pod, time_ms) in untracked {
            match self.namer.local().name(to_ipv4(ipv6, pod), time_ms) {
                Naming::Known(end) => self.log.note_loss(Loss::Untracked, end.namespace(), clock::now()),
                Naming::Pending => self.log.note_loss(Loss::Untracked, None, clock::now()),
                // The test packets of the firewall come from an unused address.
                Naming::Nobody => {}
            }
        }
    }

    /// Does the work that is too costly for each round: expires old flows, and returns the open connections.
    fn sweep(&mut self, snapshot: &NodeSnapshot) -> Vec<Sighting> {
        let begun = Instant::now();
        self.log.expire(clock::now());
        let listed = self.list_open(snapshot);

        let schedule = &mut self.open_schedule;
        schedule.due = begun + OPEN_INTERVAL.max(begun.elapsed() * OPEN_COST_FACTOR);
        match listed {
            Ok(open) => {
                schedule.last_success = Some(begun);
                schedule.last_error = None;
                open.into_sightings().collect()
            }
            Err(error) => {
                // The next listing makes up for a single failure.
                if schedule.last_error.is_some() {
                    self.log.note_loss(Loss::Counters, None, clock::now());
                }
                schedule.last_error = Some(error);
                Vec::new()
            }
        }
    }

    /// Reads the node's addresses, and lists the open connections that this node counts.
    fn list_open(&mut self, snapshot: &NodeSnapshot) -> io::Result<OpenConnections> {
        self.namer.refresh_own_addresses(snapshot)?;
        let max_idle = self.open_schedule.max_idle();
        let in_overlay = self.namer.local().addresses();
        let of_devices = self.namer.own_addresses();
        self.open.list(&OwnAddresses { snapshot, in_overlay, of_devices }, max_idle)
    }

    /// Adds the pending sightings whose names are known to the log.
    async fn add_named(&mut self, snapshot: &NodeSnapshot) {
        let log = &mut self.log;
        let totals = &mut self.totals;
        let now = clock::now();
        let naming = self.namer.name_pending(snapshot, |key, mut observation| {
            // Naming has needed the time of an open connection's last packet. The log gets the present
            // time, because the connection is in use until it is closed. UDP is never closed.
            if !observation.is_new() && key.protocol != Protocol::Udp {
                observation.time_ms = now * clock::MS_PER_SECOND;
            }
            log.add(key, observation, now);
            if observation.is_new() {
                totals.add(key, observation.connections);
            }
        });
        naming.await;
    }

    fn end_round(&mut self, queries: Vec<Query>) {
        self.note_nodes();
        let pending = self.namer.pending().map(|sighting| sighting.observation.connections).sum();
        for Query { filter, reply } in queries {
            let mut flows = self.log.select(&filter, clock::now()).on_clock(unix_time());
            flows.pending = pending;
            // The operator may no longer wait.
            let _ = reply.send(flows);
        }
        self.publish();
        if self.save_due <= Instant::now() {
            self.save();
        }
    }

    /// Passes the owners of addresses to the log, which records a loss if one has left with its flows.
    fn note_nodes(&mut self) {
        let status = self.namer.status().borrow().clone();
        let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
        let owners = shares.map(|share| (share.peer, share.nickname.as_ref().map(|name| name.as_str())));
        self.log.note_nodes(&owners.collect(), clock::now());
    }

    fn publish(&self) {
        let flows = self.log.flow_count();
        let unlisted = self.log.unlisted();
        self.status.send_replace(FlowLogStatus { flows, unlisted, connections: self.totals.list() });
    }

    /// Writes the file, even without new flows, because its time tells the next start how long the agent was
    /// stopped. After a failure, each round tries again.
    fn save(&mut self) {
        // Nothing was counted yet. With a file, the next run would take the missing table for a loss.
        if !self.file.exists() && !has_table() {
            return;
        }

        // The baseline includes the readings since the last round, so the file must have their sightings.
        let mut counters = self.counters.blocking_lock();
        let baseline = counters.baseline().cloned().unwrap_or_default();
        let findings = counters.take_findings();
        drop(counters);
        self.handle_findings(findings);

        let pending: Vec<_> = self.namer.pending().collect();
        let saved = self.file.save(&self.log, baseline, pending, &clock::read_all());
        // The file was opened with `reporting_to`, so it has put an error into the status already.
        if let Ok(length) = saved {
            let mebibytes = u32::try_from(length.div_ceil(MEBIBYTE)).unwrap_or(u32::MAX);
            self.save_due = Instant::now() + SAVE_INTERVAL * mebibytes;
        }
    }
}

async fn wait_for_shutdown(shutdown: &mut watch::Receiver<bool>) {
    // An error means that the agent has ended, too.
    let _ = shutdown.wait_for(|stops| *stops).await;
}
