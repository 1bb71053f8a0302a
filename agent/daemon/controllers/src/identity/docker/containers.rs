//! Derives what DNS needs from Docker's descriptions of containers. It has no I/O.

use weave_dns::{ClientNetworks, HOST_NAME_SUFFIX};

use crate::identity::api::{ContainerConfig, ContainerDetails, Endpoint, ListedContainer};
use crate::identity::differences::ContainerNetworks;
use crate::identity::rules::SHORT_ID_LEN;

/// Returns the networks of weave in which each listed container is, by its addresses.
pub(super) fn client_networks(list: &[ListedContainer]) -> ClientNetworks {
    let mut clients = ClientNetworks::new();
    for listed in list {
        let networks = ContainerNetworks::from_docker(listed).of_weave;
        clients.extend(listed.network_settings.weave_addresses().map(|address| (address, networks.clone())));
    }
    clients
}

/// Returns the candidates for an endpoint's DNS names, in this order:
///
/// 1. The container's name. It keeps the first place even if it is empty.
/// 2. The aliases that the user has chosen.
/// 3. The host name if the user has chosen it, marked with [`HOST_NAME_SUFFIX`].
/// 4. The fully qualified host name, with a final dot. DNS serves it only if it is in the agent's domain.
pub(super) fn names(container: &ContainerDetails, endpoint: &Endpoint) -> Vec<String> {
    let id = &container.id;
    let ContainerConfig { hostname: host_name, domainname: domain, .. } = &container.config;

    let mut names = vec![container.plain_name().unwrap_or_default().to_owned()];
    for alias in &endpoint.aliases {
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
