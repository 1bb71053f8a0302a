//! Plans the steps from the observed to the desired kernel state. Pure, so its rules are tested without a
//! kernel.
//!
//! # Order
//!
//! 1. The unreachable route, so that no later step can let a packet bypass the overlay.
//! 2. The firewall: the guard before ports, the rules that accept a peer before the routes to it.
//! 3. Devices, their settings and addresses.
//! 4. Neighbours and forwarding entries, then the routes that need them, and the routing rule.
//! 5. Ports of pods, each with the route to it.
//! 6. Removals. Elements of nftables sets are the last.
//!
//! An address with a route before and after the change also has one in between. So if a range moves to
//! another peer, its route is replaced in one step. If a range is split, the routes of its parts are added
//! before the old one is removed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_kernel::KernelError;
use weave_kernel::names::{Mac, PORT_GROUP};
use weave_proto::ipv6::to_ipv4;
use weave_proto::local::cni::PodPort;
use weave_proto::{Cidr, Ipv6Range, Names};

use super::observe::{ObservedDevice, ObservedState, PortFlags, PortNeighbour, Shape, Snooping};
use super::state::{DesiredState, Device, DeviceKind, PortPod, Route, RouteKey, TUNNEL_DEVICES};
use super::step::{BridgeMode, DeviceChange, Step};
use super::sysctl;
use crate::firewall;
use crate::spec::HostOptions;

/// The steps to execute, and the devices that the agent needs but cannot use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub steps: Vec<Step>,
    /// The unusable devices. `steps` leaves out the addresses, neighbours, routes and ports that depend on
    /// them.
    pub conflicts: Vec<DeviceConflict>,
}

/// A device with a name of the agent's that the agent cannot use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceConflict {
    pub device: &'static str,
    /// Why it cannot be used, and what the operator can do.
    pub reason: String,
}

impl From<DeviceConflict> for KernelError {
    fn from(DeviceConflict { device, reason }: DeviceConflict) -> Self {
        Self::Foreign { object: format!("the device {device}"), reason }
    }
}

/// Returns the steps from the observed to the desired state.
pub(crate) fn plan(desired: &DesiredState, observed: &ObservedState) -> Plan {
    let mut planner = Planner::new(desired, observed);
    planner.unreachable_routes();
    planner.push_firewall(firewall::replacement_or_additions(&desired.firewall, &observed.firewall));
    planner.devices();
    planner.sysctls();
    planner.addresses();
    planner.neighbours();
    planner.tunnels();
    planner.routes();
    planner.plan.steps.extend(observed.rules.steps(desired.mesh_range));
    match desired.ipv6 {
        Some(range) => planner.plan.steps.extend(observed.ipv6_rules.steps(range.cidr())),
        None => planner.plan.steps.extend(observed.ipv6_rules.removals(None)),
    }
    planner.ports();
    planner.removals();
    planner.push_firewall(firewall::removals_unless_replaced(&desired.firewall, &observed.firewall));
    planner.plan
}

/// Returns the steps to `desired` for a kernel that matches `applied`. Both have the same settings and pods.
/// `None` if devices, the firewall's rules or invalid peers differ.
pub(crate) fn plan_update(applied: &DesiredState, desired: &DesiredState) -> Option<Vec<Step>> {
    if applied.devices != desired.devices
        || applied.firewall.inputs != desired.firewall.inputs
        || applied.skipped != desired.skipped
    {
        return None;
    }
    let observed = &ObservedState {
        routes: applied.routes.clone(),
        neighbours: applied.neighbours.iter().map(|(&key, &mac)| (key, Some(mac))).collect(),
        tunnels: applied.tunnels.clone(),
        firewall: applied.firewall.observed_elements(),
        ..ObservedState::default()
    };
    let mut planner = Planner::new(desired, observed);
    planner.push_firewall(firewall::element_additions(&desired.firewall, &observed.firewall));
    planner.neighbours();
    planner.tunnels();
    planner.routes();
    planner.removals();
    planner.push_firewall(firewall::element_removals(&desired.firewall, &observed.firewall));
    Some(planner.plan.steps)
}

/// Returns the steps that configure one pod's port, if the rest of the state is applied. `source` is the
/// node's address.
pub(crate) fn attach_port(options: &HostOptions, pod: &PodPort, source: Option<IpAddr>) -> Vec<Step> {
    let port = &pod.host_interface;
    let mac = Mac(pod.mac);
    let address = pod.address;
    let bridge = options.names.bridge;
    let mut steps = vec![
        Step::EnslavePort { port: port.clone(), bridge },
        Step::SetPortFlags { port: port.clone(), has_multicast: options.multicast_rate.is_some() },
        Step::PutPortMac { port: port.clone(), mac },
        Step::PutNeighbour { device: bridge.to_owned(), address, mac },
        Step::PutNeighbour { device: port.clone(), address, mac },
        Step::AddRoute { key: RouteKey::host(address), route: Route::on_device(port, source) },
    ];
    if let Some(twin) = options.ipv6.and_then(|range| range.address(address)) {
        steps.push(Step::PutNeighbour { device: bridge.to_owned(), address: twin.into(), mac });
    }
    steps
}

/// Returns the steps that remove what is left of a pod's port, except its elements in the guard's sets. If
/// the interface is deleted, the kernel has removed most of it.
pub(crate) fn detach_port(options: &HostOptions, pod: &PodPort) -> Vec<Step> {
    let port = &pod.host_interface;
    let address = pod.address;
    let bridge = options.names.bridge;
    let mut steps = vec![
        Step::DeleteRoute { key: RouteKey::host(address), route: Route::on_device(port, None) },
        Step::DeleteNeighbour { device: bridge, address },
        Step::DeletePortMac { port: port.clone(), mac: Mac(pod.mac) },
    ];
    if let Some(twin) = options.ipv6.and_then(|range| range.address(address)) {
        steps.push(Step::DeleteNeighbour { device: bridge, address: twin.into() });
    }
    steps
}

/// Returns those steps of a plan that the pod's port needs. `gateway` is the bridge's MAC address.
pub(crate) fn steps_for_pod<'a>(
    steps: &'a [Step],
    pod: &PodPort,
    gateway: Mac,
    ipv6: Option<Ipv6Range>,
) -> Vec<&'a Step> {
    let mut elements = firewall::guard_elements(std::slice::from_ref(pod), gateway, ipv6);
    elements.extend(firewall::external_pod_element(pod).map(|element| (element.set(), element.encode())));
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other steps do not concern a pod's port")]
    let concerns = |step: &&Step| match step {
        Step::EnslavePort { port, .. } | Step::SetPortFlags { port, .. } | Step::PutPortMac { port, .. } => {
            *port == pod.host_interface
        }
        Step::PutNeighbour { address, .. } => to_ipv4(ipv6, *address) == pod.address,
        Step::AddRoute { key, .. } | Step::ReplaceRoute { key, .. } => {
            key.destination == Cidr::host(pod.address)
        }
        Step::CreateDevice { device, .. } => device.kind == DeviceKind::Bridge,
        Step::Firewall(firewall::Change::Replace { .. }) => true,
        Step::Firewall(firewall::Change::Elements { add, .. }) => !elements.is_disjoint(add),
        _ => false,
    };
    steps.iter().filter(concerns).collect()
}

/// Returns the steps of a plan without those that create a device, and without those that need such a device.
pub(super) fn steps_on_existing_devices<'a>(names: &Names, steps: &'a [Step]) -> Vec<&'a Step> {
    let mut missing = BTreeSet::new();
    for step in steps {
        if let Step::CreateDevice { name, .. } = step {
            missing.insert(*name);
        }
    }
    steps.iter().filter(|step| step.device(names).is_none_or(|device| !missing.contains(device))).collect()
}

/// Collects the steps. Each method adds those for one kind of object.
struct Planner<'a> {
    desired: &'a DesiredState,
    observed: &'a ObservedState,
    plan: Plan,
    /// Devices that this plan creates, or deletes and creates again. All addresses, neighbours and routes on
    /// them are missing.
    new_devices: Vec<&'static str>,
}

impl<'a> Planner<'a> {
    fn new(desired: &'a DesiredState, observed: &'a ObservedState) -> Self {
        Self { desired, observed, plan: Plan::default(), new_devices: Vec::new() }
    }

    fn push_firewall(&mut self, change: Option<firewall::Change>) {
        self.plan.steps.extend(change.map(Step::Firewall));
    }

    fn push(&mut self, step: Step) {
        self.plan.steps.push(step);
    }

    fn unreachable_routes(&mut self) {
        for (&key, route) in self.desired.routes.iter().filter(|(_, route)| **route == Route::Unreachable) {
            self.put_route(key, route);
        }
    }

    fn devices(&mut self) {
        for (&device, desired) in &self.desired.devices {
            match self.observed.devices.get(device) {
                None if desired.kind == DeviceKind::Tun => {
                    let reason = "it is missing; the agent's data plane must create it again".to_owned();
                    self.plan.conflicts.push(DeviceConflict { device, reason });
                }
                None => self.create(device, desired),
                Some(found) => match DeviceMatch::new(self.desired.names, desired, found) {
                    DeviceMatch::Same => {}
                    DeviceMatch::Adjustable(change) => self.push(Step::AdjustDevice { name: device, change }),
                    DeviceMatch::Rebuild(reason) => {
                        self.push(Step::DeleteDevice { name: device.to_owned(), reason });
                        self.create(device, desired);
                    }
                    DeviceMatch::Foreign(reason) => {
                        self.plan.conflicts.push(DeviceConflict { device, reason })
                    }
                },
            }
        }
    }

    fn create(&mut self, name: &'static str, device: &Device) {
        self.new_devices.push(name);
        self.push(Step::CreateDevice { name, device: device.clone() });
    }

    /// Returns whether this plan keeps the device, and thus what is on it.
    fn is_kept(&self, name: &str) -> bool {
        !self.new_devices.contains(&name)
    }

    /// Returns whether the agent may configure the device.
    fn is_usable(&self, name: &str) -> bool {
        !self.plan.conflicts.iter().any(|conflict| conflict.device == name)
    }

    fn sysctls(&mut self) {
        let all_reverse_path = self.observed.sysctls.get(sysctl::ALL_REVERSE_PATH).map(String::as_str);
        for (key, desired) in &self.desired.sysctls {
            let value = desired.value(all_reverse_path);
            let step = Step::Sysctl { key: key.clone(), value: value.to_owned() };
            let device = step.device(self.desired.names);
            let is_of_new_device = device.is_some_and(|device| !self.is_kept(device));
            let is_wrong = if is_of_new_device {
                self.observed.can_have(key)
            } else {
                // A missing setting is no difference: the kernel may lack IPv6.
                self.observed.sysctls.get(key).is_some_and(|found| found != value)
            };
            if !is_wrong {
                continue;
            }
            // Write the setting before the device is set up. With IPv6 enabled, a TUN device would send a
            // router solicitation, which counts as a drop.
            let sets_up =
                |other: &Step| matches!(other, Step::AdjustDevice { name, .. } if Some(*name) == device);
            let position = self.plan.steps.iter().position(sets_up).unwrap_or(self.plan.steps.len());
            self.plan.steps.insert(position, step);
        }
    }

    fn addresses(&mut self) {
        for &(device, address) in &self.desired.addresses {
            let mut found = self.observed.addresses.iter().filter(|found| found.has_our_form());
            let exists = self.is_kept(device) && found.any(|it| (it.device, it.address) == (device, address));
            if !exists && self.is_usable(device) {
                self.push(Step::AddAddress { device, address });
            }
        }
    }

    fn neighbours(&mut self) {
        for (&(device, address), &mac) in &self.desired.neighbours {
            let exists =
                self.is_kept(device) && self.observed.neighbours.get(&(device, address)) == Some(&Some(mac));
            if !exists && self.is_usable(device) {
                self.push(Step::PutNeighbour { device: device.to_owned(), address, mac });
            }
        }
    }

    fn tunnels(&mut self) {
        for (&(device, mac), &underlay) in &self.desired.tunnels {
            let exists = self.is_kept(device) && self.observed.tunnels.get(&(device, mac)) == Some(&underlay);
            if !exists && self.is_usable(device) {
                self.push(Step::PutTunnel { device, mac, underlay });
            }
        }
    }

    fn routes(&mut self) {
        let mut routes: Vec<_> =
            self.desired.routes.iter().filter(|(_, route)| **route != Route::Unreachable).collect();
        // For each new route, the kernel searches all gateways of the device, the newest first
        // (`fib_find_info`). So routes with the same gateway follow each other.
        routes.sort_by_key(|(_, route)| route.gateway());
        for (&key, route) in routes {
            // The routes to pods come with their ports.
            let to_port = route.device().is_some_and(|device| self.desired.ports.contains_key(device));
            if !to_port && route.device().is_none_or(|device| self.is_usable(device)) {
                self.put_route(key, route);
            }
        }
    }

    fn put_route(&mut self, key: RouteKey, route: &Route) {
        // The kernel removes a route together with its device.
        let is_gone = |found: &Route| found.device().is_some_and(|device| !self.is_kept(device));
        match self.observed.routes.get(&key).filter(|found| !is_gone(found)) {
            Some(found) if found == route => {}
            Some(found) => self.push(Step::ReplaceRoute { key, route: route.clone(), before: found.clone() }),
            None => self.push(Step::AddRoute { key, route: route.clone() }),
        }
    }

    fn ports(&mut self) {
        let bridge = self.desired.names.bridge;
        if !self.is_usable(bridge) {
            return;
        }
        // A bridge that this plan creates has no ports yet.
        let kept_bridge = if self.is_kept(bridge) { self.observed.devices.get(bridge) } else { None };
        let has_multicast = self.desired.devices.get(bridge).is_some_and(|bridge| bridge.has_multicast);
        for (port, &PortPod { mac, address }) in &self.desired.ports {
            // While a pod is created or removed, its interface does not exist.
            let Some(found) = self.observed.devices.get(port) else { continue };
            let enslaved = found.up && kept_bridge.is_some_and(|bridge| found.master == Some(bridge.index));
            if !enslaved || found.group != PORT_GROUP {
                self.push(Step::EnslavePort { port: port.clone(), bridge });
            }
            if !enslaved || found.port_flags != PortFlags::of_pod(has_multicast) {
                self.push(Step::SetPortFlags { port: port.clone(), has_multicast });
            }
            if !enslaved || !self.observed.port_macs.contains(&(port.clone(), mac)) {
                self.push(Step::PutPortMac { port: port.clone(), mac });
            }
            if !self.observed.port_neighbours.contains(&PortNeighbour { port: port.clone(), address, mac }) {
                self.push(Step::PutNeighbour { device: port.clone(), address, mac });
            }
            let key = RouteKey::host(address);
            if let Some(route) = self.desired.routes.get(&key) {
                self.put_route(key, route);
            }
        }
    }

    /// Removes the agent's objects that are no longer desired. Objects on a device that this plan creates
    /// again need no step.
    fn removals(&mut self) {
        for (&key, route) in &self.observed.routes {
            if !self.desired.routes.contains_key(&key)
                && route.device().is_none_or(|device| self.is_kept(device))
            {
                self.push(Step::DeleteRoute { key, route: route.clone() });
            }
        }
        for (&(device, address), permanent_mac) in &self.observed.neighbours {
            // IPv6 neighbours and addresses may be those of an earlier prefix.
            let is_own =
                self.is_kept(device) && (self.desired.mesh_range.contains(address) || address.is_ipv6());
            if is_own && permanent_mac.is_some() && !self.desired.neighbours.contains_key(&(device, address))
            {
                self.push(Step::DeleteNeighbour { device, address });
            }
        }
        for &(device, mac) in self.observed.tunnels.keys() {
            if self.is_kept(device) && !self.desired.tunnels.contains_key(&(device, mac)) {
                self.push(Step::DeleteTunnel { device, mac });
            }
        }
        for (port, mac) in &self.observed.port_macs {
            let is_own = self.desired.names.is_port(port) && self.is_kept(self.desired.names.bridge);
            if is_own && self.desired.ports.get(port).map(|pod| pod.mac) != Some(*mac) {
                self.push(Step::DeletePortMac { port: port.clone(), mac: *mac });
            }
        }
        for found in &self.observed.addresses {
            let wanted =
                self.desired.addresses.contains(&(found.device, found.address)) && found.has_our_form();
            let is_own = self.desired.mesh_range.contains(found.address)
                || (found.address.is_ipv6() && found.has_our_form());
            if self.is_kept(found.device) && is_own && !wanted {
                let device = found.device;
                let address = found.address;
                let prefix = found.prefix;
                self.push(Step::DeleteAddress { device, address, prefix });
            }
        }
        for name in TUNNEL_DEVICES {
            let Some(found) = self.observed.devices.get(name) else { continue };
            let is_own = matches!(found.shape, Shape::Vxlan { .. } | Shape::Tun);
            if is_own && !self.desired.devices.contains_key(name) {
                let reason = "no peer needs it".to_owned();
                self.push(Step::DeleteDevice { name: name.to_owned(), reason });
            }
        }
    }
}

/// How an existing device compares with the desired one. `Rebuild` means that it must be deleted and created
/// again. `Foreign` means that it is of another kind, and so belongs to another program. Both carry the
/// reason.
enum DeviceMatch {
    Same,
    Adjustable(DeviceChange),
    Rebuild(String),
    Foreign(String),
}

impl DeviceMatch {
    fn new(names: &Names, desired: &Device, found: &ObservedDevice) -> Self {
        let mut change = DeviceChange {
            mac: (found.mac != Some(desired.mac) && desired.kind != DeviceKind::Tun).then_some(desired.mac),
            mtu: (found.mtu != desired.mtu).then_some(desired.mtu),
            group: (found.group != desired.kind.group()).then_some(desired.kind.group()),
            ..DeviceChange::default()
        };
        match (desired.kind, &found.shape) {
            (DeviceKind::Bridge, Shape::Bridge { plain, filters_vlans }) => {
                let has_multicast = found.snooping == Snooping::On;
                if !plain || has_multicast != desired.has_multicast {
                    change.bridge_mode = Some(BridgeMode::of(desired));
                }
                change.stops_vlan_filter = *filters_vlans;
            }
            (DeviceKind::Vxlan | DeviceKind::Vxlan6, Shape::Vxlan { port, difference, inherits_tos }) => {
                if let Some(difference) = difference {
                    return Self::Rebuild(difference.clone());
                }
                if *port != names.vxlan_port {
                    return Self::Rebuild(format!("its UDP port is {port}"));
                }
                change.inherit_tos = !inherits_tos;
            }
            (DeviceKind::Tun, Shape::Tun) => {}
            (_, _) => return Self::Foreign(foreign_kind(found)),
        }
        if found.up && change == DeviceChange::default() { Self::Same } else { Self::Adjustable(change) }
    }
}

fn foreign_kind(found: &ObservedDevice) -> String {
    format!(
        "another program created it, of kind {:?}: remove it with `ip link delete` or that program's own tool, and the \
         agent creates its own",
        found.kind
    )
}

#[cfg(test)]
mod tests;
