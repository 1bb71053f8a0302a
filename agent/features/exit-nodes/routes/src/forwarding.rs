//! Decides where a node sends the packets of its pods. The firewall and the encrypted tunnels follow one [`Forwarding`],
//! so they agree.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_proto::routes::Route;
use weave_proto::{Cidr, PeerName};

use crate::list::{RouteList, covers, selects};
use crate::rules::MAX_ROUTES;

/// What a node does with the packets of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextHop {
    /// It sends them to this exit node.
    Exit(PeerName),
    /// It is the exit node itself.
    Local,
    /// It refuses them, because no exit node works.
    Refused,
}

/// The next hops of a route. They differ if an exit node of a default route lacks a family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct NextHops {
    pub ipv4: NextHop,
    pub ipv6: NextHop,
}

impl NextHops {
    /// Returns the next hop for the family of an address.
    pub const fn to(self, address: IpAddr) -> NextHop {
        if address.is_ipv4() { self.ipv4 } else { self.ipv6 }
    }

    /// Returns whether this node is the exit node for both families.
    pub fn are_local(self) -> bool {
        self == NextHop::Local.into()
    }
}

impl From<NextHop> for NextHops {
    fn from(hop: NextHop) -> Self {
        Self { ipv4: hop, ipv6: hop }
    }
}

/// The routes that apply to a pod: one bit for each position in the [`RouteList`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Selection(u64);

const _: () = assert!(MAX_ROUTES <= u64::BITS as usize);

impl Selection {
    /// Returns the routes of a namespace. With `None`, returns those of all containers.
    pub fn new(routes: &RouteList, namespace: Option<&str>) -> Self {
        let applies = |route: &Route| namespace.map_or(route.from.is_empty(), |name| selects(route, name));
        Self(routes.iter().rev().fold(0, |bits, route| bits << 1 | u64::from(applies(route))))
    }

    /// Returns whether the route at this position applies.
    pub const fn contains(self, position: usize) -> bool {
        self.0 >> position & 1 == 1
    }

    /// Returns whether no route applies.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns a number that no other selection has.
    pub const fn id(self) -> u64 {
        self.0
    }
}

/// The routes, as one node applies them now. The default has no route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Forwarding {
    /// The routes of the mesh.
    pub routes: RouteList,
    /// One entry per route.
    pub hops: Vec<NextHops>,
    /// The routes of each local pod, by each of its addresses. `None` while its namespace is unknown.
    pub pods: BTreeMap<IpAddr, Option<Selection>>,
    /// The addresses of all pods in the mesh.
    pub pod_cidrs: Vec<Cidr>,
}

impl Forwarding {
    /// Returns each route with its position and its next hops, the longest prefix first.
    pub fn entries(&self) -> impl Iterator<Item = (usize, &Route, NextHops)> {
        self.routes
            .iter()
            .zip(&self.hops)
            .enumerate()
            .map(|(position, (route, &hops))| (position, route, hops))
    }

    /// Returns the route of a packet from a local pod, and its next hop. A pod whose namespace is unknown is
    /// refused wherever the namespace matters.
    pub fn lookup(&self, source: IpAddr, destination: IpAddr) -> Option<(&Route, NextHop)> {
        let selection = *self.pods.get(&source)?;
        if self.is_pod(destination) {
            return None;
        }
        let (_, route, hops) = self.entries().find(|&(position, route, _)| {
            selection.is_none_or(|selection| selection.contains(position)) && covers(route, destination)
        })?;
        let is_certain = selection.is_some() || route.from.is_empty();
        Some((route, if is_certain { hops.to(destination) } else { NextHop::Refused }))
    }

    /// Returns whether `peer` may send a packet from `source`, because it can be the reply to a routed connection.
    /// An ICMP error can come from any router behind the exit node.
    pub fn accepts_reply(&self, peer: PeerName, source: IpAddr) -> bool {
        !self.is_pod(source) && self.routes.through(peer).next().is_some()
    }

    /// Returns the exit nodes of all routes, including those on standby.
    pub fn exits(&self) -> BTreeSet<PeerName> {
        self.routes.iter().flat_map(|route| &route.via).filter_map(|exit| exit.peer).collect()
    }

    /// Returns every selection that a pod can have.
    pub fn selections(&self) -> BTreeSet<Selection> {
        let named = self.routes.iter().flat_map(|route| &route.from).map(|name| Some(name.as_str()));
        named.chain([None]).map(|namespace| Selection::new(&self.routes, namespace)).collect()
    }

    /// Returns the networks to which a pod's routes lead, with their exceptions, in the families that pods have. Each
    /// packet to them must get a mark. With `None`, returns those of all routes.
    pub fn destinations(&self, selection: Option<Selection>) -> BTreeSet<Cidr> {
        let selected =
            self.entries().filter(|&(position, ..)| selection.is_none_or(|it| it.contains(position)));
        let mut all = BTreeSet::new();
        for (_, route, _) in selected {
            let families = [Cidr::ALL_IPV4, Cidr::ALL_IPV6].into_iter();
            let families = families.filter(|family| self.pod_cidrs.iter().any(|pods| family.includes(*pods)));
            all.extend(families.filter_map(|family| match route.to.network() {
                Some(network) => family.includes(network).then_some(network),
                None => Some(family),
            }));
        }
        // In this order, a network precedes those inside it.
        let mut outermost = BTreeSet::new();
        for network in all {
            if outermost.last().is_none_or(|last: &Cidr| !last.includes(network)) {
                outermost.insert(network);
            }
        }
        outermost
    }

    /// Returns whether an address is in a pod CIDR.
    pub fn is_pod(&self, address: IpAddr) -> bool {
        self.pod_cidrs.iter().any(|cidr| cidr.contains(address))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weave_proto::routes::ExitNode;

    use super::*;

    const POD: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 32, 0, 5));
    const NAMESPACES: [&str; 3] = ["a", "b", "c"];

    fn peer(number: usize) -> PeerName {
        PeerName::from_bits([2, 0, 0, 0, 0, number as u8])
    }

    /// Returns routes that each have their own exit node.
    fn forwarding(wanted: &[(&str, Vec<&str>)], namespace: Option<&str>) -> Forwarding {
        let mut routes = RouteList::default();
        for (number, (to, from)) in wanted.iter().enumerate() {
            let via = vec![ExitNode { node: "exit".to_owned(), peer: Some(peer(number)) }];
            let from = from.iter().map(ToString::to_string).collect();
            let route = Route { to: to.parse().unwrap(), via, from, except: Vec::new() };
            routes = routes.with(route).unwrap_or(routes);
        }
        Forwarding {
            hops: routes.iter().map(|route| NextHop::Exit(route.via[0].peer.unwrap()).into()).collect(),
            pods: [(POD, namespace.map(|name| Selection::new(&routes, Some(name))))].into(),
            pod_cidrs: vec!["10.32.0.0/12".parse().unwrap()],
            routes,
        }
    }

    proptest! {
        #[test]
        fn pod_without_a_known_namespace_never_takes_another_way(
            wanted in prop::collection::vec((
                prop::sample::select(vec!["default", "192.0.0.0/8", "192.0.2.0/24", "192.0.2.1"]),
                prop::sample::subsequence(NAMESPACES.to_vec(), 0..3),
            ), 0..8),
            destination in prop::sample::select(vec!["192.0.2.1", "192.0.2.2", "192.1.1.1", "203.0.113.1"]),
        ) {
            let destination = destination.parse().unwrap();
            let unknown = forwarding(&wanted, None).lookup(POD, destination).map(|(_, hop)| hop);
            for namespace in NAMESPACES {
                let known = forwarding(&wanted, Some(namespace));
                let found = known.lookup(POD, destination);
                prop_assert_eq!(found.map(|(route, _)| route), known.routes.route_for(namespace, destination));
                prop_assert!(unknown == Some(NextHop::Refused) || unknown == found.map(|(_, hop)| hop));
                let is_marked = known.destinations(known.pods[&POD]).iter().any(|to| to.contains(destination));
                prop_assert_eq!(is_marked, found.is_some());
                prop_assert!(known.selections().contains(&known.pods[&POD].unwrap()));
            }
        }
    }

    #[test]
    fn only_exit_nodes_may_reply_and_never_as_pods() {
        let forwarding = forwarding(&[("default", Vec::new())], Some("a"));
        let server = "192.0.2.1".parse().unwrap();
        assert!(forwarding.accepts_reply(peer(0), server));
        assert!(!forwarding.accepts_reply(peer(1), server));
        assert!(!forwarding.accepts_reply(peer(0), POD));
    }
}
