//! Finds the policies that apply to each pod of this node, and compiles them into chains.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::addresses::Addresses;
use super::chains::{Chains, Side};
use crate::model::{ClusterState, Direction, NamedPort, ObjectName, Pod};
use crate::separation;

/// Compiles the chains of several pods for one state of the cluster. Equal pods are compiled only once.
pub(super) struct PodCompiler<'a> {
    cluster: &'a ClusterState,
    addresses: &'a Addresses,
    chains: Chains,
    /// The names of the chains that are compiled already.
    known: BTreeMap<ChainKey, String>,
    /// The same for the chains that separate networks, by the names of these.
    known_networks: BTreeMap<(Direction, BTreeSet<String>), String>,
}

impl<'a> PodCompiler<'a> {
    pub(super) fn new(cluster: &'a ClusterState, addresses: &'a Addresses) -> Self {
        Self {
            cluster,
            addresses,
            chains: Chains::default(),
            known: BTreeMap::new(),
            known_networks: BTreeMap::new(),
        }
    }

    /// Compiles the chain for one direction of a pod's connections, and returns its name. `None` if nothing
    /// restricts it.
    pub(super) fn compile(&mut self, address: Ipv4Addr, direction: Direction) -> Option<String> {
        let name = self.addresses.attached_pod(address)?;
        let chain = self.compile_policies(name, address, direction);
        match self.cluster.withheld.get(&address.into()) {
            Some(ranges) => Some(self.chains.add_withheld(direction, ranges.clone(), chain)),
            None => chain,
        }
    }

    fn compile_policies(
        &mut self,
        name: &ObjectName,
        address: Ipv4Addr,
        direction: Direction,
    ) -> Option<String> {
        // The pod is unknown, or the sandbox may belong to an unknown successor. Without labels, any policy
        // might apply to it.
        let Some(pod) = self.addresses.running_pod(address, self.cluster) else {
            if !self.cluster.may_restrict_unknown_pod(name, direction) {
                return self.compile_networks(address, None, direction);
            }
            return Some(self.chains.add_isolation(direction));
        };

        let policies = self.cluster.policies_of(pod, direction);
        let networks = self.compile_networks(address, Some(pod), direction);
        if policies.is_empty() {
            return networks;
        }

        // In an egress rule, a port's name means a port of the destination. So the pod's own do not matter.
        let ports = if direction == Direction::Ingress { pod.ports.as_slice() } else { &[] };
        let key = ChainKey {
            direction,
            policies: policies.iter().map(|policy| policy.object_name()).collect(),
            ports: ports.to_vec(),
            networks: networks.clone(),
        };
        let side = Side { direction, ports, container_ranges: self.cluster.container_ranges.as_ref() };
        Some(
            self.known
                .entry(key)
                .or_insert_with(|| self.chains.add_pod(side, &policies, networks.as_deref()))
                .clone(),
        )
    }

    /// Compiles the chain that separates a container from other networks. `None` if it needs none.
    fn compile_networks(
        &mut self,
        address: Ipv4Addr,
        pod: Option<&Pod>,
        direction: Direction,
    ) -> Option<String> {
        let separation = self.cluster.separation.as_ref()?;
        let own = separation.networks(pod.map(|pod| &pod.labels), Some(address.into()))?;
        if own.names.is_empty() || (direction == Direction::Egress && !own.is_internal) {
            return None;
        }
        let names = separation::names(&own);
        let known = self.known_networks.entry((direction, names.clone()));
        Some(known.or_insert_with(|| self.chains.add_networks(direction, names, separation)).clone())
    }

    /// Returns all compiled chains, with the sets to which they refer.
    pub(super) fn finish(self) -> Chains {
        self.chains
    }
}

/// Everything on which the chain of a pod depends.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ChainKey {
    direction: Direction,
    policies: Vec<ObjectName>,
    ports: Vec<NamedPort>,
    networks: Option<String>,
}
