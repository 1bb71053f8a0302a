//! Reads the routes by which an exit node reaches other networks.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel adds messages and attributes")]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use netlink_packet_route::RouteNetlinkMessage::{GetRoute, GetRule, NewRoute};
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteNextHopFlags, RouteType};
use netlink_packet_route::rule::RuleMessage;
use rustix::io::Errno;
use rustix::net::netdevice::index_to_name;
use weave_exit_routes::uplink::{Hop, HostRoute, HostRouteKind, KnownNetworks, RouteOrigin};
use weave_kernel::names::{TUN, VXLAN, VXLAN6, is_own_device};
use weave_kernel::netlink::route::{invalid_route, ip_of, is_unroutable, output_index_of, route_query};
use weave_kernel::{KernelError, Netlink, errno, sys};
use weave_nftables::IpFamily;
use weave_proto::addr::family_bits;
use weave_proto::{Cidr, Names};

use crate::firewall::render::exits::Mark;
use crate::net::observe::RouteAttributes;
use crate::net::sysctl::{self, DISABLED, FORWARDING, SysctlKey, Sysctls};
use crate::net::{listings, own, raw, runtime_bridges};

/// With this mark, the agent's own routing rules let a packet pass.
const ADMITTED: u32 = Mark::DIRECT.bits();

/// Adds the destinations of other programs' routes in all tables, and of all routing rules, to `known`.
///
/// # Errors
/// Returns an error if the kernel does not list them.
pub fn list_networks(known: &mut KnownNetworks) -> Result<(), KernelError> {
    let rtnetlink = Netlink::open_route()?;
    let known = RefCell::new(known);
    for family in [IpFamily::V4, IpFamily::V6] {
        // A router can have a million routes, so none is decoded or kept.
        rtnetlink.list_with("routes", listings::list_routes(None, family), |_, payload| {
            known.borrow_mut().note(raw::route_destination(payload)?, raw::foreign_route_origin(payload)?);
            None::<()>
        })?;
        let mut request = RuleMessage::default();
        request.header.family = listings::address_family(family);
        // A rule has its destination where a route has it.
        let destinations = match rtnetlink
            .list_with("routing rules", GetRule(request), |_, rule| raw::route_destination(rule))
        {
            // The kernel lacks the family.
            Err(error) if error.errno() == Some(Errno::AFNOSUPPORT) => Vec::new(),
            listed => listed?,
        };
        for network in destinations {
            known.borrow_mut().note(network, RouteOrigin::Static);
        }
    }
    Ok(())
}

/// Returns the subnets to which the node is connected, apart from those of its containers and virtual machines.
///
/// # Errors
/// Returns an error if the kernel does not list the addresses.
pub fn connected_networks(names: &Names) -> Result<Vec<Cidr>, KernelError> {
    own::subnets_on(|device| !is_own_device(names, device) && !is_for_guests(device))
}

fn is_for_guests(device: &str) -> bool {
    runtime_bridges::is_default_name(device)
        || ["virbr", "lxcbr", "lxdbr", "incusbr"].iter().any(|prefix| device.starts_with(prefix))
}

/// Asks the kernel where it would forward the packets of other nodes' pods, like `ip route get … from … iif …`.
pub struct RouteLookup {
    rtnetlink: Netlink,
    names: &'static Names,
    /// The index of the device by which such packets arrive.
    input: u32,
    /// An address of a pod for each family. Without one, the lookup is that for the node's own packets.
    sources: Vec<IpAddr>,
}

impl RouteLookup {
    /// `is_encrypted` says by which kind of tunnel packets arrive.
    ///
    /// # Errors
    /// Returns an error if the socket cannot be opened, or the node has no bridge.
    pub fn open(
        names: &'static Names,
        sources: Vec<IpAddr>,
        is_encrypted: bool,
    ) -> Result<Self, KernelError> {
        let mut tunnels = is_encrypted.then_some(TUN).into_iter().chain([VXLAN, VXLAN6]);
        let input = tunnels
            .find_map(|name| sys::device_index(name).ok())
            .map_or_else(|| sys::device_index(names.bridge), Ok);
        let input = input.map_err(|error| KernelError::Observe { what: "the bridge", error })?;
        Ok(Self { rtnetlink: Netlink::open_route()?, names, input, sources })
    }

    /// Returns the route to an address. `None` if the kernel discards the packets, or sends them back into the overlay.
    ///
    /// # Errors
    /// Returns an error if the kernel does not answer.
    pub fn route_to(&self, to: IpAddr) -> Result<Option<HostRoute>, KernelError> {
        self.find_route(to)
            .map_err(|error| KernelError::Step { step: format!("look up the route to {to}"), error })
    }

    fn find_route(&self, to: IpAddr) -> io::Result<Option<HostRoute>> {
        let mut request = request_for(to)?;
        if let Some(&from) = self.sources.iter().find(|source| source.is_ipv4() == to.is_ipv4()) {
            request.header.source_prefix_length = family_bits(from);
            let origin = [
                RouteAttribute::Source(from.into()),
                RouteAttribute::Iif(self.input),
                RouteAttribute::Mark(ADMITTED),
            ];
            request.attributes.extend(origin);
        }
        request.header.flags = RouteFlags::FibMatch;
        let Some(message) = self.ask(request)? else { return Ok(None) };
        let RouteAttributes { destination, table, source, gateway, .. } =
            RouteAttributes::new(&message, &BTreeMap::new());
        let Some(network) = destination else { return Ok(None) };

        let mut next_hops = next_hops(&message, gateway);
        if to.is_ipv4() && message.header.kind == RouteType::Unicast {
            for hop in &mut next_hops {
                hop.is_working &= self.forwards_replies(hop.index)?;
            }
        }
        let is_working = next_hops.iter().any(|hop| hop.is_working);
        next_hops.retain(|hop| hop.is_working == is_working);
        let mut hops = Vec::new();
        for NextHop { index, gateway, .. } in next_hops {
            // A device without a name has just been deleted.
            let Ok(device) = index_to_name(&self.rtnetlink, index) else { continue };
            // For IPv4, masquerading takes the device's address in the subnet of the gateway.
            let target = gateway.filter(IpAddr::is_ipv4).unwrap_or(to);
            hops.push(Hop { device, gateway, source: self.source_for(target, index)? });
        }
        let kind = match message.header.kind {
            RouteType::Local => HostRouteKind::Local,
            RouteType::Unicast if hops.iter().all(|hop| is_own_device(self.names, &hop.device)) => {
                return Ok(None);
            }
            RouteType::Unicast if hops.iter().all(|hop| is_for_guests(&hop.device)) => HostRouteKind::Guests,
            RouteType::Unicast => HostRouteKind::Network,
            _ => return Ok(None),
        };
        Ok(Some(HostRoute { network, table, kind, hops, is_working, preferred_source: source }))
    }

    /// Returns whether the kernel forwards the IPv4 packets that arrive by a device. Each device has its own switch.
    fn forwards_replies(&self, index: u32) -> io::Result<bool> {
        let Ok(device) = index_to_name(&self.rtnetlink, index) else { return Ok(false) };
        let key = SysctlKey::for_device(IpFamily::V4, &device, FORWARDING);
        Ok(Sysctls::new(sysctl::ROOT.as_ref()).read(key.path())?.is_some_and(|value| value != DISABLED))
    }

    /// Returns the source address of the node's own packets that leave by a device.
    fn source_for(&self, to: IpAddr, device: u32) -> io::Result<Option<IpAddr>> {
        let mut request = request_for(to)?;
        request.attributes.push(RouteAttribute::Oif(device));
        Ok(self.ask(request)?.and_then(|route| RouteAttributes::new(&route, &BTreeMap::new()).source))
    }

    fn ask(&self, request: RouteMessage) -> io::Result<Option<RouteMessage>> {
        match self.rtnetlink.find(GetRoute(request)) {
            Ok(NewRoute(route)) => Ok(Some(route)),
            Ok(_) => Err(io::ErrorKind::InvalidData.into()),
            Err(error) if is_unroutable(&error) => Ok(None),
            // The check of the reverse path has failed, the device is gone, or the kernel lacks the family.
            Err(error) if matches!(errno(&error), Some(Errno::XDEV | Errno::NODEV | Errno::OPNOTSUPP)) => {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

fn request_for(to: IpAddr) -> io::Result<RouteMessage> {
    Ok(route_query().destination_prefix(to, family_bits(to)).map_err(invalid_route)?.build())
}

struct NextHop {
    index: u32,
    gateway: Option<IpAddr>,
    is_working: bool,
}

/// `gateway` is that of a route with a single next hop.
fn next_hops(route: &RouteMessage, gateway: Option<IpAddr>) -> Vec<NextHop> {
    let is_working = !route.header.flags.intersects(RouteFlags::Linkdown | RouteFlags::Dead);
    let mut all = Vec::from_iter(output_index_of(route).map(|index| NextHop { index, gateway, is_working }));
    for attribute in &route.attributes {
        let RouteAttribute::MultiPath(hops) = attribute else { continue };
        all.extend(hops.iter().map(|hop| NextHop {
            index: hop.interface_index,
            gateway: hop.attributes.iter().find_map(|attribute| match attribute {
                RouteAttribute::Gateway(address) => ip_of(address),
                _ => None,
            }),
            is_working: !hop.flags.intersects(RouteNextHopFlags::Linkdown | RouteNextHopFlags::Dead),
        }));
    }
    all
}
