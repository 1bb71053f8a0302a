//! Finds the largest packet that fits the underlay towards a peer, and the source address of VXLAN packets.
//!
//! Both come from the kernel's routes and devices. The answers are cached until the driver invalidates them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use weave_kernel::names;
use weave_node::net::mtu;
use weave_proto::ipv6::IPV6_MIN_MTU;

/// How many more bytes a record adds to a packet than VXLAN: 60 instead of 50 over IPv4, 80 instead of 70
/// over IPv6.
pub const SLEEVE_EXTRA_OVERHEAD: u32 = 10;

/// The most bytes that the tunnel adds to a packet: a relayed record in UDP over IPv6.
const MAX_OVERHEAD: u32 = 100;

/// Assumed size of the largest packet if the MTU is unknown: the minimum MTU of IPv6, minus the largest
/// overhead.
pub(super) const FALLBACK_MAX_PACKET: u32 = IPV6_MIN_MTU - MAX_OVERHEAD;

/// How long the answers of the kernel are used.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// With many addresses, the interval grows to this time per address. The kernel reports a device's new MTU
/// anyway.
const REFRESH_INTERVAL_PER_ADDRESS: Duration = Duration::from_millis(30);

/// Caches MTU and source address by underlay address.
#[derive(Debug, Default)]
pub(super) struct UnderlayMtu {
    /// Routing rules can select the source address by the port.
    vxlan_port: u16,
    max_packets: BTreeMap<IpAddr, u32>,
    sources: BTreeMap<IpAddr, Option<IpAddr>>,
    /// Opened when it is first needed.
    lookup: Option<mtu::UnderlayLookup>,
    /// Whether an answer was forgotten since the last [`Self::take_invalidated`].
    was_invalidated: bool,
}

impl UnderlayMtu {
    pub(super) fn new(vxlan_port: u16) -> Self {
        Self { vxlan_port, was_invalidated: true, ..Self::default() }
    }

    /// Returns how often to call [`Self::invalidate`].
    pub(super) fn refresh_interval(&self) -> Duration {
        REFRESH_INTERVAL.max(REFRESH_INTERVAL_PER_ADDRESS * self.max_packets.len() as u32)
    }

    /// Returns whether an answer may have changed since the last call.
    pub(super) const fn take_invalidated(&mut self) -> bool {
        std::mem::replace(&mut self.was_invalidated, false)
    }

    /// Forgets all cached answers.
    pub(super) fn invalidate(&mut self) {
        *self = Self::new(self.vxlan_port);
    }

    /// Forgets the cached answers for one address.
    pub(super) fn invalidate_one(&mut self, to: IpAddr) {
        self.was_invalidated = true;
        self.max_packets.remove(&to.to_canonical());
        self.sources.remove(&to.to_canonical());
    }

    /// Returns the source address of the VXLAN packets that the kernel sends to this address. `None` if there
    /// is no route, or the lookup fails.
    pub(super) fn source(&mut self, to: IpAddr) -> Option<IpAddr> {
        let to = to.to_canonical();
        *self.sources.entry(to).or_insert_with(|| match source(self.vxlan_port, to) {
            Ok(source) => Some(source),
            Err(error) => {
                tracing::debug!(%to, %error, "cannot find the source address");
                None
            }
        })
    }

    /// Returns the largest packet that fits into a record for this address, by the MTU of this node's devices
    /// and routes.
    pub(super) fn max_packet(&mut self, to: IpAddr) -> u32 {
        let to = to.to_canonical();
        if let Some(&cached) = self.max_packets.get(&to) {
            return cached;
        }

        // If the kernel cannot be asked, Ethernet's MTU is assumed until the next refresh. That is safe,
        // because probes lower the size to what the path carries.
        if self.lookup.is_none() {
            match mtu::UnderlayLookup::new() {
                Ok(lookup) => self.lookup = Some(lookup),
                Err(error) => tracing::debug!(%error, "cannot look up the MTU of the underlay"),
            }
        }
        let found = self.lookup.as_ref().and_then(|lookup| lookup.overlay_mtu(to));
        let overhead = if to.is_ipv4() { names::VXLAN_OVERHEAD } else { names::VXLAN_OVERHEAD6 };
        let vxlan_mtu = found.unwrap_or(mtu::ETHERNET_MTU - overhead);
        let max_packet = vxlan_mtu.saturating_sub(SLEEVE_EXTRA_OVERHEAD);
        self.max_packets.insert(to, max_packet);
        max_packet
    }
}

/// Returns the source address that the kernel selects for `to`. Connecting a UDP socket sends no packet.
fn source(vxlan_port: u16, to: IpAddr) -> std::io::Result<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((to, vxlan_port))?;
    Ok(socket.local_addr()?.ip())
}
