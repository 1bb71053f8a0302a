//! Converts the fields that both kinds of policies have: label selectors, networks and ranges of ports.

use std::net::{IpAddr, Ipv4Addr};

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

    let address = match ipv4_with_leading_zeros(address) {
        Some(ipv4) => IpAddr::V4(ipv4),
        None => address.parse().ok()?,
    };
    let network: IpNetwork = format!("{address}/{prefix}").parse().ok()?;

    if let IpAddr::V6(ipv6) = address
        && let Some(ipv4) = ipv6.to_ipv4_mapped()
        && let Some(prefix) = network.prefix().checked_sub(MAPPED_PREFIX_LEN)
    {
        return IpNetwork::new(ipv4.into(), prefix).ok();
    }
    Some(network)
}

/// Parses four decimal numbers. The standard library refuses leading zeros, because they might mean octal.
fn ipv4_with_leading_zeros(text: &str) -> Option<Ipv4Addr> {
    let mut parts = text.split('.');
    let mut octets = [0_u8; 4];
    for octet in &mut octets {
        *octet = parts.next()?.parse().ok()?;
    }
    if parts.next().is_some() {
        return None;
    }
    Some(octets.into())
}

/// Validates the ports from `first` to `last`. Both must be between 1 and 65535, and in this order.
pub(crate) fn port_range(protocol: Protocol, first: i32, last: i32) -> Result<PortMatch, FieldError> {
    match (u16::try_from(first), u16::try_from(last)) {
        (Ok(first), Ok(last)) if 0 < first && first <= last => {
            Ok(PortMatch::Numbers { protocol, first, last })
        }
        _ if first == last => Err(FieldError::new(format!("port {first} is not between 1 and 65535"))),
        _ => Err(FieldError::new(format!("{first}-{last} is not a range of ports"))),
    }
}
