//! Decides where cached packets may take the *shortcut*: between a pod and the uplink, past `weave-vx` and the outer IP layer.
//!
//! ```text
//!   port ── repeat ─┬─ … witness ── weave-vx ── routes, firewall, IPsec ── wrapped ─┬─ qdisc ── uplink
//!                   └─ lease: adds the outer headers that `wrapped` has seen ───────┘
//!   uplink ── unwrap ─┬─ firewall, IPsec, UDP ── weave-vx ── repeat … witness ─┬─ pod
//!                     └─ lease: removes the same outer headers ────────────────┘
//! ```
//! The packet that begins a lease passes all of the upper line. So routes, neighbours and firewalls decide about the outer headers,
//! too. This module checks what that packet cannot show. An uplink has the two programs only while all of this holds:
//!
//! - The node has no IPsec policy. A card may encrypt a packet after `wrapped`, and a decrypted one passes `unwrap` like a plain one.
//! - The uplink is plain Ethernet.
//! - No qdisc and no other BPF program would miss packets, on the uplink or on `weave-vx`.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};
use weave_kernel::names::VXLAN;

use crate::devices::{Device, Devices, Qdiscs};
use crate::ipsec::Ipsec;
use crate::notifications::Notifications;
use crate::programs::{Program, Programs};
use crate::uplink;

const PROGRAMS: [Program; 2] = [Program::Unwrap, Program::Wrapped];
/// After so many leases without the outer headers, the status reports a flow. A changed route costs one or two.
const MAX_MISSES: u32 = 5;

/// How the VXLAN packets of a flow reach the other node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Underlay {
    /// By IPv4, and the device with this index.
    Uplink(u32),
    Ipv6,
    Unknown,
}

/// The result of checking an uplink.
enum Review {
    /// The uplink has the programs.
    Open,
    /// The uplink has no shortcut. The status shows the reason.
    Closed { reason: String },
}

/// The two devices between which the shortcut runs.
struct Ends {
    vxlan: Device,
    uplink: Device,
}

pub(crate) struct Shortcut {
    vxlan_port: u16,
    /// An error closes the shortcut on all uplinks, and is reported for each.
    ipsec: io::Result<Ipsec>,
    /// The underlays that were found since the last tick, by the peer's gateway.
    underlays: BTreeMap<Ipv4Addr, Underlay>,
    /// The uplinks that were checked since the last tick.
    reviews: BTreeMap<u32, Review>,
}

impl Shortcut {
    pub(crate) fn new(vxlan_port: u16) -> Self {
        Self { vxlan_port, ipsec: Ipsec::open(), underlays: BTreeMap::new(), reviews: BTreeMap::new() }
    }

    /// Returns what becomes readable when [`Self::suspend`] must be called.
    pub(crate) fn ipsec(&self) -> Option<&Notifications> {
        self.ipsec.as_ref().ok().map(|ipsec| &ipsec.changes)
    }

    /// Ends the shortcut of all flows, also within their leases, until an uplink passes the checks again.
    pub(crate) fn suspend(&self, programs: &mut Programs) -> Result<()> {
        let suspended = programs.update_node(|node| node.vxlan = 0);
        if let Some(ipsec) = self.ipsec() {
            ipsec.discard();
        }
        suspended
    }

    /// Makes the next calls ask the kernel again.
    pub(crate) fn clear_findings(&mut self) {
        self.underlays.clear();
        self.reviews.clear();
    }

    /// Returns the underlay to a pod behind a VXLAN device.
    pub(crate) fn underlay_to(&mut self, devices: &Devices, vxlan: &Device, pod: IpAddr) -> Underlay {
        if vxlan.name != VXLAN {
            return Underlay::Ipv6;
        }
        let route = devices.netlink();
        let Some(gateway) = uplink::gateway_to(route, pod) else { return Underlay::Unknown };
        let find = || uplink::index_for(route, vxlan, gateway).map_or(Underlay::Unknown, Underlay::Uplink);
        *self.underlays.entry(gateway).or_insert_with(find)
    }

    /// Gives an uplink its programs if it passes the checks, and takes them away otherwise. Does so once per tick.
    pub(crate) fn review(
        &mut self,
        uplink: u32,
        devices: &mut Devices,
        programs: &mut Programs,
        now: Instant,
    ) {
        if self.reviews.contains_key(&uplink) {
            return;
        }
        let opened = self.check(uplink, devices, programs).and_then(|ends| self.open(&ends, programs, now));
        let review = match opened {
            Ok(()) => Review::Open,
            Err(error) => {
                for program in PROGRAMS {
                    programs.detach(program, uplink);
                }
                Review::Closed { reason: format!("{error:#}") }
            }
        };
        self.reviews.insert(uplink, review);
    }

    /// Returns why a flow does not take the shortcut. `misses` is from its entry.
    pub(crate) fn obstacle(&self, underlay: Underlay, misses: u32) -> Option<&str> {
        const CHANGED: &str =
            "a rule or a route marks, changes or diverts VXLAN packets, or checksum offload is off";
        match underlay {
            Underlay::Ipv6 => Some("VXLAN to a peer uses IPv6"),
            Underlay::Unknown => Some("the uplink to a peer is unknown"),
            Underlay::Uplink(index) => match self.reviews.get(&index)? {
                Review::Closed { reason } => Some(reason),
                Review::Open if misses > MAX_MISSES => Some(CHANGED),
                Review::Open => None,
            },
        }
    }

    /// Returns the devices of an uplink's shortcut, or an error with the first requirement that they do not meet.
    fn check(&self, uplink: u32, devices: &mut Devices, programs: &Programs) -> Result<Ends> {
        const UNREADABLE: &str = "cannot read the IPsec policies";
        let ipsec = self.ipsec.as_ref().map_err(|error| anyhow!("{UNREADABLE}: {error}"))?;
        ensure!(!ipsec.has_policies().context(UNREADABLE)?, "the node has IPsec policies");
        let vxlan = Device::named(VXLAN).with_context(|| format!("{VXLAN} is missing"))?;
        let uplink = uplink::plain_ethernet(devices.netlink(), uplink)?;
        ensure!(devices.qdiscs_of(&vxlan)? == Qdiscs::Default, "{VXLAN} has a qdisc");
        ensure!(devices.qdiscs_of(&uplink)? != Qdiscs::Ingress, "{} has an ingress qdisc", uplink.name);
        for device in [&vxlan, &uplink] {
            ensure!(!programs.has_others_on(device)?, "{} has another BPF program", device.name);
        }
        Ok(Ends { vxlan, uplink })
    }

    /// Attaches the programs to the uplink, and lets flows take the shortcut.
    fn open(&self, ends: &Ends, programs: &mut Programs, now: Instant) -> Result<()> {
        for program in PROGRAMS {
            programs.attach(program, &ends.uplink, now)?;
        }
        programs.update_node(|node| {
            node.vxlan = ends.vxlan.index;
            node.vxlan_port = self.vxlan_port.to_be_bytes();
        })
    }
}
