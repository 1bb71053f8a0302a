//! Warns where an application behaves differently than on the bridges of its runtime. It has no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use weave_proto::identity::DEFAULT_NAMESPACE;
use weave_proto::ports::DNS_ADDRESS;
use weave_proto::text::abridged_with;

use super::api::labels;
use super::rules::named_namespace;

/// The most differences that a warning names.
const MAX_NAMED: usize = 3;

/// The networks of one container.
#[derive(Debug)]
pub(super) struct ContainerNetworks {
    namespace: String,
    /// The names of those with weave's driver.
    pub(super) of_weave: BTreeSet<String>,
    /// Why the container does not find all names.
    pub(super) dns_warning: Option<String>,
}

impl ContainerNetworks {
    /// Reads an entry of Docker's list.
    pub(super) fn from_docker(listed: &Value) -> Self {
        let networks = listed["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
        let of_weave = networks.filter(|(_, it)| is_of_weave(it)).map(|(name, _)| name.clone()).collect();
        Self { namespace: namespace(&listed["Labels"]), of_weave, dns_warning: None }
    }

    /// Reads podman's details of a container and of its networks.
    pub(super) fn from_podman(details: &Value, networks: &[Value]) -> Self {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let asks_agent = networks.iter().any(|it| it["ipam_options"]["weave_dns"] == "true");
        let dns_warning = networks.iter().find(|it| asks_agent && it["dns_enabled"] == true).map(|bridge| {
            format!(
                "the container {} finds either the names of weave or those of the network {}, because podman gives it both DNS \
                 servers in any order; create that network with `--driver weave`, or with `--disable-dns`",
                text(&details["Name"]), text(&bridge["name"])
            )
        });
        let of_weave =
            networks.iter().filter(|it| it["driver"] == "weave").map(|it| text(&it["name"])).collect();
        Self { namespace: namespace(&details["Config"]["Labels"]), of_weave, dns_warning }
    }
}

/// Returns whether an endpoint is weave's. Docker names no driver there, but its own give no address the prefix length 32.
pub(super) fn is_of_weave(endpoint: &Value) -> bool {
    endpoint["IPPrefixLen"] == 32
}

fn namespace(object: &Value) -> String {
    named_namespace(&labels(object)).unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned())
}

/// Returns a warning if Docker's details of a container outside weave name only the agent's DNS server.
pub(super) fn unreachable_dns_warning(details: &Value) -> Option<String> {
    let [server] = details["HostConfig"]["Dns"].as_array()?.as_slice() else { return None };
    let name = details["Name"].as_str()?.trim_start_matches('/');
    (server.as_str()?.parse() == Ok(DNS_ADDRESS)).then(|| {
        format!(
            "the container {name} finds no outside names, because {DNS_ADDRESS} answers only in networks of weave; give its \
             network weave's drivers, or remove its `dns:`"
        )
    })
}

/// Returns the warning about all containers of one runtime, which ends with `further`.
/// Networks do not matter in the namespaces that have policies.
pub(super) fn warning<'a>(
    containers: impl IntoIterator<Item = &'a ContainerNetworks>,
    policy_namespaces: &BTreeSet<String>,
    further: Vec<String>,
) -> Option<String> {
    let mut warnings = Vec::new();
    let mut used = BTreeMap::<&str, BTreeSet<&str>>::new();
    for ContainerNetworks { namespace, of_weave, dns_warning } in containers {
        warnings.extend(dns_warning.clone());
        // Containers without a project need not be one application.
        if namespace != DEFAULT_NAMESPACE || of_weave.len() > 1 {
            used.entry(namespace).or_default().extend(of_weave.iter().map(String::as_str));
        }
    }
    for (namespace, networks) in used {
        if networks.len() > 1 && !policy_namespaces.contains(namespace) {
            warnings.push(format!(
                "the containers of the networks {} all reach each other, because only a network policy separates them; \
                 `weave policy suggest {namespace}` writes one from their traffic",
                Vec::from_iter(networks).join(" and ")
            ));
        }
    }
    warnings.extend(further);
    (!warnings.is_empty()).then(|| abridged_with(". Also, ", &warnings, MAX_NAMED))
}
