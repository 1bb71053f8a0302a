//! The reconciler: the thread that makes the node's kernel state match a [`NodeSpec`], the *spec*.
//!
//! A *pass* compares the kernel's objects with the spec, and corrects them. A *check* only finds out whether
//! a pass is needed.
//!
//! # What triggers a pass
//!
//! | event | reaction |
//! |---|---|
//! | a spec with other peers or ranges | only their own changes, and a pass if one fails ([`specs`]) |
//! | a spec with other pods or settings | a pass |
//! | a request to attach or detach pods | only their own changes, and a pass if one fails ([`requests`]) |
//! | the kernel reports a change of devices, addresses, routes or neighbours ([`RouteWatch`]) | a pass |
//! | the kernel reports a change of the agent's nftables tables ([`FirewallWatch`]) | a pass if they differ |
//! | reports were lost, because the socket has overflowed | the same as after a report |
//! | the number of nftables transactions has changed | a check of other programs' chains |
//! | the kernel reports a changed rule of another firewall ([`ForeignRuleWatch`]) | a probe of that firewall |
//! | the guard has seen a new MAC address of a pod ([`super::macs`]) | a pass if the address is free |
//! | 30 seconds without a pass: the kernel does not report all settings | a pass |
//!
//! [`Schedule`] has the delays.
//!
//! # What a pass does
//!
//! [`Reconciler::reconcile`] reads the kernel's state, plans the steps to the desired state, and executes
//! them. It repeats this until no step is left. Then it checks whether firewalls ([`forwarding`]) or routes
//! ([`overlap`]) of other programs affect pods.
//!
//! In a large mesh, nearly all objects belong to peers, and reading them takes long. So while the peers'
//! objects are known to be right, a pass is *local* ([`Scope::Local`]) and skips them. A *complete* pass
//! reads everything. It runs after a notification about the peers' objects, after lost notifications, after a
//! change of the spec's settings, and from time to time. A local pass becomes complete if it has more to do
//! than the ports of pods.
//!
//! # What is published
//!
//! [`BridgeState`] for the code that configures pods, and [`NodeHealth`] for the operator.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::Instant;
use weave_kernel::KernelError;
use weave_kernel::nftables::generation;
use weave_proto::Names;
use weave_proto::local::cni::PodPort;

use self::schedule::Schedule;
use super::channels::{BridgeState, NodeHealth, ReconcilerChannels, Request, publish};
use super::error::{NetError, Problem};
use super::kernel::Kernel;
use super::macs::ChosenMacs;
use super::observe::{self, ObservedState, Scope};
use super::overlap::{self, OverlappingRoute};
use super::plan::{Plan, plan, steps_on_existing_devices};
use super::pods::Pods;
use super::state::{DesiredState, TUNNEL_DEVICES};
use super::step::Step;
use super::sysctl::Sysctls;
use super::watch::{FirewallWatch, ForeignRuleWatch, RouteWatch, WatchFilter};
use super::{desired, excerpt, forwarding};
use crate::firewall::{self, dynamic_sets};
use crate::spec::NodeSpec;

mod requests;
mod schedule;
mod specs;

/// Attempts per pass. The second repairs what the kernel removed because of the first: a new MAC address
/// flushes neighbours. The last one only finds that nothing is left. Steps that are left then wait for the
/// next pass, so that two programs that undo each other's changes do not keep a processor busy.
const MAX_ATTEMPTS: usize = 3;
/// Most requests that are handled together. The pods among them are added to the guard in one transaction.
const MAX_REQUESTS: usize = 128;
/// Most warnings about the steps of one repair, and most problems of the node in the status. A large mesh has
/// thousands of objects on one device.
const MAX_LISTED: usize = 32;

/// Starts the thread, and waits until its sockets are open.
pub(super) fn start(sysctls: Sysctls, channels: ReconcilerChannels) -> Result<(), NetError> {
    let (opened, result) = std::sync::mpsc::channel();
    std::thread::Builder::new()
        .name("weave-net".to_owned())
        .spawn(move || run_thread(sysctls, channels, &opened))
        .map_err(NetError::Start)?;
    result.recv().unwrap_or(Err(NetError::Ended))
}

/// Opens the sockets, sends the result of that to `opened`, and runs the reconciler.
fn run_thread(
    sysctls: Sysctls,
    channels: ReconcilerChannels,
    opened: &std::sync::mpsc::Sender<Result<(), NetError>>,
) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            drop(opened.send(Err(NetError::Start(error))));
            return;
        }
    };
    runtime.block_on(async move {
        match Reconciler::open(sysctls, channels) {
            Ok(reconciler) => {
                drop(opened.send(Ok(())));
                reconciler.run().await;
            }
            Err(error) => drop(opened.send(Err(error))),
        }
    });
}

struct Reconciler {
    channels: ReconcilerChannels,
    kernel: Kernel,
    route_watch: RouteWatch,
    watch_filter: WatchFilter,
    firewall_watch: FirewallWatch,
    foreign_rule_watch: ForeignRuleWatch,
    schedule: Schedule,
    /// The newest spec, without its pods. `None` until the first arrives. Until then, the kernel is not
    /// changed.
    spec: Option<Arc<NodeSpec>>,
    /// The pods, with the MAC addresses that ADD gave them.
    pods: Pods,
    /// Whether a spec has added pods since the last pass.
    has_new_pods: bool,
    macs: ChosenMacs,
    known: KnownPeerObjects,
    complete_passes: u64,
    /// The number of the last nftables transaction at the last check. `None` forces the next check.
    generation: Option<u32>,
    /// Whether the last pass left nothing to do. If so, the next difference is another program's change.
    is_applied: bool,
    is_bridge_full: bool,
    repairs: u64,
    tables_lost_at: Option<std::time::Instant>,
    problems: Vec<Problem>,
    /// Addresses of pods that are gone, and removed extra addresses. Their connections are still to be
    /// deleted.
    released_addresses: BTreeSet<IpAddr>,
    overlapping_routes: Vec<OverlappingRoute>,
    foreign_firewall: forwarding::ProbeResult,
}

/// Which objects of peers are known to match the spec.
#[derive(Clone, Copy)]
struct KnownPeerObjects {
    /// Their routes, neighbours and forwarding entries.
    routes: bool,
    /// Their elements of nftables sets.
    elements: bool,
}

impl KnownPeerObjects {
    const NONE: Self = Self { routes: false, elements: false };
    const ALL: Self = Self { routes: true, elements: true };

    /// Returns what is known after a pass whose last plan is `remaining`. The peers' objects are right if no
    /// device is unusable, and only steps for pods' ports are left.
    fn after_pass(remaining: &Plan, names: &Names) -> Self {
        let only_ports_differ = remaining.steps.iter().all(|step| step.port(names).is_some());
        if remaining.conflicts.is_empty() && only_ports_differ { Self::ALL } else { Self::NONE }
    }

    /// Returns which objects may differ from the spec.
    const fn needed_scope(self) -> Scope {
        if self.routes && self.elements { Scope::Local } else { Scope::Complete }
    }
}

/// A local pass has ended early, because only a complete one can make the kernel match.
struct NeedsCompletePass;

/// Why the reconciler stopped waiting.
enum Event {
    NewSpec,
    Requests(Vec<Request>),
    RoutesChanged(Scope),
    FirewallChanged,
    CheckDue,
    /// All handles are dropped.
    End,
}

impl Reconciler {
    fn open(sysctls: Sysctls, channels: ReconcilerChannels) -> Result<Self, NetError> {
        let kernel = Kernel::open(sysctls)?;
        let firewall_watch = FirewallWatch::open(firewall::elements::TABLE, &kernel.netfilter)?;
        Ok(Self {
            channels,
            route_watch: RouteWatch::open(&kernel.route)?,
            foreign_rule_watch: ForeignRuleWatch::open(&kernel.netfilter)?,
            kernel,
            watch_filter: WatchFilter::default(),
            firewall_watch,
            schedule: Schedule::new(Instant::now()),
            spec: None,
            pods: Pods::default(),
            has_new_pods: false,
            macs: ChosenMacs::default(),
            known: KnownPeerObjects::NONE,
            complete_passes: 0,
            generation: None,
            is_applied: false,
            is_bridge_full: false,
            repairs: 0,
            tables_lost_at: None,
            problems: Vec::new(),
            released_addresses: BTreeSet::new(),
            overlapping_routes: Vec::new(),
            foreign_firewall: forwarding::ProbeResult::default(),
        })
    }

    async fn run(mut self) {
        loop {
            match self.next_event().await {
                Event::NewSpec => self.on_new_spec(),
                Event::Requests(requests) => self.handle_requests(requests),
                Event::RoutesChanged(scope) => self.on_route_change(scope),
                Event::FirewallChanged => self.on_firewall_change(),
                Event::CheckDue => {}
                Event::End => return,
            }
            // After each event, so that many requests cannot delay a check.
            if self.spec.is_some() && self.schedule.next_check() <= Instant::now() {
                self.check();
            }
            if self.spec.is_some() && self.schedule.next_mac_check() <= Instant::now() {
                self.schedule.on_mac_check(Instant::now());
                self.follow_macs();
                self.kernel.learn_narrow_paths();
            }
        }
    }

    async fn next_event(&mut self) -> Event {
        let has_spec = self.spec.is_some();
        let next_check = self.schedule.next_check().min(self.schedule.next_mac_check());
        tokio::select! {
            biased;
            changed = self.channels.spec.changed() => changed.map_or(Event::End, |()| Event::NewSpec),
            requests = receive(&mut self.channels.requests) => requests.map_or(Event::End, Event::Requests),
            () = tokio::time::sleep_until(next_check), if has_spec => Event::CheckDue,
            scope = self.route_watch.changed(&self.watch_filter), if has_spec => Event::RoutesChanged(scope),
            () = self.firewall_watch.changed(), if has_spec => Event::FirewallChanged,
        }
    }

    fn on_route_change(&mut self, scope: Scope) {
        if scope == Scope::Complete {
            self.known.routes = false;
        }
        self.schedule.on_route_change(Instant::now());
    }

    fn on_firewall_change(&mut self) {
        self.known.elements = false;
        self.generation = None;
        self.schedule.on_firewall_change(Instant::now());
    }

    /// Handles the queued notifications, except those that the `executed` steps have caused.
    fn read_notifications(&mut self, executed: &[Step]) {
        if let Some(scope) = self.route_watch.drain(&self.watch_filter, executed) {
            self.on_route_change(scope);
        }
        if self.firewall_watch.drain() {
            self.on_firewall_change();
        }
        if self.foreign_rule_watch.drain(&self.foreign_firewall.chains) {
            self.foreign_firewall.is_outdated = true;
        }
    }

    /// Runs a pass if one is due, or if the agent's nftables tables were changed.
    fn check(&mut self) {
        // `next_event` prefers requests, so it reads no notifications while requests keep coming.
        self.read_notifications(&[]);
        self.delete_connections();
        let now = Instant::now();
        self.schedule.on_check(now);

        let latest = generation(&self.kernel.netfilter).ok();
        let has_new_transaction = self.generation != latest;
        self.generation = latest;
        // After a report about the agent's tables, compare only these first. That is much cheaper than a
        // complete pass.
        if has_new_transaction && !self.known.elements && !self.schedule.is_pass_due(now) {
            self.known.elements = self.firewall_matches();
        }

        let firewall_differs = has_new_transaction && !self.known.elements;
        if self.schedule.is_pass_due(now) || firewall_differs {
            self.reconcile();
        } else if self.is_applied {
            self.check_foreign_firewalls(has_new_transaction, now);
        }
    }

    /// Finds out whether another program's firewall has begun or ceased to drop the packets of pods.
    fn check_foreign_firewalls(&mut self, has_new_transaction: bool, now: Instant) {
        let may_have_changed = has_new_transaction
            || self.foreign_firewall.is_probe_due(now)
            || self.foreign_firewall.has_legacy_firewall_changed(&self.kernel);
        if may_have_changed && let Some(spec) = self.spec_for_probes() {
            self.foreign_firewall.update(&mut self.kernel, &spec);
            self.publish_health();
        }
    }

    /// Runs a pass if a pod has announced a new MAC address that is free.
    fn follow_macs(&mut self) {
        let announced = match dynamic_sets::announced_macs(&self.kernel.netfilter) {
            Ok(announced) => announced,
            Err(error) => {
                return tracing::debug!(%error, "cannot read the MAC addresses that pods have announced");
            }
        };
        if self.macs.has_accepted(&announced) {
            return;
        }

        let Ok(devices) = observe::devices(&self.kernel.route) else { return };
        let of_node = devices.into_values().filter_map(|device| device.mac).collect();
        if self.macs.accept_free(&announced, &self.pods.current(), &of_node) {
            self.apply_own_change();
        }
    }

    /// Deletes the connections of pods that are gone, because their addresses may be given to other pods.
    fn delete_connections(&mut self) {
        let released = std::mem::take(&mut self.released_addresses);
        self.kernel.delete_connections(&released);
    }

    /// Returns whether the agent's nftables tables are the desired ones. They often are after lost
    /// notifications, because most of these are about the tables of other programs, such as kube-proxy.
    fn firewall_matches(&self) -> bool {
        let Some(spec) = self.current_spec(Scope::Complete) else { return false };
        let Ok(DesiredState { firewall: desired, .. }) = desired::desired(&spec) else { return false };
        let Ok(observed) = firewall::observe::observe(&self.kernel.netfilter) else { return false };
        firewall::replacement_or_additions(&desired, &observed).is_none()
            && firewall::removals_unless_replaced(&desired, &observed).is_none()
    }

    /// Returns the pods that the node has now, with the MAC addresses that they use.
    fn current_pods(&self) -> Vec<PodPort> {
        self.pods.current().into_iter().map(|pod| self.macs.with_current_mac(pod)).collect()
    }

    /// Returns the newest spec with the current pods, or as much of it as the scope needs.
    fn current_spec(&self, scope: Scope) -> Option<NodeSpec> {
        let spec = self.spec.as_deref()?;
        let pods = self.current_pods();
        Some(match scope {
            Scope::Local => excerpt::local(spec, pods),
            Scope::Complete => NodeSpec { pods, ..spec.clone() },
        })
    }

    fn spec_without_peers(&self) -> Option<NodeSpec> {
        Some(excerpt::without_peers(self.spec.as_deref()?, self.current_pods()))
    }

    /// Returns the spec with one peer behind VXLAN and one behind the TUN device, to which test packets are
    /// addressed.
    fn spec_for_probes(&self) -> Option<NodeSpec> {
        let spec = self.spec.as_deref()?;
        let mut peers = Vec::new();
        if let Some(behind_vxlan) = spec.peers.iter().find(|peer| !peer.uses_tun) {
            peers.push(behind_vxlan.clone());
        }
        if let Some(behind_tun) = spec.peers.iter().find(|peer| peer.uses_tun) {
            peers.push(behind_tun.clone());
        }
        Some(NodeSpec { peers, ..self.spec_without_peers()? })
    }

    /// Runs a pass after the desired state has changed. Its steps do not count as a repair.
    fn apply_own_change(&mut self) {
        self.is_applied = false;
        self.reconcile();
    }

    /// A pass: makes the kernel match the desired state, and publishes the result.
    fn reconcile(&mut self) {
        self.macs.remove_obsolete(&self.pods.current());
        if std::mem::take(&mut self.has_new_pods) {
            // The steps for these pods are no repair.
            self.is_applied = false;
        }

        let may_be_local =
            self.known.needed_scope() == Scope::Local && !self.schedule.is_complete_pass_due(Instant::now());
        if may_be_local && let Ok(()) = self.run_pass(Scope::Local) {
            return;
        }

        self.complete_passes += 1;
        self.known = KnownPeerObjects::NONE;
        let _never_ends_early = self.run_pass(Scope::Complete);
        // The desired and the observed objects have taken 4 kB per peer.
        weave_kernel::sys::release_free_memory();
    }

    fn run_pass(&mut self, scope: Scope) -> Result<(), NeedsCompletePass> {
        let Some(spec) = self.current_spec(scope) else { return Ok(()) };
        let problems = match desired::desired(&spec) {
            Ok(desired) => self.apply(&desired, scope)?,
            Err(error) => vec![Problem::of_node(&error)],
        };

        if problems.is_empty()
            && let Some(spec) = self.spec_for_probes()
        {
            self.foreign_firewall.update(&mut self.kernel, &spec);
        }
        if scope == Scope::Complete {
            // Each change of an overlapping route triggers a complete pass.
            self.find_overlapping_routes(&spec);
            self.schedule.on_complete_pass(Instant::now(), spec.peers.len());
        }

        // The kernel does not report routes that it removes together with their device, so watch these
        // devices.
        let devices = self.overlapping_routes.iter().filter_map(|route| route.overlap.device.as_ref());
        self.watch_filter.devices.extend(devices.filter_map(|device| self.kernel.index(device)));
        self.publish_result(problems);
        Ok(())
    }

    /// Warns of other programs' routes that overlap the range, for as long as they exist.
    fn find_overlapping_routes(&mut self, spec: &NodeSpec) {
        let mut found = Vec::new();
        for range in forwarding::ranges(spec) {
            match overlap::overlapping_routes(spec.options.names, range) {
                Ok(routes) => found.extend(routes),
                Err(error) => return tracing::debug!(%error, "cannot list routes that overlap the range"),
            }
        }
        for route in found.iter().filter(|route| !self.overlapping_routes.contains(route)) {
            tracing::warn!(reason = %route, "found a conflicting route");
        }
        self.overlapping_routes = found;
    }

    /// Observes, plans and executes until no step is left. Returns what could not be done.
    fn apply(&mut self, desired: &DesiredState, scope: Scope) -> Result<Vec<Problem>, NeedsCompletePass> {
        if desired.ipv6.is_some()
            && let Err(error) = self.route_watch.include_ipv6()
        {
            return Ok(vec![Problem::of_node(&error)]);
        }

        let mut errors = Vec::new();
        for attempt in 1..=MAX_ATTEMPTS {
            // The following observation includes all changes in its scope that were reported before it.
            self.read_notifications(&[]);
            if scope < self.known.needed_scope() {
                return Err(NeedsCompletePass);
            }

            self.generation = generation(&self.kernel.netfilter).ok();
            let observed = match self.kernel.observe(desired, scope) {
                Ok(observed) => observed,
                Err(error) => return Ok(vec![Problem::of_node(&error)]),
            };
            self.update_watch_filter(desired);
            self.is_bridge_full = observed.is_bridge_full(desired.names);

            let plan = plan(desired, &observed);
            if plan.steps.is_empty() {
                // Earlier errors no longer matter. For example, a pod was deleted after the observation.
                errors.clear();
            }

            // A local pass may only complete the ports of pods, and only while it has attempts left.
            let is_possible = |step: &Step| attempt < MAX_ATTEMPTS && step.is_for_pod(desired.names);
            if scope == Scope::Local && !plan.steps.iter().all(is_possible) {
                return Err(NeedsCompletePass);
            }
            if plan.steps.is_empty() || attempt == MAX_ATTEMPTS {
                self.known = KnownPeerObjects::after_pass(&plan, desired.names);
                self.publish_bridge(desired, &observed);
                return Ok(remaining_problems(errors, plan, desired));
            }

            self.note_steps(&plan.steps, &observed);
            errors = self.kernel.execute(&plan.steps);
        }
        Ok(errors)
    }

    /// Logs steps before they are executed. Counts them as a repair if the last pass had left nothing to do.
    fn note_steps(&mut self, steps: &[Step], observed: &ObservedState) {
        if !self.is_applied {
            return log_steps(steps);
        }
        self.repairs += 1;
        if observed.firewall.objects.is_empty() {
            self.tables_lost_at = Some(std::time::Instant::now());
        }
        log_repair(steps);
    }

    fn update_watch_filter(&mut self, desired: &DesiredState) {
        let names = desired.devices.keys().copied().chain(desired.ports.keys().map(String::as_str));
        self.watch_filter = WatchFilter {
            names: desired.names,
            devices: names.filter_map(|name| self.kernel.index(name)).collect(),
            tunnels: TUNNEL_DEVICES.iter().filter_map(|name| self.kernel.index(name)).collect(),
            neighbours: desired.ports.values().map(|pod| pod.address).collect(),
            mesh_range: Some(desired.mesh_range),
            ipv6: desired.ipv6,
        };
    }

    fn publish_result(&mut self, problems: Vec<Problem>) {
        let problems = abridge(problems);

        for problem in problems.iter().filter(|problem| !self.problems.contains(problem)) {
            tracing::warn!(problem = %problem.text, "cannot apply the node's network state");
        }
        self.is_applied = problems.is_empty();
        self.problems = problems;
        self.schedule.on_pass(Instant::now(), self.is_applied);
        self.publish_health();
    }

    fn publish_bridge(&self, desired: &DesiredState, observed: &ObservedState) {
        publish(&self.channels.bridge, bridge_state(desired, observed));
    }

    fn publish_health(&self) {
        let health = NodeHealth {
            is_applied: self.is_applied,
            problems: self.problems.iter().map(|problem| problem.text.clone()).collect(),
            repairs: self.repairs,
            tables_lost_at: self.tables_lost_at,
            complete_passes: self.complete_passes,
            is_bridge_full: self.is_bridge_full,
            foreign_firewall: self.foreign_firewall.warnings.clone(),
            foreign_routes: self.overlapping_routes.iter().map(ToString::to_string).collect(),
        };
        publish(&self.channels.health, health);
    }
}

/// Limits the problems that concern no pod, because each peer can have several. Those of pods all stay,
/// because DEL reports them.
fn abridge(mut problems: Vec<Problem>) -> Vec<Problem> {
    let mut of_node = 0;
    problems.retain(|problem| {
        of_node += usize::from(problem.port.is_none());
        problem.port.is_some() || of_node <= MAX_LISTED
    });
    if of_node > MAX_LISTED {
        problems.push(Problem { port: None, text: format!("{} more problems", of_node - MAX_LISTED) });
    }
    problems
}

/// Returns the state of the bridge. `None` if it does not exist.
fn bridge_state(desired: &DesiredState, observed: &ObservedState) -> Option<BridgeState> {
    let name = desired.names.bridge;
    let wanted = desired.devices.get(name)?;
    let found = observed.devices.get(name)?;
    let own = desired.firewall.inputs.address;

    let mut extra = BTreeSet::new();
    for found in observed.addresses.iter().filter(|found| found.device == name) {
        if desired.mesh_range.contains(found.address) && Some(found.address) != own {
            extra.insert(found.address);
        }
    }
    Some(BridgeState {
        bridge_index: found.index,
        bridge_mac: wanted.mac,
        address: own,
        extra_addresses: extra.into_iter().collect(),
        mtu: wanted.mtu,
        mesh_range: desired.mesh_range,
        ipv6: desired.ipv6,
    })
}

fn log_steps(steps: &[Step]) {
    for step in steps {
        tracing::debug!(%step, "changing kernel state");
    }
}

fn log_repair(steps: &[Step]) {
    let (listed, others) = steps.split_at(steps.len().min(MAX_LISTED));
    for step in listed {
        tracing::warn!(%step, steps = steps.len(), "restoring kernel state that another program changed");
    }
    log_steps(others);
}

/// Returns what keeps the kernel from matching the desired state after the last attempt.
fn remaining_problems(errors: Vec<Problem>, plan: Plan, desired: &DesiredState) -> Vec<Problem> {
    // The errors already name the devices that could not be created. The steps that need them would only
    // repeat that.
    let names = desired.names;
    let steps = if errors.is_empty() {
        plan.steps.iter().collect()
    } else {
        steps_on_existing_devices(names, &plan.steps)
    };
    let open: Vec<_> =
        steps.into_iter().map(|step| step.problem(names, format!("still to do: {step}"))).collect();

    let mut problems = errors;
    for conflict in plan.conflicts {
        problems.push(Problem::of_node(&KernelError::from(conflict)));
    }
    problems.extend(open);
    problems.extend(desired.skipped.iter().cloned());
    problems
}

/// Waits for a request, and returns all that are queued then. `None` if all handles are dropped.
async fn receive(queue: &mut mpsc::Receiver<Request>) -> Option<Vec<Request>> {
    let mut requests = Vec::new();
    queue.recv_many(&mut requests, MAX_REQUESTS).await;
    if requests.is_empty() { None } else { Some(requests) }
}
