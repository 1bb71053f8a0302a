//! Carries multicast and broadcast between pods. No packet passes this module: it only writes forwarding
//! entries.
//!
//! ```text
//!   pod ── guard ── bridge ─┬─ the member pods of this node
//!                           └─ weave-mc ─┬─ VXLAN to the underlay address ──────────────────────┬─ weave-mc ── bridge ── member pods
//!                                        └─ VXLAN to the node's own address ── encrypted tunnel ┘
//! ```
//! The bridge learns the groups of pods by IGMP and MLD (*snooping*). The agent reads them, and publishes
//! them in its *listing*, which is this peer's part of the directory. For each group, the VXLAN device gets
//! one forwarding entry per node with member pods. So the sender's node makes all copies, and no node passes
//! one on. docs/adr/0021 has the reasons.

mod entries;
mod kernel;
mod limits;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep, sleep_until};
use weave_kernel::names::MULTICAST_VXLAN;
use weave_kernel::{KernelError, Netlink};
use weave_proto::peer::directory::Directory;
use weave_proto::{Names, PeerName};
use weave_reporting::notes::{Notes, ProblemKind};

use self::entries::ForwardingEntries;
use self::limits::Excess;
pub use self::limits::Members;
use weave_node::net::observe::{ObservedDevice, Snooping};
use weave_node::net::{GroupWatch, NodeNetwork, observe, reset};

/// How often the device and its entries are compared with the kernel's. Another program may have changed
/// them.
const VERIFY_INTERVAL: Duration = Duration::from_secs(5);
/// Time until the next attempt while the bridge is missing, or after an error.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The minimum interval between two updates, so that many joins cause one.
const UPDATE_INTERVAL: Duration = Duration::from_millis(50);
/// How long the entries of the last run stay for peers whose listing has not arrived.
const EARLIER_ENTRIES_LIFETIME: Duration = Duration::from_secs(60);

/// How multicast reaches each peer.
pub type Remotes = BTreeMap<PeerName, Remote>;

/// The addresses to which VXLAN packets with multicast for a peer can go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Remote {
    /// `None` unless plain VXLAN over IPv4 reaches the peer.
    pub underlay: Option<IpAddr>,
    /// The peer's own address in the overlay. Packets to it take the path of unicast, with its encryption,
    /// its relays and its MTU.
    pub overlay: IpAddr,
    /// The largest packet of a pod that fits the path, if known.
    pub mtu: Option<u32>,
}

impl Remote {
    /// Returns the underlay address if there is one and the path's MTU is at least `pod_mtu`, and otherwise
    /// the overlay address.
    ///
    /// The sender of multicast gets no ICMP error about a smaller MTU. But the route to the overlay address
    /// has the path's MTU, so the kernel fragments the VXLAN packets.
    fn address(self, pod_mtu: u32) -> IpAddr {
        let is_narrow = self.mtu.is_some_and(|mtu| mtu < pod_mtu);
        if is_narrow { self.overlay } else { self.underlay.unwrap_or(self.overlay) }
    }
}

/// The result of an update without an error.
enum Update {
    /// The device has these forwarding entries now.
    Applied(ForwardingEntries),
    /// The bridge does not exist yet, or the control plane has not published its paths.
    NotReady,
}

/// Remembers the device's forwarding entries, so that most updates need not read them from the kernel.
struct EntryCache {
    /// `None` while they are unknown.
    entries: Option<ForwardingEntries>,
    /// When an update is due that reads them from the kernel.
    verify_at: Instant,
}

impl EntryCache {
    /// Takes the entries for an update. `None` if it must read them from the kernel.
    fn take(&mut self, now: Instant) -> Option<ForwardingEntries> {
        if self.verify_at <= now {
            self.entries = None;
            self.verify_at = now + VERIFY_INTERVAL;
        }
        self.entries.take()
    }
}

/// The task that keeps the groups and the forwarding entries up to date.
#[derive(Debug)]
pub struct Multicast {
    /// The names of the bridge and its ports.
    pub names: &'static Names,
    /// The listings of all peers.
    pub directory: watch::Receiver<Directory>,
    /// `None` until the control plane has published its paths.
    pub remotes: watch::Receiver<Option<Remotes>>,
    /// Receives the members. `None` until they are known.
    pub members: watch::Sender<Option<Members>>,
    /// Knows the pod behind each port.
    pub node: NodeNetwork,
    /// Warnings for the status.
    pub notes: Notes,
}

impl Multicast {
    /// Runs until the channel `directory` or `remotes` closes. The kernel's state stays.
    ///
    /// # Errors
    /// Returns an error if a netlink socket cannot be opened. A failed update is reported and repeated.
    pub async fn run(self) -> Result<(), KernelError> {
        let netlink = Netlink::open_route()?;
        let groups = GroupWatch::open()?;
        let now = Instant::now();
        let updater = Updater {
            context: self,
            netlink,
            groups,
            cache: EntryCache { entries: None, verify_at: now },
            keeps_earlier_until: now + EARLIER_ENTRIES_LIFETIME,
            excess: Excess::default(),
        };
        updater.run().await;
        Ok(())
    }

    /// Sets the warnings about the limits that pods have reached, and about the error of the last update.
    async fn report(&self, excess: &Excess, error: Option<&KernelError>) {
        let mut pods = Vec::new();
        if excess.has_ports() {
            match self.node.pods().await {
                Ok(listed) => pods = listed,
                // The warning then names their ports.
                Err(error) => tracing::debug!(%error, "cannot list the pods with too many multicast groups"),
            }
        }
        self.notes.set(ProblemKind::MulticastGroups, excess.warning(self.names, &pods, Instant::now()));

        let warning = error.map(|error| format!("multicast between nodes may be lost: {error}"));
        self.notes.set(ProblemKind::MulticastForwarding, warning);
    }
}

/// The state of the running [`Multicast`] task.
struct Updater {
    context: Multicast,
    netlink: Netlink,
    groups: GroupWatch,
    cache: EntryCache,
    /// Until then, a peer whose listing has not arrived keeps its entries. They may be from the agent's last
    /// run, and still right.
    keeps_earlier_until: Instant,
    excess: Excess,
}

impl Updater {
    async fn run(mut self) {
        loop {
            let now = Instant::now();
            let result = block_in_place(|| self.update(now));
            self.context.report(&self.excess, result.as_ref().err()).await;
            match result {
                Ok(Update::Applied(entries)) => self.cache.entries = Some(entries),
                Ok(Update::NotReady) | Err(_) => self.cache.verify_at = Instant::now() + RETRY_INTERVAL,
            }

            sleep(UPDATE_INTERVAL).await;
            tokio::select! {
                () = self.groups.changed() => {}
                changed = self.context.directory.changed() => if changed.is_err() { return },
                changed = self.context.remotes.changed() => if changed.is_err() { return },
                () = sleep_until(self.cache.verify_at) => {}
            }
        }
    }

    /// Publishes the members, and updates the device and its forwarding entries.
    fn update(&mut self, now: Instant) -> Result<Update, KernelError> {
        let cached = self.cache.take(now);
        let names = self.context.names;
        let Some(bridge) = observe::device_by_name(&self.netlink, names.bridge)? else {
            return Ok(Update::NotReady);
        };
        self.update_members(&bridge)?;

        let Some(remotes) = self.context.remotes.borrow_and_update().clone() else {
            return Ok(Update::NotReady);
        };
        let device = kernel::ensure_device(&self.netlink, names, bridge.index)?;
        let found = match cached {
            Some(entries) if !device.has_changed => entries,
            _ => observe::tunnels(&self.netlink, device.index)?.into_iter().collect(),
        };

        let earlier = if now < self.keeps_earlier_until { Some(&found) } else { None };
        let remotes = remotes.into_iter().map(|(peer, remote)| (peer, remote.address(bridge.mtu))).collect();
        let desired = entries::desired(&self.context.directory.borrow_and_update(), &remotes, earlier);
        kernel::change_entries(&self.netlink, device.index, &found, &desired)?;
        Ok(Update::Applied(desired))
    }

    /// Reads the groups of the bridge's ports, publishes their members, and notes the reached limits.
    fn update_members(&mut self, bridge: &ObservedDevice) -> Result<(), KernelError> {
        if bridge.snooping == Snooping::Overflowed {
            self.excess.bridge_full_at = Some(Instant::now());
            // Without snooping, some kernels list no groups. The last members then stay.
            if self.context.members.borrow().is_some() {
                return Ok(());
            }
        }

        let groups = kernel::groups_by_port(&self.netlink, self.context.names, bridge.index)?;
        let (members, limited_ports) = limits::admit_members(&groups);
        self.excess.ports = limited_ports;
        self.context.members.send_if_modified(|published| {
            let is_new = published.as_ref() != Some(&members);
            *published = Some(members);
            is_new
        });
        Ok(())
    }
}

/// Deletes the VXLAN device of a run with multicast, if it exists.
pub fn remove_device() -> Result<(), KernelError> {
    let netlink = Netlink::open_route()?;
    let Some(device) = observe::device_by_name(&netlink, MULTICAST_VXLAN)? else { return Ok(()) };
    reset::delete_device(MULTICAST_VXLAN, device.index)
}
