//! Decides which port of the node leads to which pod.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use weave_nftables::IpFamily;
use weave_proto::local::cni::{HostPorts, PortProtocol};

/// A port of the node, in one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodePort {
    pub(super) family: IpFamily,
    pub(super) protocol: PortProtocol,
    /// `None` for each address that has no entry of its own.
    pub(super) address: Option<IpAddr>,
    pub(super) port: u16,
}

/// The pod's address and port for each port of the node.
#[derive(Debug, Default)]
pub(super) struct Targets(BTreeMap<NodePort, SocketAddr>);

impl Targets {
    /// A later pod takes a port from an earlier one, which the runtime is usually about to delete.
    pub(super) fn new(pods: &[HostPorts]) -> Self {
        let mut targets = Self::default();
        for pod in pods {
            for &address in &pod.addresses {
                targets.add(pod, address);
            }
        }
        targets
    }

    /// Adds the ports that lead to one address of a pod.
    fn add(&mut self, pod: &HostPorts, pod_address: IpAddr) {
        let family = IpFamily::of(pod_address);
        for mapping in &pod.mappings {
            if mapping.host_address.is_some_and(|address| IpFamily::of(address) != family) {
                continue;
            }
            let address = mapping.host_address.filter(|address| !address.is_unspecified());
            for (port, container_port) in mapping.port_pairs() {
                let node_port = NodePort { family, protocol: mapping.protocol, address, port };
                self.0.insert(node_port, SocketAddr::new(pod_address, container_port));
            }
        }
    }

    /// Replaces each port at all addresses by one at each of these.
    pub(super) fn only_at(self, addresses: &[IpAddr]) -> Self {
        let (everywhere, mut targets): (BTreeMap<_, _>, BTreeMap<_, _>) =
            self.0.into_iter().partition(|(node_port, _)| node_port.address.is_none());
        for (node_port, target) in everywhere {
            for &address in addresses.iter().filter(|&&address| IpFamily::of(address) == node_port.family) {
                targets.entry(NodePort { address: Some(address), ..node_port }).or_insert(target);
            }
        }
        Self(targets)
    }

    /// Returns where a UDP packet to this address of the node must go.
    pub(super) fn of_udp(&self, destination: SocketAddr) -> Option<SocketAddr> {
        let family = IpFamily::of(destination.ip());
        let at =
            |address| NodePort { family, protocol: PortProtocol::Udp, address, port: destination.port() };
        self.0.get(&at(Some(destination.ip()))).or_else(|| self.0.get(&at(None))).copied()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (NodePort, SocketAddr)> {
        self.0.iter().map(|(&node_port, &target)| (node_port, target))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn has_ipv6(&self) -> bool {
        self.0.keys().any(|node_port| node_port.family == IpFamily::V6)
    }

    pub(super) fn has_udp(&self) -> bool {
        self.0.keys().any(|node_port| node_port.protocol == PortProtocol::Udp)
    }
}

#[cfg(test)]
mod tests {
    use weave_proto::local::cni::PortMapping;

    use super::*;

    /// Returns a pod with the addresses 10.32.0.N and fd00::N, to whose port 53 the node's port 5353 leads.
    fn pod(number: u8, host_address: Option<&str>) -> HostPorts {
        let addresses = [format!("10.32.0.{number}"), format!("fd00::{number}")];
        let mapping = PortMapping {
            protocol: PortProtocol::Udp,
            host_address: host_address.map(|text| text.parse().unwrap()),
            host_port: 5353,
            container_port: 53,
            count: 1,
        };
        HostPorts { addresses: addresses.map(|text| text.parse().unwrap()).into(), mappings: vec![mapping] }
    }

    fn target(targets: &Targets, address: &str) -> String {
        let destination = SocketAddr::new(address.parse().unwrap(), 5353);
        targets.of_udp(destination).map(|target| target.to_string()).unwrap_or_default()
    }

    #[test]
    fn later_pod_takes_the_port_only_in_its_family() {
        let targets = Targets::new(&[pod(1, None), pod(2, Some("0.0.0.0"))]);
        assert_eq!(target(&targets, "192.0.2.1"), "10.32.0.2:53");
        assert_eq!(target(&targets, "2001:db8::1"), "[fd00::1]:53");
    }

    #[test]
    fn port_at_one_address_comes_before_that_at_all() {
        let targets = Targets::new(&[pod(1, Some("192.0.2.1")), pod(2, None)]);
        assert_eq!(target(&targets, "192.0.2.1"), "10.32.0.1:53");
        assert_eq!(target(&targets, "10.96.0.10"), "10.32.0.2:53");

        let limited = targets.only_at(&["192.0.2.1", "192.0.2.2"].map(|text| text.parse().unwrap()));
        assert_eq!(target(&limited, "192.0.2.1"), "10.32.0.1:53");
        assert_eq!(target(&limited, "192.0.2.2"), "10.32.0.2:53");
        assert_eq!(target(&limited, "10.96.0.10"), "");
    }
}
