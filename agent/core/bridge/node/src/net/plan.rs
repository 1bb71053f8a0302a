//! Plans the steps from the observed to the desired kernel state. Pure, so its rules are tested without a
//! kernel.
//!
//! # Order
//!
//! 1. The unreachable route, so that no later step can let a packet bypass the overlay.
//! 2. The firewall: the anti-spoofing filter before ports, the rules that accept a peer before its routes.
//! 3. Devices, their settings, the bridge's gate, and addresses.
//! 4. Neighbours and forwarding entries, then the routes that need them, and the routing rule.
//! 5. Ports of pods, each with the route to it.
//! 6. Removals. Elements of nftables sets are the last.
//!
//! An address with a route before and after the change also has one in between. So if a range moves to
//! another peer, its route is replaced in one step. If a range is split, the routes of its parts are added
//! before the old one is removed.

mod device_match;
mod pod;

use std::collections::BTreeSet;

use weave_kernel::KernelError;
use weave_kernel::names::PORT_GROUP;
use weave_proto::Names;

use self::device_match::DeviceMatch;
pub(crate) use self::pod::{attach_port, detach_port, steps_for_pod};
use super::observe::{EntryKind, ObservedAddress, ObservedState, PortFlags, PortNeighbour, Shape};
use super::state::{DesiredState, Device, DeviceKind, PodAddresses, Route, RouteKey, TUNNEL_DEVICES};
use super::step::Step;
use super::sysctl::SysctlKey;
use crate::firewall;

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
    planner.ensure_unreachable_routes();
    planner.push_firewall(firewall::replacement_or_additions(&desired.firewall, &observed.firewall));
    planner.ensure_devices();
    planner.ensure_sysctls();
    planner.ensure_gate();
    planner.ensure_addresses();
    planner.ensure_neighbours();
    planner.ensure_tunnels();
    planner.ensure_routes();
    planner.ensure_rules();
    planner.ensure_ports();
    planner.remove_obsolete();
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
    planner.ensure_neighbours();
    planner.ensure_tunnels();
    planner.ensure_routes();
    planner.remove_obsolete();
    planner.push_firewall(firewall::element_removals(&desired.firewall, &observed.firewall));
    Some(planner.plan.steps)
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
///
/// [`Self::ensure_devices`] records which devices are new or unusable. So it must precede the methods for
/// objects on devices, unless all devices are known to be right.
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

    fn ensure_unreachable_routes(&mut self) {
        for (&key, route) in self.desired.routes.iter().filter(|(_, route)| **route == Route::Unreachable) {
            self.put_route(key, route);
        }
    }

    fn ensure_devices(&mut self) {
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
                    DeviceMatch::Rebuild { reason } => {
                        self.push(Step::DeleteDevice { name: device.to_owned(), reason });
                        self.create(device, desired);
                    }
                    DeviceMatch::Foreign { reason } => {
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

    fn ensure_sysctls(&mut self) {
        let all_reverse_path = self.observed.sysctls.get(&SysctlKey::all_reverse_path()).map(String::as_str);
        for (key, desired) in &self.desired.sysctls {
            let value = desired.value(all_reverse_path);
            if self.needs_write(key, value) {
                let position = self.sysctl_position(key);
                self.plan.steps.insert(position, Step::Sysctl { key: key.clone(), value: value.to_owned() });
            }
        }
    }

    /// Returns whether a setting has another value, or belongs to a device that this plan creates.
    fn needs_write(&self, key: &SysctlKey, value: &str) -> bool {
        if key.device().is_some_and(|device| !self.is_kept(device)) {
            return self.observed.supports_sysctl(key);
        }
        // A missing setting is no difference: the kernel may lack IPv6.
        self.observed.sysctls.get(key).is_some_and(|found| found != value)
    }

    /// Returns the position of the step that sets the setting's device up, or else the end of the plan. The
    /// setting must precede that step. With IPv6 enabled, a TUN device would send a router solicitation,
    /// which counts as a drop.
    fn sysctl_position(&self, key: &SysctlKey) -> usize {
        let steps = &self.plan.steps;
        steps
            .iter()
            .position(|step| matches!(step, Step::AdjustDevice { name, .. } if Some(*name) == key.device()))
            .unwrap_or(steps.len())
    }

    fn ensure_gate(&mut self) {
        let bridge = self.desired.names.bridge;
        if self.is_usable(bridge) && (self.observed.lacks_gate || !self.is_kept(bridge)) {
            self.push(Step::AttachGate { bridge });
        }
    }

    fn ensure_addresses(&mut self) {
        for &(device, address) in &self.desired.addresses {
            let is_same = |found: &ObservedAddress| {
                found.device == device && found.address == address && found.has_our_form()
            };
            let exists = self.is_kept(device) && self.observed.addresses.iter().any(is_same);
            if !exists && self.is_usable(device) {
                self.push(Step::AddAddress { device, address });
            }
        }
    }

    fn ensure_neighbours(&mut self) {
        for (&(device, address), &mac) in &self.desired.neighbours {
            let exists =
                self.is_kept(device) && self.observed.neighbours.get(&(device, address)) == Some(&Some(mac));
            if !exists && self.is_usable(device) {
                self.push(Step::PutNeighbour { device: device.to_owned(), address, mac });
            }
        }
    }

    fn ensure_tunnels(&mut self) {
        for (&(device, mac), &underlay) in &self.desired.tunnels {
            let exists = self.is_kept(device) && self.observed.tunnels.get(&(device, mac)) == Some(&underlay);
            if !exists && self.is_usable(device) {
                self.push(Step::PutTunnel { device, mac, underlay });
            }
        }
    }

    fn ensure_routes(&mut self) {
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

    fn ensure_rules(&mut self) {
        let ObservedState { rules, ipv6_rules, .. } = self.observed;
        self.plan.steps.extend(rules.steps(self.desired.mesh_range));
        match self.desired.ipv6 {
            Some(range) => self.plan.steps.extend(ipv6_rules.steps(range.cidr())),
            None => self.plan.steps.extend(ipv6_rules.removals()),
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

    fn ensure_ports(&mut self) {
        let bridge = self.desired.names.bridge;
        if !self.is_usable(bridge) {
            return;
        }
        // A bridge that this plan creates has no ports yet.
        let kept_bridge = if self.is_kept(bridge) { self.observed.devices.get(bridge) } else { None };
        let has_multicast = self.desired.devices.get(bridge).is_some_and(|bridge| bridge.has_multicast);
        for (port, &PodAddresses { mac, address }) in &self.desired.ports {
            // While a pod is created or removed, its interface does not exist.
            let Some(found) = self.observed.devices.get(port) else { continue };
            let enslaved = found.up && kept_bridge.is_some_and(|bridge| found.master == Some(bridge.index));
            if !enslaved || found.group != PORT_GROUP {
                self.push(Step::EnslavePort { port: port.clone(), bridge });
            }
            if !enslaved || found.port_flags != PortFlags::of_pod(has_multicast) {
                self.push(Step::SetPortFlags { port: port.clone(), has_multicast });
            }
            if !enslaved || self.observed.port_macs.get(&(port.clone(), mac)) != Some(&EntryKind::Local) {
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
    fn remove_obsolete(&mut self) {
        self.remove_obsolete_routes();
        self.remove_obsolete_neighbours();
        self.remove_obsolete_forwarding_entries();
        self.remove_obsolete_addresses();
        self.remove_obsolete_devices();
    }

    fn remove_obsolete_routes(&mut self) {
        for (&key, route) in &self.observed.routes {
            let stays = route.device().is_none_or(|device| self.is_kept(device));
            if stays && !self.desired.routes.contains_key(&key) {
                self.push(Step::DeleteRoute { key, route: route.clone() });
            }
        }
    }

    fn remove_obsolete_neighbours(&mut self) {
        for (&(device, address), permanent_mac) in &self.observed.neighbours {
            // Any IPv6 neighbour counts, because an earlier run may have used another prefix.
            let is_in_overlay = self.desired.mesh_range.contains(address) || address.is_ipv6();
            let is_own = is_in_overlay && permanent_mac.is_some();
            let is_desired = self.desired.neighbours.contains_key(&(device, address));
            if self.is_kept(device) && is_own && !is_desired {
                self.push(Step::DeleteNeighbour { device, address });
            }
        }
    }

    fn remove_obsolete_forwarding_entries(&mut self) {
        for &(device, mac) in self.observed.tunnels.keys() {
            if self.is_kept(device) && !self.desired.tunnels.contains_key(&(device, mac)) {
                self.push(Step::DeleteTunnel { device, mac });
            }
        }

        let names = self.desired.names;
        for (port, mac) in self.observed.port_macs.keys() {
            let is_desired = self.desired.ports.get(port).is_some_and(|pod| pod.mac == *mac);
            if self.is_kept(names.bridge) && names.is_port(port) && !is_desired {
                self.push(Step::DeletePortMac { port: port.clone(), mac: *mac });
            }
        }
    }

    fn remove_obsolete_addresses(&mut self) {
        for found in &self.observed.addresses {
            let &ObservedAddress { device, address, prefix, .. } = found;
            // An IPv6 address is recognised by its form, because an earlier run may have used another prefix.
            let is_own =
                self.desired.mesh_range.contains(address) || (address.is_ipv6() && found.has_our_form());
            let is_desired = self.desired.addresses.contains(&(device, address)) && found.has_our_form();
            if self.is_kept(device) && is_own && !is_desired {
                self.push(Step::DeleteAddress { device, address, prefix });
            }
        }
    }

    fn remove_obsolete_devices(&mut self) {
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

#[cfg(test)]
mod tests;
