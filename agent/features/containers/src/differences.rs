//! Warns where an application behaves differently than on the bridges of its runtime. It has no I/O.

use std::collections::BTreeSet;

use weave_proto::ports::DNS_ADDRESS;
use weave_proto::text::abridged_with;

use super::api::{ContainerDetails, ListedContainer, NetworkDriver, PodmanNetwork};

/// The most differences that a warning names.
const MAX_NAMED: usize = 3;

/// The networks of one container.
#[derive(Debug)]
pub(super) struct ContainerNetworks {
    /// The names of those with weave's driver.
    pub(super) of_weave: BTreeSet<String>,
    /// Why the container does not find all names.
    pub(super) dns_warning: Option<String>,
}

impl ContainerNetworks {
    /// Reads an entry of Docker's list.
    pub(super) fn from_docker(listed: &ListedContainer) -> Self {
        let networks = listed.network_settings.by_network();
        let of_weave =
            networks.filter(|(_, endpoint)| endpoint.is_of_weave()).map(|(name, _)| name.clone()).collect();
        Self { of_weave, dns_warning: None }
    }

    /// Reads podman's details of a container and of its networks.
    pub(super) fn from_podman(details: &ContainerDetails, networks: &[PodmanNetwork]) -> Self {
        let dns_warning = mixed_dns_warning(details, networks);
        let of_weave = networks
            .iter()
            .filter(|network| network.driver == NetworkDriver::Weave)
            .map(|network| network.name.clone())
            .collect();
        Self { of_weave, dns_warning }
    }
}

/// Returns a warning if a container of podman has both the agent's DNS server and that of a bridge.
fn mixed_dns_warning(details: &ContainerDetails, networks: &[PodmanNetwork]) -> Option<String> {
    if !networks.iter().any(PodmanNetwork::uses_weave_dns) {
        return None;
    }

    let bridge = networks.iter().find(|network| network.dns_enabled)?;
    Some(format!(
        "the container {} finds either the names of weave or those of the network {}, because podman gives it both DNS \
         servers in any order; create that network with `--driver weave`, or with `--disable-dns`",
        details.name.as_deref().unwrap_or_default(),
        bridge.name
    ))
}

/// Returns a warning if Docker's details of a container outside weave name only the agent's DNS server.
pub(super) fn unreachable_dns_warning(details: &ContainerDetails) -> Option<String> {
    let [server] = details.dns_servers() else { return None };
    let name = details.plain_name()?;
    if server.parse() != Ok(DNS_ADDRESS) {
        return None;
    }
    Some(format!(
        "the container {name} finds no outside names, because {DNS_ADDRESS} answers only in networks of weave; give its \
         network weave's drivers, or remove its `dns:`"
    ))
}

/// Returns the warning about all containers of one runtime, which ends with `other_warnings`.
pub(super) fn warning<'a>(
    containers: impl IntoIterator<Item = &'a ContainerNetworks>,
    other_warnings: Vec<String>,
) -> Option<String> {
    let mut warnings =
        Vec::from_iter(containers.into_iter().filter_map(|networks| networks.dns_warning.clone()));
    warnings.extend(other_warnings);
    if warnings.is_empty() { None } else { Some(abridged_with(". Also, ", &warnings, MAX_NAMED)) }
}
