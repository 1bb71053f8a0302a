//! Converts the fields that both kinds of policies have: label selectors, networks and ranges of ports.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::model::PortMatch;
use crate::ports::Protocol;
use crate::problem::{FieldError, InField};
use crate::selector::Selector;

/// The length of the prefix `::ffff:0:0/96`, which an IPv4-mapped address has (RFC 4291).
const MAPPED_PREFIX_LEN: u8 = 96;

/// Converts the selector in a field. Returns `None` if the field is missing.
pub(crate) fn parse_selector(
    selector: &Option<LabelSelector>,
    field: &str,
) -> Result<Option<Selector>, FieldError> {
    selector.as_ref().map(Selector::from_object).transpose().in_field(field)
}

/// Parses a range of addresses such as `10.0.0.0/8`.
pub(crate) fn parse_cidr(text: &str) -> Result<IpNetwork, FieldError> {
    let network = text.split_once('/').and_then(|(address, prefix)| kubernetes_network(address, prefix));
    network.ok_or_else(|| FieldError::new(format!("{text:?} is not a range of addresses such as 10.0.0.0/8")))
}

/// Parses a range as Kubernetes does: `010.032.0.0/12` and `::ffff:10.32.0.0/108` both mean `10.32.0.0/12`.
fn kubernetes_network(address: &str, prefix: &str) -> Option<IpNetwork> {
    // Rust's parser of numbers accepts a sign.
    if address.contains('+') || prefix.contains('+') {
        return None;
    }

    let octets: Option<Vec<u8>> = address.split('.').map(|octet| octet.parse().ok()).collect();
    let address = match octets.and_then(|octets| <[u8; 4]>::try_from(octets).ok()) {
        Some(octets) => IpAddr::from(octets),
        None => address.parse().ok()?,
    };
    let network: IpNetwork = format!("{address}/{prefix}").parse().ok()?;

    match (address.to_canonical(), network.prefix().checked_sub(MAPPED_PREFIX_LEN)) {
        (IpAddr::V4(mapped), Some(prefix)) => IpNetwork::new(mapped.into(), prefix).ok(),
        _ => Some(network),
    }
}

/// Returns a range of ports.
pub(crate) fn port_range(protocol: Protocol, first: i32, last: i32) -> Result<PortMatch, FieldError> {
    match (u16::try_from(first), u16::try_from(last)) {
        (Ok(first), Ok(last)) if 0 < first && first <= last => {
            Ok(PortMatch::Numbers { protocol, first, last })
        }
        _ if first == last => Err(FieldError::new(format!("port {first} is not between 1 and 65535"))),
        _ => Err(FieldError::new(format!("{first}-{last} is not a range of ports"))),
    }
}
