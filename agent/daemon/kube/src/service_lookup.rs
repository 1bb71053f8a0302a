//! Finds a Service by its name, for `weave trace`. It does not use the cluster's DNS, which may be what is
//! broken.

use std::net::IpAddr;

use kube::Api;
use weave_event_loop::internal;
use weave_policy::v1::{Service, ServicePort};
use weave_proto::local::control::{Failure, FailureCode, ServiceAddress};
use weave_proto::peer::trace::PacketContent;
use weave_settings::KubernetesSettings;

use super::api;

/// Asks the API server for the address and ports of a Service.
pub async fn find_service(
    settings: &KubernetesSettings,
    namespace: &str,
    name: &str,
) -> Result<ServiceAddress, Failure> {
    let not_found = |reason: &str| {
        Failure::new(FailureCode::NotFound, format!("cannot use the Service {namespace}/{name}: {reason}"))
    };

    let server = if settings.kubernetes { settings.api_server() } else { None };
    let server = server.ok_or_else(|| not_found("this agent runs outside of Kubernetes"))?;
    let client = api::connect(&server, settings).map_err(internal)?;
    let services: Api<Service> = Api::namespaced(client, namespace);
    let service = api::request("read the Service", services.get_opt(name)).await.map_err(internal)?;
    let spec = service.and_then(|service| service.spec);
    let spec = spec.ok_or_else(|| not_found("it does not exist; `kubectl get services -A` lists all"))?;

    let texts = spec.cluster_ips.iter().flatten().chain(&spec.cluster_ip);
    // A headless Service has the text "None" in place of an address.
    let addresses: Vec<IpAddr> = texts.filter_map(|text| text.parse().ok()).collect();
    // IPv4 addresses sort before IPv6 addresses.
    let preferred = addresses.iter().min();
    let address =
        *preferred.ok_or_else(|| not_found("it has no address of its own; name one of its pods"))?;
    let ports = spec.ports.iter().flatten().filter_map(test_packet_for).collect();
    Ok(ServiceAddress { address, ipv6: addresses.into_iter().find(IpAddr::is_ipv6), ports })
}

/// Returns the packet that tests a port. `None` for SCTP, which `weave trace` cannot send, or an invalid
/// number.
fn test_packet_for(port: &ServicePort) -> Option<PacketContent> {
    let number = port.port.try_into().ok()?;
    match port.protocol.as_deref() {
        None | Some("TCP") => Some(PacketContent::Tcp(number)),
        Some("UDP") => Some(PacketContent::Udp(number)),
        Some(_) => None,
    }
}
