//! Decides from an exit node's own routing table to which destinations it can forward.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

use weave_proto::Cidr;
use weave_proto::routes::Destination;

/// A shorter prefix counts as a default route, such as the 0.0.0.0/1 of a VPN.
const MIN_NETWORK_PREFIX: u8 = 8;

/// The ranges of private networks, including that behind a carrier's NAT (RFC 6598), which clouds and VPNs also use.
static PRIVATE: LazyLock<Vec<Cidr>> = LazyLock::new(|| {
    let v4 = |first, second| IpAddr::V4(Ipv4Addr::new(first, second, 0, 0));
    let unique_local = IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0));
    let ranges =
        [(v4(10, 0), 8), (v4(100, 64), 10), (v4(172, 16), 12), (v4(192, 168), 16), (unique_local, 7)];
    ranges.into_iter().filter_map(|(first, prefix)| Cidr::containing(first, prefix)).collect()
});

/// An entry of the node's main routing table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostRoute {
    /// The addresses that it leads to.
    pub destination: Cidr,
    /// Of two routes with the same destination, the one with the lower metric applies.
    pub metric: u32,
    /// Whether it leads to a device that has a carrier.
    pub is_usable: bool,
    /// Whether it leads to a router.
    pub has_gateway: bool,
}

impl HostRoute {
    const fn is_default(&self) -> bool {
        self.destination.prefix() < MIN_NETWORK_PREFIX
    }
}

/// Returns whether a node with this `table` can forward to a destination.
///
/// A network may lie behind the default gateway. But if the node has lost its route to a LAN, the default route would
/// only hide that. So `had_route` collects the destinations that had a route of their own, and these need one. In
/// the same way, IPv6 alone serves a default route only on a node that never had IPv4.
pub fn can_forward(table: &[HostRoute], to: Destination, had_route: &mut BTreeSet<Destination>) -> bool {
    let best = |applies: &dyn Fn(&HostRoute) -> bool| {
        let candidates = table.iter().filter(|route| applies(route));
        candidates
            .min_by_key(|route| (Reverse(route.destination.prefix()), route.metric))
            .map(|route| route.is_usable)
    };
    let default =
        |is_ipv4| best(&|route| route.is_default() && route.destination.first().is_ipv4() == is_ipv4);

    let (own, has_fallback) = match to {
        Destination::Default => (default(true), default(false) == Some(true)),
        Destination::Network(network) => {
            let overlaps = |route: &HostRoute| !route.is_default() && route.destination.overlaps(network);
            let covering = best(&|route| overlaps(route) && route.destination.prefix() <= network.prefix());
            let has_part = table.iter().any(|route| overlaps(route) && route.is_usable);
            (covering, has_part || default(network.first().is_ipv4()) == Some(true))
        }
    };
    if own.is_some() {
        had_route.insert(to);
    }
    own.unwrap_or_else(|| has_fallback && !had_route.contains(&to))
}

/// Returns the networks that a default route does not cover: those to which the node is connected, and all private
/// ones. Any routing table or the default gateway may lead to a private one.
pub fn own_networks(table: &[HostRoute]) -> BTreeSet<Cidr> {
    let connected = table.iter().filter(|route| !route.is_default() && !route.has_gateway);
    let all: BTreeSet<_> = connected.map(|route| route.destination).chain(PRIVATE.iter().copied()).collect();
    // In this order, a network precedes those inside it.
    let mut outermost = BTreeSet::new();
    for network in all {
        if outermost.last().is_none_or(|last: &Cidr| !last.overlaps(network)) {
            outermost.insert(network);
        }
    }
    outermost
}

/// Returns whether an address is of a range for private networks.
pub fn is_private(address: IpAddr) -> bool {
    PRIVATE.iter().any(|range| range.contains(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses routes such as `10.0.0.0/8 via down`.
    fn table(routes: &[&str]) -> Vec<HostRoute> {
        let parse = |text: &&str| HostRoute {
            destination: text.split(' ').next().unwrap().parse().unwrap(),
            metric: 0,
            is_usable: !text.contains("down"),
            has_gateway: text.contains("via"),
        };
        routes.iter().map(parse).collect()
    }

    fn verdicts(to: &str, tables: &[&[&str]]) -> Vec<bool> {
        let mut had_route = BTreeSet::new();
        tables.iter().map(|routes| can_forward(&table(routes), to.parse().unwrap(), &mut had_route)).collect()
    }

    #[test]
    fn default_route_does_not_replace_a_lost_lan() {
        let (default, lan) = ("0.0.0.0/0 via", "192.168.7.0/24");
        let tables: [&[&str]; 6] =
            [&[], &[default], &[default, lan], &[default, "192.168.7.0/24 down"], &[default], &[lan]];
        assert_eq!(verdicts(lan, &tables), [false, true, true, false, false, true]);
    }

    #[test]
    fn route_may_be_wider_than_the_lan() {
        assert_eq!(
            verdicts("192.168.0.0/16", &[&["192.168.7.0/24"], &["192.168.7.0/24 down"]]),
            [true, false]
        );
    }

    #[test]
    fn ipv6_does_not_replace_a_lost_ipv4_uplink() {
        let tables: [&[&str]; 4] =
            [&["::/0 via"], &["0.0.0.0/0 via"], &["0.0.0.0/0 via down"], &["::/0 via"]];
        assert_eq!(verdicts("default", &tables), [true, true, false, false]);
    }

    #[test]
    fn own_networks_are_connected_or_private() {
        let routes = ["0.0.0.0/1", "198.51.100.0/24", "203.0.113.0/24 via", "10.1.0.0/24"];
        let own: Vec<_> = own_networks(&table(&routes)).iter().map(ToString::to_string).collect();
        assert_eq!(
            own,
            ["10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16", "198.51.100.0/24", "fc00::/7"]
        );
    }
}
