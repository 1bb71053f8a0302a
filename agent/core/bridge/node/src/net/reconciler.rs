//! The reconciler: the thread that makes the node's kernel state match a [`NodeSpec`], the *spec*.
//!
//! A *pass* compares the kernel's objects with the spec, and corrects them. A *check* only finds out whether
//! a pass is needed. The *guard* is the anti-spoofing filter of the pods' ports.
//!
//! # What triggers a pass
//!
//! | event | reaction |
//! |---|---|
//! | a spec with other peers or ranges | only their own changes, and a pass if one fails ([`specs`]) |
//! | a spec with other pods or settings | a pass |
//! | a request to attach or detach pods | only their own changes, and a pass if one fails ([`requests`]) |
//! | the kernel reports a change of a pod's port | a pass unless an attach or a detach explains it ([`ports`]) |
//! | the kernel reports another change of devices, addresses, routes or neighbours ([`RouteWatch`]) | a pass |
//! | the kernel reports a change of the agent's nftables tables ([`FirewallWatch`]) | a pass if they differ |
//! | the table of the policies is back, while the gates are closed ([`super::gates`]) | a pass |
//! | reports were lost, because the socket has overflowed | the same as after a report |
//! | the number of nftables transactions has changed | a listing of other programs' chains |
//! | the kernel reports a changed rule of another firewall ([`ForeignRuleWatch`]) | a probe of that firewall |
//! | another program has changed a switch for forwarding, or its filter ([`Transit`]) | a pass |
//! | new routes through other nodes ([`Exits`]) | only their own changes, and a pass for the first and the last route |
//! | the guard has seen a new MAC address of a pod ([`super::macs`]) | a pass if the address is free |
//! | 30 seconds without a pass: the kernel does not report all settings | a pass |
//!
//! [`Schedule`] has the delays, and [`pass`] the steps of a pass. A *complete* pass reads all objects. A *local* one
//! skips those of peers.
//!
//! # What is published
//!
//! The bridge's state for the code that configures pods, and the node's [`Health`] for the operator.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::Instant;
use weave_kernel::nftables::generation;
use weave_proto::local::cni::PodPort;

use self::health::Health;
use self::known::{Generation, KnownState, TableChanges};
use self::schedule::Schedule;
use super::channels::{ReconcilerChannels, Request, publish};
use super::error::NetError;
use super::exits::Exits;
use super::forwarding::ForeignFirewalls;
use super::kernel::Kernel;
use super::macs::ChosenMacs;
use super::observe::{self, Scope};
use super::pods::Pods;
use super::state::DesiredState;
use super::step::Step;
use super::sysctl::Sysctls;
use super::transit::Transit;
use super::watch::{Changed, FirewallWatch, ForeignRuleWatch, RouteWatch, WatchFilter};
use super::{desired, excerpt};
use crate::firewall::{self, dynamic_sets, tags, temporary_tables};
use crate::spec::NodeSpec;

mod attach;
mod health;
mod known;
mod pass;
mod ports;
mod requests;
mod schedule;
mod specs;

/// Most requests that are handled together. The pods among them are added to the guard in one transaction.
const MAX_REQUESTS: usize = 128;

const CLOSED_GATES: &str = "this node's pods are cut off until the agent has restored the rules for network policies, which \
                            another program has deleted";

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
    // Sending cannot fail, because `start` keeps the receiver until it has the result.
    let report = |result| drop(opened.send(result));
    match open_with_runtime(sysctls, channels) {
        Ok((runtime, reconciler)) => {
            report(Ok(()));
            runtime.block_on(reconciler.run());
        }
        Err(error) => report(Err(error)),
    }
}

/// Creates the thread's runtime, and registers the reconciler's sockets with it.
fn open_with_runtime(
    sysctls: Sysctls,
    channels: ReconcilerChannels,
) -> Result<(Runtime, Reconciler), NetError> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(NetError::Start)?;
    let reconciler = runtime.block_on(async { Reconciler::open(sysctls, channels) })?;
    Ok((runtime, reconciler))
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
    /// How many ports of the bridge belonged to no pod at the last observation.
    other_ports: usize,
    macs: ChosenMacs,
    known: KnownState,
    /// Addresses of pods that are gone, and removed extra addresses. Their connections are still to be
    /// deleted.
    released_addresses: BTreeSet<IpAddr>,
    foreign_firewalls: ForeignFirewalls,
    transit: Transit,
    /// The bridges of Docker and podman at the last observation.
    runtime_bridges: BTreeSet<String>,
    exits: Exits,
    /// Whether the last pass has left the gates closed, because the table of the policies was missing.
    awaits_policies: bool,
    health: Health,
}

enum CheckOutcome {
    PassNeeded,
    NoPassNeeded(TableChanges),
}

/// Why the reconciler stopped waiting.
enum Event {
    NewSpec,
    Requests(Vec<Request>),
    RoutesChanged(Changed),
    FirewallChanged,
    PoliciesChanged,
    CheckDue,
    /// All handles are dropped.
    End,
}

impl Reconciler {
    fn open(sysctls: Sysctls, channels: ReconcilerChannels) -> Result<Self, NetError> {
        let kernel = Kernel::open(sysctls)?;
        let firewall_watch = FirewallWatch::open(firewall::elements::TABLE, &kernel.netfilter)?;
        Ok(Self {
            awaits_policies: false,
            exits: Exits::open(&kernel, channels.forwarding.clone()),
            channels,
            route_watch: RouteWatch::open(kernel.rtnetlink.port()?)?,
            foreign_rule_watch: ForeignRuleWatch::open(&kernel.netfilter)?,
            kernel,
            watch_filter: WatchFilter::default(),
            firewall_watch,
            schedule: Schedule::new(Instant::now()),
            spec: None,
            pods: Pods::default(),
            has_new_pods: false,
            other_ports: 0,
            macs: ChosenMacs::default(),
            known: KnownState::default(),
            released_addresses: BTreeSet::new(),
            foreign_firewalls: ForeignFirewalls::default(),
            transit: Transit::default(),
            runtime_bridges: BTreeSet::new(),
            health: Health::default(),
        })
    }

    async fn run(mut self) {
        loop {
            match self.next_event().await {
                Event::NewSpec => self.on_new_spec(),
                Event::Requests(requests) => self.handle_requests(requests),
                Event::RoutesChanged(changed) => {
                    self.on_route_change(changed);
                    self.follow_forwarding_switch();
                }
                Event::FirewallChanged => self.on_firewall_change(),
                Event::PoliciesChanged => self.apply_own_change(),
                Event::CheckDue => {}
                Event::End => return,
            }
            // After each event, so that many requests cannot delay a check.
            if self.spec.is_some() {
                self.run_due_work();
            }
        }
    }

    fn run_due_work(&mut self) {
        let now = Instant::now();
        if self.route_watch.ports.due().is_some_and(|due| due <= now) && self.do_ports_need_pass(now) {
            self.reconcile();
        }
        if self.schedule.next_check() <= Instant::now() {
            // `next_event` prefers requests, so it reads no notifications while requests keep coming.
            self.read_notifications(&[]);
            self.delete_connections();

            let now = Instant::now();
            self.schedule.on_check(now);
            match self.check(now) {
                CheckOutcome::PassNeeded => self.reconcile(),
                CheckOutcome::NoPassNeeded(changes) => self.update_foreign_firewalls(changes, now),
            }
        }
        if self.schedule.next_mac_check() <= Instant::now() {
            self.schedule.on_mac_check(Instant::now());
            // An announcement stays for some seconds, so the next MAC check tries again.
            if let Err(error) = self.follow_macs() {
                tracing::debug!(%error, "cannot read the MAC addresses that pods have announced");
            }
            self.kernel.learn_narrow_paths();
        }
    }

    async fn next_event(&mut self) -> Event {
        let has_spec = self.spec.is_some();
        let next_check = self.schedule.next_check().min(self.schedule.next_mac_check());
        let next_check = self.route_watch.ports.due().map_or(next_check, |due| due.min(next_check));
        tokio::select! {
            biased;
            changed = self.channels.spec.changed() => changed.map_or(Event::End, |()| Event::NewSpec),
            Ok(()) = self.channels.needs_policies.changed(), if self.awaits_policies => Event::PoliciesChanged,
            requests = receive(&mut self.channels.requests) => requests.map_or(Event::End, Event::Requests),
            () = tokio::time::sleep_until(next_check), if has_spec => Event::CheckDue,
            changed = self.route_watch.changed(&self.watch_filter), if has_spec => Event::RoutesChanged(changed),
            () = self.firewall_watch.changed(), if has_spec => Event::FirewallChanged,
        }
    }

    fn on_route_change(&mut self, changed: Changed) {
        let Changed::Objects(scope) = changed else { return };
        if scope == Scope::Complete {
            self.known.forget_routes();
        }
        self.schedule.request_pass(Instant::now());
    }

    /// Lifts the filter without the delay of a pass, because podman enables forwarding just before a container sends
    /// its first packet.
    fn follow_forwarding_switch(&mut self) {
        if self.transit.has_switch_changed(&self.kernel.sysctls)
            && let Err(error) = self.update_transit()
        {
            tracing::debug!(%error, "cannot follow a switch for forwarding, so the next pass tries again");
        }
    }

    fn on_firewall_change(&mut self) {
        self.known.forget_tables();
        self.foreign_firewalls.on_own_tables_change();
        self.schedule.on_firewall_change(Instant::now());
    }

    /// Handles the queued notifications, except those that the `executed` steps have caused.
    fn read_notifications(&mut self, executed: &[Step]) {
        if let Some(changed) = self.route_watch.drain(&self.watch_filter, executed) {
            self.on_route_change(changed);
        }
        let are_tables_changed = self.firewall_watch.drain();
        if are_tables_changed {
            self.on_firewall_change();
        }
        let are_foreign_rules_changed = self.foreign_rule_watch.drain(self.foreign_firewalls.chains());
        if are_foreign_rules_changed {
            self.foreign_firewalls.on_rule_change();
        }
    }

    /// Finds out whether a pass is needed: one is due, or the agent's nftables tables may differ from the spec.
    fn check(&mut self, now: Instant) -> CheckOutcome {
        let latest = self.read_generation();
        let changes = self.known.table_changes(latest);
        self.known.set_generation(latest);
        if self.schedule.is_pass_due(now) {
            return CheckOutcome::PassNeeded;
        }

        // After a failed pass, the schedule decides on the next attempt.
        if self.health.is_applied() && self.are_other_tables_outdated(changes) {
            return CheckOutcome::PassNeeded;
        }

        // Comparing only the tables is much cheaper than a complete pass.
        if changes == TableChanges::PossiblyOwn {
            match self.firewall_matches() {
                Ok(true) => self.known.confirm_tables(),
                Ok(false) => return CheckOutcome::PassNeeded,
                Err(error) => {
                    tracing::debug!(%error, "cannot compare the nftables tables, so a pass follows");
                    return CheckOutcome::PassNeeded;
                }
            }
        }
        CheckOutcome::NoPassNeeded(changes)
    }

    fn are_other_tables_outdated(&self, changes: TableChanges) -> bool {
        let has_changed = || {
            self.transit.has_filter_changed(&self.kernel)
                || self.exits.has_table_changed(&self.kernel)
                || matches!(tags::are_in_kernel(&self.kernel.netfilter, self.kernel.options.names), Ok(false))
                || temporary_tables::unused(&self.kernel.netfilter).is_ok_and(|tables| !tables.is_empty())
        };
        self.transit.has_switch_changed(&self.kernel.sysctls)
            || (changes != TableChanges::NoneNoticed && has_changed())
    }

    fn read_generation(&self) -> Generation {
        match generation(&self.kernel.netfilter) {
            Ok(number) => Generation::Read(number),
            Err(error) => {
                tracing::debug!(%error, "cannot check for nftables transactions");
                Generation::Unreadable
            }
        }
    }

    /// Finds out and publishes whether another program's firewall has begun or ceased to drop the packets of
    /// pods. Does nothing until the spec is applied, because the test packets need the agent's own objects.
    fn update_foreign_firewalls(&mut self, changes: TableChanges, now: Instant) {
        if !self.health.is_applied() || self.awaits_policies {
            return;
        }
        let may_have_changed = changes != TableChanges::NoneNoticed
            || self.foreign_firewalls.is_probe_due(now)
            || self.foreign_firewalls.has_legacy_firewall_changed(&self.kernel);
        if may_have_changed && let Some(spec) = self.spec_for_probes() {
            self.foreign_firewalls.update(&mut self.kernel, &spec);
            self.publish_health();
        }
    }

    /// Runs a pass if a pod has announced a new MAC address that is free.
    fn follow_macs(&mut self) -> Result<(), NetError> {
        let announced = dynamic_sets::announced_macs(&self.kernel.netfilter)?;
        if self.macs.has_accepted(&announced) {
            return Ok(());
        }

        let devices = observe::devices(&self.kernel.rtnetlink)?;
        let device_macs = devices.into_values().filter_map(|device| device.mac).collect();
        let has_new_mac = self.macs.accept_free(&announced, &self.pods.current(), &device_macs);
        if has_new_mac {
            self.apply_own_change();
        }
        Ok(())
    }

    /// Notes the addresses of pods that are about to be removed. The next check deletes their connections, so that nobody waits
    /// for that.
    ///
    /// With routes, they are deleted now. A reply would otherwise wait three seconds for the pod's MAC address. If the
    /// nftables table were missing by then, the node's ICMP error would show its address to the server.
    fn release_addresses(&mut self, addresses: impl Iterator<Item = IpAddr>) {
        self.released_addresses.extend(addresses);
        if self.exits.has_routes() {
            self.delete_connections();
        }
    }

    /// Deletes the connections of pods that are gone, because their addresses may be given to other pods.
    fn delete_connections(&mut self) {
        let released = std::mem::take(&mut self.released_addresses);
        self.kernel.delete_connections(&released);
    }

    /// Returns whether the agent's nftables tables are the desired ones. They often are after lost
    /// notifications, because most of these are about the tables of other programs, such as kube-proxy.
    fn firewall_matches(&self) -> Result<bool, NetError> {
        let spec = self.current_spec(Scope::Complete).ok_or(NetError::NotReady)?;
        let DesiredState { firewall: mut desired, .. } = desired::desired(&spec)?;
        desired.set_runtime_bridges(&self.runtime_bridges);
        let observed = firewall::observe::observe(&self.kernel.netfilter)?;
        Ok(firewall::replacement_or_additions(&desired, &observed).is_none()
            && firewall::removals_unless_replaced(&desired, &observed).is_none())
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

    fn publish_health(&self) {
        let gates = match &self.kernel.gates {
            Ok(_) => self.awaits_policies.then(|| CLOSED_GATES.to_owned()),
            Err(reason) => Some(reason.warning()),
        };
        publish(&self.channels.health, self.health.snapshot(self.foreign_firewalls.warnings(), gates));
    }
}

/// Waits for a request, and returns all that are queued then. `None` if all handles are dropped.
async fn receive(queue: &mut mpsc::Receiver<Request>) -> Option<Vec<Request>> {
    let mut requests = Vec::new();
    queue.recv_many(&mut requests, MAX_REQUESTS).await;
    if requests.is_empty() { None } else { Some(requests) }
}
