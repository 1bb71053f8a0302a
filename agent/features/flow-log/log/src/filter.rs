//! Decides which flows a filter selects.
//!
//! A *remainder* is the sum of connections that did not fit into the log, so an end or the port is unknown.
//! Its unknown parts meet every condition, because the wanted connections may be among them.

use std::net::IpAddr;

use weave_proto::Cidr;
use weave_proto::peer::flows::FlowFilter;

use crate::end::{End, Workload};
use crate::flow::FlowKey;

/// Returns whether a flow meets all conditions of the filter, apart from its period.
pub(crate) fn selects(filter: &FlowFilter, key: &FlowKey) -> bool {
    if let Some(namespace) = &filter.namespace
        && !may_be_in(&key.source, namespace)
        && !may_be_in(&key.destination, namespace)
    {
        return false;
    }
    if let Some(text) = &filter.from
        && !may_be(&key.source, text)
    {
        return false;
    }
    if let Some(text) = &filter.to
        && !may_be(&key.destination, text)
    {
        return false;
    }
    if let Some(port) = filter.port
        && port != key.port
        && !key.is_plain_remainder()
    {
        return false;
    }
    !filter.denied || key.denied_by.is_some()
}

fn may_be_in(end: &End, namespace: &str) -> bool {
    *end == End::Many || end.namespace() == Some(namespace)
}

/// Returns whether an end of the flow is likely to be a pod or container whose namespace is unknown.
pub(crate) fn lacks_namespace(key: &FlowKey) -> bool {
    // An unnamed source has sent packets, so it existed. An unnamed destination does not count, because it is
    // usually an address that no pod had.
    matches!(*key.source, End::Container { workload: None, .. } | End::Unnamed { .. })
        || matches!(*key.destination, End::Container { workload: None, .. })
}

/// Returns whether `text` is an address or a network.
pub(crate) fn is_address(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok() || text.parse::<Cidr>().is_ok()
}

/// Like [`end_matches`], but a group of outside hosts may also have any address.
fn may_be(end: &End, text: &str) -> bool {
    end_matches(end, text) || (matches!(end, End::Hosts { .. }) && is_address(text))
}

/// Returns whether `text` is a name or the address of the end, or a network with its address. Any text
/// matches [`End::Many`], which may include the wanted end.
pub fn end_matches(end: &End, text: &str) -> bool {
    match end {
        End::Workload(workload) => names_workload(text, workload),
        End::Container { name, workload } => {
            // The name may be a list of DNS names, or have the form `NAMESPACE/NAME`.
            let is_part_of_name = name.split([',', '/']).any(|part| part == text);
            let is_workload = workload.as_ref().is_some_and(|workload| names_workload(text, workload));
            text == name || is_part_of_name || is_workload
        }
        End::Node { name, address } => {
            // The operator may copy `node NAME` from the output.
            let host_name = text.strip_prefix("node ").unwrap_or(text);
            host_name == name || address.is_some_and(|address| covers(text, address))
        }
        End::Outside { address, .. } => covers(text, *address) || end.domains().any(|name| name == text),
        // A group without domain names can be named only as the output shows it.
        End::Hosts { .. } => end.domains().any(|name| name == text) || text == end.to_string(),
        End::Unnamed { address } => covers(text, *address),
        End::Many => true,
    }
}

/// Returns whether `text` is the workload's `NAME` or `NAMESPACE/NAME`.
fn names_workload(text: &str, workload: &Workload) -> bool {
    let Workload { namespace, name, .. } = workload;
    text == name || text.split_once('/') == Some((namespace, name))
}

/// Returns whether `text` is the address, or a network that contains it.
fn covers(text: &str, address: IpAddr) -> bool {
    text.parse() == Ok(address) || text.parse::<Cidr>().is_ok_and(|network| network.contains(address))
}
