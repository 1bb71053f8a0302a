//! Reads the names, endpoints and addresses of containers in Docker's answers. It has no I/O.

use std::net::IpAddr;

use serde_json::Value;
use weave_dns::{ClientNetworks, HOST_NAME_SUFFIX};

use crate::identity::api::{networks, texts};
use crate::identity::differences::{self, ContainerNetworks};
use crate::identity::rules::SHORT_ID_LEN;

pub(super) fn is_unhealthy(listed: &Value) -> bool {
    listed["Status"].as_str().is_some_and(|text| text.ends_with("(unhealthy)"))
}

/// Returns whether a container of Docker's list has this name and no other. Docker reports a rename before it
/// releases the old name, so the list can still have both.
pub(super) fn is_listed_only_as(listed: &Value, name: &str) -> bool {
    own_names(listed).eq([name])
}

/// Returns the names of a container in Docker's list.
pub fn own_names(listed: &Value) -> impl Iterator<Item = &str> {
    let names = texts(&listed["Names"]);
    // A name such as `/web/db` comes from `--link`, and is not the container's own.
    names.map(|name| name.trim_start_matches('/')).filter(|name| !name.contains('/'))
}

pub(super) fn client_networks(list: &[Value]) -> ClientNetworks {
    let mut clients = ClientNetworks::new();
    for listed in list {
        let networks = ContainerNetworks::from_docker(listed).of_weave;
        clients.extend(weave_addresses(listed).map(|address| (address, networks.clone())));
    }
    clients
}

/// Returns the IPv4 addresses of a container in the networks of weave.
pub(super) fn weave_addresses(container: &Value) -> impl Iterator<Item = IpAddr> {
    let own = endpoints(container).filter(|(_, endpoint)| differences::is_of_weave(endpoint));
    own.filter_map(|(_, endpoint)| parse_address(&endpoint["IPAddress"]))
}

/// Returns the IPv4 and the IPv6 address of an endpoint, if it has them.
pub(super) fn endpoint_addresses(endpoint: &Value) -> Vec<IpAddr> {
    let mut addresses = Vec::from_iter(parse_address(&endpoint["IPAddress"]));
    addresses.extend(parse_address(&endpoint["GlobalIPv6Address"]));
    addresses
}

fn parse_address(field: &Value) -> Option<IpAddr> {
    field.as_str()?.parse().ok()
}

/// Returns the ID and the description of each endpoint of a container.
pub(super) fn endpoints(container: &Value) -> impl Iterator<Item = (&str, &Value)> {
    networks(container).filter_map(|(_, endpoint)| Some((endpoint["EndpointID"].as_str()?, endpoint)))
}

/// Returns the container's name, the aliases of the endpoint, and the host name. The host name also follows
/// with its domain and a final dot, which counts only in the agent's domain.
pub(super) fn names(container: &Value, endpoint: &Value) -> Vec<String> {
    let id = container["Id"].as_str().unwrap_or_default();
    let name = container["Name"].as_str().unwrap_or_default();
    let host_name = container["Config"]["Hostname"].as_str().unwrap_or_default();
    let domain = container["Config"]["Domainname"].as_str().unwrap_or_default();

    let mut names = vec![name.trim_start_matches('/').to_owned()];
    for alias in texts(&endpoint["Aliases"]) {
        if is_chosen_name(alias, id) {
            names.push(alias.to_owned());
        }
    }

    let plain_host_name = host_name.trim_end_matches('.');
    if is_chosen_name(plain_host_name, id) {
        names.push(format!("{plain_host_name}{HOST_NAME_SUFFIX}"));
    }

    let full_name = format!("{host_name}.{domain}");
    names.push(format!("{}.", full_name.trim_end_matches('.')));
    names
}

/// Returns whether the user has chosen a name. The short ID is the default host name, and in some versions an
/// alias. DNS finds it without an entry.
fn is_chosen_name(name: &str, container_id: &str) -> bool {
    !name.is_empty() && container_id.get(..SHORT_ID_LEN) != Some(name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::is_listed_only_as;

    #[test]
    fn old_name_is_outdated_while_docker_lists_both() {
        assert!(is_listed_only_as(&json!({"Names": ["/old", "/web/db"]}), "old"));
        assert!(!is_listed_only_as(&json!({"Names": ["/old", "/new"]}), "old"));
        assert!(!is_listed_only_as(&json!({"Names": ["/new"]}), "old"));
    }
}
