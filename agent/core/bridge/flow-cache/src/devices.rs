//! Finds the devices by which a flow's packets arrive and leave, and their qdiscs.
//!
//! The flow cache attaches its programs to these devices. A cached packet must not bypass
//! another program's qdisc.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::IpAddr;
use std::os::fd::AsFd as _;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcHandle, TcMessage};
use netlink_sys::protocols::NETLINK_ROUTE;
use rustix::io::Errno;
use weave_kernel::names::{TUN, VXLAN, VXLAN6};
use weave_kernel::netlink::route::is_unroutable;
use weave_kernel::uapi::RTMGRP_TC;
use weave_kernel::{KernelError, Netlink, errno, read_u32, sys};
use weave_proto::Names;

use crate::BUSY_PACKETS;
use crate::error::{Error, Result};
use crate::notifications::Notifications;

/// The devices between pods of different nodes.
pub(crate) const TUNNELS: [&str; 3] = [VXLAN, VXLAN6, TUN];

/// Where the index is in `struct tcmsg`.
const DEVICE_INDEX: usize = 4;
/// Where the handle and the parent are in `struct tcmsg`.
const QDISC_HANDLE: usize = 8;
const QDISC_PARENT: usize = 12;
/// The number of counters that `/proc/net/dev` has for each direction, and the position of the packets among
/// them.
const COLUMNS_PER_DIRECTION: usize = 8;
const PACKETS_COLUMN: usize = 1;

/// Which packets of a device other programs can limit or filter. The plugin `bandwidth` adds a qdisc for each
/// direction. A device with both kinds counts as `Ingress`, the highest variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Qdiscs {
    /// The device has only its default qdisc.
    Default,
    /// A qdisc gets the packets that leave.
    Egress,
    /// A qdisc gets the packets that arrive. With `clsact`, it also gets those that leave.
    Ingress,
}

#[derive(Debug)]
pub(crate) struct Device {
    pub(crate) index: u32,
    pub(crate) name: String,
    /// Whether a pod is behind the device.
    pub(crate) is_port: bool,
}

impl Device {
    /// Finds the bridge or a tunnel device. Returns `None` if it is missing.
    pub(crate) fn named(name: &str) -> Result<Option<Self>> {
        match sys::device_index(name) {
            Ok(index) => Ok(Some(Self { index, name: name.to_owned(), is_port: false })),
            Err(error) if errno(&error) == Some(Errno::NODEV) => Ok(None),
            Err(error) => Err(Error::FindDevice(error)),
        }
    }

    /// Returns whether the name still belongs to this device.
    pub(crate) fn exists(&self) -> Result<bool> {
        Ok(Self::named(&self.name)?.is_some_and(|device| device.index == self.index))
    }

    /// Returns how many programs TCX runs at a hook.
    pub(crate) fn program_count(&self, hook: sys::TcxHook) -> Result<u32> {
        sys::tcx_programs(self.index, hook)
            .map_err(|source| Error::CountPrograms { device: self.name.clone(), source })
    }

    /// Returns whether exactly one program sees the packets that leave.
    pub(crate) fn has_one_egress_program(&self) -> Result<bool> {
        Ok(self.program_count(sys::TcxHook::Egress)? == 1)
    }

    pub(crate) fn is_vxlan(&self) -> bool {
        self.name == VXLAN || self.name == VXLAN6
    }

    /// Returns whether the device leads to the tunnels in user space.
    pub(crate) fn is_tun(&self) -> bool {
        self.name == TUN
    }
}

/// Returns whether the node has a pod.
pub(crate) fn has_pod(names: &Names) -> io::Result<bool> {
    has_port_with(names, 0)
}

/// Returns whether a pod has had enough packets for one of its flows to be busy.
pub(crate) fn has_busy_pod(names: &Names) -> io::Result<bool> {
    has_port_with(names, BUSY_PACKETS)
}

/// Returns whether the node has a pod that has sent or received at least `min_packets`. Unlike a request by
/// netlink, this does not wait for the kernel's lock for devices.
fn has_port_with(names: &Names, min_packets: u64) -> io::Result<bool> {
    for line in BufReader::new(File::open("/proc/thread-self/net/dev")?).split(b'\n') {
        if port_packets(names, &line?).is_some_and(|packets| packets >= min_packets) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the packets of the busier direction in a line of `/proc/net/dev`. `None` unless the device is a
/// pod's port.
fn port_packets(names: &Names, line: &[u8]) -> Option<u64> {
    // The agent's own devices have names in ASCII.
    let line = str::from_utf8(line).ok()?;
    let (name, counters) = line.trim_start().split_once(':')?;
    if !name.starts_with(names.port_prefix) {
        return None;
    }
    let packets = counters.split_whitespace().skip(PACKETS_COLUMN).step_by(COLUMNS_PER_DIRECTION);
    packets.filter_map(|packets| packets.parse().ok()).max()
}

/// Asks the kernel about routes and devices.
pub(crate) struct Devices {
    netlink: Netlink,
    names: &'static Names,
    /// The qdiscs by device, as they were last listed.
    qdiscs: BTreeMap<u32, Qdiscs>,
    qdisc_changes: Notifications,
}

impl Devices {
    pub(crate) fn open(names: &'static Names) -> Result<Self, KernelError> {
        let qdisc_changes = Notifications::subscribe(NETLINK_ROUTE, RTMGRP_TC)
            .map_err(|error| KernelError::Socket { what: "netlink", error })?;
        Ok(Self { netlink: Netlink::open_route()?, names, qdiscs: BTreeMap::new(), qdisc_changes })
    }

    /// Returns the device of the route to an address, if that is a pod's port or one of the [`TUNNELS`].
    pub(crate) fn towards(&self, address: IpAddr) -> Result<Option<Device>> {
        let Some(index) = output_index(&self.netlink, address)? else { return Ok(None) };
        let name = match rustix::net::netdevice::index_to_name(self.netlink.as_fd(), index) {
            Ok(name) => name,
            // The device is gone, or its name is not UTF-8 and so not one of the agent's.
            Err(Errno::NODEV | Errno::ILSEQ) => return Ok(None),
            Err(error) => return Err(Error::FindDevice(error.into())),
        };
        if let IpAddr::V6(address) = address
            && name == self.names.bridge
        {
            // A pod's IPv6 address ends with its IPv4 address, and only that has a route to the port.
            let [.., a, b, c, d] = address.octets();
            return Ok(self.towards([a, b, c, d].into())?.filter(|device| device.is_port));
        }
        let is_port = self.names.is_port(&name);
        let is_tunnel = TUNNELS.contains(&name.as_str());
        Ok((is_port || is_tunnel).then_some(Device { index, name, is_port }))
    }

    pub(crate) const fn netlink(&self) -> &Netlink {
        &self.netlink
    }

    /// Returns the qdiscs that a device has now. Lists them only after a change, or for a new device.
    pub(crate) fn qdiscs_of(&mut self, device: &Device) -> Result<Qdiscs> {
        let has_changed = self.qdisc_changes.take_changed();
        if has_changed {
            self.qdiscs.clear();
        }
        if !self.qdiscs.contains_key(&device.index) {
            self.qdiscs = self.list_qdiscs()?;
        }
        Ok(*self.qdiscs.entry(device.index).or_insert(Qdiscs::Default))
    }

    /// Returns the qdiscs of the devices that are up, by index.
    fn list_qdiscs(&self) -> Result<BTreeMap<u32, Qdiscs>> {
        let request = RouteNetlinkMessage::GetQueueDiscipline(TcMessage::default());
        let qdiscs = self.netlink.list_with("qdiscs", request, |_, qdisc| parse_qdisc(qdisc))?;

        let mut devices = BTreeMap::new();
        for (device, kind) in qdiscs {
            let known = devices.entry(device).or_insert(kind);
            *known = kind.max(*known);
        }
        Ok(devices)
    }
}

/// Returns the index of the device of the route to an address. `None` if there is no such route.
pub(crate) fn output_index(netlink: &Netlink, to: IpAddr) -> Result<Option<u32>> {
    match netlink.output_index(None, to) {
        Err(error) if is_unroutable(&error) => Ok(None),
        found => found.map_err(Error::FindRoute),
    }
}

/// Returns the device's index and the kind of a qdisc from its `struct tcmsg`.
fn parse_qdisc(qdisc: &[u8]) -> Option<(u32, Qdiscs)> {
    let kind = if read_u32(qdisc, QDISC_PARENT)? == u32::from(TcHandle::INGRESS) {
        Qdiscs::Ingress
    } else if read_u32(qdisc, QDISC_HANDLE)? == u32::from(TcHandle::UNSPEC) {
        // Only the qdiscs that the kernel has added by itself have no handle.
        Qdiscs::Default
    } else {
        Qdiscs::Egress
    };
    Some((read_u32(qdisc, DEVICE_INDEX)?, kind))
}

#[cfg(test)]
mod tests {
    use weave_lab::TempNetns;

    use super::*;

    #[test]
    #[ignore = "needs root: make test"]
    fn changed_qdisc_of_a_listed_device_is_seen_at_once() {
        let node = TempNetns::new();
        node.run("ip link add port up type veth peer name pod");
        let mut devices = node.inside(|| Devices::open(&weave_proto::names::USUAL).unwrap());
        let port = node.inside(|| Device::named("port").unwrap().unwrap());
        assert_eq!(devices.qdiscs_of(&port).unwrap(), Qdiscs::Default);
        for (change, expected) in [
            ("add dev port root pfifo", Qdiscs::Egress),
            ("add dev port ingress", Qdiscs::Ingress),
            ("delete dev port ingress", Qdiscs::Egress),
            ("delete dev port root", Qdiscs::Default),
        ] {
            node.run(&format!("tc qdisc {change}"));
            assert_eq!(devices.qdiscs_of(&port).unwrap(), expected, "{change}");
        }
    }
}
