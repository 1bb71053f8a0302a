//! Copies the compiler's objects, with the addresses of pods as its rules have them.

use std::net::IpAddr;
use std::sync::Arc;

use super::Compiler;
use crate::model::{ClusterState, Pod, Snapshot};

impl Compiler {
    /// Returns the known objects. Pods have the addresses that the rules use, even if the API server has not
    /// reported them yet.
    pub fn snapshot(&self) -> ClusterState {
        self.small_snapshot().into()
    }

    /// Returns [`Self::snapshot`] in a form that needs less memory, for writing it to the disk.
    pub fn small_snapshot(&self) -> Snapshot {
        let mut cluster = Snapshot::from(&self.cluster);
        self.remove_lost_addresses(&mut cluster);
        self.add_unreported_addresses(&mut cluster);
        cluster
    }

    /// Removes the reported addresses that the rules do not use for their pod: those that another pod has now,
    /// and IPv6 addresses outside the ruleset's range. Only pods that change are copied.
    fn remove_lost_addresses(&self, cluster: &mut Snapshot) {
        // The snapshot lists the pods in the order of the map from which it was copied.
        for (name, pod) in self.cluster.pods.keys().zip(&mut cluster.pods) {
            let is_own = |address: &IpAddr| self.pod_name(*address) == Some(name);
            if pod.is_selectable() && !pod.addresses.iter().all(is_own) {
                Arc::make_mut(pod).addresses.retain(|address| is_own(address));
            }
        }
    }

    /// Gives pods the addresses that the API server does not report yet.
    fn add_unreported_addresses(&self, cluster: &mut Snapshot) {
        for address in self.addresses.attached().chain(self.addresses.announced()) {
            let Some(name) = self.pod_at(address).map(Pod::object_name) else { continue };
            if let Some(pod) = cluster.pod_mut(&name)
                && !self.addresses.is_reported(pod, address)
            {
                let addresses = &mut Arc::make_mut(pod).addresses;
                addresses.push(address.into());
                addresses.sort_unstable();
            }
        }
    }
}
