//! Tracks which pods the node has.
//!
//! There are two sources. A *spec*, the description of the node's desired network, lists all pods but may be out of date.
//! Attaching and detaching take effect at once, and a spec that was made earlier must not undo them. So an attached pod stays
//! until a spec lists it, and a detached pod stays away until a spec no longer lists it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;
use weave_proto::local::cni::PodPort;

/// How long a detached pod is ignored if no spec lists it. A spec from before the detaching may still arrive in this
/// time.
const DETACHED_LIFETIME: Duration = Duration::from_secs(60);

/// The pods, by host interface.
#[derive(Debug, Default)]
pub struct Pods {
    /// The pods of the newest spec.
    listed: BTreeMap<String, PodPort>,
    /// The pods that were attached, until a spec lists them.
    attached: BTreeMap<String, PodPort>,
    /// When each pod was detached.
    detached: BTreeMap<String, Instant>,
}

impl Pods {
    /// Sets the pods of a new spec.
    pub fn set_listed(&mut self, pods: &[PodPort], now: Instant) {
        let listed = pods.iter().map(|pod| (pod.host_interface.clone(), pod.clone())).collect();
        let before = std::mem::replace(&mut self.listed, listed);
        // If the previous spec listed a pod and this one does not, the specs have caught up with its detaching.
        for port in before.keys().filter(|&port| !self.listed.contains_key(port)) {
            self.detached.remove(port);
        }
        self.attached.retain(|port, _| !self.listed.contains_key(port));
        self.expire_detached(now);
    }

    fn expire_detached(&mut self, now: Instant) {
        self.detached.retain(|port, time| self.listed.contains_key(port) || now < *time + DETACHED_LIFETIME);
    }

    /// Adds a pod that the CNI server has attached.
    pub fn attach(&mut self, pod: &PodPort) {
        self.detached.remove(&pod.host_interface);
        self.attached.insert(pod.host_interface.clone(), pod.clone());
    }

    /// Detaches the pod with this host interface. Returns it if the node had it.
    pub fn detach(&mut self, port: &str, now: Instant) -> Option<PodPort> {
        let was_detached = self.detached.insert(port.to_owned(), now).is_some();
        self.expire_detached(now);
        // A pod that was detached before is gone already, although a spec may still list it.
        let listed = if was_detached { None } else { self.listed.get(port).cloned() };
        self.attached.remove(port).or(listed)
    }

    /// Returns the present pod with this host interface.
    pub fn get(&self, port: &str) -> Option<&PodPort> {
        self.attached
            .get(port)
            .or_else(|| self.listed.get(port).filter(|_| !self.detached.contains_key(port)))
    }

    /// Returns the present pod with this address. Of several, that is the last of [`Self::current`].
    pub fn at(&self, address: IpAddr) -> Option<&PodPort> {
        let candidates =
            self.listed.values().chain(self.attached.values()).filter(|pod| pod.address == address);
        candidates
            .filter(|pod| self.get(&pod.host_interface) == Some(*pod))
            .max_by_key(|pod| &pod.host_interface)
    }

    /// Returns the number of present pods, or a little more while specs and requests disagree.
    pub fn max_count(&self) -> usize {
        let detached = self.detached.keys().filter(|port| self.listed.contains_key(*port)).count();
        self.listed.len() - detached + self.attached.len()
    }

    /// Returns the pods that the node has now.
    pub fn current(&self) -> Vec<PodPort> {
        let listed = self.listed.iter().filter(|(port, _)| !self.detached.contains_key(*port));
        let mut pods: BTreeMap<_, _> = listed.collect();
        pods.extend(&self.attached);
        pods.into_values().cloned().collect()
    }
}

#[cfg(test)]
mod tests;
