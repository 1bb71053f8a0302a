//! Stores the names and labels of Docker's containers, which Docker reports only after their start.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use weave_dns::HOST_NAME_SUFFIX;
use weave_ipam::Allocation;
use weave_proto::local::cni::{CniError, ContainerDescription};

use super::failed;
use crate::docker_names::{container_name, endpoint_id, is_endpoint, pod_name};
use crate::{AddressAllocator, Cni, PortManager};

/// Stands for the ID of an endpoint that was recovered from the kernel. Docker has no such endpoint.
const LOST_ID: &str = "";

/// The names that Docker reports for the container of an endpoint.
#[derive(Debug)]
pub struct ContainerNames {
    /// The container's own name, which `weave ps` shows.
    pub name: String,
    /// The aliases that the user has chosen.
    pub aliases: Vec<String>,
    /// The host name, if the user has chosen it.
    pub host_name: Option<String>,
    /// The host name with its domain. DNS serves it only if it is in the agent's domain.
    pub qualified_host_name: String,
}

impl ContainerNames {
    /// Returns all names in the notation of the DNS registry.
    fn for_registry(&self) -> Vec<String> {
        let mut names = vec![self.name.clone()];
        names.extend_from_slice(&self.aliases);
        if let Some(host_name) = &self.host_name {
            names.push(format!("{host_name}{HOST_NAME_SUFFIX}"));
        }
        names.push(format!("{}.", self.qualified_host_name.trim_end_matches('.')));
        names
    }
}

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Returns the name of each endpoint's container, by the endpoint's ID. `None` if the name or the labels
    /// are not known yet. Endpoints whose ID is lost share the empty ID.
    ///
    /// # Errors
    /// Returns an error if the agent is stopping.
    pub async fn endpoint_names(&self) -> Result<BTreeMap<String, Option<String>>, CniError> {
        let mut names = BTreeMap::new();
        let allocations = self.addresses.list().await?;
        let files = self.list_attachments().await;
        let described: BTreeSet<_> =
            files.iter().filter(|file| file.description.is_some()).map(|file| &file.key).collect();
        for Allocation { key, port, .. } in allocations {
            if let Some(port) = port
                && is_endpoint(&key)
            {
                let is_described = described.contains(&key);
                let name = if is_described { container_name(&port) } else { None };
                let id = endpoint_id(&key, &port).unwrap_or(LOST_ID);
                names.insert(id.to_owned(), name.map(ToOwned::to_owned));
            }
        }
        Ok(names)
    }

    /// Sets the name and the labels by which network policies know an endpoint's container. Succeeds if the
    /// endpoint is gone, because the container may have ended meanwhile.
    ///
    /// # Errors
    /// Returns an error if they cannot be stored or enforced.
    pub async fn describe_endpoint(
        &self,
        id: &str,
        description: ContainerDescription,
    ) -> Result<(), CniError> {
        let Some(endpoint) = self.lock_endpoint_by_id(id).await? else {
            return Ok(());
        };
        self.store_description(&endpoint.key, description).await?;
        self.ports.update_containers().await.map_err(failed)
    }

    /// Sets the DNS names of an endpoint's `addresses`. `container` is Docker's ID. The container's own name
    /// replaces that of an earlier call. Does nothing if the endpoint is gone.
    pub async fn name_endpoint(
        &self,
        id: &str,
        container: &str,
        addresses: &[IpAddr],
        names: &ContainerNames,
    ) -> Result<(), CniError> {
        let Some(endpoint) = self.lock_endpoint_by_id(id).await? else {
            return Ok(());
        };
        let Some(port) = &endpoint.port else { return Ok(()) };
        let key = &endpoint.key;

        if let Some(registry) = &self.names {
            if let Some(earlier) = container_name(port) {
                registry.remove_container_name(key, earlier);
            }
            registry.add_container(key, Some(container), addresses, &names.for_registry());
            // Save the names now, because Docker is not asked for them again. `weave status` shows a failure
            // to save.
            if let Err(error) = registry.save().await {
                tracing::debug!(container = %key, %error, "cannot save the names of a container");
            }
        }

        self.store_port_name(key, port, pod_name(&names.name)).await
    }
}
