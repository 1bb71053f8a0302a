//! The task that keeps the kernel's rules equal to the policies.
//!
//! ```text
//!   kube ── Change ────────────┐
//!   CNI ADD and DEL ───────────┤── Compiler ── Ruleset ── PolicyTable ── kernel
//!   peers' new pods ───────────┘
//! ```
//! An ADD is answered when the kernel has the pod's rules. The kernel reports each change of another program,
//! and the task restores the rules. After each change of the rules, the task *cuts* (stops) the existing
//! connections that they forbid.
//!
//! After a start, the kernel keeps the rules of the last run until the API server has listed the policies.
//! The policies that the last run saved on the disk are used in two cases: the kernel has lost its rules, or
//! an ADD has waited `LISTS_TIMEOUT`.
//!
//! This file passes the inputs to the compiler, and schedules the work. [`pods`] handles the pods of this
//! node. [`enforce`] changes the kernel, and [`report`] the status.

mod enforce;
mod handle;
mod paced_job;
mod pods;
mod report;
mod startup;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep_until};
use weave_kernel::Netlink;
use weave_os::sync::lock;
use weave_policy::{Change, ClusterState, Compiler, Update, Withheld};
use weave_proto::local::status::PolicyStatus;
use weave_proto::peer::PodAddress;
use weave_proto::{Cidr, Names};
use weave_reporting::notes::{Notes, ProblemKind};

use self::handle::Request;
pub use self::handle::{EnforceError, PolicyHandle};
use self::paced_job::{PacedJob, Pause};
pub use self::startup::LastRun;
use self::startup::Startup;
use super::containers::ContainerNames;
use super::denials::DenialCounter;
use super::domains::{DomainOptions, Domains};
use super::saved::{Changed, SavedState};
use super::table::PolicyTable;
use super::warnings::{Enforcement, UnknownPods};
use weave_node::net::{FirewallWatch, Pods, PolicyNeed};

/// The pause between two searches for existing connections that the policies forbid. With many connections, a
/// search takes long. It may use a tenth of a processor.
const CUT_PAUSE: Pause = Pause { min: Duration::from_millis(500), cost_factor: 9 };
/// How often the counters of denied connections are read.
const DENIALS_INTERVAL: Duration = Duration::from_secs(5);
/// How often the kernel's rules are compared with the policies if the kernel reports no change.
const VERIFY_INTERVAL: Duration = Duration::from_secs(60);
/// The pause between two comparisons, so that a program that keeps deleting the rules cannot occupy a
/// processor.
const VERIFY_PAUSE: Pause = Pause { min: Duration::from_millis(100), cost_factor: 1 };
/// Changes that are compiled together if they have queued up.
const MAX_BATCH: usize = 1024;

/// The sources of changes, besides the [`PolicyHandle`].
#[derive(Debug)]
pub struct Inputs {
    /// What the API server reports.
    pub changes: mpsc::Receiver<Change>,
    /// New pods of other nodes.
    pub announced: mpsc::Receiver<PodAddress>,
    /// Announces new pods of this node.
    pub new_pods: mpsc::Sender<Vec<PodAddress>>,
    /// Warnings for the status.
    pub notes: Notes,
    /// Keeps the pods cut off after a flush, until the policies are back.
    pub policy_need: PolicyNeed,
}

/// Enforces the policies.
pub struct PolicyEngine {
    requests: mpsc::Receiver<Request>,
    inputs: Inputs,
    compiler: Compiler,
    /// Shared with the thread that reads DNS packets.
    table: Arc<Mutex<PolicyTable>>,
    domains: Domains,
    /// Lists the tracked connections. That can take long, so it must not need the table's lock.
    tracking: Netlink,
    table_watch: FirewallWatch,
    saved: SavedState,
    pods: Pods,
    /// `None` in Kubernetes.
    container_names: Option<ContainerNames>,
    /// `None` if multicast is off.
    multicast_range: Option<Cidr>,
    /// False on a node without a source of policies, which has rules only to separate networks.
    expects_policies: bool,
    has_api_server: bool,
    /// Whether the kernel may have the table.
    has_table: bool,
    startup: Startup,
    /// Lets a [`PolicyHandle`] name the cause of a timeout.
    awaits_policies: Arc<AtomicBool>,
    /// The ADDs that wait for a change of the kernel's rules.
    waiting: Vec<oneshot::Sender<Result<(), EnforceError>>>,
    /// The search for existing connections that the policies forbid.
    cut_job: PacedJob,
    /// Whether the next search must cover all connections, whichever pods have changed.
    needs_full_cut: bool,
    /// The comparison of the kernel's rules with the policies.
    verify_job: PacedJob,
    /// How often the kernel has refused the rules.
    errors: u64,
    denials: DenialCounter,
    denials_due: Instant,
    enforcement: Enforcement,
    unknown_pods: UnknownPods,
    status: watch::Sender<Option<PolicyStatus>>,
}

impl PolicyEngine {
    /// Creates the task, with the policies that were last known in `data_dir`. Must be called in a tokio
    /// runtime.
    ///
    /// # Errors
    /// Returns an error if there is no access to the kernel's rules.
    pub fn new(data_dir: &Path, names: &'static Names, inputs: Inputs) -> io::Result<(Self, PolicyHandle)> {
        let (sender, requests) = mpsc::channel(MAX_BATCH);
        let notes = inputs.notes.clone();
        let (saved, cluster) = SavedState::open(data_dir, &notes);
        // Only an agent without Kubernetes sets `container_ranges`. If the node has joined a cluster since
        // the last run, nothing would ever replace the saved ones.
        let cluster = cluster.map(|saved| ClusterState {
            container_ranges: None,
            separation: None,
            withheld: Withheld::new(),
            ..saved
        });
        let now = Instant::now();

        let table = PolicyTable::open(inputs.policy_need.clone())?;
        let table_watch = table.watch()?;
        let last_run = LastRun { has_saved_policies: cluster.is_some(), has_rules: table.exists()? };
        let table = Arc::new(Mutex::new(table));

        let mut engine = Self {
            requests,
            inputs,
            startup: Startup::new(last_run, now),
            awaits_policies: Arc::new(AtomicBool::new(true)),
            compiler: Compiler::new(cluster.unwrap_or_default()).with_names(names),
            table_watch,
            domains: Domains::new(data_dir, &notes, Arc::clone(&table)),
            tracking: Netlink::open_netfilter().map_err(io::Error::other)?,
            table,
            saved,
            pods: Pods::default(),
            container_names: None,
            multicast_range: None,
            expects_policies: true,
            has_api_server: true,
            has_table: true,
            waiting: Vec::new(),
            // The agent may have ended between a change and the search.
            cut_job: PacedJob::new(CUT_PAUSE, Duration::ZERO, now),
            needs_full_cut: true,
            verify_job: PacedJob::new(VERIFY_PAUSE, VERIFY_INTERVAL, now),
            errors: 0,
            denials: DenialCounter::default(),
            denials_due: now + DENIALS_INTERVAL,
            enforcement: Enforcement::default(),
            unknown_pods: UnknownPods::default(),
            status: watch::Sender::default(),
        };

        engine.publish();

        let resolutions = Arc::clone(engine.domains.resolutions());
        let awaits_policies = Arc::clone(&engine.awaits_policies);
        let handle =
            PolicyHandle::new(sender, engine.status.subscribe(), resolutions, awaits_policies, last_run);
        Ok((engine, handle))
    }

    /// Makes the engine keep its table in the kernel only while there are networks to separate. Must precede
    /// [`Self::cover_multicast`].
    pub fn expect_no_policies(&mut self) {
        self.expects_policies = false;
        self.publish();
    }

    /// Leaves the warning about missing policies to their source on a host.
    pub const fn expect_no_api_server(&mut self) {
        self.has_api_server = false;
    }

    fn needs_table(&self) -> bool {
        let cluster = self.compiler.cluster();
        self.expects_policies || cluster.separation.is_some() || !cluster.withheld.is_empty()
    }

    /// Applies the policies to multicast between the pods of `range`, too. Until they are known, the kernel
    /// drops it.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn cover_multicast(&mut self, range: Cidr) -> io::Result<()> {
        self.multicast_range = Some(range);
        self.update_attached();
        let mut table = lock(&self.table);
        if !self.expects_policies && !table.exists()? {
            return Ok(());
        }
        table.prepare_multicast(self.compiler.compile().names)
    }

    /// Sets the pod CIDR. See [`Compiler::set_pod_cidr`].
    pub const fn set_pod_cidr(&mut self, pod_cidr: Cidr) {
        self.compiler.set_pod_cidr(pod_cidr);
    }

    /// Sets the options for policies with domain names.
    pub fn configure_domains(&mut self, options: DomainOptions) {
        self.domains.configure(options);
    }

    /// Runs until all handles are dropped or `shutdown` is true. The kernel's rules stay.
    pub async fn run(mut self, mut shutdown: watch::Receiver<bool>) {
        loop {
            let due = self.next_work();
            tokio::select! {
                request = self.requests.recv() => match request {
                    Some(request) => self.handle(request),
                    None => break,
                },
                Some(change) = self.inputs.changes.recv() => self.update(change),
                Some(pod) = self.inputs.announced.recv() => self.on_announced(&pod),
                () = self.table_watch.changed() => {
                    self.startup.on_rules_changed();
                    self.verify_job.request(Instant::now());
                }
                () = sleep_until(due) => {}
                () = wait_for_shutdown(&mut shutdown) => break,
            }
            self.handle_queued();
            block_in_place(|| self.work(Instant::now()));
        }
        block_in_place(|| self.saved.finish(|| self.compiler.small_snapshot()));
    }

    /// Returns when [`Self::work`] has something to do.
    fn next_work(&self) -> Instant {
        let cut_due = if self.startup.may_enforce() { self.cut_job.due() } else { None };
        let due = [self.startup.lists_due(), cut_due, self.saved.due(), self.verify_job.due()];
        due.into_iter().flatten().fold(self.denials_due, Instant::min)
    }

    /// Takes what has queued up, so that it is compiled together.
    fn handle_queued(&mut self) {
        for _ in 0..MAX_BATCH {
            if let Ok(change) = self.inputs.changes.try_recv() {
                self.update(change);
            } else if let Ok(request) = self.requests.try_recv() {
                self.handle(request);
            } else if let Ok(pod) = self.inputs.announced.try_recv() {
                self.on_announced(&pod);
            } else {
                return;
            }
        }
    }

    fn handle(&mut self, request: Request) {
        match request {
            Request::Attach { pod, uid, reply } => {
                self.attach(&pod, uid);
                self.waiting.push(reply);
                self.startup.on_attach(Instant::now());
            }
            Request::Detach(host_interface) => {
                if let Some(pod) = self.pods.detach(&host_interface, Instant::now()) {
                    self.update_attached_at(pod.address);
                }
            }
            Request::ChangedContainers { pods, separation, withheld, names, removed, reply } => {
                self.update(Change::Withheld(withheld));
                self.update(Change::Separation(separation.map(|it| *it)));
                for name in removed.pods.into_iter().filter(|name| !pods.contains_key(name)) {
                    self.update(Change::Pods(Update::One(name, None)));
                }
                for (name, pod) in pods {
                    self.update(Change::Pods(Update::One(name, Some(pod))));
                }
                for port in self.container_names.get_or_insert_default().change(&removed.ports, names) {
                    if let Some(pod) = self.pods.get(&port) {
                        self.update_attached_at(pod.address);
                    }
                }
                self.waiting.push(reply);
            }
            Request::Containers { cluster, names, reply } => {
                self.container_names = Some(names);
                for change in Change::replacing_all(*cluster) {
                    self.update(change);
                }
                self.update_attached();
                self.waiting.push(reply);
            }
            Request::Pods(pods) => {
                let is_first_list = !self.startup.has_pods();
                self.startup.on_pods_listed();
                self.pods.set_listed(&pods, Instant::now());
                self.update_attached();
                self.compiler.remove_unused_uids();
                // The rules of the last run may stay in force, and then no write updates the status.
                if is_first_list {
                    self.publish();
                }
            }
            Request::Ipv6 { range, reply } => {
                self.compiler.set_ipv6(range);
                let result = lock(&self.table).prepare_ipv6(range);
                // The caller reports an error, unless it has stopped waiting.
                if let Err(unsent) = reply.send(result)
                    && let Err(error) = unsent
                {
                    tracing::debug!(%error, "cannot prepare network policies for IPv6");
                }
            }
            Request::Read(read) => read(&self.compiler),
        }
    }

    /// Schedules a write, unless the policies are unknown. The next run would take such a file for a cluster
    /// without policies.
    fn schedule_save(&mut self, changed: Changed) {
        if self.startup.knows_policies() && self.needs_table() {
            self.saved.mark_changed(changed);
        }
    }

    /// Handles a change of the cluster.
    fn update(&mut self, change: Change) {
        self.advance_startup(&change);
        if matches!(change, Change::NetworkPolicies(_) | Change::ClusterNetworkPolicies(_)) {
            self.update_policies(change);
        } else {
            self.update_other_objects(change);
        }
    }

    /// Ends the wait for the policies if this change completes their lists.
    fn advance_startup(&mut self, change: &Change) {
        let knew_policies = self.startup.knows_policies();
        self.startup.on_change(change);
        if !self.startup.has_all_lists() {
            return;
        }
        if !knew_policies {
            // Empty lists change nothing, but the next run must know that there are no policies.
            self.schedule_save(Changed::Policies);
        }
        self.inputs.notes.set(ProblemKind::MissingPolicies, None);
    }

    fn update_policies(&mut self, change: Change) {
        let had_any_policy = self.has_any_policy();
        let has_changed = self.compiler.update(change);
        if has_changed {
            self.schedule_save(Changed::Policies);
        }
        if !had_any_policy {
            // No pod was announced while the cluster had no policy.
            self.announce(&self.pods.current());
        }
    }

    fn update_other_objects(&mut self, change: Change) {
        let is_list_of_pods = matches!(change, Change::Pods(Update::All(_)));
        let has_changed = self.compiler.update(change);
        if has_changed {
            self.schedule_save(Changed::Pods);
        }
        if is_list_of_pods {
            // The pages of this list and the former list are freed, and have left megabytes of unused memory
            // in the heap.
            weave_kernel::sys::release_free_memory();
        }
    }

    /// Lets resolved addresses expire, and keeps the reader of DNS packets running while the rules need it.
    fn maintain_domains(&mut self, now: Instant) {
        if self.domains.is_expiry_due(now) {
            self.domains.allow_reader_retry();
            let has_expired = self.domains.expire(now);
            if has_expired {
                // The search also finds the expired resolutions that no connection needs.
                self.request_full_cut(now);
            }
        }
        if self.startup.has_pods() {
            let ruleset = self.compiler.compile();
            self.domains.assume_applied(ruleset);
            self.domains.update_reader(ruleset);
        }
    }

    /// Returns whether the cluster has at least one network policy.
    fn has_any_policy(&self) -> bool {
        !self.compiler.cluster().policies.is_empty()
    }

    /// Does everything that is due.
    fn work(&mut self, now: Instant) {
        let has_fallen_back = self.startup.fall_back_to_saved(now);
        if has_fallen_back {
            tracing::warn!(
                "the API server has not listed all objects yet, so the last known network policies are in force"
            );
        }
        self.awaits_policies.store(!self.startup.may_start_pods(), Ordering::Relaxed);

        if self.verify_job.is_due(now) {
            self.verify(now);
        }
        self.maintain_domains(now);

        // This precedes the answer to the first ADD, so a node that has attached a pod can do so after a crash.
        self.saved.write_if_missing(|| self.compiler.small_snapshot());
        if self.startup.may_enforce() {
            self.apply(now);
            if self.cut_job.is_due(now) {
                self.cut();
            }
        }

        if self.denials_due <= now {
            self.denials_due = now + DENIALS_INTERVAL;
            if self.has_table {
                self.read_denials();
            }
            self.publish();
            self.update_warnings(now);
        }
        self.saved.write_if_due(now, || self.compiler.small_snapshot());
    }
}

/// Returns when the agent stops. A closed channel means the same.
async fn wait_for_shutdown(shutdown: &mut watch::Receiver<bool>) {
    let _closed = shutdown.wait_for(|stops| *stops).await;
}

#[cfg(test)]
mod tests;
