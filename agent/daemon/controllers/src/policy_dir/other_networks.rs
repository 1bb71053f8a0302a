//! Warns of containers that have policies and also another network. No policy sees their packets in that
//! network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use weave_cni_server::other_networks::OtherInterface;
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_node::policy::PolicyHandle;
use weave_policy::{
    Action, ClusterState, Compiler, Direction, ObjectName, Peer, Pod, Policy, Tier, ingress_denials,
    restricts_port,
};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_status::answers::policies::PublishedPort;

use super::summary::first_of;
use crate::identity::Identities;

/// The time between two checks. A running container can join a network at any time, and the agent gets no
/// event for that.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the warning up to date. Never returns.
pub(super) async fn watch<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    engine: &PolicyHandle,
    identities: &Identities,
    notes: &Notes,
) {
    loop {
        weave_os::tick::sleep(CHECK_INTERVAL).await;
        let containers = local_containers(identities);
        let restricted = engine.read(move |compiler| Restricted::find(compiler, &containers)).await;
        // An engine that has stopped restricts no container.
        let Restricted { ingress, egress } = restricted.unwrap_or_default();

        notes.set(ProblemKind::ExposedContainers, bypass_warning(cni, &ingress, Direction::Ingress).await);
        notes.set(ProblemKind::UnconfinedContainers, bypass_warning(cni, &egress, Direction::Egress).await);

        // The watch of Docker warns if the DNS queries of these containers can bypass their policies.
        let mut confined = local_containers(identities);
        confined.retain(|container| egress.contains_key(&container.host_interface));
        identities.confined.send_replace(confined.iter().map(|container| container.address).collect());
    }
}

struct Container {
    host_interface: String,
    address: IpAddr,
    published_ports: BTreeSet<PublishedPort>,
}

fn local_containers(identities: &Identities) -> Vec<Container> {
    let mut containers = Vec::new();
    for container in identities.local().borrow().values() {
        containers.push(Container {
            host_interface: container.attached.port.host_interface.clone(),
            address: container.attached.port.address,
            published_ports: identities.published_ports(container),
        });
    }
    containers
}

/// A container whose policies another network would defeat.
struct Bypass {
    container: ObjectName,
    /// Its published ports that the policies deny to some source.
    ports: Vec<PublishedPort>,
}

impl Bypass {
    /// Names the container with its `other_interfaces`, and its published ports.
    fn describe(&self, other_interfaces: &[OtherInterface]) -> String {
        let container = &self.container;
        let interfaces = Vec::from_iter(other_interfaces.iter().map(|other| other.name.as_str())).join(", ");
        let ports =
            self.ports.iter().map(|port| format!("{} {}:{}", port.protocol, port.on_node, port.in_container));
        match first_of(&Vec::from_iter(ports)) {
            Some(ports) => format!("{container} by {interfaces} (published: {ports})"),
            None => format!("{container} by {interfaces}"),
        }
    }
}

/// The containers that policies restrict, by their host interfaces.
#[derive(Default)]
struct Restricted {
    /// Those with policies for ingress.
    ingress: BTreeMap<String, Bypass>,
    /// Those with policies for egress.
    egress: BTreeMap<String, Bypass>,
}

impl Restricted {
    fn find(compiler: &Compiler, containers: &[Container]) -> Self {
        let cluster = compiler.cluster();
        let mut found = Self::default();
        for Container { host_interface, address, published_ports } in containers {
            let Some(pod) = compiler.endpoint(*address).pod else { continue };
            if let Some(bypass) = ingress_bypass(cluster, pod, published_ports) {
                found.ingress.insert(host_interface.clone(), bypass);
            }
            if !cluster.policies_of(pod, Direction::Egress).is_empty() {
                let bypass = Bypass { container: pod.object_name(), ports: Vec::new() };
                found.egress.insert(host_interface.clone(), bypass);
            }
        }
        found
    }
}

/// Returns `None` if the container's ingress policies admit everyone to what it offers.
fn ingress_bypass(cluster: &ClusterState, pod: &Pod, published: &BTreeSet<PublishedPort>) -> Option<Bypass> {
    let mut ports = Vec::from_iter(published.iter().copied());
    ports.retain(|port| restricts_port(cluster, pod, port.protocol, port.in_container));

    let policies = cluster.policies_of(pod, Direction::Ingress);
    let is_private = policies.iter().any(|policy| policy.tier == Tier::NetworkPolicy)
        && !policies.iter().copied().any(admits_anyone);
    // Without published ports, another interface belongs to a network in which any port is open.
    let is_denied_elsewhere = published.is_empty() && ingress_denials(&policies).next().is_some();
    if ports.is_empty() && !is_private && !is_denied_elsewhere {
        return None;
    }
    Some(Bypass { container: pod.object_name(), ports })
}

/// Returns whether the policy opens some port to all addresses. Its containers are then meant to be public.
fn admits_anyone(policy: &Policy) -> bool {
    // `None` is an unknown address, which only the block of all addresses contains.
    let is_anyone = |peer: &Peer| matches!(peer, Peer::Block(block) if block.contains(None));
    let mut accepting = policy.ingress.iter().flatten().filter(|rule| rule.action == Action::Accept);
    accepting.any(|rule| rule.peers.as_ref().is_none_or(|peers| peers.iter().any(is_anyone)))
}

/// Returns a warning if any of the containers that are `restricted` in a direction has another interface.
async fn bypass_warning<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    restricted: &BTreeMap<String, Bypass>,
    direction: Direction,
) -> Option<String> {
    if restricted.is_empty() {
        return None;
    }
    let interfaces = match cni.other_interfaces(restricted.keys().cloned().collect()).await {
        Ok(interfaces) => interfaces,
        Err(error) => {
            return Some(format!("cannot check whether containers bypass network policies: {error}"));
        }
    };

    let mut described = Vec::new();
    for (host_interface, bypass) in restricted {
        if let Some(others) = interfaces.get(host_interface)
            && !others.is_empty()
        {
            described.push(bypass.describe(others));
        }
    }
    if described.is_empty() {
        return None;
    }

    let containers = described.join("; ");
    Some(match direction {
        Direction::Ingress => format!(
            "published ports or other networks bypass the ingress policies of containers: {containers}; remove them, or give a \
             container that is meant to be public an ingress rule for its port without `from`"
        ),
        Direction::Egress => format!(
            "containers can bypass their network policies for egress through another network: {containers}; start them \
             without other networks, and in Docker without published ports"
        ),
    })
}

#[cfg(test)]
mod tests {
    use weave_manifests::Manifests;
    use weave_policy::Protocol;

    use super::*;

    /// Returns the reported ones of the published ports 80 and 5432. `None` if there is no warning.
    fn reported(manifest: &str) -> Option<Vec<u16>> {
        let manifests = Manifests::parse_all(&[("policy.yaml".to_owned(), manifest.to_owned())].into());
        assert!(manifests.errors.is_empty(), "{:?}", manifests.errors);
        let pod = Pod { namespace: "shop".into(), name: "db".into(), ..Pod::default() };
        let published = [80, 5432].map(|port| PublishedPort {
            on_node: port,
            in_container: port,
            protocol: Protocol::Tcp,
        });
        let bypass = ingress_bypass(&manifests.cluster, &pod, &published.into())?;
        Some(bypass.ports.iter().map(|port| port.in_container).collect())
    }

    #[test]
    fn public_port_does_not_hide_other_published_ports() {
        let policy = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: p, namespace: shop}, \
                      spec: {podSelector: {}, ingress: [{ports: [{port: 80}]}]}}";
        assert_eq!(reported(policy), Some(vec![5432]));
        assert_eq!(reported(&policy.replace("{port: 80}", "{port: 80}, {port: 5432}")), None);
    }

    #[test]
    fn port_denied_by_a_cluster_policy_is_reported() {
        let policy = "{apiVersion: policy.networking.k8s.io/v1alpha2, kind: ClusterNetworkPolicy, metadata: {name: p}, \
                      spec: {tier: Admin, priority: 1, subject: {namespaces: {}}, ingress: [{action: Deny, \
                      from: [{namespaces: {}}], protocols: [{tcp: {destinationPort: {number: 5432}}}]}]}}";
        assert_eq!(reported(policy), Some(vec![5432]));
        assert_eq!(reported(&policy.replace("5432", "22")), None);
    }
}
