//! Finds the cluster's DNS servers, whose answers count for policies with domain names.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use kube::{Api, Client};

use crate::kube::api::{self, ApiError};

/// How often the Service is read. Its addresses change only if it is created again, and then every pod needs a restart.
pub(super) const RESOLVERS_INTERVAL: Duration = Duration::from_secs(300);
/// The address in the manifest of NodeLocal DNSCache.
const NODE_LOCAL_DNS: Ipv4Addr = Ipv4Addr::new(169, 254, 20, 10);

/// Returns the addresses that pods ask. Empty if the cluster lacks the usual Service: the operator must name them then.
pub(super) async fn find_resolvers(client: &Client) -> Result<BTreeSet<IpAddr>, ApiError> {
    let services: Api<Service> = Api::namespaced(client.clone(), "kube-system");
    let service = api::request("read the Service kube-dns", services.get_opt("kube-dns")).await?;
    let Some(spec) = service.and_then(|service| service.spec) else { return Ok(BTreeSet::new()) };
    let addresses = spec.cluster_ips.iter().flatten().filter_map(|address| address.parse().ok());
    Ok(addresses.chain([NODE_LOCAL_DNS.into()]).collect())
}
