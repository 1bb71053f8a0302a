//! The kernel objects that the agent wants, as values. [`super::desired`] derives them from a spec.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use weave_kernel::names::{BRIDGE_GROUP, Mac, TUN, TUNNEL_GROUP, VXLAN, VXLAN6};
use weave_proto::local::cni::PodPort;
use weave_proto::{Cidr, Ipv6Range, Names};

use super::error::Problem;
use super::sysctl::{DesiredSetting, SysctlKey};
use crate::firewall;

/// The devices that lead to peers.
pub(super) const TUNNEL_DEVICES: [&str; 3] = [VXLAN, VXLAN6, TUN];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DesiredState {
    /// The names of the bridge and its ports.
    pub names: &'static Names,
    pub devices: BTreeMap<&'static str, Device>,
    /// The node's own address on each device, and its extra addresses on the bridge.
    pub addresses: BTreeSet<(&'static str, IpAddr)>,
    /// IPv4 addresses outside this range are not removed from the agent's devices.
    pub mesh_range: Cidr,
    /// The IPv6 addresses that belong to the mesh's range, if pods have IPv6.
    pub ipv6: Option<Ipv6Range>,
    /// Routes of the main table.
    pub routes: BTreeMap<RouteKey, Route>,
    /// Permanent neighbours, by device and address.
    pub neighbours: BTreeMap<(&'static str, IpAddr), Mac>,
    /// Forwarding entries of VXLAN devices: the underlay address for a MAC address.
    pub tunnels: BTreeMap<(&'static str, Mac), IpAddr>,
    /// The pods' ports, by name.
    pub ports: BTreeMap<String, PodAddresses>,
    /// Kernel settings, by their path under `/proc/sys`.
    pub sysctls: BTreeMap<SysctlKey, DesiredSetting>,
    pub firewall: firewall::Ruleset,
    /// Why peers and pods of the spec are left out.
    pub skipped: Vec<Problem>,
}

/// The addresses of the pod behind a port of the bridge: the part of a [`PodPort`] that the kernel needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PodAddresses {
    pub mac: Mac,
    pub address: IpAddr,
}

impl From<&PodPort> for PodAddresses {
    fn from(pod: &PodPort) -> Self {
        Self { mac: Mac(pod.mac), address: pod.address }
    }
}

/// A device of the agent. [`super::messages`] has the attributes that are always the same.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Device {
    pub kind: DeviceKind,
    /// A VXLAN device has this peer's name as its address, and the bridge has `NodeSpec::bridge_mac`. `None`
    /// for a TUN device.
    pub mac: Option<Mac>,
    pub mtu: u32,
    /// Whether it is a bridge that carries multicast.
    pub has_multicast: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeviceKind {
    Bridge,
    /// A VXLAN device over IPv4.
    Vxlan,
    /// A VXLAN device over IPv6.
    Vxlan6,
    /// A TUN device. It has no MAC address. `weave_dataplane` creates it.
    Tun,
}

impl DeviceKind {
    /// Returns the device group, by which the firewall's rules match it.
    pub(crate) const fn group(self) -> u32 {
        match self {
            Self::Bridge => BRIDGE_GROUP,
            Self::Vxlan | Self::Vxlan6 => TUNNEL_GROUP,
            // The data plane has checked the source of these packets, so the device stays in the default group.
            Self::Tun => 0,
        }
    }
}

/// The key of a route within a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RouteKey {
    pub destination: Cidr,
    pub metric: u32,
}

/// Where a route leads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Route {
    /// Rejects packets with an ICMP error.
    Unreachable,
    /// The destination is a neighbour on the device.
    Direct {
        device: String,
        /// The source address of the node's own packets. If `None`, the kernel chooses.
        source: Option<IpAddr>,
        /// The path's MTU, if it is smaller than the device's.
        mtu: Option<u32>,
    },
    /// The gateway is a neighbour on the device, whatever the device's addresses are (`onlink`).
    Via {
        device: String,
        gateway: IpAddr,
        /// The source address of the node's own packets.
        source: IpAddr,
        /// The path's MTU, if it is smaller than the device's.
        mtu: Option<u32>,
    },
    /// An observed route that the agent never adds, as text.
    Other(String),
}

impl RouteKey {
    /// The metric of the routes to ranges. An agent that knows no gates ([`super::gates`]) uses 0, and so deletes them.
    pub(super) const RANGE_METRIC: u32 = 1;

    /// Returns the key of the route to a range of this node or of a peer.
    pub(super) const fn range(destination: Cidr) -> Self {
        Self { destination, metric: Self::RANGE_METRIC }
    }

    /// Returns the key of the route to one address.
    pub(super) const fn host(address: IpAddr) -> Self {
        Self { destination: Cidr::host(address), metric: 0 }
    }
}

impl Route {
    /// Returns the route to a neighbour on this device, such as the pod behind a port. `source` is the node's address.
    pub(super) fn on_device(device: &str, source: Option<IpAddr>) -> Self {
        Self::Direct { device: device.to_owned(), source, mtu: None }
    }

    pub(super) const fn gateway(&self) -> Option<IpAddr> {
        if let Self::Via { gateway, .. } = self { Some(*gateway) } else { None }
    }

    /// Returns the route's output device. `None` for [`Self::Unreachable`] and [`Self::Other`].
    pub(crate) fn device(&self) -> Option<&str> {
        match self {
            Self::Direct { device, .. } | Self::Via { device, .. } => Some(device),
            Self::Unreachable | Self::Other(_) => None,
        }
    }
}

impl fmt::Display for RouteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.metric {
            0 => write!(f, "{}", self.destination),
            metric => write!(f, "{} metric {metric}", self.destination),
        }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable => f.write_str("unreachable"),
            Self::Direct { device, source: None, .. } => write!(f, "dev {device}"),
            Self::Direct { device, source: Some(source), .. } => write!(f, "dev {device} src {source}"),
            Self::Via { device, gateway, source, .. } => write!(f, "via {gateway} dev {device} src {source}"),
            Self::Other(text) => f.write_str(text),
        }?;
        match self {
            Self::Direct { mtu: Some(mtu), .. } | Self::Via { mtu: Some(mtu), .. } => write!(f, " mtu {mtu}"),
            Self::Direct { .. } | Self::Via { .. } | Self::Unreachable | Self::Other(_) => Ok(()),
        }
    }
}
