//! Finds the containers of Docker that can escape their network policies: by DNS queries that Docker sends
//! from the host, or by using the network of a container in another namespace.

use std::path::Path;

use anyhow::Result;
use weave_cni_server::{AddressAllocator, PortManager};
use weave_reporting::notes::ProblemKind;

use super::DockerWatch;
use super::engine::inspect;
use crate::identity::api::{ListedContainer, NetworkSharer};

impl<A: AddressAllocator, P: PortManager> DockerWatch<A, P> {
    /// Refreshes the DNS options and the warning about shared networks, which matter only with policies.
    pub(super) async fn update_for_policies(
        &self,
        engine: &Path,
        list: &[ListedContainer],
        endpoint_ids: &[String],
    ) -> Result<()> {
        if self.policy_hash.borrow().is_none() {
            return Ok(());
        }
        self.read_dns_options(engine, list, endpoint_ids).await?;
        let warning = list.iter().find_map(|listed| self.sharing_warning(listed, list));
        self.notes.set(ProblemKind::DockerSharedNetwork, warning);
        Ok(())
    }

    /// Finds out, once per endpoint, whether its container was started with `--dns`.
    async fn read_dns_options(
        &self,
        engine: &Path,
        list: &[ListedContainer],
        endpoint_ids: &[String],
    ) -> Result<()> {
        let mut has_own_dns = self.identities.has_own_dns.borrow().clone();
        has_own_dns.retain(|id, _| endpoint_ids.contains(id));
        for listed in list {
            let of_weave =
                listed.network_settings.endpoint_ids().find(|id| endpoint_ids.iter().any(|own| own == id));
            if let Some(endpoint_id) = of_weave
                && !has_own_dns.contains_key(endpoint_id)
                && let Some(id) = listed.id.as_deref()
                && let Some(container) = inspect(engine, id).await?
            {
                has_own_dns.insert(endpoint_id.to_owned(), !container.dns_servers().is_empty());
            }
        }
        self.identities.has_own_dns.send_replace(has_own_dns);
        Ok(())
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
