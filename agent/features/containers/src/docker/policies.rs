//! Finds the containers of Docker that escape their network policies by using the network of a container in
//! another namespace.

use std::sync::atomic::Ordering;

use weave_cni_server::{AddressAllocator, PortManager};
use weave_reporting::notes::ProblemKind;

use super::DockerWatch;
use crate::api::{ListedContainer, NetworkSharer};

impl<A: AddressAllocator, P: PortManager> DockerWatch<A, P> {
    /// Refreshes the warning about shared networks, which matters only with policies.
    pub(super) fn report_shared_networks(&self, list: &[ListedContainer]) {
        if self.policy_hash.borrow().is_none() {
            return;
        }
        let warning = list.iter().find_map(|listed| self.sharing_warning(listed, list));
        self.conflicts.shared_network.store(warning.is_some(), Ordering::Relaxed);
        self.notes.set(ProblemKind::DockerSharedNetwork, warning);
    }

    /// Returns a warning if a listed container uses the network of an attached one in another namespace.
    fn sharing_warning(&self, listed: &ListedContainer, list: &[ListedContainer]) -> Option<String> {
        let sharer = NetworkSharer::new(listed, &listed.host_config)?;
        let owner =
            list.iter().find(|other| other.has_id(&sharer.owner) || other.is_named_only(&sharer.owner))?;
        let local = self.identities.local.borrow();
        let attached = local.values().find(|container| {
            owner
                .network_settings
                .endpoint_ids()
                .any(|id| Some(id) == container.attached.docker_endpoint_id())
        })?;
        let identity = attached.identity.as_ref().ok()?;
        sharer.warning(&identity.namespace, &identity.name)
    }
}
