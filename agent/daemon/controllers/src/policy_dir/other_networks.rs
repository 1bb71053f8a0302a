//! Warns of containers that have policies and also another network. No policy sees their packets in that network.
//! The host's network counts, too, if Docker sends a container's DNS queries from there.

use std::collections::BTreeMap;
use std::time::Duration;

use weave_cni_server::descriptions::AttachedContainer;
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_node::policy::PolicyHandle;
use weave_policy::{Action, Compiler, Direction, ObjectName, Peer, Policy, Tier};
use weave_proto::ports::DNS_ADDRESS;
use weave_reporting::notes::{Notes, ProblemKind};

use super::summary::first_of;
use crate::identity::Identities;

/// The time between two checks. A running container can join a network at any time, and the agent gets no event for that.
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
        let attached = Vec::from_iter(identities.local().borrow().values().map(|it| it.attached.clone()));
        let read = move |compiler: &Compiler| {
            [Direction::Ingress, Direction::Egress].map(|it| restricted(compiler, &attached, it))
        };
        let [closed, confined] = engine.read(read).await.unwrap_or_default();
        notes.set(ProblemKind::ExposedContainers, warning(cni, &closed, Direction::Ingress).await);
        let warning = warning(cni, &confined, Direction::Egress).await;
        let warnings = Vec::from_iter(warning.into_iter().chain(dns_warning(identities, &confined)));
        notes.set(ProblemKind::UnconfinedContainers, (!warnings.is_empty()).then(|| warnings.join("; ")));
    }
}

fn dns_warning(identities: &Identities, confined: &BTreeMap<String, ObjectName>) -> Option<String> {
    let local = identities.local();
    let local = local.borrow();
    let through_host = local.values().filter(|it| identities.resolves_through_host(it));
    let names = through_host.filter_map(|it| confined.get(&it.attached.port.host_interface));
    let names = first_of(&Vec::from_iter(names.map(ToString::to_string)))?;
    Some(format!(
        "Docker may send the DNS queries of {names} from the host, where no network policy sees them; start these containers \
         with `--dns {DNS_ADDRESS}`, or with `dns:` in Compose, and allow that server in their policies"
    ))
}

/// Returns the names of the containers for which another network would defeat the policies of this direction, by host interface.
fn restricted(
    compiler: &Compiler,
    attached: &[AttachedContainer],
    direction: Direction,
) -> BTreeMap<String, ObjectName> {
    let mut names = BTreeMap::new();
    for AttachedContainer { port, .. } in attached {
        let Some(pod) = compiler.endpoint(port.address).pod else { continue };
        let policies = compiler.cluster().policies_of(pod, direction);
        let is_restricted = match direction {
            Direction::Ingress => {
                policies.iter().any(|it| it.tier == Tier::NetworkPolicy)
                    && !policies.iter().copied().any(admits_anyone)
            }
            Direction::Egress => !policies.is_empty(),
        };
        if is_restricted {
            names.insert(port.host_interface.clone(), pod.object_name());
        }
    }
    names
}

/// Returns whether the policy opens some port to all addresses. Its containers are then meant to be public.
fn admits_anyone(policy: &Policy) -> bool {
    let is_anyone = |peer: &Peer| matches!(peer, Peer::Block(block) if block.contains(None));
    let mut accepting = policy.ingress.iter().flatten().filter(|rule| rule.action == Action::Accept);
    accepting.any(|rule| rule.peers.as_ref().is_none_or(|peers| peers.iter().any(is_anyone)))
}

async fn warning<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    confined: &BTreeMap<String, ObjectName>,
    direction: Direction,
) -> Option<String> {
    if confined.is_empty() {
        return None;
    }
    let mut interfaces = match cni.other_interfaces(confined.keys().cloned().collect()).await {
        Ok(interfaces) => interfaces,
        Err(error) => {
            return Some(format!("cannot check whether containers bypass network policies: {error}"));
        }
    };
    let described = confined.iter().filter_map(|(host_interface, name)| {
        let others = interfaces.remove(host_interface).filter(|others| !others.is_empty())?;
        Some(format!("{name} by {}", others.join(", ")))
    });
    let containers = Vec::from_iter(described).join("; ");
    if containers.is_empty() {
        return None;
    }
    Some(match direction {
        Direction::Ingress => format!(
            "published ports or other networks lead around the ingress policies of containers: {containers}; remove them, or give a \
             container that is meant to be public an ingress rule for its port without `from`"
        ),
        Direction::Egress => format!(
            "containers can bypass their network policies for egress through another network: {containers}; start them \
             without other networks, and in Docker without published ports"
        ),
    })
}
