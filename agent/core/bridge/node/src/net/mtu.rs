//! Determines the MTU of the overlay.
//!
//! VXLAN adds a header to each packet, and the result must fit into the MTU of the underlay device. All pods
//! have the same MTU, so the peer with the smallest one decides. Without peers, the device of the default
//! route decides.
//!
//! The callers run on the threads that also serve the links to other peers. So no function here lists devices
//! by netlink. Such a list waits for the kernel's lock, and another program may hold that lock until the
//! links time out.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;

use rustix::io::Errno;
use rustix::net::netdevice::index_to_name;
use weave_kernel::names::{VXLAN_OVERHEAD, VXLAN_OVERHEAD6, is_own_device};
use weave_kernel::netlink::route::is_unroutable;
use weave_kernel::{KernelError, Netlink, errno, sys};
use weave_nftables::IpFamily;
use weave_proto::Names;

use super::proc_net;
use super::validate::MIN_MTU;

/// The MTU of Ethernet, unless it is configured differently.
pub const ETHERNET_MTU: u32 = 1500;
const LOOPBACK: &str = "lo";
/// Addresses for documentation (RFC 5737, RFC 3849). Without peers, they find the default route, because no
/// other route leads to them.
const DEFAULT_ROUTE_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(std::net::Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// An underlay device, and the MTU that it allows for the overlay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// The device. `None` if the node has no route.
    pub device: Option<String>,
    /// The device's MTU.
    pub device_mtu: u32,
    /// The overlay's MTU.
    pub overlay_mtu: u32,
}

impl Underlay {
    /// `address` is an address that the device leads to.
    fn new(device: Option<String>, device_mtu: u32, address: IpAddr) -> Self {
        let overhead = if address.is_ipv4() { VXLAN_OVERHEAD } else { VXLAN_OVERHEAD6 };
        // The loopback device has a much larger MTU. It leads to a peer only in tests.
        let usable = if device.as_deref() == Some(LOOPBACK) { ETHERNET_MTU } else { device_mtu };
        Self { device, device_mtu, overlay_mtu: usable.saturating_sub(overhead).max(MIN_MTU) }
    }
}

/// Returns the underlay with the smallest MTU towards `peers`. Ignores peers without a route. Without peers,
/// returns the underlay of the default route. Without that, assumes IPv4 over Ethernet.
pub fn underlay(names: &Names, peers: &[IpAddr]) -> Result<Underlay, KernelError> {
    let lookup = UnderlayLookup::new()?;
    if let Some(narrowest) = lookup.narrowest(names, peers) {
        return Ok(narrowest);
    }
    for address in DEFAULT_ROUTE_ADDRESSES {
        if let Some(underlay) = lookup.outside_overlay(names, address) {
            return Ok(underlay);
        }
    }
    Ok(Underlay::new(None, ETHERNET_MTU, DEFAULT_ROUTE_ADDRESSES[0]))
}

/// Finds the underlay towards many addresses.
#[derive(Debug)]
pub struct UnderlayLookup {
    rtnetlink: Netlink,
}

impl UnderlayLookup {
    /// Opens a socket in the network namespace of the calling thread.
    pub fn new() -> Result<Self, KernelError> {
        Ok(Self { rtnetlink: Netlink::open_route()? })
    }

    /// Returns the MTU of the overlay towards an address, or else on the default route.
    pub fn overlay_mtu(&self, address: IpAddr) -> Option<u32> {
        if let Some(underlay) = self.towards(address) {
            return Some(underlay.overlay_mtu);
        }
        let default = DEFAULT_ROUTE_ADDRESSES.into_iter().find_map(|address| self.towards(address))?;
        Some(default.overlay_mtu)
    }

    /// Returns the underlay that allows the smallest MTU towards `peers`. `None` if no peer has a route.
    fn narrowest(&self, names: &Names, peers: &[IpAddr]) -> Option<Underlay> {
        let smallest_mtu = self.smallest_device_mtu(names).unwrap_or_else(|error| {
            // Without this bound, each peer needs a lookup.
            tracing::debug!(%error, "cannot read the MTUs of the node's devices");
            None
        });
        let mut underlays = Vec::new();
        // The overhead depends on the family, so each needs its own search.
        for family in [IpFamily::V4, IpFamily::V6] {
            for peer in peers.iter().map(IpAddr::to_canonical).filter(|&peer| IpFamily::of(peer) == family) {
                let Some(underlay) = self.outside_overlay(names, peer) else { continue };
                let is_smallest = Some(underlay.device_mtu) == smallest_mtu;
                underlays.push(underlay);
                // No further peer can lower the result. So most nodes need one lookup, with any number of peers.
                if is_smallest {
                    break;
                }
            }
        }
        underlays.into_iter().min_by_key(|underlay| underlay.overlay_mtu)
    }

    /// Returns the underlay towards an address. `None` if there is no route, or if it leads to a device of
    /// the agent.
    fn outside_overlay(&self, names: &Names, address: IpAddr) -> Option<Underlay> {
        let underlay = self.towards(address)?;
        let is_own = underlay.device.as_deref().is_some_and(|device| is_own_device(names, device));
        if is_own { None } else { Some(underlay) }
    }

    /// Like [`Self::try_towards`], but logs an error. Callers then go on with other addresses.
    fn towards(&self, address: IpAddr) -> Option<Underlay> {
        self.try_towards(address).unwrap_or_else(|error| {
            tracing::debug!(%error, %address, "cannot find the device towards an address");
            None
        })
    }

    /// Returns the underlay towards an address. `None` if no route leads to a device.
    fn try_towards(&self, address: IpAddr) -> io::Result<Option<Underlay>> {
        let index = match self.rtnetlink.output_index(None, address) {
            Ok(Some(index)) => index,
            Ok(None) => return Ok(None),
            Err(error) if is_unroutable(&error) => return Ok(None),
            Err(error) => return Err(error),
        };
        let device = index_to_name(&self.rtnetlink, index)?;
        let mtu = sys::device_mtu(self.rtnetlink.as_fd(), &device)?;
        Ok(Some(Underlay::new(Some(device), mtu, address)))
    }

    /// Returns the smallest MTU of the devices that may lead to a peer. `None` if the kernel shows none.
    fn smallest_device_mtu(&self, names: &Names) -> io::Result<Option<u32>> {
        let Some(table) = proc_net::read("dev")? else { return Ok(None) };

        let mut mtus = Vec::new();
        for line in table.lines() {
            // The headings have no colon.
            let Some((name, _counters)) = line.split_once(':') else { continue };
            let name = name.trim();
            if name == LOOPBACK || is_own_device(names, name) {
                continue;
            }
            match self.mtu_if_up(name) {
                Ok(mtu) => mtus.extend(mtu),
                // The device was removed meanwhile.
                Err(error) if errno(&error) == Some(Errno::NODEV) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(mtus.into_iter().min())
    }

    fn mtu_if_up(&self, device: &str) -> io::Result<Option<u32>> {
        let socket = self.rtnetlink.as_fd();
        if sys::is_device_up(socket, device)? { sys::device_mtu(socket, device).map(Some) } else { Ok(None) }
    }
}

/// Returns the name of the device by which the node reaches an address. `None` if it has no route, or after
/// an error, which is logged.
pub fn output_device(address: IpAddr) -> Option<String> {
    match UnderlayLookup::new() {
        Ok(lookup) => lookup.towards(address)?.device,
        Err(error) => {
            tracing::debug!(%error, %address, "cannot find the device towards an address");
            None
        }
    }
}
