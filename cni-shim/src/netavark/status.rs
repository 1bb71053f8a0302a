//! Converts the result of ADD to netavark's *status block*.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;

use serde::Serialize;
use weave_cni::log::warn;

use super::network::Network;
use crate::conf::Dns;
use crate::result::CniResult;

const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The interface of the first network of a container.
const FIRST_INTERFACE: &str = "eth0";

/// The output of `setup`.
#[derive(Debug, Serialize)]
pub(super) struct StatusBlock {
    dns_search_domains: Vec<String>,
    dns_server_ips: Vec<String>,
    interfaces: BTreeMap<String, InterfaceStatus>,
}

#[derive(Debug, Serialize)]
struct InterfaceStatus {
    mac_address: Option<String>,
    subnets: Vec<Subnet>,
}

#[derive(Debug, Serialize)]
struct Subnet {
    gateway: Option<IpAddr>,
    /// The address with its prefix length.
    ipnet: String,
}

impl StatusBlock {
    /// Returns the status of the container's interface `name`. Reads the host's search domains if the network
    /// has DNS.
    pub(super) fn new(name: &str, network: &Network, result: CniResult) -> Self {
        // A device of the node may have the same name. The result lists the pod's interface after those.
        let pod_end = result.interfaces.into_iter().rfind(|interface| interface.name == name);
        let node = result.ips.iter().filter_map(|ip| ip.gateway).find(IpAddr::is_ipv4);
        let interface = InterfaceStatus {
            mac_address: pod_end.map(|interface| interface.mac),
            subnets: result
                .ips
                .into_iter()
                .map(|ip| Subnet { gateway: ip.gateway, ipnet: ip.address })
                .collect(),
        };

        // podman prefers a network's server even to `podman run --dns`. So a network with `--disable-dns`
        // names none.
        let mut dns = if network.has_agent_dns() { result.dns } else { Dns::default() };
        // When a container leaves a network, podman removes that one's server even if the others name it too. So further
        // networks name the agent by the node's address.
        if let (Some(node), [server]) = (node.filter(|_| name != FIRST_INTERFACE), &mut dns.nameservers[..]) {
            *server = node.to_string();
        }
        // podman drops the host's search domains if a network has its own.
        if !dns.search.is_empty() {
            append_host_domains(&mut dns.search);
        }

        Self {
            dns_search_domains: dns.search,
            dns_server_ips: dns.nameservers,
            interfaces: BTreeMap::from([(name.to_owned(), interface)]),
        }
    }
}

/// Appends the host's search domains that `search` lacks.
fn append_host_domains(search: &mut Vec<String>) {
    let resolv_conf = match std::fs::read_to_string(RESOLV_CONF) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return,
        Err(error) => {
            warn(format_args!("cannot read the host's search domains from {RESOLV_CONF}: {error}"));
            return;
        }
    };
    for domain in search_domains(&resolv_conf) {
        if !search.iter().any(|known| known == domain) {
            search.push(domain.to_owned());
        }
    }
}

/// Returns the search domains of a resolv.conf. Its last line with `search` or `domain` counts.
pub(super) fn search_domains(resolv_conf: &str) -> Vec<&str> {
    for line in resolv_conf.lines().rev() {
        let mut words = line.split_whitespace().take_while(|word| !word.starts_with(['#', ';']));
        if matches!(words.next(), Some("search" | "domain")) {
            // systemd-resolved writes `search .` for an empty list.
            return words.filter(|&domain| domain != ".").collect();
        }
    }
    Vec::new()
}
