//! Reads the kernel objects that the agent may have to change.
//!
//! `observe` collects them in an `ObservedState`, which `plan` compares with the desired state. The
//! submodules list and decode one kind of object each.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel adds messages and attributes")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use weave_kernel::names::{Mac, routed_devices};
use weave_kernel::{KernelError, Netlink};
use weave_nftables::IpFamily;
use weave_proto::{Cidr, Names};

pub use self::devices::device_by_name;
pub(super) use self::devices::names_by_index;
pub use self::devices::{ObservedDevice, PortFlags, Shape, Snooping, devices};
pub(crate) use self::neighbours::EntryKind;
pub use self::neighbours::tunnels;
use self::neighbours::{Neighbour, neighbours, port_macs};
pub(super) use self::routes::{RouteAttributes, own_routes};
use super::messages::Indices;
use super::rules::RoutingRules;
use super::state::{DesiredState, Route, RouteKey, TUNNEL_DEVICES};
use super::sysctl::{SysctlKey, Sysctls};
use super::{gates, listings};
use crate::firewall;

mod devices;
mod neighbours;
mod routes;

/// Which of the agent's objects are read. The order matters: `Complete` includes `Local`, and compares as
/// greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    /// The objects whose number does not depend on the peers. That leaves out the routes, neighbours and
    /// forwarding entries of tunnel devices, and the elements of sets with
    /// [`firewall::elements::Set::is_per_peer`].
    Local,
    /// All objects.
    Complete,
}

/// The kernel's objects. With [`Scope::Local`], those of peers are copied from the desired state, not read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ObservedState {
    /// All devices of the node, by name.
    pub devices: BTreeMap<String, ObservedDevice>,
    /// Addresses of the agent's devices.
    pub addresses: Vec<ObservedAddress>,
    /// The agent's routes in the main table.
    pub routes: BTreeMap<RouteKey, Route>,
    /// The IPv4 routing rules of all programs.
    pub rules: RoutingRules,
    /// The IPv6 routing rules of all programs.
    pub ipv6_rules: RoutingRules,
    /// Neighbours on the agent's devices. Only permanent ones have a MAC address here.
    pub neighbours: BTreeMap<(&'static str, IpAddr), Option<Mac>>,
    /// Permanent neighbours on pods' ports.
    pub port_neighbours: BTreeSet<PortNeighbour>,
    /// Forwarding entries of VXLAN devices: the underlay address for a MAC address.
    pub tunnels: BTreeMap<(&'static str, Mac), IpAddr>,
    /// The bridge's forwarding entries that a program has added, by port and MAC address.
    pub port_macs: BTreeMap<(String, Mac), EntryKind>,
    /// Whether the bridge lacks a gate that it could have.
    pub lacks_gate: bool,
    /// Those of the desired settings that exist.
    pub sysctls: BTreeMap<SysctlKey, String>,
    pub kernel_has_ipv6: bool,
    /// The agent's nftables tables.
    pub firewall: firewall::ObservedRuleset,
}

/// A permanent neighbour on a pod's port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PortNeighbour {
    pub port: String,
    pub address: IpAddr,
    pub mac: Mac,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ObservedAddress {
    pub device: &'static str,
    pub address: IpAddr,
    pub prefix: u8,
    /// Whether the kernel adds no route for the prefix (`noprefixroute`).
    pub no_prefix_route: bool,
}

impl ObservedAddress {
    /// Returns whether it has the prefix length and the flag of the agent's addresses.
    pub(crate) fn has_our_form(&self) -> bool {
        self.prefix == Cidr::host(self.address).prefix() && self.no_prefix_route
    }
}

impl ObservedState {
    /// Returns whether this kernel can have a setting.
    pub(super) fn supports_sysctl(&self, key: &SysctlKey) -> bool {
        self.kernel_has_ipv6 || key.family() == IpFamily::V4
    }

    /// Returns the names of the bridge's ports.
    pub(super) fn bridge_ports(&self, names: &Names) -> Vec<&str> {
        let Some(bridge) = self.devices.get(names.bridge) else { return Vec::new() };
        let ports = self.devices.iter().filter(|(_, device)| device.master == Some(bridge.index));
        ports.map(|(name, _)| name.as_str()).collect()
    }

    /// Adds the desired routes, neighbours and forwarding entries of tunnel devices, as if they had been
    /// read.
    fn assume_peers(&mut self, desired: &DesiredState) {
        for (&key, route) in &desired.routes {
            if route.device().is_some_and(|device| TUNNEL_DEVICES.contains(&device)) {
                self.routes.entry(key).or_insert_with(|| route.clone());
            }
        }
        let neighbours = desired.neighbours.iter().filter(|((device, _), _)| TUNNEL_DEVICES.contains(device));
        self.neighbours.extend(neighbours.map(|(&key, &mac)| (key, Some(mac))));
        self.tunnels.clone_from(&desired.tunnels);
    }

    /// Reads the addresses and the forwarding entries of the bridge and the tunnel devices.
    fn read_own_devices(
        &mut self,
        netlink: &Netlink,
        names: &Names,
        families: &[IpFamily],
        scope: Scope,
    ) -> Result<(), KernelError> {
        for name in routed_devices(names) {
            let Some(device) = self.devices.get(name) else { continue };
            for &family in families {
                self.addresses.extend(addresses(netlink, name, device.index, family)?);
            }
            if name == names.bridge {
                self.port_macs = port_macs(netlink, device.index, &self.devices)?;
            } else if scope == Scope::Complete && matches!(device.shape, Shape::Vxlan { .. }) {
                let entries = tunnels(netlink, device.index)?;
                self.tunnels.extend(entries.into_iter().map(|(mac, underlay)| ((name, mac), underlay)));
            }
        }
        Ok(())
    }

    /// Returns the indices of the devices whose routes and neighbours are outside the scope. A local pass
    /// skips those of the tunnel devices, because each peer has some.
    fn skipped_devices(&self, scope: Scope) -> Vec<u32> {
        match scope {
            Scope::Local => {
                TUNNEL_DEVICES.iter().filter_map(|&name| Some(self.devices.get(name)?.index)).collect()
            }
            Scope::Complete => Vec::new(),
        }
    }

    /// Reads the neighbours on the agent's devices and on the ports of pods, except on the `skipped` devices.
    fn read_neighbours(
        &mut self,
        netlink: &Netlink,
        names: &Names,
        families: &[IpFamily],
        skipped: &[u32],
    ) -> Result<(), KernelError> {
        let by_index = names_by_index(&self.devices);
        for &family in families {
            for neighbour in neighbours(netlink, skipped, family)? {
                if let Some(device) = by_index.get(&neighbour.index) {
                    self.add_neighbour(names, device, &neighbour);
                }
            }
        }
        Ok(())
    }

    /// Reads the agent's routes, except on the `skipped` devices.
    fn read_routes(
        &mut self,
        netlink: &Netlink,
        skipped: &[u32],
        gated: Option<&Names>,
    ) -> Result<(), KernelError> {
        let by_index = names_by_index(&self.devices);
        for &family in IpFamily::enabled(self.kernel_has_ipv6) {
            self.routes.extend(own_routes(netlink, &by_index, skipped, family, gated)?);
        }
        Ok(())
    }

    fn read_rules(&mut self, netlink: &Netlink) -> Result<(), KernelError> {
        self.rules = RoutingRules::observe(netlink, IpFamily::V4)?;
        if self.kernel_has_ipv6 {
            self.ipv6_rules = RoutingRules::observe(netlink, IpFamily::V6)?;
        }
        Ok(())
    }

    /// Leaves out the devices that were deleted while the other lists were read. Those lists lack the routes and
    /// neighbours of such a pod, which would look like changes by another program.
    fn remove_deleted_devices(&mut self, netlink: &Netlink) -> Result<(), KernelError> {
        let remaining = devices(netlink)?;
        self.devices.retain(|name, old| remaining.get(name).is_some_and(|new| new.index == old.index));
        Ok(())
    }

    /// Adds a neighbour if its device is one of the agent's.
    fn add_neighbour(&mut self, names: &Names, device: &str, neighbour: &Neighbour) {
        let &Neighbour { address, mac, .. } = neighbour;
        if let Some(name) = routed_devices(names).into_iter().find(|&name| name == device) {
            self.neighbours.insert((name, address), mac);
        } else if names.is_port(device)
            && let Some(mac) = mac
        {
            self.port_neighbours.insert(PortNeighbour { port: device.to_owned(), address, mac });
        }
    }

    pub(super) fn indices(&self) -> Indices {
        self.devices.iter().map(|(name, device)| (name.clone(), device.index)).collect()
    }
}

/// Reads everything that the desired state is compared with, except the firewall. Objects outside the scope
/// count as desired.
pub(super) fn observe(
    netlink: &Netlink,
    sysctls: &Sysctls,
    desired: &DesiredState,
    scope: Scope,
    has_gates: bool,
) -> Result<ObservedState, KernelError> {
    let kernel_has_ipv6 = sysctls.has_ipv6();
    let mut observed =
        ObservedState { devices: devices(netlink)?, kernel_has_ipv6, ..ObservedState::default() };

    // If pods have no IPv6, it is disabled on the agent's devices, so these have no IPv6 addresses or
    // neighbours. IPv6 routes and rules can be left from an earlier run, and are read below.
    let families = IpFamily::enabled(kernel_has_ipv6 && desired.ipv6.is_some());
    observed.read_own_devices(netlink, desired.names, families, scope)?;

    let skipped = observed.skipped_devices(scope);
    observed.read_neighbours(netlink, desired.names, families, &skipped)?;
    observed.read_routes(netlink, &skipped, has_gates.then_some(desired.names))?;
    if has_gates && let Some(bridge) = observed.devices.get(desired.names.bridge) {
        observed.lacks_gate = !gates::is_at_bridge(netlink, bridge.index)?;
    }
    if scope == Scope::Local {
        observed.assume_peers(desired);
    }

    observed.read_rules(netlink)?;
    observed.sysctls = settings(sysctls, desired)?;
    observed.remove_deleted_devices(netlink)?;
    Ok(observed)
}

/// Reads the kernel settings that the plan needs. Leaves out those that do not exist.
fn settings(sysctls: &Sysctls, desired: &DesiredState) -> Result<BTreeMap<SysctlKey, String>, KernelError> {
    let mut found = BTreeMap::new();
    for key in desired.sysctls.keys().chain([&SysctlKey::all_reverse_path()]) {
        let value = sysctls
            .read(key.path())
            .map_err(|error| KernelError::Observe { what: "kernel settings", error })?;
        if let Some(value) = value {
            found.insert(key.clone(), value);
        }
    }
    Ok(found)
}

/// Lists the addresses of the device with this name and index.
fn addresses(
    netlink: &Netlink,
    device: &'static str,
    index: u32,
    family: IpFamily,
) -> Result<Vec<ObservedAddress>, KernelError> {
    netlink.list_with("addresses", listings::list_addresses(index, family), |kind, payload| {
        let RouteNetlinkMessage::NewAddress(message) = listings::decode_or_log(kind, payload)? else {
            return None;
        };
        // Kernels without strict checks of requests list the addresses of all devices.
        if message.header.index == index { parse_address(device, &message) } else { None }
    })
}

fn parse_address(device: &'static str, message: &AddressMessage) -> Option<ObservedAddress> {
    let mut no_prefix_route = false;
    let mut local = None;
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(address) => local = Some(*address),
            // For IPv6, the kernel sends `IFA_LOCAL` only if `IFA_ADDRESS` is the far end of the link.
            AddressAttribute::Address(address @ IpAddr::V6(_)) => local = local.or(Some(*address)),
            AddressAttribute::Flags(flags) => no_prefix_route = flags.contains(AddressFlags::Noprefixroute),
            _ => {}
        }
    }
    Some(ObservedAddress { device, address: local?, prefix: message.header.prefix_len, no_prefix_route })
}
