//! Asks the nodes whether the ends of a connection use weave as a [secondary network](super::secondary).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weave_policy::{ClusterState, Endpoint, ObjectName, Pod};
use weave_proto::local::control::PodSelection;
use weave_proto::local::status::{AllocationStatus, Status};
use weave_status::containers::split_name;

use super::ends::{is_kubernetes, named_pods};
use super::secondary::SecondaryAddresses;
use crate::client::ClientError;
use crate::resolver::Resolver;

/// The interface whose addresses container runtimes report to the kubelet.
const PRIMARY_INTERFACE: &str = "eth0";

/// Finds the secondary addresses of `ends`, which are names or addresses. Changes their pods in `cluster`
/// to have the addresses that their packets have in weave.
pub(crate) fn find_secondary_addresses(
    resolver: &Resolver<'_>,
    cluster: &mut ClusterState,
    ends: &[&str],
) -> Result<SecondaryAddresses, ClientError> {
    let mut found = SecondaryAddresses::default();
    if !is_kubernetes(cluster) {
        return Ok(found);
    }
    let searches: Vec<_> = ends.iter().flat_map(|end| search_texts(resolver.status, cluster, end)).collect();
    for text in searches {
        let allocations = resolver.search_mesh(&text)?.into_iter().map(|found| found.allocation);
        // A pod with several interfaces of weave sends by its primary one.
        if let Some(allocation) = allocations.min_by_key(|it| it.interface != PRIMARY_INTERFACE) {
            use_interface(&mut found, resolver, cluster, &allocation)?;
        } else {
            found.not_found.insert(text);
        }
    }
    Ok(found)
}

/// Leaves the allocation's pod only with the addresses of that interface.
fn use_interface(
    found: &mut SecondaryAddresses,
    resolver: &Resolver<'_>,
    cluster: &mut ClusterState,
    allocation: &AllocationStatus,
) -> Result<(), ClientError> {
    let Some(text) = &allocation.pod else { return Ok(()) };
    let (namespace, name) = split_name(text);
    let name = ObjectName::new(namespace, name);
    // An agent does not find the pod by an address that it does not know.
    if !cluster.pods.contains_key(&name) {
        let mut named = resolver.agent.policies(PodSelection::Named(vec![text.clone()]))?.cluster;
        cluster.pods.extend(named.pods.remove_entry(&name));
    }
    let Some(pod) = cluster.pods.get_mut(&name).map(Arc::make_mut) else { return Ok(()) };

    let node = &resolver.status.node;
    if allocation.interface == PRIMARY_INTERFACE {
        pod.addresses.retain(|address| node.to_ipv4(*address) == allocation.address);
    } else {
        pod.addresses =
            std::iter::once(allocation.address).chain(node.ipv6_twin(allocation.address)).collect();
        found.by_pod.insert(name, allocation.address);
    }
    Ok(())
}

/// Returns the address or the pods to search for, if an end may have a secondary address. A search asks the
/// other nodes, so there is none for ordinary pods.
fn search_texts(status: &Status, cluster: &ClusterState, end: &str) -> Vec<String> {
    let Some(pod_cidr) = status.ipam.as_ref().map(|ipam| ipam.range) else { return Vec::new() };
    let is_ordinary = |pod: &Pod| {
        let addresses: BTreeSet<_> =
            pod.addresses.iter().map(|&address| status.node.to_ipv4(address)).collect();
        pod.host_network
            || (addresses.len() <= 1 && addresses.iter().all(|&address| pod_cidr.contains(address)))
    };

    let Ok(address) = end.parse::<IpAddr>() else {
        // The caller reports an ambiguous name.
        let pods = named_pods(cluster, end).unwrap_or_default();
        return pods
            .into_iter()
            .filter(|pod| !is_ordinary(pod))
            .map(|pod| pod.object_name().to_string())
            .collect();
    };
    let ipv4 = status.node.to_ipv4(address);
    let Endpoint { pod, node, .. } = cluster.endpoint(address);
    let is_known = node.is_some() || pod.is_some_and(is_ordinary);
    if pod_cidr.contains(ipv4) && !is_known { vec![ipv4.to_string()] } else { Vec::new() }
}
