//! Classifies the addresses of a flow's ends.

use std::net::IpAddr;

use weave_flow_log::End;
use weave_proto::Cidr;

/// The networks of RFC 1918, RFC 6598 and RFC 4193.
const PRIVATE_NETWORKS: [&str; 5] =
    ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"];

/// Returns the private network that has this address, if any.
pub(crate) fn private_network(address: IpAddr) -> Option<Cidr> {
    PRIVATE_NETWORKS
        .iter()
        .filter_map(|text| text.parse::<Cidr>().ok())
        .find(|network| network.contains(address))
}

/// Returns the address of a node, or of an outside host without a name.
pub(crate) const fn bare_address(end: &End) -> Option<IpAddr> {
    if let End::Node { address: Some(address), .. } | End::Outside { address, domain: None, .. } = end {
        Some(*address)
    } else {
        None
    }
}

pub(crate) const fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if address.is_link_local())
}
