//! Applies the changes that the API server reports to the compiler's objects.
//!
//! A change updates the elements of sets at once, or marks the pods whose chains must be compiled again. Each
//! method returns whether anything has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnetwork::IpNetwork;

use super::sets::{PodIndex, SetKey, ipv4};
use super::{Affected, Compiler};
use crate::labels::Labels;
use crate::model::{Change, Node, ObjectName, Pod, Pods, Policy, PolicyKind, Separation, Update, Withheld};

impl Compiler {
    /// Applies a change that the API server reports. Returns whether anything has changed.
    pub fn update(&mut self, change: Change) -> bool {
        // These note the affected addresses themselves.
        let is_about_addresses =
            matches!(change, Change::Pods(Update::One(..)) | Change::Separation(_) | Change::Withheld(_));
        let is_changed = match change {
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
            Change::Separation(separation) => self.set_separation(separation),
            Change::Withheld(withheld) => self.set_withheld(withheld),
        };
        if is_changed && !is_about_addresses {
            self.affected = Affected::All;
        }
        is_changed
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

    fn set_separation(&mut self, separation: Option<Separation>) -> bool {
        if self.cluster.separation == separation {
            return false;
        }
        let old = std::mem::replace(&mut self.cluster.separation, separation);
        let changed =
            old.zip(self.cluster.separation.as_ref()).and_then(|(old, new)| new.changed_containers(&old));
        match changed {
            Some(addresses) => addresses.into_iter().filter_map(ipv4).for_each(|it| self.update_address(it)),
            None => self.outdate_all(),
        }
        true
    }

    fn set_withheld(&mut self, withheld: Withheld) -> bool {
        let old = std::mem::replace(&mut self.cluster.withheld, withheld);
        let new = &self.cluster.withheld;
        let changed = old.keys().chain(new.keys()).filter(|address| old.get(address) != new.get(address));
        let changed = Vec::from_iter(changed.copied());
        changed.iter().copied().filter_map(ipv4).for_each(|address| self.update_address(address));
        !changed.is_empty()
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
}
