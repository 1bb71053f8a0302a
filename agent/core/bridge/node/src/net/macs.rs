//! Follows pods that use another MAC address than they got at their creation (the CNI command ADD).
//!
//! This happens in two cases. A later CNI plugin such as `tuning` changes the MAC address of the pod's
//! interface. Or a virtual machine behind a bridge in the pod has its own MAC address.
//!
//! In both cases, the pod sends ARP with its IP address and the new MAC address. The *guard*, the agent's
//! anti-spoofing filter, drops that message and notes the MAC address, which is then *announced*. If no other
//! pod or device has it, the reconciler replaces the old one in the guard, the neighbours and the forwarding
//! entries. So a port has one MAC address at a time, and no two ports share one.
//!
//! The addresses are not stored. A restarted agent reads them from the kernel's entries.

use std::collections::{BTreeMap, BTreeSet};

use weave_kernel::names::Mac;
use weave_proto::local::cni::PodPort;

use super::forward_probe;
use super::observe::{ObservedState, PortNeighbour};
use super::state::DesiredState;

/// The MAC addresses that pods have chosen, by port.
#[derive(Debug, Default)]
pub(super) struct ChosenMacs {
    accepted: BTreeMap<String, Mac>,
    /// The announcements that were refused at the last reading, and are in the log already.
    refused: BTreeMap<String, Mac>,
}

impl ChosenMacs {
    /// Returns the pod with the MAC address that it uses now.
    pub(super) fn with_current_mac(&self, mut pod: PodPort) -> PodPort {
        pod.mac = self.accepted.get(&pod.host_interface).map_or(pod.mac, |mac| mac.0);
        pod
    }

    /// Forgets the address of a port's former pod.
    pub(super) fn remove(&mut self, port: &str) {
        self.accepted.remove(port);
    }

    /// Forgets the addresses of pods that are gone, and addresses that ADD has since given to a pod.
    pub(super) fn remove_obsolete(&mut self, pods: &[PodPort]) {
        self.accepted.retain(|port, mac| {
            pods.iter().any(|pod| pod.host_interface == *port) && pods.iter().all(|pod| pod.mac != mac.0)
        });
    }

    /// Returns whether each of these addresses is accepted already.
    pub(super) fn has_accepted(&self, announced: &BTreeMap<String, Mac>) -> bool {
        announced.iter().all(|(port, mac)| self.accepted.get(port) == Some(mac))
    }

    /// Takes over the addresses that the last run has accepted. A port's neighbour and its forwarding entry
    /// must agree, because another program may have changed one of them.
    pub(super) fn restore(&mut self, desired: &DesiredState, observed: &ObservedState, pods: &[PodPort]) {
        let mut found = BTreeMap::new();
        for PortNeighbour { port, address, mac } in &observed.port_neighbours {
            let is_pod = desired.ports.get(port).is_some_and(|pod| pod.address == *address);
            if is_pod && observed.port_macs.contains_key(&(port.clone(), *mac)) {
                found.insert(port.clone(), *mac);
            }
        }

        let device_macs = observed.devices.values().filter_map(|device| device.mac).collect();
        self.accept_free(&found, pods, &device_macs);
    }

    /// Accepts the announced MAC addresses that are free. `pods` have the MAC addresses that ADD gave them,
    /// and `device_macs` are those of the node's devices. Returns true if a pod's MAC address has changed.
    pub(super) fn accept_free(
        &mut self,
        announced: &BTreeMap<String, Mac>,
        pods: &[PodPort],
        device_macs: &BTreeSet<Mac>,
    ) -> bool {
        let before = self.accepted.clone();
        let logged = std::mem::take(&mut self.refused);
        for pod in pods {
            let port = &pod.host_interface;
            let Some(&mac) = announced.get(port) else { continue };
            if before.get(port) == Some(&mac) {
                continue;
            }

            if mac.0 == pod.mac {
                self.accepted.remove(port);
            } else if mac.is_unicast() && !self.is_taken(mac, pods, device_macs) {
                tracing::info!(%port, address = %pod.address, %mac, "a pod uses its own MAC address");
                self.accepted.insert(port.clone(), mac);
            } else {
                if logged.get(port) != Some(&mac) {
                    tracing::warn!(%port, address = %pod.address, %mac, "a pod's MAC address is invalid or in use");
                }
                self.refused.insert(port.clone(), mac);
            }
        }
        self.accepted != before
    }

    /// Returns whether a device of the node, the forwarding probe or a pod has this address.
    fn is_taken(&self, mac: Mac, pods: &[PodPort], device_macs: &BTreeSet<Mac>) -> bool {
        device_macs.contains(&mac)
            || mac == forward_probe::MAC
            || pods.iter().any(|pod| pod.mac == mac.0)
            || self.accepted.values().any(|&other| other == mac)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::lab::port;

    const FREE: Mac = Mac([2, 0, 0, 0, 0, 0x11]);
    const OF_NODE: Mac = Mac([2, 0, 0, 0, 0, 0x22]);

    fn pods() -> [PodPort; 2] {
        [port("vethweone", "10.33.0.2"), port("vethwetwo", "10.33.0.3")]
    }

    fn announce(macs: &mut ChosenMacs, port: &str, mac: Mac) -> bool {
        macs.accept_free(&[(port.to_owned(), mac)].into(), &pods(), &[OF_NODE].into())
    }

    #[test]
    fn free_address_is_accepted_until_the_pod_returns() {
        let (mut macs, [one, _]) = (ChosenMacs::default(), pods());
        assert!(announce(&mut macs, "vethweone", FREE));
        assert!(!announce(&mut macs, "vethweone", FREE));
        assert_eq!(macs.with_current_mac(one.clone()).mac, FREE.0);
        assert!(announce(&mut macs, "vethweone", Mac(one.mac)));
        assert_eq!(macs.with_current_mac(one.clone()), one);
    }

    #[test]
    fn taken_and_invalid_addresses_are_refused() {
        let (mut macs, [one, two]) = (ChosenMacs::default(), pods());
        assert!(announce(&mut macs, "vethweone", FREE));
        for mac in [FREE, Mac(one.mac), OF_NODE, forward_probe::MAC, Mac([0; 6]), Mac([1, 0, 0x5e, 0, 0, 1])]
        {
            assert!(!announce(&mut macs, "vethwetwo", mac), "{mac}");
        }
        assert_eq!(macs.with_current_mac(two.clone()), two);
        assert!(!announce(&mut macs, "vethwestray", Mac([2; 6])));
    }

    #[test]
    fn address_is_released_for_a_new_pod_and_with_its_pod() {
        let [one, two] = pods();
        for remaining in [vec![two.clone()], vec![one.clone(), PodPort { mac: FREE.0, ..two }]] {
            let mut macs = ChosenMacs::default();
            announce(&mut macs, "vethweone", FREE);
            macs.remove_obsolete(&remaining);
            assert_eq!(macs.with_current_mac(one.clone()), one);
        }
    }
}
