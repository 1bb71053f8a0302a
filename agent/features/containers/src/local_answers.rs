//! Warns where Docker's own resolver hides containers of other nodes: replicas, and the targets of links. It
//! has no I/O.
//!
//! Compose passes an entry of `links` to Docker only if the target has a container on this node. The agent
//! cannot see the others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_proto::containers::ContainerTable;
use weave_proto::identity::{COMPOSE_SERVICE, Identity};

use super::api::{ContainerDetails, HostConfig};

/// The options of a container for Docker's resolver.
#[derive(Debug, Clone)]
pub(super) struct ResolverOptions {
    /// False if the container first tries short names with a search domain, which Docker passes on.
    asks_docker_first: bool,
    /// Each has the form `CONTAINER:ALIAS`.
    links: Vec<String>,
}

impl ResolverOptions {
    /// Reads Docker's details of a container. Empty ones lead to no warning.
    pub(super) fn new(details: &ContainerDetails) -> Self {
        let endpoints = details.network_settings.by_network().map(|(_, endpoint)| endpoint);
        let links = endpoints.filter(|endpoint| endpoint.is_of_weave()).flat_map(|endpoint| &endpoint.links);
        Self {
            asks_docker_first: details.host_config.as_ref().is_some_and(|config| !searches_first(config)),
            links: links.cloned().collect(),
        }
    }
}

/// Returns whether a container tries a short name with a search domain before it tries the name alone.
fn searches_first(config: &HostConfig) -> bool {
    // `--dns-search=.` means no search domain. Docker sets `ndots:0` unless the container has another value.
    let has_search_domain = config.dns_search.iter().any(|domain| domain != ".");
    let mut ndots = config.dns_options.iter().filter_map(|option| option.strip_prefix("ndots:"));
    has_search_domain && ndots.any(|dots| dots != "0")
}

/// A container of Docker in networks of weave.
#[derive(Debug)]
pub(super) struct ResolverClient {
    pub(super) address: IpAddr,
    pub(super) networks: BTreeSet<String>,
    pub(super) options: ResolverOptions,
}

/// Returns the warnings about the clients that still run.
pub(super) fn warnings(clients: &[ResolverClient], table: &ContainerTable) -> Vec<String> {
    let local: Vec<_> = clients
        .iter()
        .filter_map(|client| Some((client, table.local().get(&client.address)?.record.identity.as_ref()?)))
        .collect();
    if local.is_empty() {
        return Vec::new();
    }
    let remote: Vec<_> = table.remote_identities().collect();
    link_warnings(&local, &remote).into_iter().chain(replica_warnings(&local, &remote)).collect()
}

/// Returns a warning for each alias whose target runs only on another node.
fn link_warnings(local: &[(&ResolverClient, &Identity)], remote: &[&Identity]) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    for (client, identity) in local {
        for (target, alias) in client.options.links.iter().filter_map(|link| link.split_once(':')) {
            if local.iter().all(|(_, other)| other.name != target)
                && remote.iter().any(|other| other.name == target && is_chosen_alias(alias, other))
            {
                warnings.insert(format!(
                    "the container {} does not find {target} as {alias}, because Docker's links end at the node; replace \
                     the link with a network alias of {target}",
                    identity.name
                ));
            }
        }
    }
    warnings
}

/// Returns false for the target's own names, and for `SERVICE-1` and `PROJECT-SERVICE-1`, which Compose adds
/// to each link.
fn is_chosen_alias(alias: &str, target: &Identity) -> bool {
    let workload = target.workload_name();
    let names_workload = |stem: &str| {
        stem.strip_suffix(&workload).is_some_and(|prefix| prefix.is_empty() || prefix.ends_with(['-', '_']))
    };
    let is_numbered = alias
        .rsplit_once(['-', '_'])
        .is_some_and(|(stem, number)| names_workload(stem) && number.parse::<u32>().is_ok());
    alias != target.name && alias != workload && !is_numbered
}

/// Returns a warning for each service that runs here and on another node, if another service of its network
/// asks Docker for it.
fn replica_warnings(local: &[(&ResolverClient, &Identity)], remote: &[&Identity]) -> Vec<String> {
    let elsewhere: BTreeSet<_> = remote.iter().copied().filter_map(service).collect();
    let mut warnings = BTreeMap::new();
    for &(replica, identity) in local {
        let Some((namespace, name)) = service(identity).filter(|key| elsewhere.contains(key)) else {
            continue;
        };
        let neighbour = local.iter().find(|(client, other)| {
            client.options.asks_docker_first
                && service(other) != service(identity)
                && other.namespace == namespace
                && !client.networks.is_disjoint(&replica.networks)
        });
        if let Some((_, other)) = neighbour {
            let warning = format!(
                "the container {} finds only this node's replicas of {name}, because Docker answers first; give it the \
                 `dns_search` and `dns_opt` that `weave dns-args` prints",
                other.name
            );
            warnings.insert((namespace, name), warning);
        }
    }
    warnings.into_values().collect()
}

/// Returns the namespace and the service of a container of Compose.
fn service(container: &Identity) -> Option<(&str, &str)> {
    Some((container.namespace.as_str(), container.labels.get(COMPOSE_SERVICE)?.as_str()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::tests::parse;

    fn identity(project: &str, name: &str) -> Identity {
        let labels = [(COMPOSE_SERVICE.to_owned(), name.to_owned())].into();
        Identity { namespace: project.into(), name: format!("{project}-{name}-1"), labels }
    }

    fn client(network: &str, details: &Value) -> ResolverClient {
        ResolverClient {
            address: [10, 32, 0, 2].into(),
            networks: [network.to_owned()].into(),
            options: ResolverOptions::new(&parse(details.clone())),
        }
    }

    #[test]
    fn replicas_are_named_only_if_a_neighbour_misses_some() {
        let web = identity("shop", "web");
        let db = identity("shop", "db");
        let plain = json!({"HostConfig": {}});
        let advised = json!({"HostConfig": {"DnsSearch": ["weave.local."], "DnsOptions": ["ndots:1"]}});
        let replica = client("back", &plain);
        let count = |neighbour: ResolverClient, remote: &Identity| {
            replica_warnings(&[(&neighbour, &web), (&replica, &db)], &[remote]).len()
        };
        assert_eq!(count(client("back", &plain), &db), 1);
        assert_eq!(count(client("back", &plain), &identity("blog", "db")), 0);
        assert_eq!(count(client("front", &plain), &db), 0);
        assert_eq!(count(client("back", &advised), &db), 0);
        assert_eq!(count(client("back", &Value::Null), &db), 0);
    }

    #[test]
    fn numbered_alias_of_compose_has_the_service_as_a_whole_word() {
        let db = identity("shop", "db");
        assert!(is_chosen_alias("mydb-1", &db));
        assert!(!is_chosen_alias("shop_db_1", &db));
    }

    #[test]
    fn only_a_chosen_alias_of_a_remote_target_is_named() {
        let web = identity("shop", "web");
        let db = identity("shop", "db");
        let links = ["mydb", "db", "db-1", "shop-db-2"].map(|alias| format!("shop-db-1:{alias}"));
        let networks = json!({"back": {"IPPrefixLen": 32, "Links": links}});
        let linked = client("back", &json!({"NetworkSettings": {"Networks": networks}}));
        let found = Vec::from_iter(link_warnings(&[(&linked, &web)], &[&db]));
        assert!(found.len() == 1 && found[0].contains("as mydb"), "{found:?}");
        assert!(link_warnings(&[(&linked, &web)], &[]).is_empty());
        assert!(link_warnings(&[(&linked, &web), (&linked, &db)], &[&db]).is_empty());
    }
}
