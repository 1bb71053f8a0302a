//! A step of a plan: one change of the kernel's state.
//!
//! `plan` lists the steps from the observed to the desired state, and `kernel` executes them. A step's text
//! appears in the log and the status.

use std::fmt;
use std::net::IpAddr;

use weave_kernel::names::Mac;
use weave_proto::{Cidr, Names};

use super::error::Problem;
use super::state::{Device, Route, RouteKey};
use super::sysctl::SysctlKey;
use crate::firewall;

/// One change to the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Writes a kernel setting.
    Sysctl { key: SysctlKey, value: String },
    /// Changes the nftables tables.
    Firewall(firewall::Change),
    /// Creates a device and sets it up.
    CreateDevice { name: &'static str, device: Device },
    /// Changes attributes of an existing device and sets it up.
    AdjustDevice { name: &'static str, change: DeviceChange },
    /// Deletes a device.
    DeleteDevice { name: String, reason: String },
    /// Gives the bridge its gate.
    AttachGate { bridge: &'static str },
    /// Adds the node's address.
    AddAddress { device: &'static str, address: IpAddr },
    /// Deletes an address.
    DeleteAddress { device: &'static str, address: IpAddr, prefix: u8 },
    /// Adds a route. Fails if a route has the same destination and metric.
    AddRoute { key: RouteKey, route: Route },
    /// Replaces a route of the agent.
    ReplaceRoute { key: RouteKey, route: Route, before: Route },
    /// Deletes a route of the agent.
    DeleteRoute { key: RouteKey, route: Route },
    /// Adds a routing rule that leads to the main table.
    AddRule { destination: Cidr, priority: u32 },
    /// Deletes a routing rule of the agent.
    DeleteRule { destination: Cidr, priority: u32 },
    /// Adds or replaces a permanent neighbour.
    PutNeighbour { device: String, address: IpAddr, mac: Mac },
    /// Deletes a permanent neighbour.
    DeleteNeighbour { device: &'static str, address: IpAddr },
    /// Adds or replaces a forwarding entry of a VXLAN device.
    PutTunnel { device: &'static str, mac: Mac, underlay: IpAddr },
    /// Deletes a forwarding entry of a VXLAN device.
    DeleteTunnel { device: &'static str, mac: Mac },
    /// Makes a pod's host interface a port of the bridge, and sets it up.
    EnslavePort { port: String, bridge: &'static str },
    /// Sets the flags of a pod's port.
    SetPortFlags { port: String, has_multicast: bool },
    /// Adds the bridge's forwarding entry for a pod.
    PutPortMac { port: String, mac: Mac },
    /// Deletes the bridge's forwarding entry for a pod.
    DeletePortMac { port: String, mac: Mac },
}

impl Step {
    /// Returns a problem with this text. It names the pod's port if the step changes one.
    pub(super) fn problem(&self, names: &Names, text: String) -> Problem {
        Problem { port: self.port(names).map(str::to_owned), text }
    }

    /// Returns whether this step lets the frames of a pod reach the bridge.
    pub(super) const fn enables_port(&self) -> bool {
        matches!(self, Self::EnslavePort { .. } | Self::SetPortFlags { .. })
    }

    /// Returns whether this step deletes an object.
    pub(super) const fn is_deletion(&self) -> bool {
        matches!(
            self,
            Self::DeleteDevice { .. }
                | Self::DeleteAddress { .. }
                | Self::DeleteRoute { .. }
                | Self::DeleteRule { .. }
                | Self::DeleteNeighbour { .. }
                | Self::DeleteTunnel { .. }
                | Self::DeletePortMac { .. }
        )
    }

    /// Returns the device that must exist for this step, or that it creates. For a setting of a port, that is
    /// the bridge. `None` for the firewall, routing rules, and the deletion of a device or a route.
    pub(crate) fn device(&self, names: &Names) -> Option<&str> {
        match self {
            Self::CreateDevice { name, .. } | Self::AdjustDevice { name, .. } => Some(name),
            Self::AttachGate { bridge: device }
            | Self::AddAddress { device, .. }
            | Self::DeleteAddress { device, .. }
            | Self::DeleteNeighbour { device, .. }
            | Self::PutTunnel { device, .. }
            | Self::DeleteTunnel { device, .. } => Some(device),
            Self::PutNeighbour { device, .. } => Some(device),
            Self::AddRoute { route, .. } | Self::ReplaceRoute { route, .. } => route.device(),
            Self::EnslavePort { .. }
            | Self::SetPortFlags { .. }
            | Self::PutPortMac { .. }
            | Self::DeletePortMac { .. } => Some(names.bridge),
            Self::Sysctl { key, .. } => key.device(),
            Self::Firewall(_)
            | Self::DeleteDevice { .. }
            | Self::DeleteRoute { .. }
            | Self::AddRule { .. }
            | Self::DeleteRule { .. } => None,
        }
    }

    /// Returns whether this step changes a pod's port, a neighbour on the bridge, or elements of nftables sets.
    /// Unlike other steps, these cannot make the kernel remove the routes or neighbours of peers.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other steps for pods name their port")]
    pub(crate) fn is_for_pod(&self, names: &Names) -> bool {
        match self {
            Self::Firewall(firewall::Change::Elements { .. }) => true,
            Self::PutNeighbour { device, .. } if device == names.bridge => true,
            Self::DeleteNeighbour { device, .. } => *device == names.bridge,
            _ => self.port(names).is_some(),
        }
    }

    /// Returns the pod port that this step changes. `None` for other steps.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other steps concern the node")]
    pub(crate) fn port(&self, names: &Names) -> Option<&str> {
        let device = match self {
            Self::EnslavePort { port, .. }
            | Self::SetPortFlags { port, .. }
            | Self::PutPortMac { port, .. }
            | Self::DeletePortMac { port, .. } => port.as_str(),
            Self::PutNeighbour { device, .. } => device.as_str(),
            Self::AddRoute { route, .. }
            | Self::ReplaceRoute { route, .. }
            | Self::DeleteRoute { route, .. } => route.device()?,
            _ => return None,
        };
        if names.is_port(device) { Some(device) } else { None }
    }
}

/// The attributes of an existing device that must change. The others are not written, because writing the MAC
/// address flushes the device's neighbours, even if the value is the same.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeviceChange {
    pub mac: Option<Mac>,
    pub mtu: Option<u32>,
    pub group: Option<u32>,
    /// The settings that a bridge must get.
    pub bridge_mode: Option<BridgeMode>,
    /// Whether a bridge must stop filtering VLANs. [`Self::bridge_mode`] is then set, too.
    pub disable_vlan_filter: bool,
    /// Whether a VXLAN device must begin to copy the DSCP to the outer header.
    pub inherit_tos: bool,
}

/// The settings of the agent's bridge. Spanning tree is off in both modes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BridgeMode {
    Plain,
    /// The bridge asks its ports for their groups, and snoops on the reports.
    Multicast,
}

impl BridgeMode {
    pub(super) const fn of(bridge: &Device) -> Self {
        if bridge.has_multicast { Self::Multicast } else { Self::Plain }
    }
}

impl fmt::Display for DeviceChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("up")?;
        if let Some(mac) = self.mac {
            write!(f, ", MAC {mac}")?;
        }
        if let Some(mtu) = self.mtu {
            write!(f, ", MTU {mtu}")?;
        }
        if let Some(group) = self.group {
            write!(f, ", group {group}")?;
        }
        if self.inherit_tos {
            f.write_str(", TOS inherit")?;
        }
        match self.bridge_mode {
            Some(BridgeMode::Plain) => f.write_str(", plain bridge"),
            Some(BridgeMode::Multicast) => f.write_str(", multicast snooping"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sysctl { key, value } => write!(f, "set {key} to {value}"),
            Self::Firewall(change) => write!(f, "{change}"),
            Self::CreateDevice { name, device } => write!(f, "create the device {name} (MTU {})", device.mtu),
            Self::AdjustDevice { name, change } => write!(f, "adjust the device {name} ({change})"),
            Self::DeleteDevice { name, reason } => write!(f, "remove the device {name} ({reason})"),
            Self::AttachGate { bridge } => write!(f, "add the gate to {bridge}"),
            Self::AddAddress { device, address } => write!(f, "add address {address} to {device}"),
            Self::DeleteAddress { device, address, prefix } => {
                write!(f, "remove address {address}/{prefix} from {device}")
            }
            Self::AddRoute { key, route } => write!(f, "add route {key} {route}"),
            Self::ReplaceRoute { key, route, before } => {
                write!(f, "change route {key} from {before} to {route}")
            }
            Self::DeleteRoute { key, route } => write!(f, "remove route {key} {route}"),
            Self::AddRule { destination, priority } => {
                write!(f, "add routing rule {priority} to {destination}")
            }
            Self::DeleteRule { destination, priority } => {
                write!(f, "remove routing rule {priority} to {destination}")
            }
            Self::PutNeighbour { device, address, mac } => {
                write!(f, "set neighbour {address} to {mac} on {device}")
            }
            Self::DeleteNeighbour { device, address } => {
                write!(f, "remove neighbour {address} from {device}")
            }
            Self::PutTunnel { device, mac, underlay } => {
                write!(f, "send frames for {mac} to {underlay} on {device}")
            }
            Self::DeleteTunnel { device, mac } => {
                write!(f, "remove the forwarding entry of {mac} from {device}")
            }
            Self::EnslavePort { port, bridge } => write!(f, "make {port} a port of {bridge}"),
            Self::SetPortFlags { port, .. } => write!(f, "set the port flags of {port}"),
            Self::PutPortMac { port, mac } => write!(f, "bind {mac} to port {port}"),
            Self::DeletePortMac { port, mac } => write!(f, "unbind {mac} from port {port}"),
        }
    }
}
