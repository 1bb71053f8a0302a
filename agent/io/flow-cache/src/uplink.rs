//! Finds the *uplink* for a pod of another node: the device by which the VXLAN packets for that pod leave.
//!
//! A failed lookup gives `None`, whatever its cause. The flow then takes no shortcut, and the status reports an unknown uplink.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd as _;

use anyhow::{Context as _, Result, bail, ensure};
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkLayerType};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage,
};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use weave_kernel::Netlink;

use crate::devices::Device;

/// Returns the gateway of the route to a pod. Each peer has its own.
pub(crate) fn gateway_to(route: &Netlink, pod: IpAddr) -> Option<Ipv4Addr> {
    // A pod's IPv6 address ends with its IPv4 address.
    let pod = match pod {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => Ipv4Addr::from_bits(address.to_bits() as u32),
    };
    let mut request = RouteMessage::default();
    request.header.address_family = AddressFamily::Inet;
    request.header.destination_prefix_length = 32;
    request.attributes.push(RouteAttribute::Destination(RouteAddress::Inet(pod)));
    let Ok(RouteNetlinkMessage::NewRoute(found)) = route.find(RouteNetlinkMessage::GetRoute(request)) else {
        return None;
    };
    found.attributes.into_iter().find_map(|attribute| {
        let RouteAttribute::Gateway(RouteAddress::Inet(gateway)) = attribute else { return None };
        Some(gateway)
    })
}

/// Returns the index of the uplink for a gateway. Follows its neighbour entry, the FDB entry, and the route to the peer.
pub(crate) fn index_for(route: &Netlink, vxlan: &Device, gateway: Ipv4Addr) -> Option<u32> {
    let mac = mac_of(route, vxlan, gateway)?;
    let peer = tunnel_endpoint_of(route, vxlan, mac)?;
    route.output_index(None, peer.into()).ok().flatten()
}

/// Returns the MAC address in the neighbour entry of a gateway.
fn mac_of(route: &Netlink, vxlan: &Device, gateway: Ipv4Addr) -> Option<Vec<u8>> {
    let mut request = NeighbourMessage::default();
    request.header.family = AddressFamily::Inet;
    request.header.ifindex = vxlan.index;
    request.attributes.push(NeighbourAttribute::Destination(NeighbourAddress::Inet(gateway)));

    for attribute in find_neighbour(route, request)?.attributes {
        if let NeighbourAttribute::LinkLayerAddress(mac) = attribute {
            return Some(mac);
        }
    }
    None
}

/// Returns the peer's address in the FDB entry of a MAC address.
fn tunnel_endpoint_of(route: &Netlink, vxlan: &Device, mac: Vec<u8>) -> Option<Ipv4Addr> {
    let mut request = NeighbourMessage::default();
    request.header.family = AddressFamily::Bridge;
    request.header.flags = NeighbourFlags::Own;
    request.header.ifindex = vxlan.index;
    request.attributes.push(NeighbourAttribute::LinkLayerAddress(mac));

    for attribute in find_neighbour(route, request)?.attributes {
        if let NeighbourAttribute::Destination(NeighbourAddress::Other(octets)) = attribute {
            return <[u8; 4]>::try_from(octets).ok().map(Ipv4Addr::from);
        }
    }
    None
}

fn find_neighbour(route: &Netlink, request: NeighbourMessage) -> Option<NeighbourMessage> {
    match route.find(RouteNetlinkMessage::GetNeighbour(request)) {
        Ok(RouteNetlinkMessage::NewNeighbour(found)) => Some(found),
        _ => None,
    }
}

/// Returns the uplink with this index, or an error unless it is an Ethernet card or a veth that stands alone.
pub(crate) fn plain_ethernet(route: &Netlink, index: u32) -> Result<Device> {
    const GONE: &str = "an uplink has disappeared";
    let name = rustix::net::netdevice::index_to_name(route.as_fd(), index).context(GONE)?;
    let device = route.device(&name)?.context(GONE)?;
    ensure!(device.header.link_layer_type == LinkLayerType::Ether, "the uplink {name} has no Ethernet");
    for attribute in &device.attributes {
        ensure!(
            !matches!(attribute, LinkAttribute::Controller(_)),
            "the uplink {name} belongs to another device"
        );
        let LinkAttribute::LinkInfo(infos) = attribute else { continue };
        for info in infos {
            if let LinkInfo::Kind(kind) = info
                && *kind != InfoKind::Veth
            {
                bail!("the uplink {name} is a device of type {kind}");
            }
        }
    }
    Ok(Device { index, name, is_port: false })
}

#[cfg(test)]
mod tests {
    use weave_lab::TempNetns;

    use super::*;

    #[test]
    #[ignore = "needs root: make test"]
    fn only_an_ethernet_device_that_stands_alone_is_plain() {
        let node = TempNetns::new();
        node.run("ip link add lan type bridge");
        node.run("ip link add port master lan type veth peer name card");
        node.run("ip link add link card name stacked type macvlan");
        node.run("ip tuntap add vpn mode tun");
        node.inside(|| {
            let route = Netlink::open_route().unwrap();
            let check = |name: &str| plain_ethernet(&route, Device::named(name).unwrap().index);
            assert_eq!(check("card").unwrap().name, "card");
            for (name, reason) in [
                ("lan", "is a device of type bridge"),
                ("port", "belongs to another device"),
                ("stacked", "is a device of type macvlan"),
                ("vpn", "has no Ethernet"),
            ] {
                assert_eq!(check(name).unwrap_err().to_string(), format!("the uplink {name} {reason}"));
            }
        });
    }
}
