//! Builds the netlink messages that change the settings of a device.

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{
    AfSpecInet, AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InetDevConf, LinkAttribute,
};
use rtnetlink::{LinkMessageBuilder, LinkUnspec};
use weave_proto::ipv6::IPV6_MIN_MTU;

/// Returns the request that changes an existing device.
pub(super) fn set_device(link: LinkMessageBuilder<LinkUnspec>) -> RouteNetlinkMessage {
    RouteNetlinkMessage::SetLink(link.build())
}

/// Returns the setting that disables automatic IPv6 addresses. `None` if the device cannot have IPv6.
pub(super) fn no_ipv6_addresses(mtu: u32) -> Option<LinkAttribute> {
    // The file exists if the kernel supports IPv6.
    let has_ipv6 = mtu >= IPV6_MIN_MTU && std::path::Path::new("/proc/net/if_inet6").exists();
    if !has_ipv6 {
        return None;
    }

    let none = vec![AfSpecInet6::AddrGenMode(In6AddrGenMode::None)];
    Some(LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(none)]))
}

/// Returns the setting `arp_notify`: the interface sends ARP when its MAC address changes. The agent learns
/// the new address from that message, also if the pod only waits for connections.
pub(super) fn arp_notify() -> LinkAttribute {
    let mut settings = InetDevConf::default();
    settings.arp_notify = 1;
    LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(settings)])])
}

/// Returns the setting `route_localnet`: packets from 127.0.0.1 may be routed to the interface.
pub(super) fn route_localnet() -> LinkAttribute {
    let mut settings = InetDevConf::default();
    settings.route_localnet = 1;
    LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(settings)])])
}
