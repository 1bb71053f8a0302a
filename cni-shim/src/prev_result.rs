//! Converts an earlier result of ADD, usually the runtime's `prevResult`, to the types of requests.

use weave_proto::addr::family_bits;
use weave_proto::local::cni::{
    Address, CniError, Device, ErrorCode, ExpectedAttachment, Route, mac_from_text,
};
use weave_proto::names::{SECOND, USUAL};

use crate::conf::{cidr, split_prefix};
use crate::env::Environment;
use crate::result::{CniResult, Interface, Ip, ResultRoute};

/// Returns the name of the veth pair's end on the node, if the result lists it.
pub(crate) fn host_interface(result: CniResult) -> Option<String> {
    result.interfaces.into_iter().find(is_host_end).map(|interface| interface.name)
}

/// Returns whether an interface is on the node, and is named like weave's veth pairs. The shim does not know
/// which set of names the agent uses.
fn is_host_end(interface: &Interface) -> bool {
    interface.sandbox.is_empty()
        && [USUAL, SECOND].iter().any(|names| interface.name.starts_with(names.host_interface_prefix))
}

/// Returns the part of the runtime's result that describes this attachment. Other plugins of the chain may
/// have added interfaces and addresses.
pub(crate) fn expected_attachment(
    result: &CniResult,
    environment: &Environment,
) -> Result<ExpectedAttachment, CniError> {
    let pod_end = result
        .interfaces
        .iter()
        .position(|interface| !interface.sandbox.is_empty() && interface.name == environment.key.interface);
    // The index of the interface is optional in CNI. An address without one counts as the pod's.
    let addresses = result.ips.iter().filter(|ip| ip.interface.is_none() || ip.interface == pod_end);
    let host_ends = result.interfaces.iter().filter(|interface| is_host_end(interface));
    Ok(ExpectedAttachment {
        host: host_ends.map(parse_device).collect::<Result<_, CniError>>()?,
        pod: pod_end.map(|position| parse_device(&result.interfaces[position])).transpose()?,
        addresses: addresses.map(parse_address).collect::<Result<_, CniError>>()?,
        routes: parse_routes("prevResult.routes", &result.routes)?,
    })
}

/// Parses the routes of a result. `field` names them in the error.
pub(crate) fn parse_routes(field: &str, routes: &[ResultRoute]) -> Result<Vec<Route>, CniError> {
    routes.iter().map(|route| Ok(Route { dst: cidr(field, &route.dst)?, gw: route.gw })).collect()
}

fn parse_device(interface: &Interface) -> Result<Device, CniError> {
    let Interface { name, mac: text, mtu, .. } = interface;
    let mac =
        mac_from_text(text).ok_or_else(|| invalid_result(&format!("MAC address {text:?} of {name}")))?;
    Ok(Device { name: name.clone(), mac, mtu: *mtu })
}

/// Parses an address of a prevResult.
pub(crate) fn parse_address(ip: &Ip) -> Result<Address, CniError> {
    match split_prefix(&ip.address) {
        Some((address, prefix)) if prefix <= family_bits(address) => {
            Ok(Address { address, prefix, gateway: ip.gateway })
        }
        Some(_) | None => Err(invalid_result(&format!("address {:?}", ip.address))),
    }
}

fn invalid_result(what: &str) -> CniError {
    CniError::new(ErrorCode::Decode, format!("cannot read the prevResult: {what}"))
}
