//! Knows which pod has which address.
//!
//! The API server *reports* a pod's address some seconds after the pod has got it. Until then, the pod's own
//! node knows it because it has *attached* the pod, and other nodes know it because that node *announces* it.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use weave_proto::Ipv6Range;

use crate::model::{ClusterState, ObjectName, Pod, Pods, Update};

/// Most announced addresses that are kept until the API server reports them. More would be the work of a
/// faulty peer.
const MAX_ANNOUNCED: usize = 4096;

/// The pod of each address. If the sources disagree, `attached` wins over `announced`, and that over
/// `reported`.
#[derive(Debug, Default)]
pub(super) struct Addresses {
    /// Pods that this node has attached.
    attached: BTreeMap<Ipv4Addr, ObjectName>,
    /// Pods that other nodes have announced, until the API server reports their addresses.
    announced: BTreeMap<Ipv4Addr, ObjectName>,
    /// Pods of which the API server reports the address.
    reported: BTreeMap<Report, ObjectName>,
    /// The IPv6 range of pods. A pod's address in it ends with its IPv4 address. `None` if IPv6 is off.
    ipv6: Option<Ipv6Range>,
}

/// One report of an address. There can be several, because a pod can get the address of one that is still
/// reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Report {
    address: Ipv4Addr,
    /// Higher for a later report of the same address.
    order: u32,
}

impl Addresses {
    /// Sets the IPv6 addresses of pods. Returns whether an address may have another pod now.
    pub(super) fn set_ipv6(&mut self, range: Option<Ipv6Range>, pods: &Pods) -> bool {
        let old = std::mem::replace(&mut self.ipv6, range);
        let is_changed = pods.values().any(|pod| ipv4_addresses(pod, old).ne(ipv4_addresses(pod, range)));
        if is_changed {
            self.report_all(pods);
        }
        is_changed
    }

    /// Returns whether the API server reports this address for the pod. For a pod that reports only IPv6, the
    /// IPv6 address that ends with it counts.
    pub(super) fn is_reported(&self, pod: &Pod, address: Ipv4Addr) -> bool {
        ipv4_addresses(pod, self.ipv6).any(|reported| reported == address)
    }

    /// Returns the IPv4 addresses that the API server reports for a running pod.
    pub(super) fn reported_for(&self, pod: &Pod) -> BTreeSet<Ipv4Addr> {
        usable_addresses(Some(pod), self.ipv6)
    }

    /// Returns the pod that has this address.
    pub(super) fn owner(&self, address: Ipv4Addr, pods: &Pods) -> Option<&ObjectName> {
        if let Some(name) = self.attached.get(&address) {
            return Some(name);
        }
        if let Some(name) = self.announced.get(&address) {
            return Some(name);
        }
        let names = self.reporters(address).map(|(_, name)| name);
        // Among pods of equal rank, `max_by_key` takes the last one, which has the latest report.
        names.max_by_key(|name| pods.get(*name).map(|pod| pod.rank()))
    }

    /// Returns the pod that has this address, if it is known and has not finished.
    pub(super) fn running_pod<'a>(&self, address: Ipv4Addr, cluster: &'a ClusterState) -> Option<&'a Pod> {
        let pod: &Pod = cluster.pods.get(self.owner(address, &cluster.pods)?)?;
        if !pod.is_selectable() || self.has_other_uid(address, pod, cluster) {
            return None;
        }
        Some(pod)
    }

    /// Returns whether this node's sandbox with this address belongs to a predecessor or a successor of the
    /// pod.
    pub(super) fn has_other_uid(&self, address: Ipv4Addr, pod: &Pod, cluster: &ClusterState) -> bool {
        let Some(uid) = cluster.sandbox_uids.get(&address) else { return false };
        // The kubelet's report outweighs a saved UID, which a crash may have left outdated.
        self.attached.contains_key(&address) && pod.uid.differs_from(uid) && !self.is_reported(pod, address)
    }

    /// Returns all known addresses.
    pub(super) fn all(&self) -> BTreeSet<Ipv4Addr> {
        let reported = self.reported.keys().map(|report| report.address);
        self.attached().chain(self.announced()).chain(reported).collect()
    }

    /// Returns the addresses of this node's pods.
    pub(super) fn attached(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.attached.keys().copied()
    }

    /// Returns the addresses that other nodes have announced.
    pub(super) fn announced(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.announced.keys().copied()
    }

    /// Returns this node's pod with this address.
    pub(super) fn attached_pod(&self, address: Ipv4Addr) -> Option<&ObjectName> {
        self.attached.get(&address)
    }

    /// Replaces this node's pods. Returns the addresses that have changed.
    pub(super) fn set_attached(&mut self, pods: BTreeMap<Ipv4Addr, ObjectName>) -> Vec<Ipv4Addr> {
        let old = std::mem::replace(&mut self.attached, pods);
        let new = &self.attached;
        let known: BTreeSet<_> = old.keys().chain(new.keys()).copied().collect();
        known.into_iter().filter(|address| old.get(address) != new.get(address)).collect()
    }

    /// Sets this node's pod with one address. Returns whether it has changed.
    pub(super) fn set_attached_at(&mut self, address: Ipv4Addr, pod: Option<ObjectName>) -> bool {
        Update::One(address, pod).apply_to(&mut self.attached)
    }

    /// At the limit of announcements, drops those of pods that do not exist. Returns their addresses.
    pub(super) fn make_room(&mut self, exists: impl Fn(&ObjectName) -> bool) -> Vec<Ipv4Addr> {
        if self.announced.len() < MAX_ANNOUNCED {
            return Vec::new();
        }
        let unknown = self.announced.iter().filter(|(_, name)| !exists(name));
        let dropped: Vec<_> = unknown.map(|(&address, _)| address).collect();
        for address in &dropped {
            self.announced.remove(address);
        }
        dropped
    }

    /// Adds an announced address. Returns false if there is no room.
    pub(super) fn announce(&mut self, address: Ipv4Addr, pod: ObjectName) -> bool {
        let has_room = self.announced.len() < MAX_ANNOUNCED || self.announced.contains_key(&address);
        if has_room {
            self.announced.insert(address, pod);
        }
        has_room
    }

    /// Records the API server's new version of a pod. Returns the addresses that may have another pod now, or
    /// whose pod has changed.
    pub(super) fn report(
        &mut self,
        name: &ObjectName,
        old_pod: Option<&Pod>,
        new_pod: Option<&Pod>,
    ) -> BTreeSet<Ipv4Addr> {
        let is_running = new_pod.is_some_and(Pod::is_selectable);
        let old = usable_addresses(old_pod, self.ipv6);
        let new = usable_addresses(new_pod, self.ipv6);
        let mut changed: BTreeSet<_> = old.union(&new).copied().collect();

        for &address in old.difference(&new) {
            self.remove_report(address, name);
        }
        for &address in new.difference(&old) {
            self.add_report(address, name);
        }

        let other_sources = self.attached.iter().chain(&self.announced);
        changed.extend(other_sources.filter(|(_, pod)| *pod == name).map(|(address, _)| address));

        // The pod's announcements end when it stops or reports other addresses. A report of the same
        // addresses is not enough: a pod that was attached again keeps its old address in the API until the
        // kubelet reports the new one.
        let has_other_addresses = !new.is_empty() && new != old;
        if !is_running || has_other_addresses {
            self.announced.retain(|_, pod| pod != name);
        }
        changed
    }

    /// Adds the latest report of an address, which ends its announcement.
    fn add_report(&mut self, address: Ipv4Addr, name: &ObjectName) {
        let order = self.reporters(address).next_back().map_or(0, |(last, _)| last.order.saturating_add(1));
        self.reported.insert(Report { address, order }, name.clone());
        self.announced.remove(&address);
    }

    fn remove_report(&mut self, address: Ipv4Addr, name: &ObjectName) {
        if let Some((&report, _)) = self.reporters(address).find(|(_, pod)| *pod == name) {
            self.reported.remove(&report);
        }
    }

    /// Treats an address as announced if its pod has it in the `old` list, and has no address in the `new`
    /// one.
    ///
    /// This happens after a restart. The old list is then the saved one, which includes addresses that were
    /// only announced.
    ///
    /// Also ends the announcements whose address the `new` list reports, or whose pod it lacks.
    pub(super) fn reconcile_announcements(&mut self, old: &Pods, new: &Pods) {
        let reported: BTreeSet<_> =
            new.values().flat_map(|pod| usable_addresses(Some(pod), self.ipv6)).collect();
        self.announced.retain(|address, name| !reported.contains(address) && new.contains_key(name));

        for (name, pod) in new.iter().filter(|(_, pod)| pod.is_selectable() && pod.addresses.is_empty()) {
            // A pod with the same name on another node is a new one.
            let same = old.get(name).map(Arc::as_ref).filter(|old| old.node == pod.node);
            let addresses =
                usable_addresses(same, self.ipv6).into_iter().filter(|address| !reported.contains(address));
            self.announced.extend(addresses.map(|address| (address, name.clone())));
        }
    }

    /// Replaces all reported addresses by those of a complete list of pods. Ends the announcements of the pods
    /// that have an address in it.
    pub(super) fn report_all(&mut self, pods: &Pods) {
        self.reported.clear();
        self.announced
            .retain(|_, name| usable_addresses(pods.get(name).map(Arc::as_ref), self.ipv6).is_empty());

        let mut reports = Vec::new();
        for (order, (name, pod)) in (0..).zip(pods) {
            for address in usable_addresses(Some(pod), self.ipv6) {
                reports.push((Report { address, order }, name.clone()));
            }
        }
        // Sorting in place saves memory: for unsorted input, `from_iter` fills a second buffer.
        reports.sort_unstable();
        self.reported = BTreeMap::from_iter(reports);
    }

    /// Returns the pods that report this address, in the order of their reports.
    fn reporters(&self, address: Ipv4Addr) -> btree_map::Range<'_, Report, ObjectName> {
        self.reported.range(Report { address, order: 0 }..=Report { address, order: u32::MAX })
    }
}

/// Returns the IPv4 addresses of a pod, or none if it has finished or uses the node's network.
fn usable_addresses(pod: Option<&Pod>, range: Option<Ipv6Range>) -> BTreeSet<Ipv4Addr> {
    match pod {
        Some(pod) if pod.is_selectable() => ipv4_addresses(pod, range).collect(),
        _ => BTreeSet::new(),
    }
}

/// Returns the IPv4 addresses of a pod. If it reports only IPv6, these are the last four bytes of its
/// addresses in `range`. Without a `range`, any IPv6 address counts, because other nodes may have enabled
/// IPv6 before this one.
fn ipv4_addresses(pod: &Pod, range: Option<Ipv6Range>) -> impl Iterator<Item = Ipv4Addr> {
    let is_ipv6_only = pod.addresses.iter().all(IpAddr::is_ipv6);
    pod.addresses.iter().filter_map(move |&address| match address {
        IpAddr::V4(ipv4) => Some(ipv4),
        IpAddr::V6(ipv6) if is_ipv6_only && range.is_none_or(|range| range.ipv4(address).is_some()) => {
            ipv6.octets().last_chunk::<4>().copied().map(Ipv4Addr::from)
        }
        IpAddr::V6(_) => None,
    })
}
