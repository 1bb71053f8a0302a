//! Determines the MTU of the overlay.
//!
//! VXLAN adds a header to each packet, and the result must fit into the MTU of the underlay device. All pods
//! have the same MTU, so the peer with the smallest one decides. Without peers, the device of the default
//! route decides.
//!
//! The callers run on the threads that also serve the links to other peers. So no function here lists devices
//! by netlink. Such a list waits for the kernel's lock, and another program may hold that lock until the
//! links time out.

use std::net::IpAddr;
use std::os::fd::AsFd;

use rustix::net::netdevice::index_to_name;
use weave_kernel::names::{VXLAN_OVERHEAD, VXLAN_OVERHEAD6, is_own_device};
use weave_kernel::{KernelError, Netlink, sys};
use weave_nftables::IpFamily;
use weave_proto::Names;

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
/// returns the underlay of the default route.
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
    route: Netlink,
}

impl UnderlayLookup {
    /// Opens a socket in the network namespace of the calling thread.
    pub fn new() -> Result<Self, KernelError> {
        Ok(Self { route: Netlink::open_route()? })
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
        let smallest_mtu = self.smallest_device_mtu(names);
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

    /// Returns `None` if a lookup fails: there is no route, or its device has just been removed.
    fn towards(&self, address: IpAddr) -> Option<Underlay> {
        let Ok(Some(index)) = self.route.output_index(None, address) else { return None };
        let device = index_to_name(&self.route, index).ok()?;
        let mtu = sys::device_mtu(self.route.as_fd(), &device).ok()?;
        Some(Underlay::new(Some(device), mtu, address))
    }

    /// Returns the smallest MTU of the devices that may lead to a peer. Skips a device that is removed meanwhile.
    /// `None` if the devices cannot be listed, which only costs the caller a lookup for each peer.
    fn smallest_device_mtu(&self, names: &Names) -> Option<u32> {
        let socket = self.route.as_fd();
        let table = std::fs::read("/proc/thread-self/net/dev").ok()?;

        let mut mtus = Vec::new();
        for line in String::from_utf8_lossy(&table).lines() {
            // The headings have no colon.
            let Some((name, _counters)) = line.split_once(':') else { continue };
            let name = name.trim();
            if name == LOOPBACK || is_own_device(names, name) {
                continue;
            }
            if let Ok(true) = sys::is_device_up(socket, name)
                && let Ok(mtu) = sys::device_mtu(socket, name)
            {
                mtus.push(mtu);
            }
        }
        mtus.into_iter().min()
    }
}

/// Returns the name of the device by which the node reaches an address. `None` if it has no route.
pub fn output_device(address: IpAddr) -> Option<String> {
    UnderlayLookup::new().ok()?.towards(address)?.device
}
