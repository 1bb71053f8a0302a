//! Keeps what Docker has last reported about its containers, for the warnings of [`differences`] and
//! of [`missing_dns`](super::missing_dns).

use std::collections::BTreeMap;
use std::path::Path;

use weave_proto::containers::ContainerTable;

use super::DockerWatch;
use super::engine::{describe, inspect};
use super::missing_dns::{DefaultServers, MissingDns};
use crate::api::{ContainerDetails, ListedContainer};
use crate::compose;
use crate::differences::{self, ContainerNetworks};
use crate::images::Reported;
use crate::local_answers::{self, ResolverClient, ResolverOptions};
use crate::registry::{Identities, UnattachedContainer};
use weave_container_records::rules::named_namespace;

#[derive(Default)]
pub(super) struct ObservedContainers {
    networks: Vec<ContainerNetworks>,
    clients: Vec<ResolverClient>,
    /// The DNS warnings of containers outside weave, by ID. `None` if a container was checked and needs no
    /// warning. The result does not change, and each check needs a request.
    dns_warnings: BTreeMap<String, Option<String>>,
    /// The options of containers in weave, by ID. Each needs a request, too.
    options: BTreeMap<String, (ResolverOptions, Option<DefaultServers>)>,
    /// The endpoints of those that have no option `--dns`, by ID.
    without_dns: BTreeMap<String, DefaultServers>,
}

impl ObservedContainers {
    /// Notes the networks of the listed containers, and asks once for the details of those that need them.
    pub(super) async fn update<A, P>(
        &mut self,
        engine: &Path,
        list: &[ListedContainer],
        watch: &DockerWatch<A, P>,
    ) {
        let DockerWatch { identities, images, has_dns, .. } = watch;
        let mut earlier = std::mem::take(self);
        let mut unattached = BTreeMap::new();
        for listed in list {
            let Some(id) = listed.id.as_deref() else { continue };
            let mut networks = ContainerNetworks::from_docker(listed);

            // `weave attach` adds an interface that Docker does not know.
            let is_in_weave = !networks.of_weave.is_empty() || is_attached(identities, id);
            if !is_in_weave && is_service_with_address(listed) {
                networks.dns_warning = match earlier.dns_warnings.remove(id) {
                    Some(warning) => warning,
                    None => differences::unreachable_dns_warning(&details_or_empty(engine, id).await),
                };
                self.dns_warnings.insert(id.to_owned(), networks.dns_warning.clone());
                if let Some(namespace) = named_namespace(&listed.labels) {
                    let name =
                        listed.names.first().map_or(id, |name| name.trim_start_matches('/')).to_owned();
                    unattached.insert(id.to_owned(), UnattachedContainer { namespace, name });
                }
            }

            if let Some(address) = listed.network_settings.weave_addresses().next() {
                let (options, servers) = if let Some(known) = earlier.options.remove(id) {
                    known
                } else {
                    let details = details_or_empty(engine, id).await;
                    // A container may have been described before this node has remembered its image.
                    if let Err(error) = describe(engine, images, Reported::from(&details)).await {
                        tracing::debug!(error = format!("{error:#}"), "cannot remember an image");
                    }
                    (ResolverOptions::new(&details), DefaultServers::read(&details))
                };
                self.options.insert(id.to_owned(), (options.clone(), servers));
                if let Some(servers) = servers {
                    let endpoint_ids = listed.network_settings.endpoint_ids();
                    self.without_dns.extend(endpoint_ids.map(|id| (id.to_owned(), servers)));
                }
                if *has_dns {
                    self.clients.push(ResolverClient {
                        address,
                        networks: networks.of_weave.clone(),
                        options,
                    });
                }
            }
            self.networks.push(networks);
        }
        identities.unattached.send_replace(unattached);
    }

    /// Returns whether a container outside weave has a warning. It ends if that container is attached.
    pub(super) fn has_dns_warning(&self) -> bool {
        self.dns_warnings.values().any(Option::is_some)
    }

    /// Returns whether a container in weave has no option `--dns`.
    pub(super) fn has_container_without_dns(&self) -> bool {
        !self.without_dns.is_empty()
    }

    /// Returns a warning if such a container needs the option. `offers_dns` is true if it could use the agent's
    /// server.
    pub(super) fn missing_dns_warning(&self, identities: &Identities, offers_dns: bool) -> Option<String> {
        let mut found = Vec::new();
        for container in identities.local.borrow().values() {
            if let Some(id) = container.attached.docker_endpoint_id()
                && let Some(&servers) = self.without_dns.get(id)
                && let Ok(identity) = &container.identity
            {
                found.push((container.attached.port.address, identity.clone(), servers));
            }
        }
        let containers =
            found.iter().map(|(address, identity, servers)| (*address, identity, *servers)).collect();
        let confined = &identities.confined.borrow().clone();
        MissingDns { containers, confined, offers_dns }.warning(&identities.table.borrow())
    }

    /// Returns a warning for each container of another node that Docker's resolver hides.
    pub(super) fn hidden_containers(&self, table: &ContainerTable) -> Vec<String> {
        local_answers::warnings(&self.clients, table)
    }

    /// Returns the warning about all differences, including the `hidden` containers.
    pub(super) fn warning(&self, hidden: Vec<String>) -> Option<String> {
        differences::warning(&self.networks, hidden)
    }
}

fn is_attached(identities: &Identities, container_id: &str) -> bool {
    identities.local.borrow().keys().any(|key| key.container == container_id)
}

/// Returns whether Compose has started the container, and it has an address in some network.
fn is_service_with_address(listed: &ListedContainer) -> bool {
    // Docker reports the prefix length 0 for an endpoint without an address.
    let has_address =
        listed.network_settings.by_id().any(|(_, endpoint)| endpoint.ipv4_prefix_len != Some(0));
    has_address && compose::service(listed).is_some()
}

/// Returns empty details, which lead to no warning, if the container is gone or Docker fails. A container
/// that hangs is not asked for again, because the names of new ones would wait each time.
async fn details_or_empty(engine: &Path, id: &str) -> ContainerDetails {
    match inspect(engine, id).await {
        Ok(Some(details)) => details,
        Ok(None) => ContainerDetails::default(),
        Err(error) => {
            tracing::debug!(
                container = id,
                error = format!("{error:#}"),
                "cannot inspect a container of Docker"
            );
            ContainerDetails::default()
        }
    }
}
