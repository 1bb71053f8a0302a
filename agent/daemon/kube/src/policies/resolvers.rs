//! Finds the cluster's DNS servers, whose answers count for policies with domain names.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use kube::{Api, Client};
use weave_policy::v1::Service;

use crate::api::{self, ApiError};

/// How often the Service is read. Its addresses change only if it is created again, and then every pod needs
/// a restart.
pub(super) const RESOLVERS_INTERVAL: Duration = Duration::from_secs(300);
/// The addresses of NodeLocal DNSCache in its own manifest, and in that of kubespray.
const NODE_LOCAL_DNS: [Ipv4Addr; 2] = [Ipv4Addr::new(169, 254, 20, 10), Ipv4Addr::new(169, 254, 25, 10)];
/// Namespace and name of the Service: the usual one, and those of RKE2, kubespray and OpenShift. Agents may
/// not list Services.
const SERVICES: [(&str, &str); 4] = [
    ("kube-system", "kube-dns"),
    ("kube-system", "rke2-coredns-rke2-coredns"),
    ("kube-system", "coredns"),
    ("openshift-dns", "dns-default"),
];

/// Returns the addresses that pods ask. Empty if the cluster has none of [`SERVICES`]: the operator must name
/// them then.
pub(crate) async fn find_resolvers(client: &Client) -> Result<BTreeSet<IpAddr>, ApiError> {
    for (namespace, name) in SERVICES {
        let services: Api<Service> = Api::namespaced(client.clone(), namespace);
        let service = api::request(&format!("read the Service {name}"), services.get_opt(name)).await?;
        if let Some(spec) = service.and_then(|service| service.spec) {
            let addresses = spec.cluster_ips.iter().flatten().filter_map(|address| address.parse().ok());
            return Ok(addresses.chain(NODE_LOCAL_DNS.map(IpAddr::V4)).collect());
        }
    }
    Ok(BTreeSet::new())
}
