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
    let is_in = |namespace: &str| {
        let has = |end: &End| *end == End::Many || end.namespace() == Some(namespace);
        has(&key.source) || has(&key.destination)
    };
    filter.namespace.as_deref().is_none_or(is_in)
        && filter.from.as_deref().is_none_or(|text| is_called(&key.source, text))
        && filter.to.as_deref().is_none_or(|text| is_called(&key.destination, text))
        && filter.port.is_none_or(|port| port == key.port || key.is_remainder())
        && (!filter.denied || key.denied_by.is_some())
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
        End::Outside { address, domain, .. } => covers(text, *address) || domain.as_deref() == Some(text),
        End::Unnamed { address } => covers(text, *address),
        End::Many => true,
    }
}

fn covers(text: &str, address: IpAddr) -> bool {
    text.parse() == Ok(address) || text.parse::<Cidr>().is_ok_and(|network| network.contains(address))
}
