//! Finds the namespace of each pod of this node, and the interfaces by which a container could bypass its routes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_cni_server::other_networks::{OtherInterface, find_other_interfaces};
use weave_exit_routes::forwarding::{NextHops, Selection};
use weave_exit_routes::{RouteList, covers, selects};
use weave_kernel::names::Mac;
use weave_kernel::{KernelError, Netlink};
use weave_node::net::BridgeState;
use weave_node::net::exits::refused_interfaces;
use weave_node::spec::RoutesSpec;
use weave_proto::local::cni::PodPort;
use weave_proto::routes::Route;

use weave_containers::Identities;

/// The most containers that one problem names.
const MAX_NAMED: usize = 5;

struct Container {
    name: String,
    address: IpAddr,
    /// `None` if it is unknown.
    namespace: Option<String>,
    /// Whether its runtime is expected to report the namespace in a moment.
    is_pending: bool,
    other_interfaces: Vec<OtherInterface>,
    /// The destinations that it has recently tried to reach by these interfaces.
    refused: Vec<IpAddr>,
}

impl Container {
    /// Returns whether a route applies to it, or may do so.
    fn uses_any(&self, routes: &RouteList) -> bool {
        routes.iter().any(|route| self.namespace.as_ref().is_none_or(|namespace| selects(route, namespace)))
    }
}

/// Of which containers the interfaces are read, among those that use a route.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Inspect {
    All,
    /// Those that are new, are starting, or have just started.
    Changed,
}

/// The pods and containers of this node, by their host interfaces.
#[derive(Default)]
pub(super) struct Containers(BTreeMap<String, Container>);

impl Containers {
    /// Replaces the containers. After an error, they keep the other interfaces that were found before.
    pub(super) fn read(
        &mut self,
        identities: &Identities,
        pods: Vec<PodPort>,
        routes: &RouteList,
        inspect: Inspect,
    ) -> Result<(), KernelError> {
        let mut earlier = std::mem::take(&mut self.0);
        if identities.is_in_kubernetes() {
            for PodPort { host_interface, address, pod, .. } in pods {
                let namespace = pod
                    .as_ref()
                    .and_then(|pod| pod.split_once('/'))
                    .map(|(namespace, _)| namespace.to_owned());
                let name = pod.unwrap_or_else(|| address.to_string());
                let container = Container {
                    name,
                    address,
                    namespace,
                    is_pending: false,
                    other_interfaces: Vec::new(),
                    refused: Vec::new(),
                };
                self.0.insert(host_interface, container);
            }
            return Ok(());
        }

        let mut inspected = BTreeSet::new();
        for local in identities.local().borrow().values() {
            let port = &local.attached.port;
            let mut container = Container {
                name: local.name(),
                address: port.address,
                namespace: local.identity.as_ref().ok().map(|identity| identity.namespace.to_string()),
                is_pending: local.is_pending,
                refused: Vec::new(),
                other_interfaces: Vec::new(),
            };
            if container.uses_any(routes) {
                let old = earlier.remove(&port.host_interface);
                let is_known = |old: &Container| !old.is_pending && old.namespace == container.namespace;
                if inspect == Inspect::All || !old.as_ref().is_some_and(is_known) {
                    inspected.insert(port.host_interface.clone());
                }
                container.other_interfaces = old.map(|old| old.other_interfaces).unwrap_or_default();
            }
            self.0.insert(port.host_interface.clone(), container);
        }
        if !inspected.is_empty() {
            let mut found = find_other_interfaces(&Netlink::open_route()?, &inspected)?;
            for (host_interface, container) in self.0.iter_mut().filter(|(name, _)| inspected.contains(*name))
            {
                container.other_interfaces = found.remove(host_interface).unwrap_or_default();
            }
        }
        if self.0.values().all(|container| container.other_interfaces.is_empty()) {
            return Ok(());
        }
        for (Mac(mac), destination) in refused_interfaces()? {
            let has_interface = |container: &&mut Container| {
                container.other_interfaces.iter().any(|other| other.mac == Some(mac))
            };
            if let Some(container) = self.0.values_mut().find(has_interface) {
                container.refused.push(destination);
            }
        }
        Ok(())
    }

    /// Returns whether a route applies to any container.
    pub(super) fn use_any(&self, routes: &RouteList) -> bool {
        self.0.values().any(|container| container.uses_any(routes))
    }

    pub(super) fn add_to(&self, spec: &mut RoutesSpec, bridge: &BridgeState) {
        let forwarding = &mut spec.forwarding;
        forwarding.pod_cidrs = [bridge.mesh_range].into_iter().chain(bridge.ipv6.map(Into::into)).collect();
        for container in self.0.values() {
            let selection =
                container.namespace.as_deref().map(|name| Selection::new(&forwarding.routes, Some(name)));
            let twin = bridge.ipv6.and_then(|range| range.address(container.address)).map(IpAddr::V6);
            forwarding
                .pods
                .extend([container.address].into_iter().chain(twin).map(|address| (address, selection)));

            let macs = container.other_interfaces.iter().filter_map(|interface| interface.mac);
            spec.second_interfaces.extend(macs.map(|mac| (Mac(mac), selection)));
            spec.has_starting_container |= container.is_pending;
            // Only this node has a route to a pod with the address of another IPAM plugin.
            if !bridge.mesh_range.contains(container.address) {
                spec.nodes.insert(container.address);
            }
        }
    }

    /// Returns the addresses of the containers whose other interfaces are refused the route's destination.
    pub(super) fn with_second_network(&self, route: &Route, hops: NextHops) -> Vec<IpAddr> {
        let is_refused = |container: &&Container| {
            !hops.are_local()
                && selects(route, container.namespace.as_deref().unwrap_or_default())
                && container.other_interfaces.iter().any(|interface| interface.mac.is_some())
        };
        self.0.values().filter(is_refused).map(|container| container.address).collect()
    }

    /// Returns why containers cannot use a route.
    pub(super) fn problems(&self, route: &Route, hops: NextHops) -> Vec<String> {
        let mut problems = Vec::new();
        if !route.from.is_empty()
            && let Some(names) =
                self.names(|container| container.namespace.is_none() && !container.is_pending)
        {
            problems.push(format!(
                "the namespace of {names} is unknown, so connections to the route's destination are dropped: check that \
                 the agent can ask Docker or podman, and restart the container"
            ));
        }
        let bypasses = |container: &Container| {
            let is_selected = container.namespace.as_ref().is_some_and(|namespace| selects(route, namespace));
            // A route for all containers also selects those that never use it.
            let is_needed = !route.from.is_empty() || container.refused.iter().any(|&to| covers(route, to));
            is_selected && is_needed && !container.other_interfaces.is_empty()
        };
        if !hops.are_local()
            && let Some(names) = self.names(bypasses)
        {
            problems.push(format!(
                "a second network leads {names} around the route, so such connections are refused: start the container \
                 again, only in networks of weave without the option works.weave.ports=docker"
            ));
        }
        problems
    }

    /// Returns the names of the matching containers. `None` if there is none.
    fn names(&self, matches: impl Fn(&Container) -> bool) -> Option<String> {
        let matching = self.0.values().filter(|container| matches(container));
        let names: Vec<_> = matching.map(|container| container.name.as_str()).take(MAX_NAMED).collect();
        (!names.is_empty()).then(|| names.join(", "))
    }
}
