//! Decides which flows a filter selects.
//!
//! The unknown parts of a remainder meet every condition, because the wanted connections may be among them.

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

/// Returns whether an end of the flow is a pod or container whose namespace is unknown.
pub(crate) fn lacks_namespace(key: &FlowKey) -> bool {
    // An unnamed destination is usually an address that no pod had.
    matches!(*key.source, End::Container { workload: None, .. } | End::Unnamed { .. })
        || matches!(*key.destination, End::Container { workload: None, .. })
}

/// Returns whether `text` is an address or a network.
pub(crate) fn is_address(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok() || text.parse::<Cidr>().is_ok()
}

fn may_be(end: &End, text: &str) -> bool {
    is_called(end, text) || (matches!(end, End::Hosts { .. }) && is_address(text))
}

/// Returns whether `text` is a name or the address of the end, or a network with its address.
pub fn is_called(end: &End, text: &str) -> bool {
    let names_workload = end.workload().is_some_and(|Workload { namespace, name, .. }| {
        text == name || text.split_once('/') == Some((namespace, name))
    });
    match end {
        End::Workload(_) => names_workload,
        End::Container { name, .. } => {
            names_workload || text == name || name.split([',', '/']).any(|part| part == text)
        }
        End::Node { name, address } => {
            text.trim_start_matches("node ") == name || address.is_some_and(|address| covers(text, address))
        }
        End::Outside { address, .. } => covers(text, *address) || end.domains().any(|name| name == text),
        End::Hosts { .. } => end.domains().any(|name| name == text) || text == end.to_string(),
        End::Unnamed { address } => covers(text, *address),
        End::Many => true,
    }
}

fn covers(text: &str, address: IpAddr) -> bool {
    text.parse() == Ok(address) || text.parse::<Cidr>().is_ok_and(|network| network.contains(address))
}
