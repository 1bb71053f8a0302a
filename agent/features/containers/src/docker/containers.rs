//! Derives what DNS needs from Docker's descriptions of containers. It has no I/O.

use std::collections::BTreeSet;

use weave_cni_server::endpoints::ContainerNames;
use weave_container_records::HealthReport;
use weave_proto::containers::Health;

use crate::api::{ContainerConfig, ContainerDetails, Endpoint, ListedContainer};
use weave_container_records::rules::SHORT_ID_LEN;

/// Returns the health of the listed containers that have a health check, for each of their addresses in weave.
/// The `stopping` ones count as unhealthy.
pub(super) fn health_reports(list: &[ListedContainer], stopping: &BTreeSet<String>) -> Vec<HealthReport> {
    let mut reports = Vec::new();
    for listed in list {
        let Some(id) = &listed.id else { continue };
        let health = if stopping.contains(id) { Some(Health::Unhealthy) } else { listed.health() };
        let Some(health) = health else { continue };
        let addresses = listed.network_settings.weave_addresses();
        reports.extend(addresses.map(|address| HealthReport { container: id.clone(), address, health }));
    }
    reports
}

/// Returns the candidates for an endpoint's DNS names.
pub(super) fn names(container: &ContainerDetails, endpoint: &Endpoint) -> ContainerNames {
    let ContainerConfig { hostname, domainname, .. } = &container.config;
    let is_chosen = |name: &str| is_chosen_name(name, &container.id);
    let host_name = hostname.trim_end_matches('.');
    ContainerNames {
        name: container.plain_name().unwrap_or_default().to_owned(),
        aliases: endpoint.aliases.iter().filter(|alias| is_chosen(alias)).cloned().collect(),
        host_name: is_chosen(host_name).then(|| host_name.to_owned()),
        qualified_host_name: format!("{hostname}.{domainname}"),
    }
}

/// Returns whether the user has chosen a name. The short ID is the default host name, and in some versions an
/// alias. DNS finds it without an entry.
fn is_chosen_name(name: &str, container_id: &str) -> bool {
    !name.is_empty() && container_id.get(..SHORT_ID_LEN) != Some(name)
}
