//! Finds the *uplink* for a peer: the device by which the VXLAN packets for that peer leave.
//!
//! A failed lookup gives `None`, whatever its cause. The peer then has no shortcut, and the status reports an unknown uplink.

use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;

use anyhow::{Context as _, Result, bail, ensure};
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkLayerType};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use weave_kernel::Netlink;
use weave_proto::PeerName;

use crate::devices::Device;

/// Returns the index of a peer's uplink. Follows its FDB entry, and the route to the address in that entry.
pub(crate) fn index_for(route: &Netlink, vxlan: &Device, peer: PeerName) -> Option<u32> {
    let endpoint = tunnel_endpoint_of(route, vxlan, peer)?;
    route.output_index(None, endpoint.into()).ok().flatten()
}

/// Returns the address in a peer's FDB entry.
fn tunnel_endpoint_of(route: &Netlink, vxlan: &Device, peer: PeerName) -> Option<Ipv4Addr> {
    let mut request = NeighbourMessage::default();
    request.header.family = AddressFamily::Bridge;
    request.header.flags = NeighbourFlags::Own;
    request.header.ifindex = vxlan.index;
    request.attributes.push(NeighbourAttribute::LinkLayerAddress(peer.mac().to_vec()));

    let Ok(RouteNetlinkMessage::NewNeighbour(found)) = route.find(RouteNetlinkMessage::GetNeighbour(request))
    else {
        return None;
    };
    for attribute in found.attributes {
        if let NeighbourAttribute::Destination(NeighbourAddress::Other(octets)) = attribute {
            return <[u8; 4]>::try_from(octets).ok().map(Ipv4Addr::from);
        }
    }
    None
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
