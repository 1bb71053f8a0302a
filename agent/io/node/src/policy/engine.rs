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

mod handle;
mod paced_job;
mod startup;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep_until};
use weave_kernel::Netlink;
use weave_os::sync::lock;
use weave_policy::{Change, ClusterState, Compiler, ObjectName, Packet, Update, ipv4, nftables};
use weave_proto::local::cni::PodPort;
use weave_proto::local::status::PolicyStatus;
use weave_proto::peer::PodAddress;
use weave_proto::{Cidr, Names};
use weave_reporting::notes::{Notes, ProblemKind};

use self::handle::{ATTACH_TIMEOUT, Request};
pub use self::handle::{EnforceError, PolicyHandle};
use self::paced_job::{PacedJob, Pause};
use self::startup::{LastRun, Startup};
use super::containers::ContainerNames;
use super::cut::{CutResult, cut_forbidden};
use super::denials::{DenialCounter, full_list_warning};
use super::domains::{DomainOptions, Domains};
use super::ipv6_gaps;
use super::saved::{Changed, SavedState};
use super::table::PolicyTable;
use super::warnings::{Enforcement, IPVS_DEVICE, UnknownPods};
use crate::net::{FirewallWatch, Pods, own};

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
    startup: Startup,
    /// The ADDs that wait for a change of the kernel's rules.
    waiting: Vec<oneshot::Sender<Result<(), EnforceError>>>,
    /// The search for existing connections that the policies forbid.
    cut_job: PacedJob,
    /// The comparison of the kernel's rules with the policies.
    verify_job: PacedJob,
    errors: u64,
    denials: DenialCounter,
    denials_due: Instant,
    enforcement: Enforcement,
    unknown_pods: UnknownPods,
    status: watch::Sender<PolicyStatus>,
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
        // Kubernetes would never replace the ranges that a run with a folder of policies has saved.
        let cluster = cluster.map(|saved| ClusterState { container_ranges: None, ..saved });
        let now = Instant::now();

        let table = PolicyTable::open()?;
        let table_watch = table.watch()?;
        let has_earlier_rules = table.exists()?;
        let table = Arc::new(Mutex::new(table));

        let engine = Self {
            requests,
            inputs,
            startup: Startup::new(
                LastRun { has_saved_policies: cluster.is_some(), has_rules: has_earlier_rules },
                now,
            ),
            compiler: Compiler::new(cluster.unwrap_or_default()).with_names(names),
            table_watch,
            domains: Domains::new(data_dir, &notes, Arc::clone(&table)),
            tracking: Netlink::open_netfilter().map_err(io::Error::other)?,
            table,
            saved,
            pods: Pods::default(),
            container_names: None,
            multicast_range: None,
            waiting: Vec::new(),
            // The agent may have ended between a change and the search.
            cut_job: PacedJob::new(CUT_PAUSE, now, now),
            verify_job: PacedJob::new(VERIFY_PAUSE, now + VERIFY_INTERVAL, now),
            errors: 0,
            denials: DenialCounter::default(),
            denials_due: now + DENIALS_INTERVAL,
            enforcement: Enforcement::default(),
            unknown_pods: UnknownPods::default(),
            status: watch::Sender::default(),
        };

        let resolutions = Arc::clone(engine.domains.resolutions());
        let handle = PolicyHandle::new(sender, engine.status.subscribe(), resolutions);
        Ok((engine, handle))
    }

    /// Applies the policies to multicast between the pods of `range`, too. Until they are known, the kernel
    /// drops it.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn cover_multicast(&mut self, range: Cidr) -> io::Result<()> {
        self.multicast_range = Some(range);
        self.update_attached();
        lock(&self.table).prepare_multicast(self.compiler.ruleset().names)
    }

    /// Sets the options for policies with domain names.
    pub fn configure_domains(&mut self, options: DomainOptions) {
        self.domains.configure(options);
    }

    /// Runs until the agent ends or `shutdown` is true. The kernel's rules stay.
    pub async fn run(mut self, mut shutdown: watch::Receiver<bool>) {
        loop {
            let due = self.next_work();
            tokio::select! {
                request = self.requests.recv() => match request {
                    Some(request) => self.handle(request),
                    None => return,
                },
                Some(change) = self.inputs.changes.recv() => self.update(change),
                Some(pod) = self.inputs.announced.recv() => self.on_announced(&pod),
                () = self.table_watch.changed() => {
                    self.startup.on_rules_changed();
                    self.verify_job.request(Instant::now());
                }
                () = sleep_until(due) => {}
                () = async { drop(shutdown.wait_for(|stops| *stops).await) } => {
                    return block_in_place(|| self.saved.finish(|| self.compiler.small_snapshot()));
                }
            }
            self.handle_queued();
            block_in_place(|| self.work(Instant::now()));
        }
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

    fn on_announced(&mut self, pod: &PodAddress) {
        self.compiler.announce(pod.address, ObjectName::new(&pod.namespace, &pod.name));
        self.schedule_save(Changed::Pods);
    }

    fn handle(&mut self, request: Request) {
        match request {
            Request::Attach { pod, uid, reply } => {
                self.pods.attach(&pod);
                self.update_attached();
                if let Some(address) = ipv4(pod.address) {
                    self.compiler.set_sandbox_uid(address, uid);
                    self.schedule_save(Changed::Pods);
                }
                self.announce(std::slice::from_ref(&pod));
                self.waiting.push(reply);
                self.startup.on_attach(Instant::now());
            }
            Request::Detach(host_interface) => {
                self.pods.detach(&host_interface, Instant::now());
                self.update_attached();
            }
            Request::Containers { cluster, names, reply } => {
                self.container_names = Some(names);
                for change in Change::to_reach(*cluster) {
                    self.update(change);
                }
                self.update_attached();
                self.waiting.push(reply);
            }
            Request::List(pods) => {
                self.startup.on_pods_listed();
                self.pods.set_listed(&pods, Instant::now());
                self.update_attached();
                self.compiler.remove_unused_uids();
            }
            Request::Ipv6(range, reply) => {
                self.compiler.set_ipv6(range);
                drop(reply.send(lock(&self.table).prepare_ipv6(range)));
            }
            Request::Read(read) => read(&self.compiler),
        }
    }

    /// Schedules a write, unless the policies are unknown. The next run would take such a file for a cluster
    /// without policies.
    fn schedule_save(&mut self, changed: Changed) {
        if self.startup.has_policies() {
            self.saved.mark_changed(changed);
        }
    }

    fn update_attached(&mut self) {
        let pods = self.pods.current();
        if self.startup.has_pods() {
            self.domains.set_pods(&pods);
        }

        let named =
            pods.iter().filter_map(|pod| Some((ipv4(pod.address)?, self.object_name(pod)?))).collect();
        self.compiler.set_attached(named);

        if let Some(range) = self.multicast_range {
            let ports = pods.into_iter().filter_map(|pod| Some((ipv4(pod.address)?, pod.host_interface)));
            self.compiler.cover_multicast(range, ports.collect());
        }
    }

    /// Returns the name by which policies know a pod or a container.
    fn object_name(&self, pod: &PodPort) -> Option<ObjectName> {
        match &self.container_names {
            Some(names) => Some(names.get(pod)),
            None => name_of(pod),
        }
    }

    fn update(&mut self, change: Change) {
        let is_policy = matches!(change, Change::NetworkPolicies(_) | Change::ClusterNetworkPolicies(_));
        let had_policies = self.startup.has_policies();
        self.startup.on_change(&change);
        let is_first = is_policy && self.compiler.cluster().policies.is_empty();
        let is_list_of_pods = matches!(change, Change::Pods(Update::All(_)));

        let has_changed = self.compiler.update(change);
        if has_changed && had_policies {
            self.schedule_save(if is_policy { Changed::Policies } else { Changed::Pods });
        }
        if is_list_of_pods {
            // The pages of this list and the former list are freed, and have left megabytes of unused memory
            // in the heap.
            weave_kernel::sys::release_free_memory();
        }
        if is_first {
            // No pod was announced while the cluster had no policy.
            self.announce(&self.pods.current());
        }

        if self.startup.has_all_lists() {
            // Empty lists change nothing, but the next run must know that there are no policies.
            if !had_policies {
                self.saved.mark_changed(Changed::Policies);
            }
            self.inputs.notes.set(ProblemKind::MissingPolicies, None);
        }
    }

    /// Announces these pods' addresses to the other nodes, because the API server may take seconds to report
    /// them. Skips those that it already reports.
    fn announce(&self, pods: &[PodPort]) {
        let mut addresses = Vec::new();
        for pod in pods {
            let Some(name) = name_of(pod) else { continue };
            let Some(address) = ipv4(pod.address) else { continue };
            // Skip a pod if the API server's pod of this name has another UID. An announcement has no UID, so
            // the other nodes would confuse the two.
            if self.compiler.is_reported(address, &name) || self.compiler.has_other_uid(address) {
                continue;
            }
            addresses.push(PodAddress {
                namespace: name.namespace.to_string(),
                name: name.name.to_string(),
                address,
            });
        }

        if !self.compiler.cluster().policies.is_empty() && !addresses.is_empty() {
            // If the queue is full, the peers learn the addresses from the API server.
            let _ = self.inputs.new_pods.try_send(addresses);
        }
    }

    /// Does everything that is due.
    fn work(&mut self, now: Instant) {
        if self.startup.fall_back_to_saved(now) {
            tracing::warn!(
                "the API server has not listed all objects yet, so the last known network policies are in force"
            );
        }

        if self.verify_job.is_due(now) {
            self.verify(now);
        }
        if self.domains.expire(now) {
            // The search also finds the expired resolutions that no connection needs.
            self.cut_job.request(now);
        }
        if self.startup.has_pods() {
            self.domains.follow(self.compiler.ruleset());
        }

        if self.startup.may_enforce() {
            self.apply(now);
            if self.cut_job.is_due(now) {
                self.cut();
            }
        }

        if self.denials_due <= now {
            self.denials_due = now + DENIALS_INTERVAL;
            self.read_denials();
            self.publish();
            self.update_warnings(now);
        }
        if self.saved.due().is_some_and(|due| due <= now) {
            self.saved.write(|| self.compiler.small_snapshot());
        }
    }

    fn read_denials(&mut self) {
        let denials = lock(&self.table).denials();
        match denials {
            Ok(denials) => {
                self.inputs
                    .notes
                    .set(ProblemKind::DeniedConnections, full_list_warning(&denials, &self.compiler));
                self.domains.handle_denials(&denials, &self.compiler);
                self.denials.update(denials, &self.compiler);
            }
            Err(error) => tracing::debug!(%error, "cannot read the denied connections"),
        }
    }

    fn update_warnings(&mut self, now: Instant) {
        let notes = &self.inputs.notes;
        let is_overdue = self.startup.lacks_policies_after(ATTACH_TIMEOUT, now);
        let missing = "no pod can start, because the API server has not listed the network policies yet";
        notes.set(ProblemKind::MissingPolicies, if is_overdue { Some(missing.to_owned()) } else { None });

        if self.container_names.is_none() {
            notes.set(ProblemKind::UnknownPods, self.unknown_pods.update(self.compiler.unknown_pods(), now));
        }

        self.enforcement.has_ipvs =
            !self.compiler.cluster().policies.is_empty() && own::has_device(IPVS_DEVICE);
        notes.set(ProblemKind::DomainNames, self.domains.warning(&self.compiler));
        notes.set(ProblemKind::PolicyEnforcement, self.enforcement.warning(now));

        let ipv6 = self.compiler.ruleset().ipv6;
        notes.set(
            ProblemKind::Ipv6Gaps,
            ipv6.and_then(|range| ipv6_gaps::warning(self.compiler.cluster(), range)),
        );
    }

    /// Restores the rules if another program has changed them. After an error, [`Self::apply`] tries again
    /// and reports it.
    fn verify(&mut self, now: Instant) {
        let start = processor_time();
        let was_restored = lock(&self.table).verify();
        match was_restored {
            Ok(false) => {}
            Ok(true) => {
                tracing::warn!("restored the rules for network policies, which had been changed");
                if !self.compiler.cluster().policies.is_empty() {
                    self.enforcement.restored = Some(now);
                }
                // Connections that began without the rules would otherwise continue.
                self.cut_job.request(now);
            }
            Err(error) => tracing::warn!(%error, "cannot check the rules for network policies"),
        }
        self.verify_job.finish(processor_time() - start, Some(now + VERIFY_INTERVAL), Instant::now());
    }

    /// Brings the rules into the kernel, and answers the ADDs that wait for them.
    fn apply(&mut self, now: Instant) {
        let result = self.domains.apply(&mut self.compiler);
        let outcome = match &result {
            Ok(_) => Ok(()),
            Err(error) => Err(EnforceError::Refused(error.to_string())),
        };
        if outcome.is_err() {
            self.errors += 1;
        }
        if !matches!(result, Ok(false)) {
            self.cut_job.request(now);
            self.publish();
        }

        if self.startup.may_start_pods() {
            for reply in self.waiting.drain(..) {
                // The ADD may have given up.
                let _ = reply.send(outcome.clone());
            }
        }
        self.inputs.notes.set(ProblemKind::RefusedRules, outcome.as_ref().err().map(ToString::to_string));
    }

    fn publish(&mut self) {
        let ruleset = self.compiler.ruleset();
        let pods = ruleset.egress.keys().chain(ruleset.ingress.keys()).collect::<BTreeSet<_>>().len();
        let policies = self.compiler.cluster().policies.len();
        let status = PolicyStatus { policies, pods, errors: self.errors, denied: self.denials.counts() };
        self.status.send_if_modified(|old| std::mem::replace(old, status.clone()) != status);
    }

    /// Stops the existing connections that the policies forbid. A failed attempt is repeated.
    fn cut(&mut self) {
        let start = processor_time();
        let result = self.search_connections();
        self.cut_job.finish(processor_time() - start, None, Instant::now());
        self.enforcement.cut_error = result.as_ref().err().map(ToString::to_string);
        match result {
            Ok(cut) if cut.stopped > 0 => {
                tracing::info!(connections = cut.stopped, "network policies stopped existing connections");
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot stop existing connections that network policies forbid");
                self.cut_job.request(Instant::now());
            }
        }
    }

    /// Judges each tracked connection. Then forgets the expired resolutions that none of them needs.
    fn search_connections(&mut self) -> io::Result<CutResult> {
        let ruleset = self.compiler.ruleset();
        let resolutions = self.domains.resolutions();
        let own_addresses = own::all_addresses(ruleset.ipv6.is_some()).map_err(io::Error::other)?;
        let mut resolved_ends = BTreeSet::new();
        let result = cut_forbidden(&self.tracking, nftables::families(ruleset), |packet: &Packet| {
            // Pods resolve names during the search, so each connection needs the current ones.
            let names = lock(resolutions).names(packet.source, packet.destination);
            if !names.is_empty() {
                resolved_ends.insert((packet.source, packet.destination));
            }
            // A node can always reach its pods.
            own_addresses.contains(&packet.source) || ruleset.allows_by_names(packet, &names)
        })?;
        lock(resolutions).remove_unused(&resolved_ends);
        Ok(result)
    }
}

/// Returns the processor time that this thread has used. Unlike the clock, it stands still while the agent is
/// paused or throttled. So a pause does not postpone the next comparison or search.
fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// Returns namespace and name of a pod. `None` if no Kubernetes pod is attached.
fn name_of(pod: &PodPort) -> Option<ObjectName> {
    let (namespace, name) = pod.pod.as_ref()?.split_once('/')?;
    Some(ObjectName::new(namespace, name))
}

#[cfg(test)]
mod tests;
