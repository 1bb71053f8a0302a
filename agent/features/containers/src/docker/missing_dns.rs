//! Warns of Docker's containers that need the option `--dns`, which is `dns:` in Compose.
//!
//! Docker's resolver answers for the containers of its own node. It forwards other queries to the servers of that
//! option, or else to those of the daemon or the host, and may send them from the host's network. A network driver
//! cannot name a server: its response to `Join` has only an interface, gateways and routes.
//!
//! Many containers work without the option. So the warning names only those with an egress policy, and those
//! whose application has a service that runs only on other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_os::text::{MAX_SETTINGS_MIB, read_file};
use weave_proto::containers::ContainerTable;
use weave_proto::identity::{DEFAULT_NAMESPACE, Identity};
use weave_proto::ports::DNS_ADDRESS;
use weave_proto::text::abridged;

use crate::api::ContainerDetails;

/// The most containers that the warning names.
const MAX_NAMED: usize = 5;

/// Who has chosen the DNS servers of a container without `--dns`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DefaultServers {
    /// Nobody, so it has those of the host.
    OfHost,
    /// The operator: in the daemon's configuration, or by mounting a `resolv.conf`.
    Chosen,
}

impl DefaultServers {
    /// Returns `None` if the container has `--dns`, or if its details are empty.
    pub(super) fn read(details: &ContainerDetails) -> Option<Self> {
        if !details.host_config.as_ref()?.dns.is_empty() {
            return None;
        }
        // Docker's API does not report the daemon's servers. If the file is unreadable, the option still ends
        // the warning.
        let path = details.resolv_conf_path.as_deref().filter(|path| path.is_file());
        let text = path.and_then(|path| read_file(path, MAX_SETTINGS_MIB).ok());
        Some(text.map_or(Self::OfHost, |text| Self::from_resolv_conf(&text)))
    }

    /// Since version 26, Docker notes in a comment which settings did not come from the host's file.
    fn from_resolv_conf(text: &str) -> Self {
        let asks_docker = text.lines().any(|line| line == "nameserver 127.0.0.11");
        let is_overridden = text.lines().any(|line| line.starts_with("# Overrides: [nameservers"));
        if asks_docker && !is_overridden { Self::OfHost } else { Self::Chosen }
    }
}

/// The inputs of the warning.
pub(super) struct MissingDns<'a> {
    /// The running containers without `--dns`.
    pub(super) containers: Vec<(IpAddr, &'a Identity, DefaultServers)>,
    /// The addresses of this node's containers that have an egress policy.
    pub(super) confined: &'a BTreeSet<IpAddr>,
    /// Whether containers can use the agent's DNS server.
    pub(super) offers_dns: bool,
}

impl MissingDns<'_> {
    pub(super) fn warning(&self, table: &ContainerTable) -> Option<String> {
        self.warning_among(table.local_identities(), table.remote_identities())
    }

    fn warning_among<'a>(
        &self,
        local: impl Iterator<Item = &'a Identity>,
        remote: impl Iterator<Item = &'a Identity>,
    ) -> Option<String> {
        let elsewhere = self.services_elsewhere(local, remote);
        let mut confined = BTreeSet::new();
        let mut unresolved = BTreeSet::new();
        for &(address, Identity { namespace, name, .. }, servers) in &self.containers {
            // A container can write to its `resolv.conf`, so that file must not excuse a confined one.
            if self.confined.contains(&address) {
                confined.insert(format!("{name} (Docker may send its queries past its egress policy)"));
            } else if servers == DefaultServers::OfHost
                && let Some(service) = elsewhere.get(namespace.as_str())
            {
                unresolved.insert(format!("{name} (cannot resolve {service} on another node)"));
            }
        }
        if confined.is_empty() && unresolved.is_empty() {
            return None;
        }

        let server = if self.offers_dns { DNS_ADDRESS.to_string() } else { "SERVER".to_owned() };
        let allow = if confined.is_empty() { "" } else { ", and allow that server in their egress policies" };
        Some(format!(
            "containers of Docker were started without a DNS server: {}; add `dns: {server}` to their services in \
             Compose, or start them with `--dns {server}`{allow}",
            abridged(confined.iter().chain(&unresolved), MAX_NAMED)
        ))
    }

    /// Returns a service that runs only on other nodes, for each namespace of the containers that has one.
    fn services_elsewhere<'a>(
        &self,
        local: impl Iterator<Item = &'a Identity>,
        remote: impl Iterator<Item = &'a Identity>,
    ) -> BTreeMap<&'a str, String> {
        let mut namespaces: BTreeSet<_> =
            self.containers.iter().map(|(_, it, _)| it.namespace.as_str()).collect();
        // Containers without a project need not be one application.
        namespaces.remove(DEFAULT_NAMESPACE);
        let mut found = BTreeMap::new();
        if namespaces.is_empty() || !self.offers_dns {
            return found;
        }

        let service = |container: &'a Identity| (container.namespace.as_str(), container.workload_name());
        let here: BTreeSet<_> = local.map(service).collect();
        for key in remote.filter(|container| namespaces.contains(container.namespace.as_str())).map(service) {
            if !here.contains(&key) {
                found.entry(key.0).or_insert(key.1);
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weave_proto::identity::COMPOSE_SERVICE;

    use super::DefaultServers::{Chosen, OfHost};
    use super::*;
    use crate::tests::parse;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 32, 0, 2));

    fn service(project: &str, name: &str) -> Identity {
        Identity {
            namespace: project.into(),
            name: format!("{project}-{name}-1"),
            labels: [(COMPOSE_SERVICE.to_owned(), name.to_owned())].into(),
        }
    }

    #[test]
    fn container_is_named_only_if_it_misses_a_service() {
        let (api, db) = (service("shop", "api"), service("shop", "db"));
        let confined = &BTreeSet::new();
        let warning = |client, servers, offers_dns, remote: &[&Identity]| {
            let missing = MissingDns { containers: vec![(ADDRESS, client, servers)], confined, offers_dns };
            missing.warning_among([client].into_iter(), remote.iter().copied())
        };
        let text = warning(&api, OfHost, true, &[&db]).unwrap();
        assert!(
            text.contains("shop-api-1 (cannot resolve db") && text.contains("`dns: 169.254.67.83`"),
            "{text}"
        );
        assert_eq!(warning(&api, OfHost, true, &[]), None);
        assert_eq!(warning(&api, OfHost, true, &[&api, &service("blog", "db")]), None);
        assert_eq!(warning(&api, OfHost, false, &[&db]), None);
        assert_eq!(warning(&api, Chosen, true, &[&db]), None);
        let single = service("default", "job");
        assert_eq!(warning(&single, OfHost, true, &[&service("default", "db")]), None);
    }

    #[test]
    fn confined_container_is_named_on_one_node_without_dns() {
        let job = service("default", "job");
        let confined = &BTreeSet::from([ADDRESS]);
        let missing = MissingDns { containers: vec![(ADDRESS, &job, Chosen)], confined, offers_dns: false };
        let text = missing.warning_among([].into_iter(), [].into_iter()).unwrap();
        assert!(text.contains("past its egress policy") && !text.contains("169.254"), "{text}");
    }

    #[test]
    fn servers_of_the_daemon_or_a_mounted_file_are_chosen() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: &str, servers: &[&str]| {
            std::fs::write(&file, text).unwrap();
            DefaultServers::read(&parse(
                json!({"HostConfig": {"Dns": servers}, "ResolvConfPath": file.path()}),
            ))
        };
        assert_eq!(read("nameserver 127.0.0.11\n# Overrides: [search]\n", &[]), Some(OfHost));
        assert_eq!(read("nameserver 127.0.0.11\n# Overrides: [nameservers search]\n", &[]), Some(Chosen));
        assert_eq!(read("nameserver 192.0.2.53\n", &[]), Some(Chosen));
        assert_eq!(read("nameserver 127.0.0.11\n", &["192.0.2.53"]), None);
        assert_eq!(DefaultServers::read(&ContainerDetails::default()), None);
    }
}
