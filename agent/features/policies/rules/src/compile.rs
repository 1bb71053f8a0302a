//! Compiles the policies for the pods of one node into a [`Ruleset`].
//!
//! [`addresses`] knows which pod has which address. [`chains`] turns the policies of a local pod into chains,
//! whose rules refer to [`sets`] of addresses and ports. One of the API server's [`changes`] updates the
//! elements of sets at once. It only marks the local pods whose chains it affects as *outdated*, and
//! [`Compiler::compile`] compiles these [`pods`] again.
//!
//! A *sandbox* is the network namespace that the container runtime creates for a pod. A deleted pod can get a
//! successor with the same name, as in a StatefulSet. Only the UID tells to which of the two a sandbox
//! belongs.

mod addresses;
mod affected;
mod blocks;
mod chains;
mod changes;
mod owners;
mod pods;
mod sets;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use weave_proto::{Cidr, Ipv6Range, Names};

use crate::model::{ClusterState, Direction, ObjectName, Pod, Update};
use crate::ruleset::Ruleset;
use addresses::Addresses;
use chains::Chains;
use pods::PodCompiler;
use sets::{PodIndex, SetKey};

pub use affected::Affected;
pub use sets::ipv4;

/// Keeps the compiled policies for the pods of this node up to date.
///
/// The cost of a change follows what it affects: a pod elsewhere changes elements of sets, and a policy
/// changes the chains of the pods of this node to which it applies.
#[derive(Debug, Default)]
pub struct Compiler {
    cluster: ClusterState,
    addresses: Addresses,
    /// The IPv4 addresses that the mesh gives to pods. `None` if they are unknown.
    pod_cidr: Option<Cidr>,
    ruleset: Ruleset,
    /// The definition of each set's elements, by the set's name.
    keys: BTreeMap<String, SetKey>,
    /// Addresses of pods of this node whose chains are not up to date.
    outdated: BTreeSet<Ipv4Addr>,
    affected: Affected,
}

impl Compiler {
    /// Starts with the objects that were known last.
    pub fn new(cluster: ClusterState) -> Self {
        let mut addresses = Addresses::default();
        addresses.report_all(&cluster.pods);
        Self { cluster, addresses, ..Self::default() }
    }

    /// Sets the names of the bridge and its ports. Without this call, the rules use the default names.
    #[must_use]
    pub const fn with_names(mut self, names: &'static Names) -> Self {
        self.ruleset.names = names;
        self
    }

    /// Returns the known objects.
    pub const fn cluster(&self) -> &ClusterState {
        &self.cluster
    }

    /// Sets the pod CIDR, by which the compiler recognizes pods whose primary network is another one.
    pub const fn set_pod_cidr(&mut self, pod_cidr: Cidr) {
        self.pod_cidr = Some(pod_cidr);
    }

    /// Sets the IPv6 addresses of pods. With `None`, the rules apply only to IPv4.
    pub fn set_ipv6(&mut self, range: Option<Ipv6Range>) {
        if self.ruleset.ipv6 == range {
            return;
        }

        self.ruleset.ipv6 = range;
        self.affected = Affected::All;
        let has_other_owners = self.addresses.set_ipv6(range, &self.cluster.pods);
        if has_other_owners {
            self.outdate_all();
        }
        self.ruleset.ipv6_sets.clear();
        self.update_ipv6_sets(|_, _| true);
    }

    /// Computes the IPv6 addresses of the sets that `is_outdated` selects by name and key.
    fn update_ipv6_sets(&mut self, is_outdated: impl Fn(&str, &SetKey) -> bool) {
        let Some(range) = self.ruleset.ipv6 else { return };
        for (name, key) in self.keys.iter().filter(|(name, key)| is_outdated(name, key)) {
            if let Some(elements) = key.ipv6_elements(&self.cluster, range) {
                self.ruleset.ipv6_sets.insert(name.clone(), Arc::new(elements));
            }
        }
    }

    /// Sets the pods of this node. The ruleset has chains for those to which policies apply.
    pub fn set_attached(&mut self, pods: BTreeMap<Ipv4Addr, ObjectName>) {
        for address in self.addresses.set_attached(pods) {
            self.update_address(address);
        }
    }

    /// Sets the pod of this node that has one address, and its port for [`Self::cover_multicast`].
    pub fn set_attached_at(&mut self, address: Ipv4Addr, pod: Option<ObjectName>, port: Option<&str>) {
        if self.ruleset.multicast_range.is_some() {
            Update::One(address, port.map(str::to_owned)).apply_to(&mut self.ruleset.ports);
        }
        let is_changed = self.addresses.set_attached_at(address, pod);
        if is_changed {
            self.update_address(address);
        }
    }

    /// Applies the rules also to multicast between the pods of `range`. `ports` are those of this node's
    /// pods.
    pub fn cover_multicast(&mut self, range: Cidr, ports: BTreeMap<Ipv4Addr, String>) {
        self.ruleset.multicast_range = Some(range);
        self.ruleset.ports = ports;
    }

    /// Sets the UID of the pod for which this node has attached a sandbox. Without one, the pod's name
    /// decides.
    pub fn set_sandbox_uid(&mut self, address: Ipv4Addr, uid: Option<String>) {
        let is_changed = Update::One(address, uid).apply_to(&mut self.cluster.sandbox_uids);
        if is_changed {
            self.update_address(address);
        }
    }

    /// Forgets the UIDs of sandboxes that are gone. Call it only after [`Self::set_attached`] has got all
    /// pods of this node, or their restored UIDs are lost.
    pub fn remove_unused_uids(&mut self) {
        self.cluster.sandbox_uids.retain(|address, _| self.addresses.attached_pod(*address).is_some());
    }

    /// Uses an address that another node has announced for its new pod, until the API server reports the
    /// pod's address. Ignores the announcement if too many others are still unconfirmed.
    pub fn announce(&mut self, address: Ipv4Addr, pod: ObjectName) {
        if self.is_reported(address, &pod) || self.is_reported_in_other_network(&pod) {
            return;
        }

        let pods = &self.cluster.pods;
        for dropped in self.addresses.make_room(|name| pods.contains_key(name)) {
            self.update_address(dropped);
        }
        let is_added = self.addresses.announce(address, pod);
        if is_added {
            self.update_address(address);
        }
    }

    /// Returns whether the API server reports only addresses outside the pod CIDR for a pod. weave is then
    /// its secondary network, so no later report would end an announcement.
    fn is_reported_in_other_network(&self, pod: &ObjectName) -> bool {
        let (Some(pod_cidr), Some(pod)) = (self.pod_cidr, self.cluster.pods.get(pod)) else {
            return false;
        };
        let reported = self.addresses.reported_for(pod);
        !reported.is_empty() && !reported.into_iter().any(|address| pod_cidr.contains(address.into()))
    }

    /// Makes [`Self::compile`] compile all chains and the elements of all sets again.
    fn outdate_all(&mut self) {
        // `install` drops the sets without a key, and computes those that the new chains use.
        self.keys.clear();
        self.affected = Affected::All;
        self.outdated.extend(self.addresses.attached());
    }

    /// Compiles the chains of outdated pods, and returns the rules for all changes so far. It does no work if
    /// nothing has changed.
    pub fn compile(&mut self) -> &Ruleset {
        if !self.outdated.is_empty() {
            self.compile_outdated();
        }
        &self.ruleset
    }

    /// Returns the connections that the changes since the last call can concern.
    pub const fn take_affected(&mut self) -> Affected {
        std::mem::replace(&mut self.affected, Affected::NONE)
    }

    fn pod_at(&self, address: Ipv4Addr) -> Option<&Pod> {
        self.addresses.running_pod(address, &self.cluster)
    }

    /// Updates all that depends on the pod with this address.
    fn update_address(&mut self, address: Ipv4Addr) {
        self.affected.add(address);
        let pod = self.addresses.running_pod(address, &self.cluster);
        for (name, elements) in &mut self.ruleset.sets {
            if let Some(key) = self.keys.get(name) {
                key.update(elements, &self.cluster, address, pod);
            }
        }
        if self.addresses.attached_pod(address).is_some() || self.ruleset.has_pod(address) {
            self.outdated.insert(address);
        }
    }

    fn compile_outdated(&mut self) {
        let mut pods = PodCompiler::new(&self.cluster, &self.addresses);
        for address in std::mem::take(&mut self.outdated) {
            for direction in [Direction::Ingress, Direction::Egress] {
                let map = match direction {
                    Direction::Ingress => &mut self.ruleset.ingress,
                    Direction::Egress => &mut self.ruleset.egress,
                };
                match pods.compile(address, direction) {
                    Some(chain) => map.insert(address, chain),
                    None => map.remove(&address),
                };
            }
        }
        let chains = pods.finish();
        self.install(chains);
    }

    /// Adds compiled chains and their sets to the ruleset. Removes those that no pod uses any more.
    fn install(&mut self, new: Chains) {
        let Chains { chains, mut sets } = new;
        self.ruleset.chains.extend(chains);
        self.ruleset.remove_unused_chains();
        let used_sets = self.ruleset.used_sets();
        self.keys.retain(|name, _| used_sets.contains(name));
        self.ruleset.sets.retain(|name, _| self.keys.contains_key(name));
        self.ruleset.ipv6_sets.retain(|name, _| self.keys.contains_key(name));

        // The elements of the known sets are up to date.
        sets.retain(|name, _| used_sets.contains(name) && !self.keys.contains_key(name));
        self.add_sets(sets);
        self.ruleset.update_domain_sets();
    }

    fn add_sets(&mut self, new: BTreeMap<String, SetKey>) {
        if new.is_empty() {
            return;
        }

        let mut pods = PodIndex::new();
        for address in self.addresses.all() {
            if let Some(pod) = self.pod_at(address) {
                pods.entry(&pod.namespace).or_default().push((address, pod));
            }
        }

        let elements: Vec<_> =
            new.iter().map(|(name, key)| (name.clone(), key.elements(&self.cluster, &pods))).collect();
        self.ruleset.sets.extend(elements);
        self.keys.extend(new.clone());
        self.update_ipv6_sets(|name, _| new.contains_key(name));
    }
}
