//! Warns of containers that have policies for egress and also another network. No policy sees their packets in that network.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use weave_base::notes::{Notes, ProblemKind};
use weave_cni_server::descriptions::AttachedContainer;
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_node::policy::PolicyHandle;
use weave_policy::{Compiler, Direction, ObjectName};

use crate::identity::LocalContainers;

/// The time between two checks. A running container can join a network at any time, and the agent gets no event for that.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps the warning up to date. Never returns.
pub(super) async fn watch<A: AddressAllocator, P: PortManager>(
    cni: &Cni<A, P>,
    engine: &PolicyHandle,
    containers: watch::Receiver<LocalContainers>,
    notes: &Notes,
) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let attached = containers.borrow().values().map(|it| it.attached.clone()).collect();
        let confined = engine.read(move |compiler| confined(compiler, attached)).await.unwrap_or_default();
        let warning = if confined.is_empty() { None } else { warning(cni, &confined).await };
        notes.set(ProblemKind::UnconfinedContainers, warning);
    }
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
