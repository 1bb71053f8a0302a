//! Reads the labels of Compose for DNS: finds the service names that two projects share. It has no I/O.

use std::collections::BTreeMap;

use weave_proto::identity::COMPOSE_SERVICE;

use super::api::ListedContainer;
use weave_container_records::rules::named_namespace;

/// Returns the service and the namespace of a container in Docker's list.
pub(super) fn service(listed: &ListedContainer) -> Option<(&str, String)> {
    Some((listed.labels.get(COMPOSE_SERVICE)?.as_str(), named_namespace(&listed.labels)?))
}

/// Returns a warning if two projects have the same service on one network of weave. Docker answers that name
/// without asking the agent. `endpoint_ids` are weave's endpoints.
pub(super) fn mixed_projects_warning(list: &[ListedContainer], endpoint_ids: &[String]) -> Option<String> {
    let mut first_namespaces = BTreeMap::new();
    for listed in list {
        let Some((service, namespace)) = service(listed) else { continue };
        for (network, endpoint) in listed.network_settings.by_network() {
            if !endpoint.id.as_ref().is_some_and(|id| endpoint_ids.contains(id)) {
                continue;
            }
            let first = first_namespaces.entry((network, service)).or_insert_with(|| namespace.clone());
            if *first != namespace {
                return Some(format!(
                    "Docker answers the name {service} with containers of both {first} and {namespace}, because these projects share \
                     the network {network}; give each its own: `networks: {{default: {{driver: weave, ipam: {{driver: weave}}}}}}`"
                ));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::parse;
    use weave_container_records::rules::COMPOSE_PROJECT;

    #[test]
    fn only_two_projects_on_one_network_of_weave_are_mixed() {
        let db = |project: &str, network: &str| {
            let labels = json!({COMPOSE_PROJECT: project, COMPOSE_SERVICE: "db"});
            parse::<ListedContainer>(
                json!({"Labels": labels, "NetworkSettings": {"Networks": {network: {"EndpointID": network}}}}),
            )
        };
        let warns = |list: [ListedContainer; 2]| {
            mixed_projects_warning(&list, &["one".into(), "two".into()]).is_some()
        };
        assert!(warns([db("shop", "one"), db("blog", "one")]));
        assert!(!warns([db("shop", "one"), db("blog", "two")]));
        assert!(!warns([db("shop", "one"), db("shop", "one")]));
        assert!(!warns([db("shop", "bridge"), db("blog", "bridge")]));
    }
}
