//! Compiles the policies for the pods of one node into a [`Ruleset`].
//!
//! [`addresses`] knows which pod has which address. [`chains`] turns the policies of a local pod into chains,
//! whose rules refer to [`sets`] of addresses and ports. A change updates the elements of sets at once. It
//! only marks the local pods whose chains it affects as *outdated*, and [`Compiler::compile`] compiles these
//! again.
//!
//! A *sandbox* is the network namespace that the container runtime creates for a pod. A deleted pod can get a
//! successor with the same name, as in a StatefulSet. Only the UID tells to which of the two a sandbox
//! belongs.

mod addresses;
mod blocks;
mod chains;
mod sets;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnetwork::IpNetwork;
use weave_proto::{Cidr, Ipv6Range, Names};

use crate::labels::Labels;
use crate::model::{
    Change, ClusterState, Direction, Endpoint, NamedPort, Node, ObjectName, Pod, Pods, Policy, PolicyKind,
    Update,
};
use crate::ruleset::Ruleset;
use addresses::Addresses;
use chains::{Chains, Side};
use sets::{PodIndex, SetKey};

pub use sets::ipv4;

/// The names of compiled chains. Equal pods are compiled only once.
type KnownChains = BTreeMap<ChainKey, String>;

/// Everything on which the chain of a pod depends.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChainKey {
    direction: Direction,
    policies: Vec<ObjectName>,
    ports: Vec<NamedPort>,
}

/// Keeps the compiled policies for the pods of this node up to date.
///
/// The cost of a change follows what it affects: a pod elsewhere changes elements of sets, and a policy
/// changes the chains of the pods of this node to which it applies.
#[derive(Debug, Default)]
pub struct Compiler {
    cluster: ClusterState,
    addresses: Addresses,
    ruleset: Ruleset,
    /// The definition of each set's elements, by the set's name.
    keys: BTreeMap<String, SetKey>,
    /// Addresses of pods of this node whose chains are not up to date.
    outdated: BTreeSet<Ipv4Addr>,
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

    /// Returns the name of the pod that has this address. Its other properties may not be known yet.
    pub fn pod_name(&self, address: impl Into<IpAddr>) -> Option<&ObjectName> {
        self.addresses.owner(self.ruleset.listed_as(address.into())?, &self.cluster.pods)
    }

    /// Returns whether the API server reports this address for this pod.
    pub fn is_reported(&self, address: Ipv4Addr, pod: &ObjectName) -> bool {
        self.cluster.pods.get(pod).is_some_and(|pod| self.addresses.is_reported(pod, address))
    }

    /// Returns whether this node's sandbox with this address belongs to a predecessor or a successor of the
    /// known pod.
    pub fn has_other_uid(&self, address: Ipv4Addr) -> bool {
        let pod = self.pod_name(address).and_then(|name| self.cluster.pods.get(name));
        pod.is_some_and(|pod| self.addresses.has_other_uid(address, pod, &self.cluster))
    }

    /// Returns the pods of this node that are cut off because the API server does not report them.
    pub fn unknown_pods(&self) -> impl Iterator<Item = &ObjectName> {
        self.addresses.attached().filter_map(|address| self.unknown_pod_at(address))
    }

    fn unknown_pod_at(&self, address: Ipv4Addr) -> Option<&ObjectName> {
        let name = self.addresses.attached_pod(address)?;
        let is_unknown = !self.cluster.pods.contains_key(name) || self.has_other_uid(address);
        if is_unknown && self.cluster.has_policies_for(&name.namespace) { Some(name) } else { None }
    }

    /// Returns the pod or node that has this address.
    pub fn endpoint(&self, address: impl Into<IpAddr>) -> Endpoint<'_> {
        let address = address.into();
        let listed = self.ruleset.listed_as(address);
        let is_same = |other: &IpAddr| *other == address || Some(*other) == listed.map(IpAddr::V4);
        let node = self.cluster.nodes.values().find(|node| node.addresses.iter().any(is_same));
        Endpoint {
            pod: listed.and_then(|listed| self.pod_at(listed)),
            node,
            address: Some(address),
            names: &[],
        }
    }

    /// Sets the IPv6 addresses of pods. With `None`, the rules apply only to IPv4.
    pub fn set_ipv6(&mut self, range: Option<Ipv6Range>) {
        if self.ruleset.ipv6 == range {
            return;
        }

        self.ruleset.ipv6 = range;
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

    /// Forgets the UIDs of sandboxes that are gone. Call it only after [`Self::set_attached`] has got all pods
    /// of this node, or their restored UIDs are lost.
    pub fn remove_unused_uids(&mut self) {
        self.cluster.sandbox_uids.retain(|address, _| self.addresses.attached_pod(*address).is_some());
    }

    /// Uses an address that another node has announced for its new pod, until the API server reports the
    /// pod's address. Ignores the announcement if too many others are still unconfirmed.
    pub fn announce(&mut self, address: Ipv4Addr, pod: ObjectName) {
        if self.is_reported(address, &pod) {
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

    /// Applies a change that the API server reports. Returns whether anything has changed.
    pub fn update(&mut self, change: Change) -> bool {
        match change {
            Change::Pods(Update::One(name, pod)) => self.set_pod(name, pod),
            Change::Pods(Update::All(pods)) => self.set_pods(pods),
            Change::NetworkPolicies(Update::One(name, policy))
            | Change::ClusterNetworkPolicies(Update::One(name, policy)) => self.set_policy(name, policy),
            Change::NetworkPolicies(Update::All(policies)) => {
                self.set_policies(policies, PolicyKind::Namespaced)
            }
            Change::ClusterNetworkPolicies(Update::All(policies)) => {
                self.set_policies(policies, PolicyKind::ClusterWide)
            }
            // The last known policies stay in force.
            Change::UnreadableClusterNetworkPolicies => false,
            Change::Nodes(update) => self.set_nodes(update),
            Change::Namespaces(update) => self.set_namespaces(update),
            Change::Resolvers(resolvers) => self.set_resolvers(resolvers),
            Change::ContainerRanges(ranges) => self.set_container_ranges(ranges),
        }
    }

    fn set_namespaces(&mut self, update: Update<String, Labels>) -> bool {
        let is_changed = update.apply_to(&mut self.cluster.namespaces);
        if is_changed {
            self.outdate_all();
        }
        is_changed
    }

    /// Sets the trusted DNS servers. No chain or set of the compiler depends on them.
    fn set_resolvers(&mut self, resolvers: BTreeSet<IpAddr>) -> bool {
        let is_changed = self.cluster.resolvers != resolvers;
        self.cluster.resolvers = resolvers;
        is_changed
    }

    fn set_container_ranges(&mut self, ranges: Option<BTreeSet<IpNetwork>>) -> bool {
        let is_changed = self.cluster.container_ranges != ranges;
        self.cluster.container_ranges = ranges;
        if is_changed {
            self.outdate_all();
        }
        is_changed
    }

    /// Makes [`Self::compile`] compile all chains and the elements of all sets again.
    fn outdate_all(&mut self) {
        // `install` drops the sets without a key, and computes those that the new chains use.
        self.keys.clear();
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

    fn set_pods(&mut self, pods: Pods) -> bool {
        let old = std::mem::replace(&mut self.cluster.pods, pods);
        let announced = Vec::from_iter(self.addresses.announced());
        self.addresses.reconcile_announcements(&old, &self.cluster.pods);
        if old == self.cluster.pods {
            // Even an unchanged list ends the announcements that contradict it.
            for address in announced {
                self.update_address(address);
            }
            return false;
        }

        // The old list is large, and the next step needs memory too.
        drop(old);
        self.addresses.report_all(&self.cluster.pods);
        self.outdate_all();
        true
    }

    fn set_pod(&mut self, name: ObjectName, pod: Option<Arc<Pod>>) -> bool {
        if self.cluster.pods.get(&name) == pod.as_ref() {
            return false;
        }
        let changed =
            self.addresses.report(&name, self.cluster.pods.get(&name).map(Arc::as_ref), pod.as_deref());
        Update::One(name, pod).apply_to(&mut self.cluster.pods);
        for address in changed {
            self.update_address(address);
        }
        true
    }

    /// Applies a change of nodes. Only the sets of their addresses depend on them.
    fn set_nodes(&mut self, update: Update<String, Node>) -> bool {
        let is_changed = update.apply_to(&mut self.cluster.nodes);
        if !is_changed {
            return false;
        }

        // A set of nodes does not look at pods, so an empty index is enough.
        let no_pods = PodIndex::new();
        for (name, key) in self.keys.iter().filter(|(_, key)| matches!(key, SetKey::Nodes(_))) {
            self.ruleset.sets.insert(name.clone(), key.elements(&self.cluster, &no_pods));
        }
        self.update_ipv6_sets(|_, key| matches!(key, SetKey::Nodes(_)));
        true
    }

    fn set_policy(&mut self, name: ObjectName, policy: Option<Policy>) -> bool {
        let old = match policy.clone() {
            Some(policy) => self.cluster.policies.insert(name, policy),
            None => self.cluster.policies.remove(&name),
        };
        if old == policy {
            return false;
        }

        for address in self.addresses.attached() {
            // Any policy may apply to an unknown pod.
            let is_affected = self.pod_at(address).is_none_or(|pod| {
                old.iter().chain(&policy).any(|version| self.cluster.selects(&version.subject, pod))
            });
            if is_affected {
                self.outdated.insert(address);
            }
        }
        true
    }

    /// Replaces all policies of one kind.
    fn set_policies(&mut self, new: BTreeMap<ObjectName, Policy>, kind: PolicyKind) -> bool {
        let mut policies = self.cluster.policies.clone();
        policies.retain(|name, _| PolicyKind::of(name) != kind);
        policies.extend(new.into_iter().filter(|(name, _)| PolicyKind::of(name) == kind));

        let is_changed = Update::All(policies).apply_to(&mut self.cluster.policies);
        if is_changed {
            self.outdated.extend(self.addresses.attached());
        }
        is_changed
    }

    fn pod_at(&self, address: Ipv4Addr) -> Option<&Pod> {
        self.addresses.running_pod(address, &self.cluster)
    }

    /// Updates all that depends on the pod with this address.
    fn update_address(&mut self, address: Ipv4Addr) {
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
        let mut chains = Chains::default();
        let mut known = KnownChains::new();
        for address in std::mem::take(&mut self.outdated) {
            for direction in [Direction::Ingress, Direction::Egress] {
                let chain = self.compile_pod(address, direction, &mut chains, &mut known);
                let map = match direction {
                    Direction::Ingress => &mut self.ruleset.ingress,
                    Direction::Egress => &mut self.ruleset.egress,
                };
                Update::One(address, chain).apply_to(map);
            }
        }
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

    /// Returns the chain for one direction of a pod's connections. `None` if no policy applies to it.
    fn compile_pod(
        &self,
        address: Ipv4Addr,
        direction: Direction,
        chains: &mut Chains,
        known: &mut KnownChains,
    ) -> Option<String> {
        let name = self.addresses.attached_pod(address)?;
        // The pod is unknown, or the sandbox may belong to an unknown successor. Without labels, any policy
        // might apply to it.
        let Some(pod) = self.pod_at(address) else {
            if !self.cluster.may_restrict_unknown_pod(name, direction) {
                return None;
            }
            return Some(chains.add_isolation(direction));
        };

        let policies = self.cluster.policies_of(pod, direction);
        if policies.is_empty() {
            return None;
        }

        // In an egress rule, a port's name means a port of the destination. So the pod's own do not matter.
        let ports = if direction == Direction::Ingress { pod.ports.as_slice() } else { &[] };
        let key = ChainKey {
            direction,
            policies: policies.iter().map(|policy| policy.object_name()).collect(),
            ports: ports.to_vec(),
        };
        let side = Side { direction, ports, container_ranges: self.cluster.container_ranges.as_ref() };
        Some(known.entry(key).or_insert_with(|| chains.add_pod(side, &policies)).clone())
    }
}
