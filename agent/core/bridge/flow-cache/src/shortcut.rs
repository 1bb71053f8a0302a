//! Decides where packets may take the *shortcut*: past the VXLAN device and the outer IP layer.
//!
//! ```text
//!   … ── witness ─┬─ weave-vx ── routes, firewall, IPsec ── wrapped ─┬─ qdisc ── uplink
//!                 └─ lease: adds the headers that `wrapped` has seen ┘
//!   uplink ── unwrap ─┬─ firewall, IPsec, UDP, VXLAN ───┬─ weave-vx ── repeat ── …
//!                     └─ lease: removes the same headers ┘
//! ```
//! `witness`, `wrapped`, `unwrap` and `repeat` are the BPF programs at these points. A *lease* lets them
//! repeat, for 100 ms, what the kernel has done with one packet.
//!
//! A lease belongs to an *outer flow*: the VXLAN packets to or from one peer that have the same source port.
//! `weave-vx` has few source ports, so short connections share these leases. Their inner packets take the
//! ordinary way. If the inner flow has a lease, too, `repeat` and `unwrap` apply both, and the packet passes
//! directly between the pod and the uplink.
//!
//! The programs (`bpf/shortcut.h`) report each peer with many packets, and this module answers with a
//! *permit* for ten seconds.
//!
//! The packet that begins a lease passes all of the upper line. So routes, neighbours and firewalls decide
//! about the outer headers. This module checks what that packet cannot show. An uplink has its two programs
//! only while all of this holds:
//!
//! - The node has no IPsec policy. A card may encrypt a packet after `wrapped`, and a decrypted one passes
//!   `unwrap` like a plain one.
//! - The uplink is plain Ethernet.
//! - No qdisc and no other BPF program would miss packets, on the uplink or on `weave-vx`.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Instant;

use weave_kernel::names::VXLAN;
use weave_proto::PeerName;
use weave_proto::local::status::ShortcutStatus;

use crate::PERMIT_LIFETIME;
use crate::devices::{Device, Devices, Qdiscs};
use crate::error::{Error, Result, describe, first_error};
use crate::ipsec::Ipsec;
use crate::layout::{Node, PeerEntry, ShortcutCounts};
use crate::notifications::Notifications;
use crate::programs::{Program, Programs};
use crate::uplink::{self, UplinkError};

/// The size of the programs' map of peers. The packets of further peers pass `weave-vx`.
pub(crate) const MAX_PEERS: usize = 1024;
/// The programs of an uplink.
const PROGRAMS: [Program; 2] = [Program::Unwrap, Program::Wrapped];
/// If more packets in a row have failed to begin a lease, the status says so. A changed route costs a few.
const MAX_MISSES: u32 = 64;

/// What the agent knows about a busy peer.
struct Permit {
    expires_at: Instant,
    /// The index of the device that leads to the peer. `None` if it is unknown. The peer then has no entry in
    /// the programs' map.
    uplink: Option<u32>,
    /// The counters of the peer's entry, as they were last read.
    counts: ShortcutCounts,
    misses: u32,
}

/// Why an uplink has no shortcut.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("cannot read the IPsec policies")]
    IpsecUnreadable(#[source] Arc<io::Error>),
    #[error("the node has IPsec policies")]
    IpsecPolicies,
    #[error("{VXLAN} is missing")]
    NoVxlan,
    #[error("{VXLAN} has a qdisc")]
    VxlanQdisc,
    #[error("{device} has an ingress qdisc")]
    IngressQdisc { device: String },
    #[error("{device} has another BPF program")]
    OtherProgram { device: String },
    #[error(transparent)]
    Uplink(#[from] UplinkError),
    #[error(transparent)]
    Failed(#[from] Error),
}

/// The result of checking an uplink.
enum Review {
    /// The uplink has the programs.
    Open,
    /// The uplink has no shortcut. The status shows the reason.
    Closed { reason: String },
}

pub(crate) struct Shortcut {
    vxlan_port: u16,
    /// An error closes the shortcut on all uplinks, and is reported for each.
    ipsec: Result<Ipsec, Arc<io::Error>>,
    permits: BTreeMap<PeerName, Permit>,
    /// The uplinks that were checked at the last tick or since, by index.
    reviews: BTreeMap<u32, Review>,
    /// The packets of all peers since the agent's start.
    totals: ShortcutCounts,
}

impl Shortcut {
    pub(crate) fn new(vxlan_port: u16) -> Self {
        Self {
            vxlan_port,
            ipsec: Ipsec::open().map_err(Arc::new),
            permits: BTreeMap::new(),
            reviews: BTreeMap::new(),
            totals: ShortcutCounts::default(),
        }
    }

    pub(crate) fn has_permits(&self) -> bool {
        !self.permits.is_empty()
    }

    /// Returns what becomes readable when [`Self::suspend`] must be called.
    pub(crate) fn ipsec_changes(&self) -> Option<&Notifications> {
        self.ipsec.as_ref().ok().map(|ipsec| &ipsec.changes)
    }

    /// Ends the shortcut of all peers, also within their leases, until an uplink passes the checks again.
    pub(crate) fn suspend(&self, programs: &mut Programs) -> Result<()> {
        let suspended = programs.update_node(Node::close_shortcut);
        if let Some(changes) = self.ipsec_changes() {
            changes.take_changed();
        }
        suspended
    }

    /// Makes the programs on `weave-vx` report busy peers. `Repeat` is there already.
    pub(crate) fn watch(&self, vxlan: &Device, programs: &mut Programs, now: Instant) -> Result<()> {
        programs.attach(Program::Witness, vxlan, now)?;
        programs.update_node(|node| {
            node.vxlan = vxlan.index;
            node.vxlan_port = self.vxlan_port.to_be_bytes();
        })
    }

    /// Gives a busy peer a permit, unless it has one.
    pub(crate) fn admit(
        &mut self,
        peer: PeerName,
        devices: &mut Devices,
        programs: &mut Programs,
        now: Instant,
    ) -> Result<()> {
        if self.permits.contains_key(&peer) {
            return Ok(());
        }
        if self.permits.len() >= MAX_PEERS {
            return Err(Error::TooManyPeers);
        }
        // Without the device, the report is an old one, and no packet needs a permit.
        let Some(vxlan) = Device::named(VXLAN)? else { return Ok(()) };

        // A peer with an unknown uplink gets a permit, too. The status reports it, and its further reports
        // cause no lookup.
        let uplink = uplink::index_for(devices.netlink(), &vxlan, peer).unwrap_or_else(|error| {
            tracing::debug!(%peer, error = describe(&error), "cannot find the uplink to a peer");
            None
        });
        if let Some(uplink) = uplink {
            self.update_uplink(uplink, devices, programs, now);
            programs.insert_peer(peer, &PeerEntry::new(uplink))?;
        }
        let expires_at = now + PERMIT_LIFETIME;
        self.permits
            .insert(peer, Permit { expires_at, uplink, counts: ShortcutCounts::default(), misses: 0 });
        Ok(())
    }

    /// Checks the uplinks of all permits again, and reads the peers' counters.
    pub(crate) fn refresh(
        &mut self,
        devices: &mut Devices,
        programs: &mut Programs,
        now: Instant,
    ) -> Result<()> {
        self.reviews.clear();
        let uplinks: Vec<u32> = self.permits.values().filter_map(|permit| permit.uplink).collect();
        for uplink in uplinks {
            self.update_uplink(uplink, devices, programs, now);
        }

        for (&peer, permit) in &mut self.permits {
            let Some(entry) = programs.peer_entry(peer)? else { continue };
            let counts = entry.counts();
            self.totals.sent += counts.sent.saturating_sub(permit.counts.sent);
            self.totals.received += counts.received.saturating_sub(permit.counts.received);
            permit.counts = counts;
            permit.misses = entry.misses();
        }
        Ok(())
    }

    /// Ends the permits that have expired. The programs report a peer again if it is still busy.
    pub(crate) fn end_permits(&mut self, programs: &mut Programs, now: Instant) -> Result<()> {
        let expired = self.permits.extract_if(.., |_, permit| permit.expires_at <= now);
        let with_entry = expired.filter(|(_, permit)| permit.uplink.is_some());
        first_error(with_entry.map(|(peer, _)| programs.remove_peer(peer)))
    }

    /// Returns the counters, and the first reason why a busy peer has no shortcut.
    pub(crate) fn status(&self) -> ShortcutStatus {
        let reason = self.permits.values().find_map(|permit| self.reason_for(permit));
        ShortcutStatus {
            reason: reason.map(str::to_owned),
            sent: self.totals.sent,
            received: self.totals.received,
        }
    }

    fn reason_for(&self, permit: &Permit) -> Option<&str> {
        const CHANGED: &str =
            "a rule or a route marks, changes or diverts VXLAN packets, or checksum offload is off";
        let Some(uplink) = permit.uplink else { return Some("the uplink to a peer is unknown") };
        match self.reviews.get(&uplink)? {
            Review::Closed { reason } => Some(reason),
            Review::Open if permit.misses > MAX_MISSES => Some(CHANGED),
            Review::Open => None,
        }
    }

    /// Gives an uplink its programs if it passes the checks, and takes them away otherwise. Does so once per
    /// tick.
    fn update_uplink(&mut self, uplink: u32, devices: &mut Devices, programs: &mut Programs, now: Instant) {
        if self.reviews.contains_key(&uplink) {
            return;
        }
        let opened =
            self.suitable_uplink(uplink, devices, programs).and_then(|device| open(&device, programs, now));
        let review = match opened {
            Ok(()) => Review::Open,
            Err(error) => {
                for program in PROGRAMS {
                    programs.detach(program, uplink);
                }
                Review::Closed { reason: describe(&error) }
            }
        };
        self.reviews.insert(uplink, review);
    }

    /// Returns the uplink with this index, or an error with the first requirement that is not met.
    fn suitable_uplink(
        &self,
        uplink: u32,
        devices: &mut Devices,
        programs: &Programs,
    ) -> Result<Device, Obstacle> {
        let ipsec = self.ipsec.as_ref().map_err(|error| Obstacle::IpsecUnreadable(Arc::clone(error)))?;
        if ipsec.has_policies().map_err(|error| Obstacle::IpsecUnreadable(Arc::new(error)))? {
            return Err(Obstacle::IpsecPolicies);
        }

        let vxlan = Device::named(VXLAN)?.ok_or(Obstacle::NoVxlan)?;
        let uplink = uplink::plain_ethernet(devices.netlink(), uplink)?;
        if devices.qdiscs_of(&vxlan)? != Qdiscs::Default {
            return Err(Obstacle::VxlanQdisc);
        }
        if devices.qdiscs_of(&uplink)? == Qdiscs::Ingress {
            return Err(Obstacle::IngressQdisc { device: uplink.name });
        }
        for device in [&vxlan, &uplink] {
            if programs.has_others_on(device)? {
                return Err(Obstacle::OtherProgram { device: device.name.clone() });
            }
        }
        Ok(uplink)
    }
}

/// Attaches the programs to an uplink, and lets packets take the shortcut.
fn open(uplink: &Device, programs: &mut Programs, now: Instant) -> Result<(), Obstacle> {
    for program in PROGRAMS {
        programs.attach(program, uplink, now)?;
    }
    Ok(programs.update_node(Node::open_shortcut)?)
}
