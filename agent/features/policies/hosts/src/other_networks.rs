//! Warns of containers that have policies and also another network. No policy sees their packets in that
//! network.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_kernel::KernelError;
use weave_policy::{
    Action, ClusterState, Compiler, Direction, ObjectName, Peer, Pod, Policy, Tier, ingress_denials,
    restricts_port,
};
use weave_policy_engine::PolicyHandle;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_status::answers::policies::PublishedPort;

use super::summary::first_of;
use weave_containers::Identities;

/// The time between two checks. A running container can join a network at any time, and the agent gets no
/// event for that.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How many containers without policies are checked per interval, on average. They matter only to commands.
const CONTAINERS_PER_CHECK: usize = 50;

/// The fix for a container with another network.
const ONE_NETWORK: &str =
    "start them again, only in networks of weave without the option works.weave.ports=docker";

/// The names of the containers' other interfaces, by their host interfaces.
type OtherInterfaces = BTreeMap<String, Vec<String>>;

/// Keeps the warnings and [`Identities::other_interfaces`] up to date. Never returns.
pub(super) async fn watch<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    engine: &PolicyHandle,
    identities: &Identities,
    notes: &Notes,
) {
    let mut others = OtherInterfaces::new();
    let mut credit = 0;
    loop {
        weave_os::tick::sleep(CHECK_INTERVAL).await;
        let containers = local_containers(identities);
        let mut checked =
            BTreeSet::from_iter(containers.iter().map(|container| container.host_interface.clone()));
        others.retain(|host_interface, _| checked.contains(host_interface));
        let restricted = engine.read(move |compiler| Restricted::find(compiler, &containers)).await;
        // An engine that has stopped restricts no container.
        let restricted = restricted.unwrap_or_default();

        credit += CONTAINERS_PER_CHECK;
        if credit >= checked.len() {
            credit = 0;
        } else {
            checked
                .retain(|name| restricted.ingress.contains_key(name) || restricted.egress.contains_key(name));
        }
        match update_interfaces(cni, checked, &mut others).await {
            Ok(()) => restricted.report(&others, notes),
            Err(error) => {
                let warning = format!("cannot check whether containers bypass network policies: {error}");
                notes.set(ProblemKind::ExposedContainers, Some(warning));
            }
        }
        identities.other_interfaces.send_replace(others.clone());

        // The watch of Docker warns if the DNS queries of these containers can bypass their policies.
        let mut confined = local_containers(identities);
        confined.retain(|container| restricted.egress.contains_key(&container.host_interface));
        identities.confined.send_replace(confined.iter().map(|container| container.address).collect());
    }
}

/// Asks the kernel for the other interfaces of the `checked` containers.
async fn update_interfaces<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    checked: BTreeSet<String>,
    others: &mut OtherInterfaces,
) -> Result<(), KernelError> {
    if checked.is_empty() {
        return Ok(());
    }
    for (host_interface, found) in cni.other_interfaces(checked).await? {
        others.insert(host_interface, found.into_iter().map(|interface| interface.name).collect());
    }
    others.retain(|_, names| !names.is_empty());
    Ok(())
}

struct Container {
    host_interface: String,
    address: IpAddr,
    published: BTreeSet<PublishedPort>,
}

fn local_containers(identities: &Identities) -> Vec<Container> {
    let mut containers = Vec::new();
    for container in identities.local().borrow().values() {
        containers.push(Container {
            host_interface: container.attached.port.host_interface.clone(),
            address: container.attached.port.address,
            published: identities.published_ports(container),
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
    fn describe(&self, other_interfaces: &[String]) -> String {
        let container = &self.container;
        let interfaces = other_interfaces.join(", ");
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
        for Container { host_interface, address, published } in containers {
            let Some(pod) = compiler.endpoint(*address).pod else { continue };
            if let Some(bypass) = ingress_bypass(cluster, pod, published) {
                found.ingress.insert(host_interface.clone(), bypass);
            }
            if !cluster.policies_of(pod, Direction::Egress).is_empty() {
                let bypass = Bypass { container: pod.object_name(), ports: Vec::new() };
                found.egress.insert(host_interface.clone(), bypass);
            }
        }
        found
    }

    /// Sets or ends the warnings about those of the containers that have `others`.
    fn report(&self, others: &OtherInterfaces, notes: &Notes) {
        let list = |bypasses: &BTreeMap<String, Bypass>| {
            let described = Vec::from_iter(
                bypasses.iter().filter_map(|(name, bypass)| Some(bypass.describe(others.get(name)?))),
            );
            (!described.is_empty()).then(|| described.join("; "))
        };
        let exposed = list(&self.ingress).map(|containers| {
            format!(
                "other networks bypass the ingress policies of containers: {containers}; {ONE_NETWORK}, or give a \
                 container that is meant to be public an ingress rule for its port without `from`"
            )
        });
        notes.set(ProblemKind::ExposedContainers, exposed);
        let unconfined = list(&self.egress).map(|containers| {
            format!(
                "containers can bypass their network policies for egress through another network: {containers}; \
                 {ONE_NETWORK}"
            )
        });
        notes.set(ProblemKind::UnconfinedContainers, unconfined);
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
