//! Publishes the ports of Docker's containers as host ports, and keeps them reserved.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use weave_proto::local::cni::{AttachmentKey, CniError};
use weave_reporting::notes::ProblemKind;

use super::failed;
use crate::attachments::Attachment;
use crate::docker_names::is_endpoint;
use crate::port_reservations::{MappedPorts, PortBinding, Reservation, ReserveError};
use crate::{AddressAllocator, Cni, PortManager};

/// The time between two attempts to reserve the ports of running containers.
const RESERVE_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two checks whether Docker has given a container its interface.
const START_INTERVAL: Duration = Duration::from_millis(10);

impl<A: AddressAllocator, P: PortManager> Cni<A, P> {
    /// Publishes the ports of an endpoint's container, unless it has published ports already. They work when the method
    /// returns, and end with the endpoint.
    ///
    /// # Errors
    /// Returns an error if a port is taken, or the kernel refuses the rules.
    pub async fn publish_ports(&self, id: &str, bindings: Vec<PortBinding>) -> Result<(), CniError> {
        self.publish(id, bindings).await?.map_err(failed)
    }

    /// Checks that [`Self::publish_ports_after_start`] can succeed. A port that another program has is no error, because
    /// Docker may have published it for a bridge of the same container.
    ///
    /// # Errors
    /// Returns an error if a port is invalid, or another container of weave has it.
    pub async fn check_ports(&self, id: &str, bindings: Vec<PortBinding>) -> Result<(), CniError> {
        match self.publish(id, bindings).await? {
            Ok(()) => self.unpublish_ports(id).await,
            Err(ReserveError::InUse { .. }) => Ok(()),
            Err(error) => Err(failed(error)),
        }
    }

    /// Publishes the ports of an endpoint that shares an interface, once its container has all its networks. Does nothing if
    /// Docker has published them for another one. The status shows a failure, until a retry succeeds or the endpoint ends.
    pub async fn publish_ports_after_start(&self, id: &str, bindings: Vec<PortBinding>) {
        let mut has_failed = false;
        while let Ok(Some(interface)) = self.shared_interface_of(id).await {
            if self.is_in_container(&interface.key).await.is_ok_and(|has_started| !has_started) {
                sleep(START_INTERVAL).await;
                continue;
            }
            let error = match self.publish(id, bindings.clone()).await {
                Ok(Ok(())) => break,
                Ok(Err(ReserveError::InUse { .. })) if self.has_other_network(&interface.key).await => break,
                Ok(Err(error)) => failed(error),
                Err(error) => error,
            };
            let warning = format!("{} runs without its published ports: {error}", holder_name(&interface));
            self.notes.set(ProblemKind::UnpublishedPorts, Some(warning));
            has_failed = true;
            sleep(RESERVE_INTERVAL).await;
        }
        if has_failed {
            self.notes.set(ProblemKind::UnpublishedPorts, None);
        }
    }

    /// Returns the endpoint whose interface another one uses. `None` if either has ended.
    async fn shared_interface_of(&self, id: &str) -> Result<Option<Attachment>, CniError> {
        let all = self.try_list_attachments().await?;
        let own = all.iter().find(|file| file.joined().is_some_and(|joined| joined.id == id));
        Ok(own.and_then(|own| own.shared_interface(&all)).cloned())
    }

    async fn has_other_network(&self, key: &AttachmentKey) -> bool {
        let Ok(Some(port)) = self.stored_port(key).await else { return false };
        let found = self.other_interfaces([port.host_interface].into()).await;
        found.is_ok_and(|found| found.values().any(|others| !others.is_empty()))
    }

    async fn publish(
        &self,
        id: &str,
        bindings: Vec<PortBinding>,
    ) -> Result<Result<(), ReserveError>, CniError> {
        if self.try_publish(id, bindings.clone()).await?.is_ok() {
            return Ok(Ok(()));
        }
        // A container that has ended while the agent was down may still have the port.
        self.free_ended_containers(self.stored_pods(is_endpoint).await?).await?;
        self.try_publish(id, bindings).await
    }

    /// The inner error says that a port is not available. Nothing has changed then.
    async fn try_publish(
        &self,
        id: &str,
        bindings: Vec<PortBinding>,
    ) -> Result<Result<(), ReserveError>, CniError> {
        let unknown = || failed(format!("weave has no endpoint {id}"));
        let endpoint = self.lock_endpoint_by_id(id).await?.ok_or_else(unknown)?;
        let mut reservations = self.reservations.lock().await;
        let all = self.try_list_attachments().await?;
        let own = all.iter().map(Arc::as_ref).find(|file| file.key == endpoint.key).ok_or_else(unknown)?;
        let interface = own.shared_interface(&all).unwrap_or(own);
        if users_of(interface, &all).any(|file| file.host_ports.is_some()) {
            return Ok(Ok(()));
        }

        let port = self.stored_port(&interface.key).await?.ok_or_else(unknown)?;
        let ipv6 = self
            .ipv6()
            .filter(|_| interface.is_ipv6_endpoint())
            .and_then(|range| range.address(port.address));
        let addresses = std::iter::once(port.address).chain(ipv6.map(Into::into)).collect();
        let mapped = mapped_ports(&all);
        let chosen = self.blocking(move || Reservation::choose(bindings, addresses, mapped)).await;
        let (reservation, host_ports) = match chosen {
            Ok(chosen) => chosen,
            Err(error) => return Ok(Err(error)),
        };

        self.route_loopback_to(port.host_interface).await?;
        self.store_host_ports(own.clone(), host_ports).await?;
        reservations.insert(endpoint.key.clone(), reservation);
        Ok(Ok(()))
    }

    /// Removes the ports that were published with an endpoint, or with those that share its interface.
    ///
    /// # Errors
    /// Returns an error if a file cannot be written, or the kernel refuses the rules.
    pub async fn unpublish_ports(&self, id: &str) -> Result<(), CniError> {
        let Some(key) = self.lock_endpoint_by_id(id).await?.map(|endpoint| endpoint.key) else {
            return Ok(());
        };
        let all = self.try_list_attachments().await?;
        let Some(own) = all.iter().find(|file| file.key == key) else { return Ok(()) };
        for user in users_of(own, &all).filter(|file| file.host_ports.is_some()) {
            let _lock = self.locks.lock(&user.key).await;
            self.unmap_ports(&user.key).await?;
        }
        Ok(())
    }

    /// Reserves the ports of the containers that have outlived the previous agent. Returns when all are reserved.
    pub(crate) async fn restore_reservations(&self) {
        // The first failure needs no warning, because the previous agent may still be closing its sockets.
        let mut has_failed = false;
        while let Err(error) = self.reserve_stored_ports().await {
            let warning = format!("{error}; its connections go to the container, so stop one of the two");
            self.notes.set(ProblemKind::UnreservedPorts, has_failed.then_some(warning));
            has_failed = true;
            sleep(RESERVE_INTERVAL).await;
        }
        self.notes.set(ProblemKind::UnreservedPorts, None);
    }

    async fn reserve_stored_ports(&self) -> Result<(), String> {
        let mut reservations = self.reservations.lock().await;
        let mut outcome = Ok(());
        for file in self.list_attachments().await.into_iter().filter(|file| is_endpoint(&file.key)) {
            let Some(ports) = file.host_ports.clone() else { continue };
            let mut reservation = reservations.remove(&file.key).unwrap_or_default();
            let (completed, reservation) =
                self.blocking(move || (reservation.complete(&ports), reservation)).await;
            let completed = completed.map_err(|error| format!("{} {error}", holder_name(&file)));
            outcome = outcome.and(completed);
            reservations.insert(file.key.clone(), reservation);
        }
        outcome
    }

    /// Frees the ports that the agent has reserved for an attachment.
    pub(crate) async fn release_ports(&self, key: &AttachmentKey) {
        self.reservations.lock().await.remove(key);
    }
}

/// Returns an endpoint, and those that share its interface.
fn users_of<'a>(
    endpoint: &'a Attachment,
    all: &'a [Arc<Attachment>],
) -> impl Iterator<Item = &'a Attachment> {
    all.iter().map(Arc::as_ref).filter(|file| file.key == endpoint.key || file.shares_interface_of(endpoint))
}

fn mapped_ports(all: &[Arc<Attachment>]) -> MappedPorts {
    let mut mapped = MappedPorts::default();
    for file in all {
        for mapping in file.host_ports.iter().flat_map(|ports| &ports.mappings) {
            mapped.add(mapping, &holder_name(file));
        }
    }
    mapped
}

fn holder_name(file: &Attachment) -> String {
    let name = file.description.as_ref().and_then(|description| description.name.as_deref());
    format!("the container {}", name.unwrap_or(&file.key.container))
}
