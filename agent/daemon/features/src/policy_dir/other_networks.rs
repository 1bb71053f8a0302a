//! Warns of containers that have policies for egress and also another network. No policy sees their packets in that network.
//! The host's network counts, too, if Docker sends a container's DNS queries from there.

use std::collections::BTreeMap;
use std::time::Duration;

use weave_base::notes::{Notes, ProblemKind};
use weave_cni_server::descriptions::AttachedContainer;
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_node::policy::PolicyHandle;
use weave_policy::{Compiler, Direction, ObjectName};
use weave_proto::ports::DNS_ADDRESS;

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
        weave_base::tick::sleep(CHECK_INTERVAL).await;
        let attached = identities.local().borrow().values().map(|it| it.attached.clone()).collect();
        let confined = engine.read(move |compiler| confined(compiler, attached)).await.unwrap_or_default();
        let warning = if confined.is_empty() { None } else { warning(cni, &confined).await };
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

/// Returns the names of the containers that have policies for egress, by host interface.
fn confined(compiler: &Compiler, attached: Vec<AttachedContainer>) -> BTreeMap<String, ObjectName> {
    let confined = attached.into_iter().filter_map(|AttachedContainer { port, .. }| {
        let pod = compiler.endpoint(port.address).pod?;
        let has_policies = !compiler.cluster().policies_of(pod, Direction::Egress).is_empty();
        has_policies.then(|| (port.host_interface, pod.object_name()))
    });
    confined.collect()
}

async fn warning<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    confined: &BTreeMap<String, ObjectName>,
) -> Option<String> {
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
    (!containers.is_empty()).then(|| format!(
        "containers can bypass their network policies for egress through another network: {containers}; start them \
         without other networks, and in Docker without published ports"
    ))
}
