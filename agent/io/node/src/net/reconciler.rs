//! The reconciler: the thread that makes the node's kernel state match a [`NodeSpec`].
//!
//! # What triggers a pass
//!
//! | event | reaction |
//! |---|---|
//! | a new spec | a pass |
//! | a request to attach or detach pods | only their own changes, and a pass if one fails ([`requests`]) |
//! | the kernel reports a change of links, addresses, routes or neighbours ([`RouteWatch`]) | a pass |
//! | the kernel reports a change of the agent's nftables tables ([`FirewallWatch`]) | a pass if they differ |
//! | the number of nftables transactions has changed (in case a report was lost) | a pass if they differ |
//! | the guard has recorded a new MAC address of a pod ([`macs`]) | a pass if the address is free |
//! | 30 seconds without a pass: the kernel does not report all settings | a pass |
//!
//! [`Schedule`] has the delays.
//!
//! # What a pass does
//!
//! [`Reconciler::reconcile`] reads the kernel's state, plans the steps to the desired state, and executes them. It
//! repeats this until no step is left. Then it checks whether firewalls ([`forwarding`]) or routes ([`routes`]) of
//! other programs affect pods.
//!
//! # What is published
//!
//! [`BridgeState`] for the code that configures pods, and [`NodeHealth`] for the operator.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use weave_kernel::KernelError;
use weave_kernel::names::BRIDGE;

use self::macs::ChosenMacs;
use self::requests::Request;
use self::schedule::Schedule;
use super::NetError;
use super::desired::{self, DesiredState};
use super::error::Problem;
use super::kernel::Kernel;
use super::node::{BridgeState, NodeHealth, NodeSettings};
use super::observe::ObservedState;
use super::overlap::OverlappingRoute;
use super::plan::{Plan, Step, open_steps, plan};
use super::pods::Pods;
use super::sysctl::Sysctls;
use super::watch::{FirewallWatch, RouteWatch, WatchFilter};
use crate::firewall;
use crate::spec::NodeSpec;

mod forwarding;
mod macs;
pub(super) mod requests;
mod routes;
mod schedule;

/// Attempts per pass. The second repairs what the kernel removed because of the first: a new MAC address flushes
/// neighbours. The last one only finds that nothing is left. Steps that are left then wait for the next pass, so that
/// two programs that undo each other's changes do not keep a processor busy.
const MAX_ATTEMPTS: usize = 3;
/// Most requests that are handled together. The pods among them are added to the guard in one transaction.
const MAX_REQUESTS: usize = 128;

/// The reconciler's ends of the channels of [`super::NodeNetwork`].
pub(super) struct ReconcilerChannels {
    pub(super) spec: watch::Receiver<Option<Arc<NodeSpec>>>,
    pub(super) requests: mpsc::Receiver<Request>,
    pub(super) bridge: watch::Sender<Option<BridgeState>>,
    pub(super) health: watch::Sender<NodeHealth>,
}

/// Starts the thread, and waits until its sockets are open.
pub(super) fn start(settings: NodeSettings, channels: ReconcilerChannels) -> Result<(), NetError> {
    let (opened, result) = std::sync::mpsc::channel();
    let run = move || {
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(error) => return drop(opened.send(Err(KernelError::Socket { what: "event", error }.into()))),
        };
        runtime.block_on(async move {
            match Reconciler::open(&settings, channels) {
                Ok(reconciler) => {
                    drop(opened.send(Ok(())));
                    reconciler.run().await;
                }
                Err(error) => drop(opened.send(Err(error))),
            }
        });
    };
    std::thread::Builder::new()
        .name("weave-net".to_owned())
        .spawn(run)
        .map_err(|error| KernelError::Socket { what: "thread", error })?;
    result.recv().unwrap_or(Err(NetError::Ended))
}

struct Reconciler {
    channels: ReconcilerChannels,
    kernel: Kernel,
    route_watch: RouteWatch,
    watch_filter: WatchFilter,
    firewall_watch: FirewallWatch,
    schedule: Schedule,
    /// The newest spec. `None` until the first arrives; then the kernel is not changed.
    spec: Option<Arc<NodeSpec>>,
    /// The pods, with the MAC addresses that ADD gave them.
    pods: Pods,
    macs: ChosenMacs,
    /// The number of the last nftables transaction after which the agent's tables were as desired.
    generation: Option<u32>,
    /// Whether the last pass left nothing to do. If so, the next difference is another program's change.
    is_applied: bool,
    is_bridge_full: bool,
    repairs: u64,
    problems: Vec<Problem>,
    /// Addresses of pods that are gone, and removed extra addresses. Their connections are still to be deleted.
    released_addresses: BTreeSet<IpAddr>,
    overlapping_routes: Vec<OverlappingRoute>,
    /// Whether a route may have changed since the last search for overlapping ones.
    have_routes_changed: bool,
    foreign_firewall: forwarding::ProbeResult,
}

/// Why the reconciler stopped waiting.
enum Event {
    NewSpec,
    Requests(Vec<Request>),
    RoutesChanged,
    FirewallChanged,
    CheckDue,
    /// All handles are dropped.
    End,
}

impl Reconciler {
    fn open(settings: &NodeSettings, channels: ReconcilerChannels) -> Result<Self, NetError> {
        let kernel = Kernel::open(Sysctls::new(&settings.sysctl_root))?;
        let firewall_watch = FirewallWatch::open(firewall::elements::TABLE, kernel.netfilter_port()?)?;
        Ok(Self {
            channels,
            kernel,
            route_watch: RouteWatch::open()?,
            watch_filter: WatchFilter::default(),
            firewall_watch,
            schedule: Schedule::new(Instant::now()),
            spec: None,
            pods: Pods::default(),
            macs: ChosenMacs::default(),
            generation: None,
            is_applied: false,
            is_bridge_full: false,
            repairs: 0,
            problems: Vec::new(),
            released_addresses: BTreeSet::new(),
            overlapping_routes: Vec::new(),
            have_routes_changed: true,
            foreign_firewall: forwarding::ProbeResult::default(),
        })
    }

    async fn run(mut self) {
        loop {
            match self.next_event().await {
                Event::NewSpec => self.on_new_spec(),
                Event::Requests(requests) => self.handle_requests(requests),
                Event::RoutesChanged => self.schedule.on_route_change(Instant::now()),
                Event::FirewallChanged => self.schedule.on_firewall_change(Instant::now()),
                Event::CheckDue => {}
                Event::End => return,
            }
            // After each event, so that many requests cannot delay a check.
            if self.spec.is_some() && self.schedule.next_check() <= Instant::now() {
                self.check();
            }
            if self.spec.is_some() && self.schedule.start_mac_check(Instant::now()) {
                self.follow_macs();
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
            () = self.route_watch.changed(&self.watch_filter), if has_spec => Event::RoutesChanged,
            () = self.firewall_watch.changed(), if has_spec => Event::FirewallChanged,
        }
    }

    fn on_new_spec(&mut self) {
        let newest = self.channels.spec.borrow_and_update().clone();
        let Some(spec) = newest.filter(|newest| self.spec.as_ref() != Some(newest)) else { return };
        let before = self.pods.current();
        self.pods.set_listed(&spec.pods, Instant::now());
        let after: BTreeSet<IpAddr> = self.pods.current().iter().map(|pod| pod.address).collect();
        let released = before.iter().map(|pod| pod.address).filter(|address| !after.contains(address));
        self.released_addresses.extend(released);
        let extra_before = self.spec.iter().flat_map(|spec| &spec.extra_addresses);
        self.released_addresses
            .extend(extra_before.filter(|address| !spec.extra_addresses.contains(address)));
        if self.spec.replace(spec).is_none() {
            self.restore_macs();
        }
        self.is_applied = false;
        self.reconcile();
    }

    /// Runs a pass if one is due, or if the agent's nftables tables were changed.
    fn check(&mut self) {
        self.delete_connections();
        let is_pass_due = self.schedule.start_check(Instant::now());
        self.have_routes_changed |= is_pass_due;
        let has_generation_changed = self.kernel.generation().ok() != self.generation;
        if is_pass_due || (has_generation_changed && self.firewall_differs()) {
            self.reconcile();
        } else if self.is_applied
            && (has_generation_changed || self.has_legacy_firewall_changed())
            && let Some(spec) = self.current_spec()
        {
            self.check_foreign_firewalls(&spec);
            self.publish_health();
        }
    }

    /// Deletes the connections of pods that are gone, because their addresses may be given to other pods.
    fn delete_connections(&mut self) {
        let released = std::mem::take(&mut self.released_addresses);
        self.kernel.delete_connections(&released);
    }

    /// Returns whether the agent's nftables tables differ from the desired ones. Most transactions are those of other
    /// programs, such as kube-proxy, and change nothing here.
    fn firewall_differs(&mut self) -> bool {
        let generation = self.kernel.generation().ok();
        let (Some(desired), Ok(observed)) = (self.desired(), self.kernel.observe_firewall()) else {
            return true;
        };
        let differs = firewall::additions(&desired.firewall, &observed).next().is_some()
            || firewall::deletions(&desired.firewall, &observed).next().is_some();
        if !differs {
            self.generation = generation;
        }
        differs
    }

    /// Returns the newest spec with the pods that the node has now.
    fn current_spec(&self) -> Option<NodeSpec> {
        let mut spec = NodeSpec::clone(self.spec.as_deref()?);
        spec.pods = self.pods.current().into_iter().map(|pod| self.macs.apply(pod)).collect();
        Some(spec)
    }

    fn desired(&self) -> Option<DesiredState> {
        desired::desired(&self.current_spec()?).ok()
    }

    /// A pass: makes the kernel match the desired state, and publishes the result.
    fn reconcile(&mut self) {
        self.macs.remove_obsolete(&self.pods.current());
        let Some(spec) = self.current_spec() else { return };
        let problems = match desired::desired(&spec) {
            Ok(desired) => self.apply(&desired),
            Err(error) => vec![Problem::of_node(&error)],
        };
        if problems.is_empty() {
            self.check_foreign_firewalls(&spec);
        }
        self.check_overlapping_routes(spec.universe);
        self.record_result(problems);
    }

    /// Observes, plans and executes until no step is left. Returns what could not be done.
    fn apply(&mut self, desired: &DesiredState) -> Vec<Problem> {
        let mut errors = Vec::new();
        for attempt in 1..=MAX_ATTEMPTS {
            // The following observation includes all changes that were reported before it.
            self.route_watch.drain();
            self.firewall_watch.drain();
            self.generation = self.kernel.generation().ok();
            let observed = match self.kernel.observe(desired) {
                Ok(observed) => observed,
                Err(error) => return vec![Problem::of_node(&error)],
            };
            self.update_watch_filter(desired);
            self.is_bridge_full = observed.is_bridge_full();
            let plan = plan(desired, &observed);
            if plan.steps.is_empty() {
                // Earlier errors no longer matter. For example, a pod was deleted after the observation.
                errors.clear();
            }
            if plan.steps.is_empty() || attempt == MAX_ATTEMPTS {
                self.publish_bridge(desired, &observed);
                return remaining_problems(errors, plan, desired);
            }
            self.log_steps(&plan.steps);
            errors = self.kernel.execute(&plan.steps);
        }
        errors
    }

    fn log_steps(&mut self, steps: &[Step]) {
        self.repairs += u64::from(self.is_applied);
        for step in steps {
            if self.is_applied {
                tracing::warn!(%step, "restoring kernel state that another program changed");
            } else {
                tracing::debug!(%step, "changing kernel state");
            }
        }
    }

    fn update_watch_filter(&mut self, desired: &DesiredState) {
        let names = desired.links.keys().copied().chain(desired.ports.keys().map(String::as_str));
        let links = names.filter_map(|name| self.kernel.index(name)).collect();
        let neighbours = desired.neighbours.keys().map(|&(_, address)| address).collect();
        self.watch_filter = WatchFilter { links, neighbours, universe: Some(desired.universe) };
    }

    fn record_result(&mut self, problems: Vec<Problem>) {
        for problem in problems.iter().filter(|problem| !self.problems.contains(problem)) {
            tracing::warn!(problem = %problem.text, "cannot apply the node's network state");
        }
        self.is_applied = problems.is_empty();
        self.problems = problems;
        self.schedule.on_pass(Instant::now(), self.is_applied);
        self.publish_health();
    }

    fn publish_bridge(&self, desired: &DesiredState, observed: &ObservedState) {
        let own = desired.firewall.inputs.address;
        let on_bridge =
            observed.addresses.iter().filter(|found| found.link == BRIDGE).map(|found| found.address);
        let extra: BTreeSet<_> =
            on_bridge.filter(|&it| desired.universe.contains(it) && Some(it) != own).collect();
        let bridge = desired.links.get(BRIDGE).zip(observed.links.get(BRIDGE));
        let bridge = bridge.map(|(desired_link, found)| BridgeState {
            bridge_index: found.index,
            bridge_mac: desired_link.mac,
            address: own,
            extra_addresses: extra.into_iter().collect(),
            mtu: desired_link.mtu,
            universe: desired.universe,
        });
        publish(&self.channels.bridge, bridge);
    }

    fn publish_health(&self) {
        let health = NodeHealth {
            is_applied: self.is_applied,
            problems: self.problems.iter().map(|problem| problem.text.clone()).collect(),
            repairs: self.repairs,
            is_bridge_full: self.is_bridge_full,
            foreign_firewall: self.foreign_firewall.warning.clone(),
            foreign_routes: self.overlapping_routes.iter().map(ToString::to_string).collect(),
        };
        publish(&self.channels.health, health);
    }
}

/// Returns what keeps the kernel from matching the desired state after the last attempt.
fn remaining_problems(errors: Vec<Problem>, plan: Plan, desired: &DesiredState) -> Vec<Problem> {
    let open: Vec<_> = open_steps(&plan.steps, !errors.is_empty())
        .map(|step| step.problem(format!("still to do: {step}")))
        .collect();
    let conflicts = plan.conflicts.into_iter().map(|conflict| Problem::of_node(&KernelError::from(conflict)));
    errors.into_iter().chain(conflicts).chain(open).chain(desired.skipped.iter().cloned()).collect()
}

/// Publishes a value if it has changed.
fn publish<T: PartialEq>(channel: &watch::Sender<T>, value: T) {
    channel.send_if_modified(|published| {
        let is_new = *published != value;
        *published = value;
        is_new
    });
}

/// Waits for a request, and returns all that are queued then. `None` if all handles are dropped.
async fn receive(queue: &mut mpsc::Receiver<Request>) -> Option<Vec<Request>> {
    let mut requests = Vec::new();
    (queue.recv_many(&mut requests, MAX_REQUESTS).await > 0).then_some(requests)
}
