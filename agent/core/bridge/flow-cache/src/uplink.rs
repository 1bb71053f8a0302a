//! Finds the *uplink* for a peer: the device by which the VXLAN packets for that peer leave.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;

use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkLayerType};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::io::Errno;
use weave_kernel::{KernelError, Netlink, errno};
use weave_proto::PeerName;

use crate::devices::{Device, output_index};
use crate::error::{Error, Result};

/// Why an uplink does not count as plain Ethernet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UplinkError {
    #[error("an uplink has disappeared")]
    Gone,
    #[error("cannot look up the name of an uplink")]
    FindName(#[source] Errno),
    #[error("the uplink {name} has no Ethernet")]
    NoEthernet { name: String },
    #[error("the uplink {name} belongs to another device")]
    HasController { name: String },
    #[error("the uplink {name} is a device of type {kind}")]
    Virtual { name: String, kind: InfoKind },
    #[error(transparent)]
    Kernel(#[from] KernelError),
}

/// Returns the index of a peer's uplink. Follows its FDB entry, and the route to the address in that entry.
/// `None` if either is missing.
pub(crate) fn index_for(netlink: &Netlink, vxlan: &Device, peer: PeerName) -> Result<Option<u32>> {
    let Some(endpoint) = tunnel_endpoint_of(netlink, vxlan, peer)? else { return Ok(None) };
    output_index(netlink, endpoint.into())
}

/// Returns the address in a peer's FDB entry. `None` if it has no entry with an IPv4 address.
fn tunnel_endpoint_of(netlink: &Netlink, vxlan: &Device, peer: PeerName) -> Result<Option<Ipv4Addr>> {
    let mut request = NeighbourMessage::default();
    request.header.family = AddressFamily::Bridge;
    request.header.flags = NeighbourFlags::Own;
    request.header.ifindex = vxlan.index;
    request.attributes.push(NeighbourAttribute::LinkLayerAddress(peer.mac().to_vec()));

    let found = match netlink.find(RouteNetlinkMessage::GetNeighbour(request)) {
        Ok(RouteNetlinkMessage::NewNeighbour(found)) => found,
        Ok(_) => return Err(Error::FindFdbEntry(io::ErrorKind::InvalidData.into())),
        Err(error) if matches!(errno(&error), Some(Errno::NOENT | Errno::NODEV)) => return Ok(None),
        Err(error) => return Err(Error::FindFdbEntry(error)),
    };
    for attribute in found.attributes {
        if let NeighbourAttribute::Destination(NeighbourAddress::Other(octets)) = attribute
            && let [a, b, c, d] = octets[..]
        {
            return Ok(Some(Ipv4Addr::new(a, b, c, d)));
        }
    }
    Ok(None)
}

/// Returns the uplink with this index, or an error unless it is an Ethernet card or a veth that stands alone.
pub(crate) fn plain_ethernet(netlink: &Netlink, index: u32) -> Result<Device, UplinkError> {
    let name = match rustix::net::netdevice::index_to_name(netlink.as_fd(), index) {
        Ok(name) => name,
        Err(Errno::NODEV) => return Err(UplinkError::Gone),
        Err(error) => return Err(UplinkError::FindName(error)),
    };
    let device = netlink.device(&name)?.ok_or(UplinkError::Gone)?;
    if device.header.link_layer_type != LinkLayerType::Ether {
        return Err(UplinkError::NoEthernet { name });
    }
    for attribute in &device.attributes {
        if matches!(attribute, LinkAttribute::Controller(_)) {
            return Err(UplinkError::HasController { name });
        }
        let LinkAttribute::LinkInfo(infos) = attribute else { continue };
        for info in infos {
            if let LinkInfo::Kind(kind) = info
                && *kind != InfoKind::Veth
            {
                return Err(UplinkError::Virtual { name, kind: kind.clone() });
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
            let netlink = Netlink::open_route().unwrap();
            let check = |name: &str| plain_ethernet(&netlink, Device::named(name).unwrap().unwrap().index);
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
