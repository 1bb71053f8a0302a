//! A *pass* of the reconciler: makes the kernel match the *spec*, the desired network of the node.
//!
//! A pass reads the kernel's state, plans the steps to the desired state, and executes them. It repeats this until
//! no step is left. Then it checks whether firewalls ([`forwarding`](crate::net::forwarding)) or routes ([`overlap`]) of other programs
//! affect pods.
//!
//! In a large mesh, nearly all objects belong to peers, and reading them takes long. So while the peers'
//! objects are known to be right, a pass is *local* ([`Scope::Local`]) and skips them. A *complete* pass
//! reads everything. It runs after a notification about the peers' objects, after lost notifications, after a
//! change of the spec's settings, and from time to time. A local pass becomes complete if it has more to do
//! than the ports of pods.

use std::collections::BTreeSet;

use tokio::time::Instant;
use weave_kernel::KernelError;
use weave_kernel::names::MAX_PORTS;
use weave_kernel::nftables::has_table;
use weave_nftables::TableFamily;
use weave_nftables::packet_path::POLICY_TABLE;
use weave_proto::Names;

use super::Reconciler;
use super::schedule::FinishedPass;
use crate::firewall::{tags, temporary_tables};
use crate::net::channels::{BridgeState, publish};
use crate::net::error::{NetError, Problem};
use crate::net::observe::{ObservedState, Scope};
use crate::net::plan::{Plan, plan, steps_on_existing_devices};
use crate::net::state::{DesiredState, TUNNEL_DEVICES};
use crate::net::watch::{PortEvents, WatchFilter};
use crate::net::{desired, gates, overlap, runtime_bridges};
use crate::spec::NodeSpec;

/// Attempts per pass. The second repairs what the kernel removed because of the first: a new MAC address
/// flushes neighbours. The last one only finds that nothing is left. Steps that are left then wait for the
/// next pass, so that two programs that undo each other's changes do not keep a processor busy.
const MAX_ATTEMPTS: usize = 3;

/// A local pass has ended early, because only a complete one can make the kernel match.
struct NeedsCompletePass;

impl Reconciler {
    /// Runs a pass after the desired state has changed. Its steps do not count as a repair.
    pub(super) fn apply_own_change(&mut self) {
        self.health.on_own_change();
        self.reconcile();
    }

    /// Runs a local pass if that is enough, and otherwise a complete one. Publishes the result.
    pub(super) fn reconcile(&mut self) {
        self.health.on_pass();
        self.macs.remove_obsolete(&self.pods.current());
        if self.has_new_pods {
            self.has_new_pods = false;
            self.health.on_own_change();
        }

        let may_be_local =
            self.known.needed_scope() == Scope::Local && !self.schedule.is_complete_pass_due(Instant::now());
        let mut scope = if may_be_local { Scope::Local } else { Scope::Complete };
        // This repeats at most once, because a complete pass never ends early.
        while let Err(NeedsCompletePass) = self.run_pass(scope) {
            scope = Scope::Complete;
        }
        if scope == Scope::Complete {
            // The desired and the observed objects have taken 4 kB per peer.
            weave_kernel::sys::release_free_memory();
        }
    }

    /// Runs one pass, and publishes its result. Only a local pass can end early.
    fn run_pass(&mut self, scope: Scope) -> Result<(), NeedsCompletePass> {
        if scope == Scope::Complete {
            self.health.on_complete_pass();
            self.known.on_complete_pass();
        }
        let Some(spec) = self.current_spec(scope) else { return Ok(()) };
        let mut problems = match desired::desired(&spec) {
            Ok(mut desired) => self.apply(&mut desired, scope)?,
            Err(error) => vec![Problem::of_node(&error)],
        };
        // This follows `apply`, which takes the queued notifications as handled.
        problems.extend(self.update_transit().err().map(|error| Problem::of_node(&error)));
        self.exits.forget_kernel();
        problems.extend(self.update_exits().err().map(|error| Problem::of_node(&error)));
        let removal = temporary_tables::remove_unused(&self.kernel.netfilter);
        problems.extend(removal.err().map(|error| Problem::of_node(&error)));

        if problems.is_empty()
            && !self.awaits_policies
            && let Some(spec) = self.spec_for_probes()
        {
            self.foreign_firewalls.update(&mut self.kernel, &spec);
        }
        if scope == Scope::Complete {
            // Each change of an overlapping route triggers a complete pass.
            self.find_overlapping_routes(&spec);
        }
        self.watch_overlapping_routes();

        self.health.set_problems(problems);
        let pass = FinishedPass { scope, peers: spec.peers.len(), is_applied: self.health.is_applied() };
        self.schedule.on_pass(pass, Instant::now());
        self.publish_health();
        Ok(())
    }

    /// Enables forwarding for pods, and watches the devices of other programs while that depends on them.
    pub(super) fn update_transit(&mut self) -> Result<(), KernelError> {
        let result = self.transit.update(&self.kernel);
        self.watch_filter.has_foreign_devices = self.transit.is_limited();
        result
    }

    /// Makes the routes through other nodes follow the newest spec.
    pub(super) fn update_exits(&mut self) -> Result<(), NetError> {
        let spec = self.spec.as_deref().ok_or(NetError::NotReady)?;
        Ok(self.exits.update(&self.kernel, spec)?)
    }

    /// Updates the warnings about other programs' routes that overlap the range. After an error, the old ones stay.
    fn find_overlapping_routes(&mut self, spec: &NodeSpec) {
        let mut found = Vec::new();
        for range in spec.pod_ranges() {
            match overlap::assess_all(spec.options.names, range) {
                Ok(routes) => found.extend(routes.into_iter().filter(|route| !route.is_harmless())),
                Err(error) => {
                    tracing::debug!(%error, "cannot list routes that overlap the range");
                    return;
                }
            }
        }
        self.health.set_overlapping_routes(found);
    }

    /// Watches the devices of these routes. The kernel does not report a route that it removes with its device.
    fn watch_overlapping_routes(&mut self) {
        let devices = self.health.devices_of_overlapping_routes();
        self.watch_filter.devices.extend(devices.filter_map(|device| self.kernel.index(device)));
    }

    /// Observes, plans and executes until no step is left. Returns what could not be done.
    fn apply(&mut self, desired: &mut DesiredState, scope: Scope) -> Result<Vec<Problem>, NeedsCompletePass> {
        if desired.ipv6.is_some()
            && let Err(error) = self.route_watch.include_ipv6()
        {
            return Ok(vec![Problem::of_node(&error)]);
        }

        let mut errors = Vec::new();
        let mut attempt = 1;
        loop {
            // The following observation includes all changes in its scope that were reported before it.
            self.read_notifications(&[]);
            self.route_watch.ports = PortEvents::default();
            if scope == Scope::Local && self.known.needed_scope() == Scope::Complete {
                return Err(NeedsCompletePass);
            }
            let observed = match self.observe(desired, scope) {
                Ok(observed) => observed,
                Err(error) => return Ok(vec![Problem::of_node(&error)]),
            };

            self.follow_runtime_bridges(desired, &observed);
            // No gate may be added without its tags.
            if let Err(error) = self.restore_tags(desired.names, &observed) {
                return Ok(vec![Problem::of_node(&error)]);
            }
            let plan = plan(desired, &observed);
            if plan.steps.is_empty() {
                // Earlier errors no longer matter. For example, a pod was deleted after the observation.
                return Ok(self.finish(desired, &observed, plan, Vec::new()));
            }

            // A local pass may only complete the ports of pods, and only while it has attempts left.
            let is_last_attempt = attempt == MAX_ATTEMPTS;
            let is_only_for_pods = plan.steps.iter().all(|step| step.is_for_pod(desired.names));
            if scope == Scope::Local && (is_last_attempt || !is_only_for_pods) {
                return Err(NeedsCompletePass);
            }
            if is_last_attempt {
                return Ok(self.finish(desired, &observed, plan, errors));
            }

            self.health.on_steps(&plan.steps);
            errors = self.kernel.execute(&plan.steps);
            attempt += 1;
        }
    }

    /// Writes the tables that tag packets, if they are missing. New gates need them first. Existing gates open only when all
    /// other tables are back, and in a later transaction, so that no packet gets a tag after it has passed hooks without rules.
    fn restore_tags(&mut self, names: &Names, observed: &ObservedState) -> Result<(), KernelError> {
        let netfilter = &self.kernel.netfilter;
        self.awaits_policies = false;
        if tags::are_in_kernel(netfilter, names)? {
            return Ok(());
        }
        if self.kernel.gates.is_err() || !observed.routes.contains_key(&gates::SWITCH) {
            return tags::write(netfilter, names);
        }
        let needs_policies = *self.channels.needs_policies.borrow_and_update();
        self.awaits_policies = needs_policies && !has_table(netfilter, TableFamily::Inet, POLICY_TABLE)?;
        if self.awaits_policies || observed.firewall.objects.is_empty() {
            return Ok(());
        }
        tags::write_behind_guard(netfilter, names)
    }

    /// Adds the bridges that must be closed to pods to the desired state. A new one does not count as a repair.
    fn follow_runtime_bridges(&mut self, desired: &mut DesiredState, observed: &ObservedState) {
        let bridges = runtime_bridges::find(&observed.devices);
        desired.firewall.set_runtime_bridges(&bridges);
        if bridges != self.runtime_bridges {
            self.health.on_own_change();
            self.runtime_bridges = bridges;
        }
    }

    /// Reads the kernel's state, and from now on watches for changes of that state.
    fn observe(&mut self, desired: &DesiredState, scope: Scope) -> Result<ObservedState, KernelError> {
        self.known.set_generation(self.read_generation());
        let observed = self.kernel.observe(desired, scope)?;
        self.update_watch_filter(desired);
        self.health.on_observation(&observed);
        let ports = observed.bridge_ports(desired.names);
        self.health.set_bridge_full(ports.len() >= MAX_PORTS);
        self.other_ports = ports.into_iter().filter(|&port| !desired.ports.contains_key(port)).count();
        Ok(observed)
    }

    /// Ends the attempts with the `remaining` plan, and publishes the bridge. Returns what could not be done.
    fn finish(
        &mut self,
        desired: &DesiredState,
        observed: &ObservedState,
        remaining: Plan,
        errors: Vec<Problem>,
    ) -> Vec<Problem> {
        self.known.on_pass_finished(&remaining, desired.names);
        publish(&self.channels.bridge, bridge_state(desired, observed));
        remaining_problems(errors, remaining, desired)
    }

    fn update_watch_filter(&mut self, desired: &DesiredState) {
        let names = desired.devices.keys().copied().chain(desired.ports.keys().map(String::as_str));
        self.watch_filter = WatchFilter {
            names: desired.names,
            devices: names.filter_map(|name| self.kernel.index(name)).collect(),
            tunnels: TUNNEL_DEVICES.iter().filter_map(|name| self.kernel.index(name)).collect(),
            pod_addresses: desired.ports.values().map(|pod| pod.address).collect(),
            mesh_range: Some(desired.mesh_range),
            ipv6: desired.ipv6,
            has_foreign_devices: self.transit.is_limited(),
        };
    }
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
        bridge_mac: wanted.mac?,
        address: own,
        extra_addresses: extra.into_iter().collect(),
        mtu: wanted.mtu,
        mesh_range: desired.mesh_range,
        ipv6: desired.ipv6,
    })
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
