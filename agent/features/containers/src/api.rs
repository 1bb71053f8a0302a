//! The responses of Docker's API and of podman's, reduced to the fields that the agent reads, and the filters
//! of their requests.
//!
//! The fields differ by runtime and by version, and both runtimes send `null` for an empty list or map. So a
//! field that is missing, `null` or of another type has its default value, and the others still count.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use weave_proto::containers::Health;
use weave_proto::labels::{ContainerLabels, NAMESPACE_LABEL};

use weave_container_records::rules::named_namespace;

/// Returns the query parameter that restricts a list, or a stream of events, to the matches of `filters`.
pub(super) fn filters_parameter(filters: &Value) -> String {
    let mut parameter = "filters=".to_owned();
    for byte in filters.to_string().bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~:,".contains(&byte) {
            parameter.push(char::from(byte));
        } else {
            parameter.push_str(&format!("%{byte:02X}"));
        }
    }
    parameter
}

/// Parses a response with a list. `response` is `None` after the status 404, which is an error: even a
/// runtime without containers has a list.
pub(super) fn parse_list<T: DeserializeOwned>(response: Option<Value>) -> Result<Vec<T>> {
    let json = response.context("the answer has the status 404")?;
    if json.is_null() {
        return Ok(Vec::new());
    }
    serde_json::from_value(json).context("the answer is invalid")
}

/// Parses a response with one object. Returns `None` if the runtime does not know the object.
pub(super) fn parse_object<T: DeserializeOwned>(response: Option<Value>) -> Result<Option<T>> {
    let Some(json) = response else { return Ok(None) };
    serde_json::from_value(json).context("the answer is invalid")
}

/// Reads a field, or returns its default. A mismatch is routine here: Docker sends `""` for a missing address.
fn lenient<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(field: D) -> Result<T, D::Error> {
    let json = Value::deserialize(field)?;
    Ok(serde_json::from_value(json).unwrap_or_default())
}

/// An entry of `/containers/json`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ListedContainer {
    /// The full ID.
    #[serde(deserialize_with = "lenient")]
    pub id: Option<String>,
    #[serde(rename = "ImageID", deserialize_with = "lenient")]
    pub(super) image_id: String,
    /// Docker starts each with a slash.
    #[serde(deserialize_with = "lenient")]
    pub(super) names: Vec<String>,
    #[serde(deserialize_with = "lenient")]
    pub(super) labels: ContainerLabels,
    #[serde(deserialize_with = "lenient")]
    pub(super) state: ContainerState,
    /// Docker has a text for users here, such as `Up 2 minutes (unhealthy)`. podman has only the state of the
    /// health check, which is empty without one.
    #[serde(deserialize_with = "lenient")]
    pub(super) status: String,
    #[serde(deserialize_with = "lenient")]
    pub(super) ports: Vec<ListedPort>,
    #[serde(deserialize_with = "lenient")]
    pub(super) host_config: HostConfig,
    #[serde(deserialize_with = "lenient")]
    pub(super) network_settings: NetworkSettings,
    /// Whether podman has created it to hold the network of a pod.
    #[serde(deserialize_with = "lenient")]
    pub(super) is_infra: bool,
    /// The ID of its pod of podman.
    #[serde(deserialize_with = "lenient")]
    pub(super) pod: Option<String>,
    #[serde(deserialize_with = "lenient")]
    pub(super) pod_name: String,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum ContainerState {
    Running,
    /// podman has sent the stop signal, or has not removed the network of the ended container yet.
    #[serde(alias = "stopped")]
    Stopping,
    Exited,
    #[default]
    #[serde(other)]
    Other,
}

impl ListedContainer {
    /// Returns the container's names. A name such as `/web/db` comes from `--link`, and is left out.
    pub fn own_names(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(|name| name.trim_start_matches('/')).filter(|name| !name.contains('/'))
    }

    /// Returns whether the container has this name and no other. Docker reports a rename before it releases
    /// the old name, so the list can still have both.
    pub(super) fn is_named_only(&self, name: &str) -> bool {
        self.own_names().eq([name])
    }

    pub(super) fn first_name(&self) -> Option<&str> {
        Some(self.names.first()?.trim_start_matches('/'))
    }

    pub(super) fn has_id(&self, id: &str) -> bool {
        self.id.as_deref() == Some(id)
    }

    /// Returns the state of the container's health check. `None` if it has none.
    pub(super) fn health(&self) -> Option<Health> {
        match self.status.trim_end_matches(')').rsplit(['(', ' ']).next()? {
            "healthy" => Some(Health::Healthy),
            "starting" => Some(Health::Starting),
            "unhealthy" => Some(Health::Unhealthy),
            _ => None,
        }
    }
}

/// A port of a listed container. One that is only exposed has no address and no public port.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ListedPort {
    #[serde(rename = "IP", deserialize_with = "lenient")]
    pub(super) address: Option<IpAddr>,
    #[serde(deserialize_with = "lenient")]
    pub(super) public_port: Option<u16>,
    #[serde(deserialize_with = "lenient")]
    pub(super) private_port: Option<u16>,
    #[serde(rename = "Type", deserialize_with = "lenient")]
    pub(super) protocol: String,
}

/// The response to `/containers/ID/json`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ContainerDetails {
    #[serde(deserialize_with = "lenient")]
    pub(super) id: String,
    /// The ID of its image. Empty for a container of podman that has none.
    #[serde(deserialize_with = "lenient")]
    pub(super) image: String,
    /// Docker starts it with a slash.
    #[serde(deserialize_with = "lenient")]
    pub(super) name: Option<String>,
    #[serde(deserialize_with = "lenient")]
    pub(super) config: ContainerConfig,
    #[serde(deserialize_with = "lenient")]
    pub(super) state: DetailedState,
    #[serde(deserialize_with = "lenient")]
    pub(super) host_config: Option<HostConfig>,
    #[serde(deserialize_with = "lenient")]
    pub(super) network_settings: NetworkSettings,
    #[serde(deserialize_with = "lenient")]
    pub(super) resolv_conf_path: Option<PathBuf>,
    /// Whether podman has created it to hold the network of a pod.
    #[serde(deserialize_with = "lenient")]
    pub(super) is_infra: bool,
    /// The ID of its pod of podman.
    #[serde(deserialize_with = "lenient")]
    pub(super) pod: Option<String>,
}

impl ContainerDetails {
    /// Returns the name without Docker's slash.
    pub(super) fn plain_name(&self) -> Option<&str> {
        Some(self.name.as_ref()?.trim_start_matches('/'))
    }

    /// Returns the servers of `--dns`.
    pub(super) fn dns_servers(&self) -> &[String] {
        self.host_config.as_ref().map_or(&[], |config| config.dns.as_slice())
    }
}

/// The response to `/images/ID/json`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ImageDetails {
    #[serde(deserialize_with = "lenient")]
    pub(super) config: ContainerConfig,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ContainerConfig {
    #[serde(deserialize_with = "lenient")]
    pub(super) labels: ContainerLabels,
    #[serde(deserialize_with = "lenient")]
    pub(super) hostname: String,
    #[serde(deserialize_with = "lenient")]
    pub(super) domainname: String,
    /// A name or a number. Empty for the default.
    #[serde(deserialize_with = "lenient")]
    pub(super) stop_signal: String,
    /// In seconds. `None` for the default, and negative for no limit.
    #[serde(deserialize_with = "lenient")]
    pub(super) stop_timeout: Option<i32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct DetailedState {
    /// Why the last start has failed. Empty if it has not.
    #[serde(deserialize_with = "lenient")]
    pub(super) error: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct RestartPolicy {
    #[serde(deserialize_with = "lenient")]
    pub(super) name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct HostConfig {
    /// `container:OWNER` for a [`NetworkSharer`].
    #[serde(deserialize_with = "lenient")]
    pub(super) network_mode: String,
    #[serde(deserialize_with = "lenient")]
    pub(super) dns: Vec<String>,
    #[serde(deserialize_with = "lenient")]
    pub(super) dns_search: Vec<String>,
    #[serde(deserialize_with = "lenient")]
    pub(super) dns_options: Vec<String>,
    #[serde(deserialize_with = "lenient")]
    pub(super) restart_policy: RestartPolicy,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct NetworkSettings {
    /// The container's endpoints by the name of their network.
    #[serde(deserialize_with = "lenient")]
    pub(super) networks: Option<BTreeMap<String, Option<Endpoint>>>,
}

impl NetworkSettings {
    /// Returns each endpoint with the name of its network.
    pub(super) fn by_network(&self) -> impl Iterator<Item = (&String, &Endpoint)> {
        self.networks.iter().flatten().filter_map(|(name, endpoint)| Some((name, endpoint.as_ref()?)))
    }

    /// Returns each endpoint that has an ID, with that ID.
    pub(super) fn by_id(&self) -> impl Iterator<Item = (&str, &Endpoint)> {
        self.by_network().filter_map(|(_, endpoint)| Some((endpoint.id.as_deref()?, endpoint)))
    }

    pub(super) fn endpoint_ids(&self) -> impl Iterator<Item = &str> {
        self.by_id().map(|(id, _)| id)
    }

    pub(super) fn endpoint_in(&self, network: &str) -> Option<&Endpoint> {
        self.networks.as_ref()?.get(network)?.as_ref()
    }

    /// Returns the endpoint with this address, and the name of its network.
    pub(super) fn endpoint_at(&self, address: IpAddr) -> Option<(&String, &Endpoint)> {
        self.by_network().find(|(_, endpoint)| endpoint.ipv4 == Some(address))
    }

    /// Returns the container's IPv4 addresses in the networks of weave.
    pub(super) fn weave_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.by_id().filter(|(_, endpoint)| endpoint.is_of_weave()).filter_map(|(_, endpoint)| endpoint.ipv4)
    }
}

/// A container's interface in one network.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Endpoint {
    #[serde(rename = "EndpointID", deserialize_with = "lenient")]
    pub(super) id: Option<String>,
    #[serde(rename = "NetworkID", deserialize_with = "lenient")]
    pub(super) network_id: String,
    #[serde(rename = "IPAddress", deserialize_with = "lenient")]
    pub(super) ipv4: Option<IpAddr>,
    /// 0 if the endpoint has no address.
    #[serde(rename = "IPPrefixLen", deserialize_with = "lenient")]
    pub(super) ipv4_prefix_len: Option<u8>,
    #[serde(rename = "GlobalIPv6Address", deserialize_with = "lenient")]
    pub(super) ipv6: Option<IpAddr>,
    #[serde(deserialize_with = "lenient")]
    pub(super) aliases: Vec<String>,
    /// Each has the form `CONTAINER:ALIAS`.
    #[serde(deserialize_with = "lenient")]
    pub(super) links: Vec<String>,
}

impl Endpoint {
    /// Returns whether the endpoint is weave's. Docker names no driver here, but its own give no address the
    /// prefix length 32.
    pub(super) fn is_of_weave(&self) -> bool {
        self.ipv4_prefix_len == Some(32)
    }
}

/// An entry of `/networks`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ListedNetwork {
    #[serde(deserialize_with = "lenient")]
    pub(super) name: Option<String>,
    #[serde(deserialize_with = "lenient")]
    pub(super) driver: NetworkDriver,
    #[serde(deserialize_with = "lenient")]
    pub(super) internal: bool,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum NetworkDriver {
    Weave,
    #[default]
    #[serde(other)]
    Other,
}

/// The response to `networks/NAME/json` of podman's own API.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct PodmanNetwork {
    #[serde(deserialize_with = "lenient")]
    pub(super) name: String,
    #[serde(deserialize_with = "lenient")]
    pub(super) driver: NetworkDriver,
    #[serde(deserialize_with = "lenient")]
    pub(super) dns_enabled: bool,
    #[serde(deserialize_with = "lenient")]
    pub(super) internal: bool,
    #[serde(deserialize_with = "lenient")]
    ipam_options: BTreeMap<String, String>,
}

impl PodmanNetwork {
    /// Returns whether the network gives its containers the agent's DNS server. podman keeps all options as
    /// texts.
    pub(super) fn uses_weave_dns(&self) -> bool {
        self.ipam_options.get("weave_dns").is_some_and(|value| value.parse() == Ok(true))
    }
}

/// An entry of `/events`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Event {
    #[serde(deserialize_with = "lenient")]
    pub(super) action: EventAction,
    #[serde(deserialize_with = "lenient")]
    pub(super) actor: EventActor,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub(super) enum EventAction {
    Start,
    Rename,
    Kill,
    Die,
    HealthStatus,
    #[default]
    Other,
}

impl From<String> for EventAction {
    fn from(action: String) -> Self {
        match action.as_str() {
            "start" => Self::Start,
            "rename" => Self::Rename,
            "kill" => Self::Kill,
            "die" => Self::Die,
            // Docker appends the new state, as in `health_status: healthy`.
            other if other.starts_with("health_status") => Self::HealthStatus,
            _ => Self::Other,
        }
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct EventActor {
    #[serde(rename = "ID", deserialize_with = "lenient")]
    pub(super) id: String,
    /// The container's labels, mixed with its name and other properties.
    #[serde(deserialize_with = "lenient")]
    pub(super) attributes: ContainerLabels,
}

/// A container that names a namespace, but uses the network of another container, its *owner*. Both have one
/// address, and so one identity. The members of a pod of podman use the network of its infra container.
#[derive(Debug, Clone)]
pub(super) struct NetworkSharer {
    name: String,
    pub(super) namespace: String,
    /// The ID or the name of the owner.
    pub(super) owner: String,
}

impl NetworkSharer {
    /// Returns `None` unless the container in this entry of a list is a sharer. podman's list lacks
    /// the `host_config`.
    pub(super) fn new(listed: &ListedContainer, host_config: &HostConfig) -> Option<Self> {
        Some(Self {
            owner: host_config.network_mode.strip_prefix("container:")?.to_owned(),
            name: listed.first_name()?.to_owned(),
            namespace: named_namespace(&listed.labels)?,
        })
    }

    /// Returns a warning if the owner is in another namespace.
    pub(super) fn warning(&self, owner_namespace: &str, owner_name: &str) -> Option<String> {
        let Self { name, namespace, .. } = self;
        if namespace == owner_namespace {
            return None;
        }
        Some(format!(
            "the network policies of the namespace {namespace} do not apply to the container {name}, because it uses the \
             network of {owner_namespace}/{owner_name}; give both the same label {NAMESPACE_LABEL}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::parse;

    #[test]
    fn missing_or_unreadable_list_is_an_error() {
        let list = parse_list::<ListedContainer>;
        assert!(list(None).is_err());
        assert!(list(Some(json!({"message": "page not found"}))).is_err());
        assert!(list(Some(json!([{"Id": "c"}, "d"]))).is_err());
        assert!(list(Some(Value::Null)).unwrap().is_empty());
        assert!(list(Some(json!([{"Id": "c"}]))).unwrap()[0].has_id("c"));
    }

    #[test]
    fn unknown_container_differs_from_an_unreadable_one() {
        let details = parse_object::<ContainerDetails>;
        assert!(details(None).unwrap().is_none());
        assert!(details(Some(json!("c"))).is_err());
        assert_eq!(details(Some(json!({"Id": "c"}))).unwrap().unwrap().id, "c");
    }

    #[test]
    fn filters_are_percent_encoded() {
        assert_eq!(
            filters_parameter(&json!({"label": ["a.b=c_d", "e&f"]})),
            "filters=%7B%22label%22:%5B%22a.b%3Dc_d%22,%22e%26f%22%5D%7D"
        );
    }

    #[test]
    fn health_is_read_from_the_status_of_both_runtimes() {
        let health = |status: &str| parse::<ListedContainer>(json!({"Status": status})).health();
        for (docker, podman, expected) in [
            ("Up 2 minutes (healthy)", "healthy", Some(Health::Healthy)),
            ("Up 1 second (health: starting)", "starting", Some(Health::Starting)),
            ("Up 2 minutes (unhealthy)", "unhealthy", Some(Health::Unhealthy)),
            ("Up 2 minutes", "", None),
        ] {
            assert_eq!([health(docker), health(podman)], [expected; 2]);
        }
    }

    #[test]
    fn old_name_is_outdated_while_docker_lists_both() {
        let listed = |names: &[&str]| parse::<ListedContainer>(json!({"Names": names}));
        assert!(listed(&["/old", "/web/db"]).is_named_only("old"));
        assert!(!listed(&["/old", "/new"]).is_named_only("old"));
        assert!(!listed(&["/new"]).is_named_only("old"));
    }

    #[test]
    fn null_or_mistyped_fields_leave_the_others_readable() {
        let endpoint = json!({
            "EndpointID": "e", "IPAddress": "10.32.0.2", "IPPrefixLen": 32, "GlobalIPv6Address": "", "Links": null,
        });
        let listed: ListedContainer = parse(json!({
            "Id": "c", "Labels": null, "State": {}, "NetworkSettings": {"Networks": {"a": null, "b": endpoint}},
        }));
        assert!(listed.has_id("c"));
        assert_eq!(Vec::from_iter(listed.network_settings.weave_addresses()), [IpAddr::from([10, 32, 0, 2])]);
    }
}
